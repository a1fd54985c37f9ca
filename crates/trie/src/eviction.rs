//! Keeps a disk-backed trie within its memory limit: advances its logical clock, collects branch
//! records to flush, and evicts nodes incrementally.

use crate::{
    BuiltSubtrie, StateTrie, TrieNodeSource, logical_clock::TrieLogicalTime,
    node_source::KeyPrefixRange, partitioned_trie::SUBTRIES_PER_ROW,
    state_trie::TrieEvictionCursor, stored_branch_node::TrieBranchTableUpdate,
    subtrie::TrieEvictionBounds,
};
use std::sync::Arc;

/// The result of one step of evicting trie nodes from memory ([`StateTrie::evict`]).
#[derive(Clone, Copy, Debug)]
pub struct TrieEvictionResult {
    /// The number of bytes of memory that this step of trie eviction freed.
    pub freed_bytes: usize,
    /// The partition of the state trie whose eviction this step completed, if any.
    pub finished_partition: Option<u8>,
}

impl StateTrie {
    /// Creates a state trie from loaded partitions; the others are empty. Evicted nodes are
    /// reloaded from `source`.
    pub fn open(
        partitions: impl IntoIterator<Item = BuiltSubtrie>,
        source: Arc<dyn TrieNodeSource>,
    ) -> Self {
        let clock = TrieLogicalTime(TrieLogicalTime::INITIAL.0 + 1);
        Self { source: Some(source), clock, ..Self::from_subtries(partitions) }
    }

    /// Returns the number of keys written or proved since the trie was created, as a measure of its
    /// growth.
    pub const fn touched_key_count(&self) -> u64 {
        self.touched_key_count
    }

    /// Hashes pending changes and advances the trie's logical clock. The returned tick is at least
    /// that of every change so far, and below that of every later one.
    pub fn advance_logical_clock(&mut self) -> TrieLogicalTime {
        self.root();
        let next = self.clock.0.checked_add(1).expect("a tick stands for many keys");
        std::mem::replace(&mut self.clock, TrieLogicalTime(next))
    }

    /// Returns the changes to a trie partition's stored branches between the logical time `since`
    /// and the last [`Self::advance_logical_clock`]. They also apply to records of any later tick.
    /// The trie must not have changed since the last tick.
    pub fn branch_records_since(
        &mut self,
        prefix: u8,
        since: TrieLogicalTime,
    ) -> TrieBranchTableUpdate {
        let mut update = TrieBranchTableUpdate::new(&KeyPrefixRange::partition(prefix));
        self.accounts.subtrie_mut(prefix).collect_records(None, since, &mut update);
        update
    }

    /// Evicts the nodes of the state trie's next partition from memory, round-robin. A partition
    /// with large contracts takes 16 steps. The source's flat state must have all changes up to
    /// `persisted`, and its table those up to each partition's entry in `flushed`; nodes with later
    /// changes stay in memory. The root and all proofs are unaffected.
    pub fn evict(
        &mut self,
        persisted: TrieLogicalTime,
        flushed: &[TrieLogicalTime; 256],
    ) -> TrieEvictionResult {
        self.root();
        self.has_evicted = true;
        let TrieEvictionCursor { prefix, row } = self.eviction_cursor;
        let bounds = TrieEvictionBounds { persisted, flushed: flushed[usize::from(prefix)] };
        let subtrie = self.accounts.subtrie_mut(prefix);
        let before = subtrie.memory_bytes() + subtrie.side_table.memory_bytes();
        if row == 0 {
            subtrie.evict(&bounds);
        }
        let mut has_more = false;
        for storage in subtrie.side_table.storages_mut() {
            has_more |= storage.evict(row, &bounds) && row + 1 < SUBTRIES_PER_ROW;
        }
        self.eviction_cursor = if has_more {
            TrieEvictionCursor { prefix, row: row + 1 }
        } else {
            TrieEvictionCursor { prefix: prefix.wrapping_add(1), row: 0 }
        };
        let freed_bytes =
            before.saturating_sub(subtrie.memory_bytes() + subtrie.side_table.memory_bytes());
        TrieEvictionResult { freed_bytes, finished_partition: (!has_more).then_some(prefix) }
    }
}
