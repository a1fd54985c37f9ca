//! The errors of a take-over by a running cluster.

use crate::{peers::LeaderError, settings::WriteError};
use alloy_eips::BlockNumHash;
use alloy_primitives::B256;

/// The reason why a running cluster did not take over the chain that it follows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeOverFailure {
    #[error("no leader is known: start a majority of the members")]
    NoLeader,
    #[error("{0}: run the command again to see whether it took effect")]
    OutcomeUnknown(#[source] LeaderError),
    #[error("the chain was already taken over after block {number} ({hash})")]
    AlreadyTakenOver { number: u64, hash: B256 },
    #[error(
        "this cluster does not follow another chain. To take over an imported chain, stop the node first"
    )]
    NotFollowing,
    #[error("{0}: run the command again")]
    Write(#[source] WriteError),
    #[error("the old chain's transaction pool could not be copied: run the command again")]
    PoolNotCopied,
    #[error(
        "{gap}. If the old chain has stopped at block {number}, take over regardless with --at {hash}"
    )]
    Unconfirmed { gap: String, number: u64, hash: B256 },
    #[error("the head is block {number} ({hash}), not {at}: check --at")]
    OtherHead { number: u64, hash: B256, at: B256 },
    #[error("the head of {host} is block {number} ({hash}), not block {} ({}): stop the old chain's block producers, and \
         wait until this cluster and all URLs have its last block",
                        .own.number, .own.hash)]
    UpstreamDiffers { host: String, number: u64, hash: B256, own: BlockNumHash },
    /// The leader's failure, which members exchange as text.
    #[error("{0}")]
    Refused(String),
}
