//! Operations on individual subtries: computing their roots, and assembling the state root from all 256.

use crate::{
    StateTrie, TrieError,
    builder::BuiltSubtrie,
    encode::{self, KEY_NIBBLES, NodeRef},
    parallel::{PARTS, assemble},
    state_trie::hash_storages,
    subtrie::SubtrieTop,
};
use alloy_primitives::{B256, Bytes};
use alloy_rlp::{BufMut, Decodable, Encodable, Header};
use blockraft_primitives::PartitionSet;
use std::collections::BTreeSet;

/// The root node of a subtrie, as reported by the member that hashed it. The state root follows
/// from all 256. It encodes to 35 bytes if the subtrie has more than a few accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubtrieRoot {
    prefix: u8,
    top: SubtrieTop,
}

impl SubtrieRoot {
    pub(crate) const fn new(prefix: u8, top: SubtrieTop) -> Self {
        Self { prefix, top }
    }

    /// First byte of the hashed addresses below.
    pub const fn prefix(&self) -> u8 {
        self.prefix
    }

    /// Returns whether the subtrie has no accounts.
    pub fn is_empty(&self) -> bool {
        self.top == SubtrieTop::Empty
    }
}

/// The state root from the roots of all subtries, in any order.
///
/// # Errors
/// Fails if a subtrie is missing or duplicated.
pub fn assemble_root(roots: &[SubtrieRoot]) -> Result<B256, TrieError> {
    let prefixes: BTreeSet<u8> = roots.iter().map(SubtrieRoot::prefix).collect();
    if roots.len() != PARTS || prefixes.len() != PARTS {
        return Err(TrieError::IncompleteRoots { got: prefixes.len(), given: roots.len() });
    }
    let mut tops = vec![SubtrieTop::Empty; PARTS];
    for root in roots {
        tops[usize::from(root.prefix)] = root.top.clone();
    }
    Ok(assemble(&tops))
}

impl StateTrie {
    /// Returns the root of one subtrie, hashing only that subtrie's pending changes.
    pub fn subtrie_root(&mut self, prefix: u8) -> SubtrieRoot {
        self.accounts.hash_parts(|p| p == prefix, hash_storages);
        SubtrieRoot::new(prefix, self.accounts.top(prefix).clone())
    }

    /// Returns the roots of the given subtries in prefix order. Their pending changes are hashed on
    /// the caller's rayon pool; other subtries stay dirty.
    pub fn subtrie_roots(&mut self, prefixes: &PartitionSet) -> Vec<SubtrieRoot> {
        self.accounts.hash_parts(|p| prefixes.contains(p), hash_storages);
        prefixes.iter().map(|p| SubtrieRoot::new(p, self.accounts.top(p).clone())).collect()
    }

    /// Returns a snapshot of one subtrie, which [`Self::replace_subtrie`] can restore.
    pub fn copy_subtrie(&mut self, prefix: u8) -> BuiltSubtrie {
        let SubtrieRoot { top, .. } = self.subtrie_root(prefix);
        BuiltSubtrie { prefix, part: self.accounts.parts()[usize::from(prefix)].clone(), top }
    }

    /// Replaces the subtrie that has the prefix of `built`.
    pub fn replace_subtrie(&mut self, built: BuiltSubtrie) {
        self.accounts.replace_part(built.prefix, built.part, built.top);
    }
}

/// Encodes as `[depth, key, node]`. Depth 0 is an empty subtrie, 64 is a leaf with its value, and any other depth is a
/// branch with its hash. The key is truncated to the bytes that cover `depth` nibbles, but has at least one byte.
impl Encodable for SubtrieRoot {
    fn encode(&self, out: &mut dyn BufMut) {
        let prefix = [self.prefix];
        let (depth, key, node): (usize, &[u8], &[u8]) = match &self.top {
            SubtrieTop::Empty => (0, &prefix, &[]),
            SubtrieTop::Leaf { key, value } => (KEY_NIBBLES, key.as_slice(), value),
            SubtrieTop::Branch { key, depth, node } => {
                (*depth, &key.0[..depth.div_ceil(2)], node.bytes())
            }
        };
        let payload_length = depth.length() + key.length() + node.length();
        Header { list: true, payload_length }.encode(out);
        depth.encode(out);
        key.encode(out);
        node.encode(out);
    }

    fn length(&self) -> usize {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.len()
    }
}

impl Decodable for SubtrieRoot {
    fn decode(buf: &mut &[u8]) -> alloy_rlp::Result<Self> {
        let mut fields = Header::decode_bytes(buf, true)?;
        let depth = usize::decode(&mut fields)?;
        let key_bytes = Bytes::decode(&mut fields)?;
        let node = Bytes::decode(&mut fields)?;
        let key_len = depth.div_ceil(2).max(1);
        if !fields.is_empty() || depth > KEY_NIBBLES || key_bytes.len() != key_len {
            return Err(alloy_rlp::Error::Custom("malformed root of a subtrie"));
        }
        let mut key = B256::ZERO;
        key.0[..key_len].copy_from_slice(&key_bytes);
        let top = match (depth, node.len()) {
            (0, 0) => SubtrieTop::Empty,
            (KEY_NIBBLES, 1..) => SubtrieTop::Leaf { key, value: node.to_vec() },
            (2..KEY_NIBBLES, 32) if encode::truncate_key(&key, depth) == key => {
                SubtrieTop::Branch { key, depth, node: NodeRef::hash(B256::from_slice(&node)) }
            }
            _ => return Err(alloy_rlp::Error::Custom("malformed root of a subtrie")),
        };
        Ok(Self { prefix: key.0[0], top })
    }
}
