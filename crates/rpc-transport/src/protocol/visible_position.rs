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
    /// The random id of the leadership of both entries, because indexes and terms repeat after
    /// disks were rolled back. `None` before a log's first leadership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leadership: Option<u64>,
}

impl VisibleLogPosition {
    /// Returns the position that covers all entries up to `index`.
    pub fn at(index: u64, leadership: Option<u64>) -> Self {
        Self { chain: index, pool: index, leadership }
    }

    /// Advances the position to an entry of the same leadership that may change the chain.
    pub fn advance_to(&mut self, index: u64) {
        *self = Self::at(index, self.leadership);
    }
}
