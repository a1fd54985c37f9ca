//! The errors of a take-over by a running cluster.

use crate::{peers::LeaderRequestError, settings::SettingsWriteError};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;

/// The reason why a running cluster did not take over the chain that it follows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OnlineChainTakeOverError {
    #[error("no leader is known: start a majority of the members")]
    NoLeader,
    #[error("{0}: run the command again to see whether it took effect")]
    OutcomeUnknown(#[source] LeaderRequestError),
    #[error("the chain was already taken over after block {number} ({hash})")]
    AlreadyTakenOver { number: u64, hash: B256 },
    #[error(
        "this cluster does not follow another chain. To take over an imported chain, stop the node first"
    )]
    NotFollowing,
    #[error("{0}: run the command again")]
    SettingsWrite(#[source] SettingsWriteError),
    #[error("the old chain's transaction pool could not be copied: run the command again")]
    PoolNotCopied,
    #[error(
        "{reason}. If the old chain has stopped at block {number}, take over regardless with --at {hash}"
    )]
    InconclusiveCheck { reason: String, number: u64, hash: B256 },
    #[error("the head is block {number} ({hash}), not {expected_hash}: check --at")]
    HeadMismatch { number: u64, hash: B256, expected_hash: B256 },
    #[error("the head of {host} is block {number} ({hash}), not block {} ({}): stop the old chain's block producers, and \
         wait until this cluster and all URLs have its last block",
                        .local_head.number, .local_head.hash)]
    UpstreamHeadMismatch { host: String, number: u64, hash: B256, local_head: BlockNumHash },
    /// The leader's failure, which members exchange as text.
    #[error("{0}")]
    RefusedByLeader(String),
}
