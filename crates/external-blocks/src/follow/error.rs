//! The errors of starting to follow a chain, and of taking it over.

use alloy_eips::BlockNumHash;
use alloy_primitives::B256;
use blockraft_cluster::settings::SettingsWriteError;
use blockraft_pipeline::peers::LeaderRequestError;

/// The reason why a running cluster did not take over the chain that it follows.
#[derive(Debug, thiserror::Error)]
pub enum OnlineChainTakeOverError {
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

/// The reason why a member cannot start with its options for following a chain.
#[derive(Debug, thiserror::Error)]
pub enum FollowStartError {
    /// A URL of `--follow` serves another chain.
    #[error("the upstream is on a different chain: {0}. Check --follow and the genesis file")]
    UpstreamChainMismatch(String),
    /// The genesis file has a new transition that cannot be added to the stored chain.
    #[error(
        "cannot add the genesis file's `config.transitions` entry for block {block}: new entries are accepted only while \
         following another chain, and must begin after the head (block {head}). Start with the earlier file, or without \
         --genesis"
    )]
    InvalidGenesisTransition {
        /// The block number at which the transition takes effect.
        block: u64,
        /// The height of the head.
        head: u64,
    },
}
