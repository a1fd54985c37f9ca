//! The trait of trie leaves, and the leaves of storage tries.

use crate::{
    logical_clock::TrieLogicalTime,
    node_rlp,
    stored_branch_node::{SubtrieLeafCount, TrieBranchTableUpdate},
};
use alloy_primitives::{B256, U256};

/// A leaf of a trie: a hashed key and its value.
pub(crate) trait TrieLeaf: Clone + Default + std::fmt::Debug + Send + Sync {
    /// Per-subtrie storage for data that does not fit in the leaves themselves.
    type SideTable: Clone + Default + std::fmt::Debug + Send + Sync;
    /// The hashed address or slot.
    fn key(&self) -> &B256;
    /// Returns the number of accounts and slots that the leaf stands for: one, plus those of its
    /// storage.
    fn weight(&self, _side_table: &mut Self::SideTable) -> SubtrieLeafCount {
        SubtrieLeafCount::ONE
    }
    /// Returns the logical time of the leaf's last change, if it has storage.
    fn last_change(&self, _side_table: &Self::SideTable) -> Option<TrieLogicalTime> {
        None
    }
    /// Adds the on-disk form of the branches in the leaf's storage trie that changed after `since`
    /// to `out`.
    fn collect_storage_records(
        &self,
        _side_table: &mut Self::SideTable,
        _since: TrieLogicalTime,
        _out: &mut TrieBranchTableUpdate,
    ) {
    }
    /// Moves the leaf from one subtrie to another.
    fn move_to(&self, _from: &mut Self::SideTable, _to: &mut Self::SideTable) -> Self {
        self.clone()
    }
    /// Writes the leaf's value as the trie stores it, overwriting `out`.
    fn encode_value(&self, side_table: &Self::SideTable, out: &mut Vec<u8>);
}

/// A leaf of a storage trie: a hashed slot and its non-zero value.
#[derive(Clone, Debug, Default)]
#[repr(align(64))] // One cache line.
pub(crate) struct SlotLeaf {
    pub(crate) key: B256,
    pub(crate) value: U256,
}

impl TrieLeaf for SlotLeaf {
    type SideTable = ();

    fn key(&self) -> &B256 {
        &self.key
    }

    fn encode_value(&self, _side_table: &(), out: &mut Vec<u8>) {
        out.clear();
        encode_uint(&self.value, out);
    }
}

/// Appends the RLP of an integer: its big-endian bytes without leading zeros, as a string.
pub(crate) fn encode_uint(value: &U256, out: &mut Vec<u8>) {
    let bytes = value.to_be_bytes::<32>();
    node_rlp::encode_string(&bytes[value.leading_zeros() / 8..], out);
}
