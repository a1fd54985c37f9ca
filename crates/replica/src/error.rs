//! The errors of this crate.

use alloy_primitives::B256;
use blockraft_primitives::{LogEntryDecodeError, StateReadError};

/// A reason why this member cannot apply an entry or build a block. Unlike a
/// [`LogEntryRejection`](crate::LogEntryRejection), it may differ between members.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The chain or its state could not be read.
    #[error(transparent)]
    State(#[from] StateReadError),
    /// A committed entry has a version or a field that this release does not know.
    #[error("a committed log entry cannot be read, and may need a newer release: {0}")]
    UndecodableEntry(#[from] LogEntryDecodeError),
    /// A hardfork is active that this release does not support.
    #[error(
        "the hard fork `{fork}` is active, but this release does not support it: install a newer release"
    )]
    UnsupportedHardfork {
        /// The hardfork's key in a genesis file.
        fork: String,
    },
    /// A transaction batch cannot be built into a block directly, bypassing the pool. The leader
    /// admits it to the pool instead.
    #[error("the transaction batch cannot be mined immediately and must go through the pool")]
    BatchNeedsPool,
    /// The parent of a new block is neither the head nor a descendant of it.
    #[error("the head changed to {got} while a block was being built on {expected}")]
    HeadMoved {
        /// The hash of the head.
        got: B256,
        /// The hash of the requested parent.
        expected: B256,
    },
}
