//! The errors that stop a node or prevent it from starting.

use alloy_primitives::B256;
use blockraft_membership::ClientActivityCounters;
use blockraft_primitives::{NodeId, StateReadError};
use blockraft_replica::ReplicaError;
use blockraft_storage::state_transfer::StateTransferError;
use blockraft_trie::TrieError;
use std::{net::SocketAddr, path::PathBuf};

/// An error that stops a node, prevents it from starting, or fails an offline command.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// An upstream was given for a chain that is not a fork.
    #[error(
        "this chain is not a fork: remove --fork-url, or create a forked chain with `blockraft genesis --fork-url`"
    )]
    NotAFork,
    /// A URL of `--follow` serves another chain.
    #[error("the upstream is on a different chain: {0}. Check --follow and the genesis file")]
    UpstreamChainMismatch(String),
    /// A second source of blocks was configured for a chain that follows another one or has taken
    /// it over.
    #[error(
        "the Engine API and forking are not available on a chain that follows an upstream or was taken over from one: \
         remove --authrpc.* and --fork-url"
    )]
    ConflictingBlockSources,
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
    /// A storage operation failed.
    #[error(transparent)]
    Storage(#[from] blockraft_storage::StorageError),
    /// A state transfer or backup failed.
    #[error(transparent)]
    StateTransfer(#[from] StateTransferError),
    /// The state could not be read.
    #[error(transparent)]
    State(#[from] StateReadError),
    /// Execution failed for a reason that is not a transaction's own.
    #[error(transparent)]
    Execution(#[from] blockraft_execution::ExecutionError),
    /// A Raft operation failed.
    #[error(transparent)]
    Raft(#[from] blockraft_raft::RaftError),
    /// Raft stopped while the node ran.
    #[error("the node stopped because Raft failed: {0}")]
    RaftFailed(#[source] std::sync::Arc<blockraft_raft::RaftError>),
    /// A node was started in a retired generation, a replaced database that was set aside.
    #[error(
        "a node cannot run on this directory because it holds a retired generation (an abandoned chain): back it up \
         with `blockraft db retired save`, and restore the backup into a new directory"
    )]
    RetiredDirectory,
    /// A new header has the fields of a hardfork without those of an earlier one.
    #[error(
        "cannot build block {number}: a hard fork is active without an earlier fork that it requires, which would give \
         an unreadable header. Activate the missing forks with `blockraft settings set --hardfork`"
    )]
    UndecodableHeader {
        /// The block's height.
        number: u64,
    },
    /// Edits by test methods have made a block's log entry too large for other members.
    #[error(
        "the block's log entry of {bytes} bytes is too large to replicate, because test methods have changed too much \
         state since the last block: undo that with evm_revert or anvil_reset, and mine blocks between the changes"
    )]
    OversizedBlock {
        /// The size of the entry.
        bytes: usize,
    },
    /// A change of the membership failed.
    #[error(transparent)]
    Membership(#[from] blockraft_raft::MembershipChangeError),
    /// The configured members belong to a different cluster than the log.
    #[error(
        "--members names {configured}, but the data directory belongs to a cluster of {logged}: --members applies only \
         to new clusters. To join the listed nodes instead, back up and then remove the data directory"
    )]
    MembersMismatch {
        /// The members named in `--members`.
        configured: String,
        /// The members that the log names.
        logged: String,
    },
    /// The machine belongs to another cluster than the one that this node has bootstrapped.
    #[error("this node bootstrapped a separate chain instead of joining its existing cluster")]
    SplitBrain {
        /// The activity counters up to which no client has used this node's chain.
        unused_at: ClientActivityCounters,
    },
    /// A majority has continued with different blocks, for example after a member's disk was
    /// restored from an older image.
    #[error(
        "this node's chain is not the cluster's: from block {from} on, it differs from the chain \
         of the leader, node {leader}"
    )]
    MinorityChain {
        /// The leader's node number.
        leader: u64,
        /// The first height at which the chains may differ.
        from: u64,
    },
    /// The log of the only voter lacks entries that its database has applied.
    #[error(
        "{1}: the raft log is missing or has lost entries: it lacks entry {applied}, which the database has applied, and \
         no other voter has a copy. Nothing was changed. Put the log back, or continue without the last transactions: \
         blockraft recover --datadir {0} --accept-log-loss",
        datadir.display(),
        path.display()
    )]
    RaftLogLost {
        /// The data directory.
        datadir: PathBuf,
        /// The log's last file, or its folder if it has none.
        path: PathBuf,
        /// The index of the last entry in the database.
        applied: u64,
    },
    /// The node id is too large: a Raft id also needs bits that distinguish the successive logs of
    /// one node.
    #[error("node id {0} is too large: choose one below 4294967296")]
    NodeIdTooLarge(u64),
    /// The state trie could not be loaded.
    #[error(transparent)]
    Trie(#[from] TrieError),
    /// A thread could not be spawned.
    #[error(
        "cannot start a thread (check the free memory and the process limit, `ulimit -u`): {0}"
    )]
    ThreadSpawn(#[source] std::io::Error),
    /// The RPC server did not start.
    #[error(transparent)]
    Rpc(Box<dyn std::error::Error + Send + Sync>),
    /// An entry cannot be applied, or a block cannot be built.
    #[error(transparent)]
    Replica(ReplicaError),
    /// The locally computed state root differs from the header's, so this node must not serve or
    /// lead.
    #[error(
        "this node computed the state root {got} for block {number}, but the header has \
         {expected}: its state is wrong, so it is stopping"
    )]
    StateRootMismatch {
        /// Block height.
        number: u64,
        /// The state root that this node computed.
        got: B256,
        /// The state root in the header.
        expected: B256,
    },
    /// An earlier failure left the trie partly updated.
    #[error("the state trie is not usable after an earlier failure: restart this node")]
    TriePoisoned,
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
    /// The genesis is invalid.
    #[error(transparent)]
    Genesis(#[from] blockraft_primitives::GenesisError),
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
    /// The port for other nodes cannot be opened.
    #[error("cannot listen for other nodes on {address} (check --raft-addr): {source}")]
    PeerListenFailed {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The socket error.
        source: std::io::Error,
    },
    /// The target directory of a restore already contains a chain.
    #[error("{0} already contains a chain: specify a new directory")]
    DirectoryHasChain(PathBuf),
    /// A damaged shard cannot be rebuilt from the available data.
    #[error("cannot rebuild the damaged state: {0}")]
    NoRebuildSource(String),
    /// A log record cannot be decoded.
    #[error("Raft log entry {index} cannot be read: {source}")]
    UndecodableLogEntry {
        /// The entry's log index.
        index: u64,
        /// The decoding error.
        source: std::io::Error,
    },
    /// An entry of a retired (set aside) database's Raft log would remove blocks, and may never
    /// have been committed.
    #[error(
        "Raft log entry {index} was not applied, because it would remove blocks and is not known to be committed"
    )]
    UncommittedUnwind {
        /// The entry's log index.
        index: u64,
    },
    /// A snapshot could not be downloaded from a peer.
    #[error("cannot download a snapshot from node {peer}: {problem}")]
    SnapshotDownloadFailed {
        /// The peer's node id.
        peer: NodeId,
        /// A description of the failure.
        problem: String,
    },
    /// The metrics recorder could not be installed.
    #[error("cannot set up metrics: {0}")]
    MetricsSetup(String),
    /// An essential thread or task ended unexpectedly.
    #[error("the {0} ended unexpectedly: see the node's log for the cause")]
    TaskEnded(&'static str),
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

impl From<ReplicaError> for NodeError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::State(error) => Self::State(error),
            error => Self::Replica(error),
        }
    }
}

impl NodeError {
    /// Instructions for rejoining the cluster, for the operator of a node that does not abandon its
    /// chain automatically.
    pub const REJOIN_HINT: &str =
        "stop it, save and then remove its data directory, and start it again to join the cluster";

    /// Returns whether a write has failed for lack of disk space.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::Storage(error) | Self::StateTransfer(StateTransferError::Storage(error)) => {
                error.is_out_of_space()
            }
            _ => false,
        }
    }

    /// Returns whether this node's state has diverged from the chain's, which
    /// [`crate::offline::auto_repair_state`] may repair.
    pub const fn is_state_divergence(&self) -> bool {
        matches!(
            self,
            Self::StateRootMismatch { .. }
                | Self::TriePoisoned
                | Self::StateDiverged(_)
                | Self::Trie(
                    TrieError::FlatStateMismatch { .. } | TrieError::LeafOutOfOrder { .. }
                )
        )
    }
}
