//! Subtries as things of their own: their roots, the state root from 256 of them.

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

/// The root node of a subtrie, from its owner. The state root follows from all 256. 35 bytes for a subtrie of more
/// than a few accounts.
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

    /// Whether no account is there.
    pub fn is_empty(&self) -> bool {
        self.top == SubtrieTop::Empty
    }
}

/// The state root from the roots of all subtries, in any order.
///
/// # Errors
/// One of the 256 is missing or there twice.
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
    /// The root of one subtrie. Hashes what changed there, and nothing else.
    pub fn subtrie_root(&mut self, prefix: u8) -> SubtrieRoot {
        self.accounts.hash_parts(|p| p == prefix, hash_storages);
        SubtrieRoot::new(prefix, self.accounts.top(prefix).clone())
    }

    /// The roots of some subtries, in the order of their prefixes. Hashes what changed there on the rayon
    /// pool of the caller, and nothing else: the rest waits until it is asked for.
    pub fn subtrie_roots(&mut self, prefixes: &PartitionSet) -> Vec<SubtrieRoot> {
        self.accounts.hash_parts(|p| prefixes.contains(p), hash_storages);
        prefixes.iter().map(|p| SubtrieRoot::new(p, self.accounts.top(p).clone())).collect()
    }

    /// A copy of one subtrie as it is now, to be put back by [`Self::replace_subtrie`].
    pub fn copy_subtrie(&mut self, prefix: u8) -> BuiltSubtrie {
        let SubtrieRoot { top, .. } = self.subtrie_root(prefix);
        BuiltSubtrie { prefix, part: self.accounts.parts()[usize::from(prefix)].clone(), top }
    }

    /// Puts a subtrie in the place of what was there.
    pub fn replace_subtrie(&mut self, built: BuiltSubtrie) {
        self.accounts.replace_part(built.prefix, built.part, built.top);
    }
}

/// `[depth, key, node]`: depth 0 is an empty subtrie, 64 a leaf with its value, what is between a branch
/// with its hash; the key is cut to whole bytes of its depth, but never to none.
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
