//! Starts and stops a member's services: everything below its RPC server.

mod background_tasks;
mod peer_handler;
mod raft;
mod rpc_backend;
mod startup_block_source;
mod storage;

use crate::{
    config::NodeServicesConfig,
    error::{DevelopmentCommandError, NodeError},
};
use background_tasks::{NodeTaskHandles, TaskFailures};
use blockraft_api::{AllowlistBackend, ClusterStatus, EngineApiCall, ForkOpener, RpcContext};
use blockraft_external_blocks::{engine::EngineApiTask, follow::UpstreamSources};
use blockraft_pipeline::{chain::ReplicatedChain, observe::telemetry, pick::BlockBuilder};
use blockraft_primitives::{
    DevelopmentCommand, DevelopmentCommandOutcome, FinalityHashes, MemberMode, NodeId,
    limits::ENGINE_CALL_QUEUE_LEN_MAX, node_number_from_raft_id,
};
use blockraft_raft::TaskSpawner;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use peer_handler::PeerRequestRouter;
use raft::RaftService;
use std::{fmt, sync::Arc, time::Duration};
use storage::BlockPersistenceHandle;
use tokio::sync::{mpsc, watch};

pub use background_tasks::ForwardedCallHandler;

/// How long a stopping leader waits for its leadership transfer. If all members stop at once, the
/// transfer never completes.
const SHUTDOWN_LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(400);
/// How long shutdown waits for background tasks to exit.
const TASKS_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long startup waits for a leader before clients are served. It applies to a single-member
/// cluster, and to a member with a consensus client.
const STARTUP_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks of whether the log has enabled development mode.
const DEVELOPMENT_MODE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long [`NodeServices::wait_until_ready`] waits for a leader, in seconds.
const READY_TIMEOUT_SECONDS: u64 = 30;

/// The running services of a member: its store, its Raft node and its tasks.
pub struct NodeServices {
    builder: Arc<BlockBuilder>,
    chain: Arc<ReplicatedChain>,
    tasks: Arc<NodeTaskHandles>,
    failures: TaskFailures,
    spawner: TaskSpawner,
    persister: BlockPersistenceHandle,
    metrics: PrometheusHandle,
    fork_opener: Option<Arc<dyn ForkOpener>>,
}

impl fmt::Debug for NodeServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeServices").field("node_id", &self.node_id()).finish_non_exhaustive()
    }
}

impl NodeServices {
    /// Opens the data directory, and starts Raft and all tasks.
    pub fn start(config: NodeServicesConfig) -> BoxFuture<'static, Result<Self, NodeError>> {
        // Boxed, so that it is compiled here and not again in each program that calls it.
        Box::pin(Self::start_unboxed(config))
    }

    async fn start_unboxed(config: NodeServicesConfig) -> Result<Self, NodeError> {
        let metrics = telemetry::install_metrics_recorder()
            .map_err(|error| NodeError::MetricsSetup(error.to_string()))?;
        let spawner = TaskSpawner::default();
        let (builder, base_maintenance) = storage::open_storage(&config, &spawner).await?;
        let chain = builder.chain.clone();
        let kind = config.chain_kind(chain.store());
        let sources = UpstreamSources::open(&config.follow_chain, kind, &chain).await?;
        let persister = BlockPersistenceHandle::start(&config, &chain)?;
        let persistence = &persister.persistence;
        let consensus = RaftService::start(&config, &chain, persistence, &spawner).await?;
        chain.full_disk.enable(spawner.shutdown.clone());
        let (tasks, failures) =
            NodeTaskHandles::start(&config, &builder, persistence, &consensus, sources, &spawner);
        consensus.serve(tasks.monitor.clone(), Arc::new(PeerRequestRouter(tasks.clone())))?;
        if let Some(maintenance) = base_maintenance {
            spawner.spawn_critical(
                "fork state replication task",
                maintenance.run(tasks.peers.clone()),
            );
        }
        if config.raft.is_standalone && config.raft.members.len() == 1 {
            // A single-member cluster waits for its own election and applies the rest of its log,
            // so that the first client finds a leader and every write that was acknowledged before
            // a crash. After the timeout, clients wait instead.
            let mut status = tasks.peers.raft.status();
            let caught_up = async {
                if status.wait_for(|now| now.is_leader()).await.is_ok() {
                    let _ = tasks.peers.raft.read_barrier().await;
                }
            };
            let _ = tokio::time::timeout(STARTUP_LEADER_TIMEOUT, caught_up).await;
        }
        if config.rpc.has_engine_api && config.raft.members.len() > 1 {
            // Catch up with the cluster first: a consensus client does not fail over while it can
            // reach this member.
            let mut cluster = tasks.cluster.clone();
            let ready = cluster.wait_for(|status| status.unready_reasons().is_empty());
            let _ = tokio::time::timeout(STARTUP_LEADER_TIMEOUT, ready).await;
        }
        spawner.spawn_critical(
            "maintenance of metrics",
            telemetry::run_metrics_upkeep(metrics.clone()),
        );
        let development_opener = config.development.and_then(|options| options.fork_opener);
        let fork_opener = development_opener.or(config.fork.fork_opener);
        Ok(Self { builder, chain, tasks, failures, spawner, persister, metrics, fork_opener })
    }

    /// Returns this member's Raft id.
    pub fn node_id(&self) -> NodeId {
        self.chain.store().identity().node_id
    }

    /// Returns the number of the head block.
    pub fn head_number(&self) -> u64 {
        self.chain.store().head().number
    }

    /// Returns the spawner whose tasks end with the services.
    pub fn spawner(&self) -> &TaskSpawner {
        &self.spawner
    }

    /// Returns whether the chain is served read-only; see [`crate::is_read_only_chain`].
    pub fn is_read_only(&self) -> bool {
        self.tasks.kind.mode == MemberMode::ReadOnly
    }

    /// Returns the handles through which the RPC server reads the chain and submits transactions.
    pub fn rpc_context(&self) -> RpcContext {
        rpc_backend::build_rpc_context(&self.builder, &self.tasks, self.fork_opener.clone())
    }

    /// Returns the backend of the `perm_` methods.
    pub fn allowlist_backend(&self) -> Arc<dyn AllowlistBackend> {
        Arc::new(self.tasks.settings.clone())
    }

    /// Returns the safe and the finalized block, if a consensus client chooses them.
    pub fn subscribe_finality(&self) -> Option<watch::Receiver<FinalityHashes>> {
        (self.tasks.kind.mode == MemberMode::ConsensusClient)
            .then(|| self.chain.finality.subscribe())
    }

    /// Returns a function that renders all metrics in Prometheus' text format.
    pub fn metrics_renderer(&self) -> impl Fn() -> String + Send + Sync + use<> {
        let metrics = self.metrics.clone();
        let store = self.chain.store().clone();
        let codes = self.builder.executor.code_cache.clone();
        move || telemetry::render_metrics_page(&metrics, &store, &codes)
    }

    /// Starts the task behind the Engine API, and returns its queue.
    pub fn start_engine_api_task(&self) -> mpsc::Sender<EngineApiCall> {
        let (sender, calls) = mpsc::channel(ENGINE_CALL_QUEUE_LEN_MAX);
        let engine =
            EngineApiTask::new(self.tasks.payloads.clone(), &self.tasks.peers, &self.spawner);
        self.spawner.spawn_critical("engine", engine.run(calls));
        sender
    }

    /// Passes the calls that other members forward to `handler`. Only the first handler is kept.
    pub fn serve_forwarded_calls(&self, handler: ForwardedCallHandler) {
        let _ = self.tasks.forwarded_call_handler.set(handler);
    }

    /// Notifies the block producer that clients can reach this member.
    pub async fn notify_serving_clients(&self) {
        self.tasks.producer.notify_serving_clients().await;
    }

    /// Returns the block time that is in effect, in milliseconds.
    pub fn block_time_ms(&self) -> u64 {
        self.chain.block_timing().block_time_ms
    }

    /// Executes a test method's command on a development chain.
    pub async fn execute_development_command(
        &self,
        command: DevelopmentCommand,
    ) -> Result<(), DevelopmentCommandError> {
        let service =
            self.tasks.test_method_service().ok_or(DevelopmentCommandError::NotDevelopmentChain)?;
        match service.execute_command(command).await? {
            DevelopmentCommandOutcome::Refused(reason) => {
                Err(DevelopmentCommandError::Refused(reason))
            }
            _ => Ok(()),
        }
    }

    /// Completes once this node is ready for clients: it leads or follows a leader, and has caught
    /// up with the cluster. Writes may be stopped, because their remedy can need a running node.
    pub async fn wait_until_ready(&self) -> Result<(), NodeError> {
        let mut cluster = self.tasks.cluster.clone();
        let ready = async {
            let is_ready = |status: &ClusterStatus| {
                ClusterStatus { write_stop: None, ..status.clone() }.unready_reasons().is_empty()
            };
            // The result locks the status, so it must be gone before the next wait.
            let ready = cluster.wait_for(is_ready).await.map(drop);
            // The rules for transactions depend on the replicated settings.
            while self.tasks.kind.mode == MemberMode::Development
                && !self.chain.store().settings().logged_kind().is_development
            {
                tokio::time::sleep(DEVELOPMENT_MODE_POLL_INTERVAL).await;
            }
            ready
        };
        match tokio::time::timeout(Duration::from_secs(READY_TIMEOUT_SECONDS), ready).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(NodeError::task_ended("status task")),
            Err(_) => Err(NodeError::NoLeader(READY_TIMEOUT_SECONDS)),
        }
    }

    /// Completes with the error when the node fails fatally. The process should then exit and leave
    /// leadership to another member.
    pub async fn wait_for_failure(&mut self) -> NodeError {
        let mut divergence = self.chain.divergence.subscribe();
        tokio::select! {
            biased;
            Ok(found) = divergence.wait_for(Option::is_some) => {
                NodeError::StateDiverged(found.clone().unwrap_or_default())
            }
            error = self.tasks.peers.raft.wait_for_failure() => NodeError::RaftFailed(error),
            error = self.persister.wait_for_failure() => error,
            Ok(damage) = &mut self.failures.scrub => NodeError::StateDamaged(damage),
            Ok(error) = &mut self.failures.divergence => error.into(),
            Ok(error) = &mut self.failures.founding => error.into(),
            name = self.spawner.wait_for_critical_exit() => NodeError::task_ended(name),
        }
    }

    /// Stops Raft and all tasks, and persists the applied state.
    ///
    /// # Errors
    /// [`NodeError::LastWriteFailed`]; the services have stopped nevertheless.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        let node_id = self.node_id();
        if let Err(error) = self.tasks.peers.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly; the next start will recover from the log");
        }
        self.spawner.shutdown.cancel();
        self.spawner.tasks.close();
        if tokio::time::timeout(TASKS_STOP_TIMEOUT, self.spawner.tasks.wait()).await.is_err() {
            tracing::warn!(
                "timed out waiting for background tasks to stop; continuing the shutdown"
            );
        }
        let persisted = self.persister.stop().await;
        let chain = self.chain;
        let flushed = tokio::task::spawn_blocking(move || chain.trie().flush()).await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(
                %error,
                "failed to flush the state trie during shutdown; the next start will bring it up to date"
            );
        }
        tracing::info!(node_id = node_number_from_raft_id(node_id), "node stopped");
        persisted.map_err(|error| NodeError::LastWriteFailed(Box::new(error)))
    }

    /// Transfers leadership to another voter, if this member leads.
    pub async fn transfer_leadership(&self) {
        let status = self.tasks.peers.raft.status().borrow().clone();
        let has_other_voters = status.members.iter().any(|m| m.is_voter && m.id != self.node_id());
        if !status.is_leader() || !has_other_voters {
            return;
        }
        let transfer = self.tasks.monitor.transfer_leadership();
        match tokio::time::timeout(SHUTDOWN_LEADERSHIP_TRANSFER_TIMEOUT, transfer).await {
            Ok(Ok(to)) => tracing::info!(
                to = node_number_from_raft_id(to),
                "leadership handed over to another member before shutdown"
            ),
            // The others elect one of them. They may be stopping too.
            Ok(Err(error)) => tracing::info!(
                %error,
                "failed to transfer leadership before shutdown; the remaining members will hold an election"
            ),
            Err(_) => tracing::info!(
                "timed out transferring leadership before shutdown; the remaining members will hold an election"
            ),
        }
    }
}
