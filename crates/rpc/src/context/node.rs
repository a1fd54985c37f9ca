//! What the node hands to the RPC server, and what the server asks of the node.

use crate::{
    AllTimelinesSource, BadBlocks, BarrierSource, EvidenceSource, MemberSource, ReportSource,
    TimelineSource, WitnessSource,
};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{
    AccountProof, DevelopmentCommand, DevelopmentOutcome, NodeId, SealedBlock, StateDiff,
    StateError, Transaction,
};
use blockraft_protocol::{Pace, Pool, PoolError};
use blockraft_storage::Store;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc};
use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::Instant,
};

/// All that the methods read from, and the one way in which they write.
#[derive(Clone)]
pub struct RpcContext {
    /// Blocks and state, as far as they are visible.
    pub store: Store,
    /// The replicated pool; the node is its only writer.
    pub pool: Arc<RwLock<Pool>>,
    /// Where raw transactions go; the node's gateway task holds the other end.
    pub submissions: mpsc::Sender<Submission>,
    /// One message for each block that became visible or was taken back, in order.
    pub heads: broadcast::Sender<HeadChange>,
    /// The pool's transactions that may run since an `Admit` entry was applied, a message for each.
    pub pending: broadcast::Sender<Arc<[Transaction]>>,
    /// This node's view of the cluster.
    pub cluster: watch::Receiver<ClusterStatus>,
    /// Merkle proofs, answered by the node from its trie. Called on a worker thread.
    pub proofs: Arc<ProofSource>,
    /// State roots after changes that are in no block, from the same trie. Called on a worker thread.
    pub roots: Arc<RootSource>,
    /// Execution witnesses of blocks. Called on a worker thread.
    pub witnesses: Arc<WitnessSource>,
    /// Payloads that this node found invalid.
    pub bad_blocks: Arc<BadBlocks>,
    /// What this node saw of a transaction. Called on a worker thread.
    pub timelines: Arc<TimelineSource>,
    /// What the members say of themselves.
    pub reports: Arc<ReportSource>,
    /// What every member saw of a transaction.
    pub all_timelines: Arc<AllTimelinesSource>,
    /// Members that contradicted each other.
    pub evidence: Arc<EvidenceSource>,
    /// Changes a development chain beside transactions; `None` on any other.
    pub development: Option<DevelopmentSource>,
    /// Waits until this node has all that was committed.
    pub barrier: Arc<BarrierSource>,
    /// Has other members answer calls.
    pub members: Arc<MemberSource>,
    /// Where blocking work runs.
    pub runtime: tokio::runtime::Handle,
}

/// The way to what only a development chain has.
#[derive(Clone)]
pub struct DevelopmentSource {
    /// Has the cluster carry out a command. This node has applied it when the future is done.
    pub carry_out: Arc<DevelopmentCall>,
    /// The clock of blocks, milliseconds since 1970.
    pub clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// How far blocks are apart.
    pub pace: Arc<dyn Fn() -> Pace + Send + Sync>,
    /// Changes with every log entry that this node applies.
    pub progress: watch::Receiver<u64>,
}

/// See [`DevelopmentSource::carry_out`].
pub type DevelopmentCall = dyn Fn(DevelopmentCommand) -> BoxFuture<'static, Result<DevelopmentOutcome, DevelopmentError>>
    + Send
    + Sync;

/// Why a command for a development chain has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DevelopmentError {
    /// Nothing was written.
    #[error("no leader")]
    NoLeader,
    /// The leader was lost after the command had gone to it.
    #[error(
        "outcome unknown: the leader did not answer in time; look at the chain before you ask again"
    )]
    OutcomeUnknown,
    /// It is done, but this node does not have the result yet.
    #[error("this node has not applied the command in time")]
    Behind,
}

/// A change of the chain's head.
#[derive(Clone, Debug)]
pub enum HeadChange {
    /// A block became visible.
    Added(Arc<SealedBlock>),
    /// A consensus client took the last block back.
    Removed(Arc<SealedBlock>),
    /// A snapshot brought several blocks at once, all of which can be read.
    Jumped {
        /// The last block that was visible before.
        from: u64,
        /// The last block that came with it.
        to: u64,
    },
}

impl fmt::Debug for DevelopmentSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DevelopmentSource").finish_non_exhaustive()
    }
}

impl fmt::Debug for RpcContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcContext").finish_non_exhaustive()
    }
}

/// `(block, address, slots)` to the account's proof at that block.
pub type ProofSource =
    dyn Fn(u64, Address, Vec<U256>) -> Result<AccountProof, ProofError> + Send + Sync;

/// `(block, changes)` to the state root that the changes would give on top of the block's state.
pub type RootSource = dyn Fn(u64, &StateDiff) -> Result<B256, ProofError> + Send + Sync;

/// Why there is no proof.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The block lies too far back for the trie to be taken back to it.
    #[error("proofs of block {requested} are not available, the oldest is {oldest}")]
    TooOld {
        /// The block asked for.
        requested: u64,
        /// The oldest block that can be proven now.
        oldest: u64,
    },
    /// The state could not be read.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Raw transactions on their way to the gateway: those of one request, in its order.
#[derive(Debug)]
pub struct Submission {
    /// As the client sent them: EIP-2718 envelopes, for blobs with the sidecar.
    pub raw: Vec<Bytes>,
    /// One verdict each: the hash once the transaction is in a committed entry. The receiver may be gone.
    pub reply: oneshot::Sender<Vec<Verdict>>,
}

/// The result of a submitted transaction.
pub type Verdict = Result<B256, SubmitError>;

/// Why a transaction was not acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// Not a transaction of this chain, or the pool refuses it. A transaction that the pool has already
    /// is no refusal: it is answered with its hash.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// No leader within the time that a write waits for one. Nothing was written.
    #[error("no leader")]
    NoLeader {
        /// The term that this node knows.
        term: u64,
        /// The last known leader.
        last_leader: Option<NodeId>,
        /// When another attempt makes sense.
        retry_after_ms: u64,
    },
    /// The leader was lost, or lost its majority, after the transaction had gone to it: it may or may not be in the log.
    /// Sending it again is safe.
    #[error("outcome unknown: the leader did not answer in time; send the transaction again")]
    OutcomeUnknown {
        /// The transaction.
        hash: B256,
    },
    /// The node serves a chain that no cluster made.
    #[error("this chain was imported and is served for reading alone: transactions are not taken")]
    ReadOnly,
    /// The node's queue of submissions is full.
    #[error("too many transactions wait for admission")]
    Busy,
    /// The node is going down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// Which part a node plays in Raft now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Takes writes.
    Leader,
    /// Follows and votes.
    #[default]
    Follower,
    /// Seeks votes.
    Candidate,
    /// Follows without a vote.
    Learner,
}

impl Role {
    /// The name in output and headers.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// One node's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The node that says this.
    pub node_id: NodeId,
    /// Its role.
    pub role: Role,
    /// Its Raft term.
    pub term: u64,
    /// The leader: this node, if a majority has confirmed it lately, or another one that has told this node so.
    pub leader: Option<NodeId>,
    /// Last entry in its log.
    pub last_log_index: u64,
    /// Last entry that it knows to be committed.
    pub committed_index: u64,
    /// Last entry that it has applied.
    pub applied_index: u64,
    /// All members, by id.
    pub members: Vec<MemberStatus>,
    /// What is wrong with this node itself, if anything is: it then does not lead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The blocks that this node may lack; `None` while it has what its leader has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub syncing: Option<SyncRange>,
    /// When the leader's last word is too old: from then on no leader is known, and blocks may be missing.
    #[serde(skip)]
    pub valid_until: Option<Instant>,
}

/// A node on its way to its leader's head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SyncRange {
    /// The block that it was at when it began.
    pub starting_block: u64,
    /// The last block that it has heard of.
    pub highest_block: u64,
}

impl ClusterStatus {
    /// Committed entries that this node has not applied yet.
    pub fn applied_lag(&self) -> u64 {
        self.committed_index.saturating_sub(self.applied_index)
    }

    /// What still holds of it at `now`, on a node whose head is `block`. A process that was paused wakes up with what it
    /// had last published.
    pub fn at(&self, now: Instant, block: u64) -> Self {
        let mut status = self.clone();
        if self.valid_until.is_some_and(|until| until < now) {
            status.leader = None;
            status.syncing.get_or_insert(SyncRange { starting_block: block, highest_block: block });
        }
        status
    }

    /// Why a balancer should not send clients here; empty when the node is ready (`GET /readyz`).
    pub fn unready_reasons(&self) -> Vec<String> {
        let mut reasons: Vec<String> = self.fault.iter().cloned().collect();
        if self.leader.is_none() {
            reasons.push("no leader is known".to_owned());
        }
        if let Some(SyncRange { highest_block, .. }) = self.syncing {
            reasons.push(format!(
                "blocks may be missing here: the last one heard of is {highest_block}"
            ));
        }
        reasons
    }
}

/// A member as another one sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Where it takes Raft traffic.
    pub raft_addr: String,
    /// Where it serves JSON-RPC.
    pub rpc_addr: String,
    /// Whether it votes.
    pub voter: bool,
    /// How far its log agrees with the leader's; only the leader knows.
    pub matched: Option<u64>,
    /// Whether it has answered the leader of late; only the leader knows.
    pub answers: Option<bool>,
}

/// The answer of `blockraft_status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Raft's side.
    #[serde(flatten)]
    pub cluster: ClusterStatus,
    /// Number of the last visible block.
    pub block_number: u64,
    /// Its hash.
    pub block_hash: B256,
    /// Transactions in the pool that could go into the next block.
    pub pool_pending: u64,
    /// Transactions in the pool that wait for an earlier nonce.
    pub pool_queued: u64,
    /// What `web3_clientVersion` says.
    pub client_version: String,
}
