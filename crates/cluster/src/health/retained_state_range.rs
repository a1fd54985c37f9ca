//! The range of historical states that a member retains.

use blockraft_storage::Store;
use serde::{Deserialize, Serialize};

/// The range of blocks whose states a member retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHistoryRange {
    /// The number of blocks behind the head that are not pruned.
    pub blocks: u64,
    /// The number of the oldest block whose state is stored.
    pub oldest: u64,
}

impl StateHistoryRange {
    /// Reads the range from a store.
    pub fn from_store(store: &Store) -> Self {
        Self { blocks: store.state_retention_blocks(), oldest: store.oldest_state_block() }
    }

    /// Returns the oldest block whose state is certain to remain while the chain ends at `head`.
    pub fn oldest_guaranteed_block(self, head: u64) -> u64 {
        self.oldest.max(head.saturating_sub(self.blocks))
    }
}
