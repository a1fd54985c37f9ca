//! The node as its RPC server sees it.

use crate::{
    AuditedBlockDifference, BadBlockCache, ChainFollowBackend, ClusterOrigin, ClusterReport,
    ClusterStatus, DevelopmentBackend, HeadHistory, MinPosition, PositionMiss, RpcBackendError,
    TxSubmission, TxTimeline, VisibleLogPosition, async_trait,
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_execution::{BlockAttributes, TxTimeoutWatchdog};
use blockraft_primitives::{
    AccountProof, ClusterOptions, NodeId, SealedBlock, StateDiff, StateReadError, Transaction,
};
use blockraft_storage::{StorageError, Store};
use blockraft_txpool::TransactionPool;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, net::IpAddr, sync::Arc};
use tokio::{
    sync::{broadcast, mpsc, watch},
    time::Instant,
};

/// The node's shared state and channels that the RPC server uses, and its [`RpcBackend`] for
/// everything that needs the node's own code.
#[derive(Clone)]
pub struct RpcContext {
    /// The store of the blocks and state that clients can read.
    pub store: Store,
    /// The replicated pool; the node is its only writer.
    pub pool: Arc<RwLock<TransactionPool>>,
    /// The channel for submitting raw transactions; the node's gateway task holds the receiver.
    pub tx_submissions: mpsc::Sender<TxSubmission>,
    /// The recent changes of the head, and the broadcast of new ones.
    pub head_history: Arc<HeadHistory>,
    /// Transactions that became executable, one message for each applied log entry that admits
    /// transactions to the pool.
    pub pending_transactions: broadcast::Sender<Arc<[Transaction]>>,
    /// This node's view of the cluster.
    pub cluster_status: watch::Receiver<ClusterStatus>,
    /// The node's services for proofs, reports and calls to other members.
    pub backend: Arc<dyn RpcBackend>,
    /// The node's services for test methods; `None` unless this is a development chain.
    pub dev_chain_backend: Option<Arc<dyn DevelopmentBackend>>,
}

impl fmt::Debug for RpcContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcContext").finish_non_exhaustive()
    }
}

/// Services of the node that RPC methods call. Methods that are documented as blocking are called
/// on worker threads.
#[async_trait]
pub trait RpcBackend: Send + Sync {
    /// Returns the cluster's block-building options, such as the gas limit, that apply to the next
    /// block.
    fn next_block_options(&self) -> ClusterOptions;

    /// Returns the attributes with which the leader would build a block on `parent` at `now_ms`.
    /// `parent` is the head or the pending block. A value that the node cannot know has a stand-in.
    fn next_block_attributes(&self, parent: &Sealed<Header>, now_ms: u64) -> BlockAttributes;

    /// Returns the lowest fee cap that a development chain admits, in wei per gas. `None` on other
    /// chains, which queue any cap above zero, and before London.
    fn minimum_admission_fee(&self) -> Option<u64> {
        None
    }

    /// Returns the time of the leader's clock, in seconds since 1970.
    fn unix_seconds(&self) -> u64;

    /// Returns a watchdog that aborts a transaction after the same time as in the leader's block.
    fn tx_watchdog(&self) -> Option<TxTimeoutWatchdog> {
        None
    }

    /// Returns the Merkle proof of an account and its slots in the state that a block's header
    /// commits to, with `changes` on top. Blocking. Like [`Self::state_root_with_changes`] and
    /// [`Self::execution_witness`], it fails soon after `is_cancelled` returns `true`.
    fn account_proof(
        &self,
        block: u64,
        changes: Option<&StateDiff>,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, ProofError>;

    /// Returns the state root that `changes` would give on top of a block's state. Blocking.
    fn state_root_with_changes(
        &self,
        block: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, ProofError>;

    /// Returns the execution witness of a block other than the genesis. Blocking.
    fn execution_witness(
        &self,
        block: &SealedBlock,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<ExecutionWitness, ProofError>;

    /// Returns the times at which a transaction reached each pipeline stage on this node. Blocking.
    fn tx_timeline(&self, transaction: B256) -> Result<Option<TxTimeline>, StorageError>;

    /// Returns the payloads that this node found invalid.
    fn bad_blocks(&self) -> &BadBlockCache;

    /// Returns the blocks that have failed the audit since this node started, oldest first.
    fn execution_evidence(&self) -> Vec<AuditedBlockDifference>;

    /// Returns the connection to the upstream while the chain follows another one.
    fn follow_backend(&self) -> Option<&dyn ChainFollowBackend> {
        None
    }

    /// Returns the Raft id and the Raft address of each member. Unlike node numbers, the ids are
    /// unique to one cluster.
    fn raft_members(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    /// Returns the facts by which a forwarder orders this cluster among those of its chain.
    fn cluster_origin(&self) -> ClusterOrigin {
        ClusterOrigin::default()
    }

    /// Returns the node number and RPC address of the members that take part in replication now.
    /// The leader lists all that respond to it, and a follower lists its leader. An address from
    /// before a move is never listed, because the original of a copied cluster may run there.
    fn replicating_members(&self) -> Vec<(u64, String)> {
        Vec::new()
    }

    /// Returns whether another member has last connected to this one from `address`.
    fn is_member_machine(&self, _address: IpAddr) -> bool {
        false
    }

    /// Returns the position that covers everything that this node has shown so far; `None` if it
    /// has no Raft log.
    fn visible_position(&self) -> Option<VisibleLogPosition> {
        None
    }

    /// Returns whether this node has applied the keys that its chain had when it joined.
    fn knows_keys(&self) -> bool {
        true
    }

    /// Returns whether a leader has contradicted this node's committed entries.
    fn is_quarantined(&self) -> bool {
        false
    }

    /// Waits until this node may serve a request with this position, or the wait has ended. Only
    /// a read barrier that began after the request arrived shows that a position is lost.
    async fn catch_up_to(
        &self,
        _position: MinPosition,
        _arrived_at: Instant,
    ) -> Result<(), PositionMiss> {
        Ok(())
    }

    /// Collects the status reports of all members, for `blockraft_clusterReport`.
    async fn cluster_report(&self) -> Arc<ClusterReport>;

    /// Collects the times at which a transaction reached each pipeline stage on each member.
    async fn collect_tx_timelines(&self, transaction: B256) -> Vec<TxTimeline>;

    /// Waits until this node has applied everything that was committed before the call.
    async fn read_barrier(&self) -> Result<(), RpcBackendError>;

    /// Returns whether this node is a follower with entries in its log that it has not applied.
    fn has_unapplied_entries(&self) -> bool {
        false
    }

    /// Waits for a limited time until this node has applied the committed entries that are in its
    /// log.
    async fn apply_logged_entries(&self) {}

    /// Forwards a JSON-RPC request to the member with this number; `None` if it does not respond.
    async fn forward_to_member(&self, member: u64, request: String) -> Option<String>;
}

/// The reason why a Merkle proof of the state is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The block lies too far back for the trie to be unwound to it.
    #[error(
        "proofs for block {requested} are not available: request block {oldest} or a later one"
    )]
    BlockTooOld {
        /// The number of the requested block.
        requested: u64,
        /// The oldest block that can be proven now.
        oldest: u64,
    },
    /// The state could not be read.
    #[error(transparent)]
    State(#[from] StateReadError),
}

/// The trie nodes, code and headers needed to execute a block statelessly, in reth's format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecutionWitness {
    /// RLP of nodes of the account trie and of storage tries.
    pub state: BTreeSet<Bytes>,
    /// The code that the block reads.
    pub codes: BTreeSet<Bytes>,
    /// The unhashed addresses that the block reads, each followed by its slots.
    pub keys: Vec<Bytes>,
    /// RLP of the headers from the oldest one that `BLOCKHASH` reads up to the parent.
    pub headers: Vec<Bytes>,
}
