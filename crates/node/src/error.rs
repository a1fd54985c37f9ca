//! The errors that stop a node or prevent it from starting.

use blockraft_cluster::membership::{ChainAbandoned, MemberStartError};
use blockraft_external_blocks::follow::FollowStartError;
use blockraft_pipeline::ChainError;
use blockraft_primitives::NodeId;
use blockraft_raft::RaftError;
use blockraft_storage::StorageError;
use std::net::SocketAddr;

/// An error that stops a node or prevents it from starting.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The chain could not be opened, read or changed.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// The data directory does not fit the configured member.
    #[error(transparent)]
    MemberStart(#[from] MemberStartError),
    /// The options for following a chain do not fit this one.
    #[error(transparent)]
    FollowStart(#[from] FollowStartError),
    /// This member's chain is not its cluster's.
    #[error(transparent)]
    Abandoned(#[from] ChainAbandoned),
    /// An upstream was given for a chain that is not a fork.
    #[error(
        "this chain is not a fork: remove --fork-url, or create a forked chain with `blockraft genesis --fork-url`"
    )]
    NotAFork,
    /// A second source of blocks was configured for a chain that follows another one or has taken
    /// it over.
    #[error(
        "the Engine API and forking are not available on a chain that follows an upstream or was taken over from one: \
         remove --authrpc.* and --fork-url"
    )]
    ConflictingBlockSources,
    /// The node would build blocks on a chain that a consensus client drives.
    #[error(
        "a consensus client supplies this chain's blocks, and without the Engine API this node would fork it: give \
         --authrpc.port. To continue the chain without that client, export it and import it into a new directory"
    )]
    EngineApiOmitted,
    /// A directory that was imported with another cluster's take-over (its switch from following a
    /// chain to building it) cannot become a replica.
    #[error(
        "cannot follow from this data directory: another cluster took over its imported chain after block {number}, so \
         following must begin at the first start, with a single member. Import into a new directory, start it with \
         --follow, and then add members; or remove --follow to continue the chain here"
    )]
    InheritedTakeOver {
        /// The number of the last block before the take-over.
        number: u64,
    },
    /// A test key was given for a chain without test methods.
    #[error("test methods are available only on development chains: remove --test-key")]
    TestKeyWithoutTestMethods,
    /// Raft stopped while the node ran.
    #[error("the node stopped because Raft failed: {0}")]
    RaftFailed(#[source] std::sync::Arc<blockraft_raft::RaftError>),
    /// A node was started in a retired generation, a replaced database that was set aside.
    #[error(
        "a node cannot run on this directory because it holds a retired generation (an abandoned chain): back it up \
         with `blockraft db retired save`, and restore the backup into a new directory"
    )]
    RetiredDirectory,
    /// The RPC server did not start.
    #[error(transparent)]
    Rpc(Box<dyn std::error::Error + Send + Sync>),
    /// The running node detected that its state has diverged.
    #[error("{0}")]
    StateDiverged(String),
    /// The data directory belongs to another member.
    #[error(
        "the data directory belongs to node {got}, but this node is configured as node \
         {expected}: check --node-id and --datadir"
    )]
    WrongNodeId {
        /// The node id in the data directory.
        got: NodeId,
        /// The node id in the configuration.
        expected: NodeId,
    },
    /// The configured state history is too short for the reorgs that a consensus client may
    /// request.
    #[error(
        "a history of {got} blocks is too short for a chain driven by a consensus \
         client: set --history to at least {expected}"
    )]
    HistoryTooShort {
        /// The configured history length, in blocks.
        got: u64,
        /// The minimum history length, in blocks.
        expected: u64,
    },
    /// The background state check found damaged state, and no other member can lead.
    #[error("the state on disk is damaged: {0}: run `blockraft db repair`")]
    StateDamaged(String),
    /// The applied state could not be written while the node stopped.
    #[error(
        "the node could not write its state before it stopped: {0}. Its Raft log has the missing \
         changes: keep the whole data directory, and check the disk before the next start"
    )]
    LastWriteFailed(#[source] Box<Self>),
    /// The port for other nodes cannot be opened.
    #[error("cannot listen for other nodes on {address} (check --raft-addr): {source}")]
    PeerListenFailed {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The socket error.
        source: std::io::Error,
    },
    /// The metrics recorder could not be installed.
    #[error("cannot set up metrics: {0}")]
    MetricsSetup(String),
    /// No leader was elected within this number of seconds after startup.
    #[error(
        "no leader was elected within {0} s: check that a majority of the members are running and can reach each other"
    )]
    NoLeader(u64),
}

/// The reason why a test method's command failed on a development chain.
#[derive(Debug, thiserror::Error)]
pub enum DevelopmentCommandError {
    /// The chain is not a development chain.
    #[error("test methods are available only on development chains")]
    NotDevelopmentChain,
    /// The command was not executed, or its outcome is unknown.
    #[error(transparent)]
    NoOutcome(#[from] blockraft_api::DevelopmentError),
    /// The leader refused the command for this reason.
    #[error("{0}")]
    Refused(String),
}

impl NodeError {
    /// Returns the error for an essential thread or task that has ended unexpectedly.
    pub const fn task_ended(name: &'static str) -> Self {
        Self::Chain(ChainError::TaskEnded(name))
    }

    /// Returns whether this node's state has diverged from the chain's, which
    /// [`crate::offline::auto_repair_state`] may repair.
    pub const fn is_state_divergence(&self) -> bool {
        match self {
            Self::Chain(error) => error.is_state_divergence(),
            Self::StateDiverged(_) => true,
            _ => false,
        }
    }
}

impl From<StorageError> for NodeError {
    fn from(error: StorageError) -> Self {
        Self::Chain(error.into())
    }
}

impl From<RaftError> for NodeError {
    fn from(error: RaftError) -> Self {
        Self::Chain(error.into())
    }
}
