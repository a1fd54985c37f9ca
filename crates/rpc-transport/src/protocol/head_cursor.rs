//! The position of a subscriber among the changes of the chain's head.

use alloy_eips::BlockNumHash;
use serde::{Deserialize, Serialize};

/// The position of a change of the chain's head in the Raft log, which orders changes alike on all
/// members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeadChangePosition {
    /// The index of the entry that made the change.
    pub log_index: u64,
    /// The number of an added block. It is 0 for an unwind, which precedes the blocks of its entry.
    pub order: u64,
}

/// The point up to which a subscriber has received head changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadHistoryCursor {
    /// The position of the last head change; `None` if its block was read from the chain, without
    /// its log entry.
    pub position: Option<HeadChangePosition>,
    /// The head block after the last change that the subscriber has received.
    pub head: BlockNumHash,
}
