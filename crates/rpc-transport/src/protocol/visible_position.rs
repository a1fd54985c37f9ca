//! The position in the Raft log that a member's responses may reflect.

use serde::{Deserialize, Serialize};

/// The last log entries whose effects a member may have shown, including a half-applied one.
/// Another member that has applied them serves no older value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VisibleLogPosition {
    /// The index of the last entry that may have changed more than the pool. Followers learn late
    /// that an admission is committed, and reads of the chain need not wait for that.
    pub chain: u64,
    /// The index of the last entry of any kind.
    pub pool: u64,
}

impl VisibleLogPosition {
    /// Returns the position that covers all entries up to `index`.
    pub fn at(index: u64) -> Self {
        Self { chain: index, pool: index }
    }

    /// Raises this position so that it also covers `other`.
    pub fn raise_to(&mut self, other: Self) {
        self.chain = self.chain.max(other.chain);
        self.pool = self.pool.max(other.pool);
    }
}
