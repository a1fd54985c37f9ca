//! The node's side of the interface to its RPC server.

use super::tasks::Tasks;
use crate::{
    admin::reporter::Reporter,
    chain::{BlockBuilder, Chain},
    development::DevelopmentService,
    error::NodeError,
    follow::FollowService,
    peers::{LeaderError, Peers},
};
use alloy_primitives::{Address, B256, U256};
use blockraft_api::{
    Backend, BackendError, BadBlocks, ClusterReport, DevelopmentBackend, DevelopmentError,
    Disagreement, ExecutionWitness, FollowBackend, ForkOpener, HeadHistory, ProofError, RpcContext,
    TxTimeline, async_trait,
};
use blockraft_primitives::{
    AccountProof, BlockTiming, ClusterOptions, DevelopmentCommand, DevelopmentOutcome, NodeId,
    SealedBlock, StateDiff, StateError, node_number,
};
use blockraft_storage::StorageError;
use blockraft_upstream::Base;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long a linearizable read waits for the read barrier: about one election.
const BARRIER_WAIT: Duration = Duration::from_secs(2);
/// How long a read of the pool waits for the entries in this member's log. After that it is served
/// from the current pool.
const LOGGED_ENTRIES_WAIT: Duration = Duration::from_secs(1);

/// Returns everything that the RPC server needs of this node.
pub(super) fn context(
    builder: &Arc<BlockBuilder>,
    tasks: &Tasks,
    fork_opener: Option<Arc<dyn ForkOpener>>,
) -> RpcContext {
    let chain = &builder.chain;
    let development = |service| -> Arc<dyn DevelopmentBackend> {
        Arc::new(Development {
            chain: chain.clone(),
            service,
            fork_opener,
            replayer: tasks.replayer.clone(),
        })
    };
    RpcContext {
        store: chain.store.clone(),
        pool: chain.pool.clone(),
        submissions: tasks.submissions.clone(),
        heads: chain.heads.clone(),
        pending: chain.pending.clone(),
        cluster: tasks.cluster.clone(),
        backend: Arc::new(NodeBackend {
            chain: chain.clone(),
            builder: builder.clone(),
            reporter: tasks.reporter.clone(),
            peers: tasks.peers.clone(),
            follow: tasks.follow.clone(),
        }),
        development: tasks.development.clone().map(development),
    }
}

/// The node's implementation of the RPC server's [`Backend`].
struct NodeBackend {
    chain: Arc<Chain>,
    builder: Arc<BlockBuilder>,
    reporter: Arc<Reporter>,
    peers: Peers,
    follow: Arc<FollowService>,
}

#[async_trait]
impl Backend for NodeBackend {
    fn next_block_options(&self) -> ClusterOptions {
        self.chain.next_block().options
    }

    fn unix_seconds(&self) -> u64 {
        crate::clock::unix_seconds()
    }

    fn prove(
        &self,
        block: u64,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, ProofError> {
        self.chain.prove(block, address, slots, is_cancelled).map_err(proof_error)
    }

    fn state_root(
        &self,
        block: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, ProofError> {
        self.chain.simulated_root(block, changes, is_cancelled).map_err(proof_error)
    }

    fn witness(
        &self,
        block: &SealedBlock,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<ExecutionWitness, ProofError> {
        self.chain.witness(block, is_cancelled).map_err(proof_error)
    }

    fn timeline(&self, transaction: B256) -> Result<Option<TxTimeline>, StorageError> {
        self.chain.timeline(transaction, node_number(self.chain.store.identity().node_id))
    }

    fn bad_blocks(&self) -> &BadBlocks {
        &self.chain.bad_blocks
    }

    fn evidence(&self) -> Vec<Disagreement> {
        self.builder.evidence()
    }

    fn follower(&self) -> Option<&dyn FollowBackend> {
        self.follow.is_following().then_some(&*self.follow as &dyn FollowBackend)
    }

    fn head_history(&self) -> Option<&HeadHistory> {
        Some(&self.chain.head_history)
    }

    fn raft_members(&self) -> Vec<(NodeId, String)> {
        let status = self.peers.raft.status();
        let status = status.borrow();
        status.members.iter().map(|it| (it.id, it.member.raft_addr.clone())).collect()
    }

    async fn cluster_report(&self) -> Arc<ClusterReport> {
        self.reporter.report().await
    }

    async fn all_timelines(&self, transaction: B256) -> Vec<TxTimeline> {
        self.reporter.timelines(transaction).await
    }

    async fn read_barrier(&self) -> Result<(), BackendError> {
        let deadline = Instant::now() + BARRIER_WAIT;
        self.peers.read_barrier(deadline).await?;
        let settled = timeout_at(deadline, self.chain.pending_writes.settle()).await;
        Ok(settled.map_err(|_| LeaderError::Behind)?)
    }

    fn has_unapplied_entries(&self) -> bool {
        self.peers.has_unapplied_entries()
    }

    async fn apply_logged_entries(&self) {
        self.peers.apply_logged_entries(Instant::now() + LOGGED_ENTRIES_WAIT).await;
    }

    async fn forward(&self, member: u64, request: String) -> Option<String> {
        self.peers.call(member, request).await
    }
}

/// The node's implementation of [`DevelopmentBackend`], which serves the test methods.
struct Development {
    chain: Arc<Chain>,
    service: DevelopmentService,
    replayer: Arc<crate::development::replay::Replayer>,
    fork_opener: Option<Arc<dyn ForkOpener>>,
}

#[async_trait]
impl DevelopmentBackend for Development {
    async fn carry_out(
        &self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentOutcome, DevelopmentError> {
        self.service.clone().carry_out(command).await
    }

    fn now_ms(&self) -> u64 {
        self.service.clock.now().unix_ms
    }

    /// Returns the Raft id of the first member, which is drawn at random for each new log.
    fn chain_instance(&self) -> u64 {
        let status = self.service.peers.raft.status();
        let status = status.borrow();
        let ids = status.members.iter().map(|member| member.id);
        ids.min_by_key(|id| (blockraft_primitives::node_number(*id), *id)).unwrap_or(status.id)
    }

    fn fork(&self) -> Option<Base> {
        self.chain.fork()
    }

    fn fork_opener(&self) -> Option<Arc<dyn ForkOpener>> {
        self.fork_opener.clone()
    }

    fn stage_base(&self, base: Option<Base>) {
        *self.chain.next_base.lock() = base;
    }

    fn upload_replay(&self, offset: usize, piece: &[u8]) -> Result<(), BackendError> {
        Ok(self.replayer.upload(offset, piece)?)
    }

    async fn replay(&self, hash: B256) -> Result<blockraft_api::ReplayRound, BackendError> {
        Ok(self.replayer.clone().replay(hash).await?)
    }

    fn timing(&self) -> BlockTiming {
        self.chain.timing()
    }

    fn progress(&self) -> watch::Receiver<u64> {
        self.service.peers.progress.clone()
    }
}

fn proof_error(error: NodeError) -> ProofError {
    ProofError::State(match error {
        NodeError::State(error) => error,
        other => StateError::Database(other.to_string()),
    })
}
