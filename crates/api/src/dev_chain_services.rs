//! The services that only a development chain has.

use crate::{BlockReplayResult, RpcBackendError, async_trait};
use alloy_primitives::B256;
use blockraft_primitives::{BlockTiming, DevelopmentCommand, DevelopmentCommandOutcome, LoadId};
use blockraft_upstream::{ForkBackend, UpstreamClient};
use std::{fmt, sync::Arc};
use tokio::sync::watch;

/// Services of a development node that test methods, such as `evm_mine`, call.
#[async_trait]
pub trait DevelopmentBackend: Send + Sync {
    /// Replicates a test method's command through Raft, and returns once this node has applied it.
    async fn execute_command(
        &self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentCommandOutcome, DevelopmentError>;

    /// Returns the clock from which block timestamps are taken, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Returns the id for a load of a saved state that this member is about to serve.
    fn new_load_id(&self) -> LoadId;

    /// Returns the id of this chain instance. All members share it; a new chain from the same
    /// genesis has a different one.
    fn chain_instance_id(&self) -> u64;

    /// Returns the time between blocks.
    fn block_timing(&self) -> BlockTiming;

    /// Returns a receiver that changes with every log entry that this node applies.
    fn watch_applied_entries(&self) -> watch::Receiver<u64>;

    /// Returns the reader of the upstream chain's state, if this chain is a fork of another chain.
    fn fork_backend(&self) -> Option<ForkBackend>;

    /// Returns the service that connects to a new upstream chain to fork from on a reset; `None` if
    /// this node cannot replace its chain.
    fn fork_opener(&self) -> Option<Arc<dyn ForkOpener>>;

    /// Sets the upstream to fork from for the next `Restart` command, which does not carry a URL.
    fn stage_fork_for_restart(&self, base: Option<ForkBackend>);

    /// Receives a chunk of a [`BlockReplayInput`](crate::BlockReplayInput)'s RLP. Offset 0 starts a
    /// new block.
    fn upload_replay_chunk(&self, offset: usize, chunk: &[u8]) -> Result<(), RpcBackendError>;

    /// Executes the uploaded block across the members. `hash` is the hash of its RLP.
    async fn replay_uploaded_block(&self, hash: B256)
    -> Result<BlockReplayResult, RpcBackendError>;
}

/// The upstream and block that a chain reset should fork from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkTarget {
    /// The upstream's URL; `None` selects the current upstream.
    pub url: Option<String>,
    /// The block number to fork from; `None` selects the upstream's head.
    pub block_number: Option<u64>,
}

/// Connects to an upstream chain to fork from on a reset, with the program's configured flags. The
/// client sees errors with their causes.
#[async_trait]
pub trait ForkOpener: fmt::Debug + Send + Sync {
    /// Returns the genesis file and the upstream state reader of a new fork; without a target,
    /// those of a chain that is not a fork.
    async fn open(
        &self,
        target: Option<ForkTarget>,
        current_base: Option<ForkBackend>,
    ) -> Result<(String, Option<ForkBackend>), RpcBackendError>;

    /// Returns whether the genesis with this hash came from a saved state, and differs from the one
    /// that the flags describe. A reset must then replace the chain.
    fn is_saved_genesis(&self, _hash: B256) -> bool {
        false
    }

    /// Returns a client of the upstream at a URL that a request names.
    fn upstream_client(&self, url: &str) -> Result<Arc<UpstreamClient>, RpcBackendError>;
}

/// The reason why a command for a development chain has no result.
#[derive(Debug, thiserror::Error)]
pub enum DevelopmentError {
    /// The cluster has no leader. Nothing was written.
    #[error("no leader")]
    NoLeader,
    /// The cluster cannot write for another reason. Nothing was written.
    #[error("{0}")]
    WritesStopped(crate::WriteStop),
    /// The leader was lost after the command was sent to it.
    #[error("outcome unknown: the leader did not answer in time")]
    OutcomeUnknown,
    /// The command succeeded, but this node has not applied it yet.
    #[error(
        "the command was committed, but this node has not finished applying it in time: check the \
         chain before repeating it"
    )]
    NotAppliedInTime,
    /// The state of a forked chain cannot be prepared for the command, which was not proposed.
    #[error(transparent)]
    ForkPreparationFailed(RpcBackendError),
}
