//! Records: the on-disk form of heavy branches.
//!
//! The *weight* of a node is the number of accounts and slots below it. A node is *heavy* above
//! [`LIGHT_WEIGHT_MAX`]. Each heavy branch has a record under its path; a light node is computed
//! from the flat state.
//!
//! ```text
//! mask of children (2), mask of inline children (2), for each child: weight (1), reference (32)
//! ```

use crate::{
    node_rlp::TrieNodeRef,
    node_source::{KeyPrefixRange, TriePath},
};

/// Maximum number of accounts and slots below a trie node that is not stored on disk (a light
/// node), which bounds the flat state reads needed to recompute one. A higher value would shrink
/// the table but slow down access to cold keys.
const LIGHT_WEIGHT_MAX: u8 = 64;
const RECORD_CHILD_BYTES: usize = 1 + 32;

/// A replacement of all trie branches that are stored on disk below one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrieBranchTableUpdate {
    /// The trie path prefix whose stored branches are replaced.
    pub prefix: TriePath,
    /// The new encoded trie branches, sorted by path. `None` keeps the existing records that start
    /// with that path.
    pub records: Vec<(TriePath, Option<Vec<u8>>)>,
}

/// The number of accounts and slots below a trie node, saturating at the count from which a branch
/// is stored on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubtrieLeafCount(u8);

impl SubtrieLeafCount {
    pub(crate) const ZERO: Self = Self(0);
    pub(crate) const ONE: Self = Self(1);

    pub(crate) const fn is_heavy(self) -> bool {
        self.0 > LIGHT_WEIGHT_MAX
    }

    pub(crate) fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0).min(LIGHT_WEIGHT_MAX + 1))
    }
}

/// A trie branch with many keys below it, as stored on disk: each child's hash or inline RLP and
/// its key count, indexed by nibble.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredTrieBranch(pub(crate) [Option<(TrieNodeRef, SubtrieLeafCount)>; 16]);

impl StoredTrieBranch {
    fn encode(&self) -> Vec<u8> {
        let mut mask = 0u16;
        let mut inline = 0u16;
        let mut out = Vec::with_capacity(4 + 16 * RECORD_CHILD_BYTES);
        out.extend_from_slice(&[0; 4]);
        for (digit, child) in self.0.iter().enumerate() {
            let Some((node, weight)) = child else { continue };
            mask |= 1 << digit;
            inline |= u16::from(node.is_inline()) << digit;
            out.push(weight.0);
            out.extend_from_slice(node.bytes());
        }
        out[..2].copy_from_slice(&mask.to_be_bytes());
        out[2..4].copy_from_slice(&inline.to_be_bytes());
        out
    }

    /// Decodes a stored trie branch, or returns `None` if the bytes are malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mask, rest) = bytes.split_first_chunk()?;
        let (inline, mut rest) = rest.split_first_chunk()?;
        let mask = u16::from_be_bytes(*mask);
        let inline = u16::from_be_bytes(*inline);
        let mut children = [None; 16];
        for digit in (0..16).filter(|digit| mask & (1 << digit) != 0) {
            let (weight, node);
            (weight, rest) = rest.split_first()?;
            (node, rest) = rest.split_first_chunk::<32>()?;
            let is_inline = inline & (1 << digit) != 0;
            if *weight == 0 || is_inline && !(0xc0..0xc0 + 31).contains(&node[0]) {
                return None;
            }
            children[digit] =
                Some((TrieNodeRef::from_stored(node, is_inline), SubtrieLeafCount(*weight)));
        }
        (rest.is_empty() && mask.count_ones() >= 2).then_some(Self(children))
    }

    pub(crate) fn weight(&self) -> SubtrieLeafCount {
        self.0
            .iter()
            .flatten()
            .fold(SubtrieLeafCount::ZERO, |sum, (_, weight)| sum.saturating_add(*weight))
    }
}

impl TrieBranchTableUpdate {
    pub(crate) fn new(span: &KeyPrefixRange) -> Self {
        Self { prefix: span.path(), records: Vec::new() }
    }

    pub(crate) fn retain_existing(&mut self, span: &KeyPrefixRange) {
        self.records.push((span.path(), None));
    }

    /// Adds a trie branch to the update if it has at least two children, and enough keys below it
    /// to be stored on disk.
    pub(crate) fn push_if_heavy(&mut self, span: &KeyPrefixRange, record: &StoredTrieBranch) {
        if record.0.iter().flatten().count() >= 2 && record.weight().is_heavy() {
            self.records.push((span.path(), Some(record.encode())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{B256, hex};

    #[test]
    fn trie_record_encoding_is_stable_and_rejects_malformed_bytes() {
        let mut children = [None; 16];
        children[1] = Some((TrieNodeRef::from_hash(B256::repeat_byte(0xaa)), SubtrieLeafCount(65)));
        children[15] =
            Some((TrieNodeRef::from_inline_rlp(&[0xc2, 0x20, 0x01]), SubtrieLeafCount::ONE));
        let bytes = StoredTrieBranch(children).encode();
        let expected = format!("8002800041{}01c22001{}", "aa".repeat(32), "00".repeat(29));
        assert_eq!(hex::encode(&bytes), expected);
        assert_eq!(StoredTrieBranch::decode(&bytes).map(|record| record.0), Some(children));
        assert!((0..bytes.len()).all(|len| StoredTrieBranch::decode(&bytes[..len]).is_none()));
        assert!(StoredTrieBranch::decode(&[&bytes[..], &[0]].concat()).is_none());
    }
}
