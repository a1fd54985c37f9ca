//! The errors of a replay.

use alloy_primitives::B256;
use blockraft_execution::ExecutionError;
use blockraft_primitives::limits::REPLAY_BLOCK_BYTES_MAX;
use std::error::Error;

/// Why another chain's block could not be replayed.
#[derive(Debug, thiserror::Error)]
pub enum BlockReplayError {
    #[error(
        "the block upload is out of sequence (expected offset {expected}, got {got}): a cluster \
         replays for one client at a time, so try again when it is idle"
    )]
    UnexpectedOffset { got: usize, expected: usize },
    #[error(
        "the block and its pre-state exceed the replay limit of {REPLAY_BLOCK_BYTES_MAX} bytes: \
         replay this block without a cluster"
    )]
    TooLarge,
    #[error(
        "no uploaded block has the hash {0}: a cluster replays for one client at a time, so try \
         again when it is idle"
    )]
    UnknownUpload(B256),
    #[error("the uploaded data is not a valid block: {0}")]
    Decode(#[source] Box<dyn Error + Send + Sync>),
    #[error(
        "another client uploaded a block during this replay: try again when the cluster is idle"
    )]
    UploadReplaced,
    #[error(transparent)]
    Execution(#[from] ExecutionError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}
