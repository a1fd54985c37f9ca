//! The node's side of the interface to its RPC server.

use super::background_tasks::NodeTaskHandles;
use crate::{admin::cluster_report::ClusterReporter, development::DevCommandService};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, U256};
use blockraft_api::{
    AuditedBlockDifference, BadBlockCache, ChainFollowBackend, ClusterOrigin, ClusterReport,
    DevelopmentBackend, DevelopmentError, ExecutionWitness, ForkOpener, MinPosition, PositionMiss,
    ProofError, RpcBackend, RpcBackendError, RpcContext, TxTimeline, VisibleLogPosition,
    async_trait,
};
use blockraft_cluster::health::PeerMonitor;
use blockraft_execution::{BlockAttributes, TxTimeoutWatchdog};
use blockraft_external_blocks::{follow::FollowService, replay::BlockReplayService};
use blockraft_pipeline::{
    ChainError,
    chain::ReplicatedChain,
    clock::BlockTimestampClock,
    peers::{LeaderRequestError, PeerClient},
    pick::BlockBuilder,
};
use blockraft_primitives::{
    AccountProof, BlockTiming, ClusterOptions, DevelopmentCommand, DevelopmentCommandOutcome,
    LoadId, MemberChainKind, MemberMode, NodeId, SealedBlock, StateDiff, StateReadError,
    node_number_from_raft_id,
};
use blockraft_replica::forecast_block_attributes;
use blockraft_storage::StorageError;
use blockraft_upstream::ForkBackend;
use std::{
    net::IpAddr,
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    time::{Instant, sleep_until, timeout_at},
};

/// How long a linearizable read waits for the read barrier: about one election.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a read of the pool waits for the entries in this member's log. After that it is served
/// from the current pool.
const LOGGED_ENTRIES_TIMEOUT_MS: u64 = 1_000;
/// How long a request waits for replication to bring its position, before the leader is queried.
const CATCH_UP_BARRIER_DELAY: Duration = Duration::from_millis(1);

/// Returns everything that the RPC server needs of this node.
pub(super) fn build_rpc_context(
    builder: &Arc<BlockBuilder>,
    tasks: &NodeTaskHandles,
    fork_opener: Option<Arc<dyn ForkOpener>>,
) -> RpcContext {
    let chain = &builder.chain;
    let development = |service| -> Arc<dyn DevelopmentBackend> {
        Arc::new(DevelopmentRpcBackend { service, fork_opener, replayer: tasks.replayer.clone() })
    };
    RpcContext {
        store: chain.store().clone(),
        pool: chain.pool_for_rpc(),
        tx_submissions: tasks.submissions.clone(),
        head_history: chain.head_history.clone(),
        pending_transactions: chain.pending_transactions.clone(),
        cluster_status: tasks.cluster.clone(),
        backend: Arc::new(NodeRpcBackend {
            chain: chain.clone(),
            builder: builder.clone(),
            reporter: tasks.reporter.clone(),
            peers: tasks.peers.clone(),
            monitor: tasks.monitor.clone(),
            follow: tasks.follow.clone(),
            kind: tasks.kind,
            clock: tasks.monitor.clock.clone(),
            catch_up_barrier: AsyncMutex::default(),
            knows_keys: AtomicBool::new(false),
        }),
        dev_chain_backend: tasks.test_method_service().map(development),
    }
}

/// The node's implementation of the RPC server's [`RpcBackend`].
struct NodeRpcBackend {
    /// Whether this member has been found to know the keys, which it never stops doing.
    knows_keys: AtomicBool,
    chain: Arc<ReplicatedChain>,
    builder: Arc<BlockBuilder>,
    reporter: Arc<ClusterReporter>,
    peers: PeerClient,
    monitor: Arc<PeerMonitor>,
    follow: Arc<FollowService>,
    kind: MemberChainKind,
    clock: BlockTimestampClock,
    /// The start time of the last read barrier that `catch_up_to` has passed. The lock is held
    /// during a barrier, so that waiting requests share the next one.
    catch_up_barrier: AsyncMutex<Option<Instant>>,
}

impl NodeRpcBackend {
    /// Returns whether this member has applied the entry at a position, and may show it.
    fn has_position(&self, position: MinPosition) -> bool {
        if *self.peers.applied_index.borrow() < position.index || self.is_quarantined() {
            return false;
        }
        let own =
            self.chain.store().settings().stored_form().leaderships.id_at_index(position.index);
        own.zip(position.leadership).is_none_or(|(own, demanded)| own == demanded)
    }

    /// Returns whether a read barrier that began after `arrived_at` has passed in time.
    async fn pass_shared_barrier(&self, arrived_at: Instant, deadline: Instant) -> bool {
        sleep_until(arrived_at + CATCH_UP_BARRIER_DELAY).await;
        let mut last_started_at = self.catch_up_barrier.lock().await;
        if *last_started_at <= Some(arrived_at) {
            let started_at = Instant::now();
            if self.peers.read_barrier(deadline).await.is_err() {
                return false;
            }
            *last_started_at = Some(started_at);
        }
        true
    }
}

#[async_trait]
impl RpcBackend for NodeRpcBackend {
    fn next_block_options(&self) -> ClusterOptions {
        self.chain.next_block_context().cluster_options
    }

    fn next_block_attributes(&self, parent: &Sealed<Header>, now_ms: u64) -> BlockAttributes {
        let chain = &*self.chain;
        let has_consensus_client = self.kind.mode == MemberMode::ConsensusClient;
        forecast_block_attributes(chain, &chain.local_options, parent, now_ms, has_consensus_client)
    }

    fn minimum_admission_fee(&self) -> Option<u64> {
        blockraft_replica::minimum_admission_fee(&*self.chain)
    }

    fn unix_seconds(&self) -> u64 {
        self.clock.now().unix_ms / 1000
    }

    fn tx_watchdog(&self) -> Option<TxTimeoutWatchdog> {
        Some(self.builder.watchdog.with_separate_progress())
    }

    fn account_proof(
        &self,
        block: u64,
        changes: Option<&StateDiff>,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, ProofError> {
        self.chain
            .prove_account(block, changes, address, slots, is_cancelled)
            .map_err(into_proof_error)
    }

    fn state_root_with_changes(
        &self,
        block: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, ProofError> {
        self.chain.simulated_state_root(block, changes, is_cancelled).map_err(into_proof_error)
    }

    fn execution_witness(
        &self,
        block: &SealedBlock,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<ExecutionWitness, ProofError> {
        self.chain.execution_witness(block, is_cancelled).map_err(into_proof_error)
    }

    fn tx_timeline(&self, transaction: B256) -> Result<Option<TxTimeline>, StorageError> {
        self.chain.transaction_timeline(
            transaction,
            node_number_from_raft_id(self.chain.store().identity().node_id),
        )
    }

    fn bad_blocks(&self) -> &BadBlockCache {
        &self.chain.bad_blocks
    }

    fn execution_evidence(&self) -> Vec<AuditedBlockDifference> {
        self.chain.audit.differences.borrow().clone()
    }

    fn follow_backend(&self) -> Option<&dyn ChainFollowBackend> {
        self.follow.is_following().then_some(&*self.follow as &dyn ChainFollowBackend)
    }

    fn raft_members(&self) -> Vec<(NodeId, String)> {
        let status = self.peers.raft.status();
        let status = status.borrow();
        status.members.iter().map(|it| (it.id, it.addresses.raft_addr.clone())).collect()
    }

    fn cluster_origin(&self) -> ClusterOrigin {
        let founding = self.monitor.founding.get().filter(|founding| founding.has_served);
        ClusterOrigin {
            genesis_hash: self.chain.store().genesis().hash(),
            restored_at_ms: founding.map(|founding| founding.at_ms),
            age: self.monitor.cluster_age(),
        }
    }

    fn replicating_members(&self) -> Vec<(u64, String)> {
        let policy = self.peers.transport.dial_policy();
        if policy.only.is_some() {
            return Vec::new();
        }

        let status = self.peers.raft.status();
        let status = status.borrow();
        let mut members = Vec::new();
        for member in &status.members {
            let is_replicated =
                member.is_responsive == Some(true) && member.matched_index.is_some();
            if (is_replicated || status.leader == Some(member.id))
                && policy.permits(&member.addresses.raft_addr)
            {
                members
                    .push((node_number_from_raft_id(member.id), member.addresses.rpc_addr.clone()));
            }
        }
        members
    }

    fn is_member_machine(&self, address: IpAddr) -> bool {
        let status = self.peers.raft.status();
        let status = status.borrow();
        let transport = &self.peers.transport;
        status.members.iter().any(|member| transport.last_inbound_ip(member.id) == Some(address))
    }

    fn visible_position(&self) -> Option<VisibleLogPosition> {
        Some(*self.chain.visible_position.lock())
    }

    fn knows_keys(&self) -> bool {
        if self.knows_keys.load(Relaxed) {
            return true;
        }

        // A new or wiped member has a new Raft id, and the entry that adds it follows every earlier
        // change of the keys.
        let store = self.chain.store();
        let members = blockraft_raft::applied_cluster_members(&store.applied_position());
        let has_joined = self.kind.mode == MemberMode::ReadOnly
            || members.is_ok_and(|members| members.contains_key(&store.identity().node_id));
        self.knows_keys.fetch_or(has_joined, Relaxed);
        has_joined
    }

    fn is_quarantined(&self) -> bool {
        self.peers.raft.status().borrow().is_quarantined
    }

    async fn catch_up_to(
        &self,
        position: MinPosition,
        arrived_at: Instant,
    ) -> Result<(), PositionMiss> {
        if self.has_position(position) {
            return Ok(());
        }

        let deadline = position.deadline(arrived_at);
        let reached = async {
            self.peers.wait_for_index(position.index, deadline).await.is_ok()
                && self.has_position(position)
        };
        let barrier = async {
            self.pass_shared_barrier(arrived_at, deadline).await && !self.is_quarantined()
        };
        let has_passed_barrier = tokio::select! {
            biased;
            true = reached => return Ok(()),
            true = Box::pin(barrier) => true,
            () = sleep_until(deadline) => false,
        };

        if !has_passed_barrier {
            Err(PositionMiss::Behind)
        } else if position.leadership.is_none() || self.has_position(position) {
            Ok(())
        } else {
            Err(PositionMiss::Lost)
        }
    }

    async fn cluster_report(&self) -> Arc<ClusterReport> {
        self.reporter.cluster_report().await
    }

    async fn collect_tx_timelines(&self, transaction: B256) -> Vec<TxTimeline> {
        self.reporter.collect_timelines(transaction).await
    }

    async fn read_barrier(&self) -> Result<(), RpcBackendError> {
        let deadline = Instant::now() + READ_BARRIER_TIMEOUT;
        self.peers.read_barrier(deadline).await?;
        let settled = timeout_at(deadline, self.chain.pending_writes.wait_for_overdue()).await;
        Ok(settled.map_err(|_| LeaderRequestError::ApplyTimeout)?)
    }

    fn has_unapplied_entries(&self) -> bool {
        self.peers.has_unapplied_entries()
    }

    async fn apply_logged_entries(&self) {
        let last_index = self.peers.raft.last_log_index().unwrap_or(0);
        let position =
            MinPosition { index: last_index, leadership: None, wait_ms: LOGGED_ENTRIES_TIMEOUT_MS };
        let _behind = self.catch_up_to(position, Instant::now()).await;
    }

    async fn forward_to_member(&self, member: u64, request: String) -> Option<String> {
        self.peers.forward_rpc_call(member, request).await
    }
}

/// The node's implementation of [`DevelopmentBackend`], which serves the test methods.
struct DevelopmentRpcBackend {
    service: DevCommandService,
    replayer: Arc<BlockReplayService>,
    fork_opener: Option<Arc<dyn ForkOpener>>,
}

#[async_trait]
impl DevelopmentBackend for DevelopmentRpcBackend {
    async fn execute_command(
        &self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentCommandOutcome, DevelopmentError> {
        self.service.clone().execute_command(command).await
    }

    fn now_ms(&self) -> u64 {
        self.service.clock.now().unix_ms
    }

    fn new_load_id(&self) -> LoadId {
        self.service.new_load_id()
    }

    fn chain_instance_id(&self) -> u64 {
        blockraft_cluster::settings::chain_instance_id(&self.service.chain, &self.service.peers)
    }

    fn fork_backend(&self) -> Option<ForkBackend> {
        self.service.chain.fork_backend()
    }

    fn fork_opener(&self) -> Option<Arc<dyn ForkOpener>> {
        self.fork_opener.clone()
    }

    fn stage_fork_for_restart(&self, base: Option<ForkBackend>) {
        *self.service.chain.next_fork_backend.lock() = base;
    }

    fn upload_replay_chunk(&self, offset: usize, piece: &[u8]) -> Result<(), RpcBackendError> {
        Ok(self.replayer.upload_chunk(offset, piece)?)
    }

    async fn replay_uploaded_block(
        &self,
        hash: B256,
    ) -> Result<blockraft_api::BlockReplayResult, RpcBackendError> {
        Ok(self.replayer.clone().replay(hash).await?)
    }

    fn block_timing(&self) -> BlockTiming {
        self.service.chain.block_timing()
    }

    fn watch_applied_entries(&self) -> watch::Receiver<u64> {
        self.service.peers.applied_index.clone()
    }
}

fn into_proof_error(error: ChainError) -> ProofError {
    ProofError::State(match error {
        ChainError::State(error) => error,
        other => StateReadError::Database(other.to_string()),
    })
}
