//! The tasks that a member runs from start to stop.

use super::raft::{RaftService, RestoredChainMarker};
use crate::{
    admin::{
        backup::BackupService,
        cluster_report::ClusterReporter,
        operator_api::{self, OperatorRequestHandler},
    },
    config::NodeServicesConfig,
    development::{DevCommandService, LocalLoadActivity},
};
use blockraft_api::{ClusterStatus, TxSubmission};
use blockraft_cluster::{
    health::{ClusterStatusTask, FoundingRecord, LeaderFitness, PeerMonitor},
    maintenance::{BlockMaintenanceTask, StateScrubTask, StateScrubThrottle, audit_blocks},
    membership::{
        ChainAbandoned, ClusterBootstrapTask, LeaderDiscoveryTask, MemberStartError,
        MembershipReconciler, PeerAddressAnnouncer, SplitBrainDetector, is_cluster_built_chain,
    },
    settings::SettingsService,
    state_sync::StateTransferTask,
};
use blockraft_execution::TxTimeoutWatchdog;
use blockraft_external_blocks::{
    ExternalBlockWorker,
    engine::{EngineApiTask, PayloadExecutor},
    follow::{FollowService, UpstreamFollowTask, UpstreamSources},
    replay::BlockReplayService,
};
use blockraft_membership::ClientActivityCounters;
use blockraft_pipeline::{
    accept::{SenderRecoveryService, TransactionGateway, kzg_trusted_setup},
    apply::PersistenceService,
    chain::ReplicatedChain,
    execute::{
        ExecutionDistributor, SchedulerEventSource, WorkUnitExecutor, WorkUnitExecutorHandle,
    },
    modes::read_only,
    observe::ActiveReadinessFaults,
    peers::PeerClient,
    pick::BlockBuilder,
    propose::{BlockProducerHandle, BlockProducerOptions, BlockProducerTask, ProducerFitness},
};
use blockraft_primitives::{
    MemberChainKind, MemberMode, limits::TX_SUBMISSION_QUEUE_LEN_MAX, node_number_from_raft_id,
};
use blockraft_raft::{MemberAddresses, TaskSpawner};
use futures::future::BoxFuture;
use std::{
    collections::BTreeSet,
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Interval, MissedTickBehavior},
};

/// Responds to a JSON-RPC request that another member has forwarded for its client. Returns `None`
/// if the request may not be forwarded.
pub type ForwardedCallHandler =
    Box<dyn for<'a> Fn(&'a str) -> BoxFuture<'a, Option<String>> + Send + Sync>;

/// Handles to the running tasks, through which clients and other members are served.
pub(super) struct NodeTaskHandles {
    pub(super) kind: MemberChainKind,
    pub(super) chain: Arc<ReplicatedChain>,
    pub(super) peers: PeerClient,
    /// The handler of JSON-RPC calls that other members forward for their clients; set when the RPC
    /// server starts.
    pub(super) forwarded_call_handler: OnceLock<ForwardedCallHandler>,
    /// The gateway's queue of transactions from clients.
    pub(super) submissions: mpsc::Sender<TxSubmission>,
    pub(super) cluster: watch::Receiver<ClusterStatus>,
    pub(super) reporter: Arc<ClusterReporter>,
    pub(super) producer: BlockProducerHandle,
    pub(super) executor: WorkUnitExecutorHandle,
    pub(super) announcer: Arc<PeerAddressAnnouncer>,
    pub(super) monitor: Arc<PeerMonitor>,
    pub(super) fitness: Arc<LeaderFitness>,
    pub(super) development: DevCommandService,
    pub(super) payloads: Arc<PayloadExecutor>,
    pub(super) replayer: Arc<BlockReplayService>,
    pub(super) follow: Arc<FollowService>,
    pub(super) settings: SettingsService,
}

/// Receives the findings that stop the node.
pub(super) struct TaskFailures {
    /// The description of damage on disk.
    pub(super) scrub: oneshot::Receiver<String>,
    pub(super) divergence: oneshot::Receiver<ChainAbandoned>,
    pub(super) founding: oneshot::Receiver<MemberStartError>,
}

/// Spawns a member's tasks, and holds the inputs that they share.
struct TaskLauncher<'a> {
    config: &'a NodeServicesConfig,
    builder: &'a Arc<BlockBuilder>,
    chain: &'a Arc<ReplicatedChain>,
    peers: &'a PeerClient,
    spawner: &'a TaskSpawner,
    kind: MemberChainKind,
    faults: ActiveReadinessFaults,
    monitor: Arc<PeerMonitor>,
}

impl NodeTaskHandles {
    /// Starts all tasks.
    pub(super) fn start(
        config: &NodeServicesConfig,
        builder: &Arc<BlockBuilder>,
        persistence: &Arc<PersistenceService>,
        consensus: &RaftService,
        sources: UpstreamSources,
        spawner: &TaskSpawner,
    ) -> (Arc<Self>, TaskFailures) {
        let chain = &builder.chain;
        let peers = consensus.peers.clone();
        let kind = config.chain_kind(chain.store());
        let faults = ActiveReadinessFaults::default();
        let founding = FoundingRecord::load(&config.datadir, peers.local_id());
        let directory = blockraft_storage::datadir_fingerprint(&config.datadir);
        let monitor = PeerMonitor::new(
            chain.clone(),
            kind,
            founding,
            directory,
            peers.clone(),
            faults.clone(),
        );
        let monitor = Arc::new(monitor);
        spawner.spawn_critical("peer monitor", monitor.clone().run());
        let launcher =
            TaskLauncher { config, builder, chain, peers: &peers, spawner, kind, faults, monitor };

        launcher.start_audit();
        let (announcer, split_brain) = launcher.start_membership(consensus.restored.as_ref());
        let founding = launcher.start_bootstrap(&announcer);
        let divergence_failure = launcher.start_divergence_detection(split_brain);
        let cluster = launcher.start_status();
        launcher.start_state_transfer(consensus, &cluster);
        let fitness = launcher.start_fitness(persistence);
        let settings = launcher.start_settings();
        if let Some(hash) = config.rpc.test_key_hash {
            spawn_guarded(spawner, "test key task", settings.clone().log_test_key(hash));
        }
        let payloads = Arc::new(PayloadExecutor::new(builder.clone()));
        let replayer = Arc::new(BlockReplayService::new(&builder.executor, peers.clone(), spawner));
        let executor = launcher.start_executor(ExternalBlockWorker {
            payloads: payloads.clone(),
            replays: replayer.clone(),
        });
        launcher.start_work_sharing();
        let producer = launcher.start_producer(&fitness);
        let submissions = launcher.start_gateway(&producer, &cluster);
        let follow = launcher.start_following(sources, &payloads, &settings, &producer, &fitness);
        let scrub_failure = launcher.start_scrub();
        launcher.start_block_maintenance();
        launcher.start_operator_socket(&settings, &follow, &cluster);
        let reporter = launcher.create_reporter(&cluster, &producer, &executor, &submissions);
        let development = DevCommandService {
            chain: chain.clone(),
            peers: peers.clone(),
            clock: fitness.block_clock(),
            cluster: cluster.clone(),
            faucet_limit: Arc::default(),
            edit_limit: Arc::default(),
            loads: Arc::new(LocalLoadActivity::random()),
        };
        spawner.spawn_critical("load watchdog", development.clone().end_abandoned_loads());

        let handles = Self {
            kind,
            chain: chain.clone(),
            monitor: launcher.monitor,
            peers,
            forwarded_call_handler: OnceLock::new(),
            submissions,
            cluster,
            reporter,
            producer,
            executor,
            announcer,
            fitness,
            development,
            payloads,
            replayer,
            follow,
            settings,
        };
        (
            Arc::new(handles),
            TaskFailures { scrub: scrub_failure, divergence: divergence_failure, founding },
        )
    }

    /// Returns the service that executes test methods, if this is a development chain.
    pub(super) fn test_method_service(&self) -> Option<DevCommandService> {
        (self.kind.mode == MemberMode::Development).then(|| self.development.clone())
    }
}

impl TaskLauncher<'_> {
    /// Starts the task that pulls the state when the leader's log does not reach back to this
    /// member.
    fn start_state_transfer(
        &self,
        consensus: &RaftService,
        cluster: &watch::Receiver<ClusterStatus>,
    ) {
        let task = StateTransferTask {
            application: consensus.application.clone(),
            transfer: self.peers.raft.state_transfer(),
            spawner: self.spawner.clone(),
            monitor: self.monitor.clone(),
        };
        self.spawner.spawn_critical("transfer task", task.run(cluster.clone()));
    }

    /// Starts the task that bootstraps or joins a cluster. The receiver gets its refusal to found a
    /// chain.
    fn start_bootstrap(
        &self,
        announcer: &Arc<PeerAddressAnnouncer>,
    ) -> oneshot::Receiver<MemberStartError> {
        let options = &self.config.raft;
        let bootstrap = ClusterBootstrapTask {
            monitor: self.monitor.clone(),
            announcer: announcer.clone(),
            peers: options.peers.iter().cloned().collect(),
            may_bootstrap: options.bootstrap,
            is_standalone: options.is_standalone || self.kind.mode == MemberMode::ReadOnly,
        };

        let (refused, refusal) = oneshot::channel();
        spawn_guarded(self.spawner, "founding task", async move {
            if let Err(error) = bootstrap.run().await {
                // Without a receiver the node is stopping already.
                let _ = refused.send(error);
            }
        });
        refusal
    }

    /// Starts the tasks that reconcile the cluster's membership and find a lost leader. Also
    /// returns the task that looks for a second cluster, which holds clients back from now on.
    fn start_membership(
        &self,
        restored: Option<&RestoredChainMarker>,
    ) -> (Arc<PeerAddressAnnouncer>, SplitBrainDetector) {
        let options = &self.config.raft;
        let (split_brain_sender, split_brain_receiver) = watch::channel(None);
        let configured = options.members.iter().cloned().collect();
        let announcer = PeerAddressAnnouncer::new(
            self.monitor.clone(),
            configured,
            self.listen_addresses(),
            split_brain_sender,
        );
        let announcer = Arc::new(announcer);
        let reconcile = MembershipReconciler::new(announcer.clone());
        spawn_guarded(self.spawner, "membership task", reconcile.run());
        let leader_discovery = LeaderDiscoveryTask {
            announcer: announcer.clone(),
            leader_silence_max: Duration::from_millis(2 * options.election_timeout_ms),
        };
        spawn_guarded(self.spawner, "leader discovery task", leader_discovery.run());

        // A backup can be restored again, but an imported chain or a consensus client's chain may
        // be the only copy.
        let is_replaceable = is_cluster_built_chain(self.chain.store());
        let unused_at = match restored {
            Some(restored) => Some(restored.usage),
            None => is_replaceable.then(|| ClientActivityCounters {
                height: self.chain.store().genesis().header.number,
                ..ClientActivityCounters::default()
            }),
        };
        let mut split_brain = SplitBrainDetector {
            monitor: self.monitor.clone(),
            announcer: announcer.clone(),
            addresses: self.known_peer_addresses(restored),
            unused_at: unused_at.filter(|_| self.kind.builds_all_blocks()),
            rival_introduction: split_brain_receiver,
        };
        split_brain.block_clients_until_checked();
        (announcer, split_brain)
    }

    /// Returns the addresses that this node listens at, if they name one host.
    fn listen_addresses(&self) -> Option<MemberAddresses> {
        let raft = self.config.raft.listen_addr;
        let mut rpc = self.config.rpc.listen_addr;
        if rpc.ip().is_unspecified() {
            rpc.set_ip(raft.ip());
        }
        let member = MemberAddresses { raft_addr: raft.to_string(), rpc_addr: rpc.to_string() };
        (!raft.ip().is_unspecified()).then_some(member)
    }

    /// Returns the addresses of the other members in `--members`, and in a backup that was restored
    /// at one of its members' addresses. A backup that is restored elsewhere is a copy beside its
    /// cluster.
    fn known_peer_addresses(&self, restored: Option<&RestoredChainMarker>) -> BTreeSet<String> {
        let status = self.peers.raft.status().borrow().clone();
        let local = status.members.iter().find(|member| member.id == status.id);
        let is_local = |member: &MemberAddresses| {
            local.is_some_and(|local| local.addresses.raft_addr == member.raft_addr)
        };
        let former = restored
            .map(|restored| &restored.members)
            .filter(|members| members.values().any(is_local));
        let former = former
            .into_iter()
            .flat_map(|members| members.values())
            .filter(|member| !is_local(member));
        let configured = self
            .config
            .raft
            .members
            .iter()
            .filter(|(number, _)| *number != node_number_from_raft_id(status.id));
        let others = configured.map(|(_, member)| member).chain(former);
        others.map(|member| member.raft_addr.clone()).collect()
    }

    /// Starts the task that stops the node when its chain is not its cluster's.
    fn start_divergence_detection(
        &self,
        split_brain: SplitBrainDetector,
    ) -> oneshot::Receiver<ChainAbandoned> {
        let monitor = self.monitor.clone();
        let (failed, failure) = oneshot::channel();
        spawn_guarded(self.spawner, "split-brain detection task", async move {
            let error = tokio::select! {
                error = split_brain.run() => error,
                error = monitor.abandon_minority_chain() => error,
            };
            // Without a receiver the node is stopping already.
            let _ = failed.send(error);
        });
        failure
    }

    /// Starts the task that decides whether this member is ready to serve clients, and publishes
    /// its cluster status.
    fn start_status(&self) -> watch::Receiver<ClusterStatus> {
        let (status_sender, cluster) = ClusterStatusTask::channel();
        let number = node_number_from_raft_id(self.peers.local_id());
        let status = ClusterStatusTask {
            monitor: self.monitor.clone(),
            status_sender,
            follow_lag_max: self.config.follow_chain.lag_max,
            bootstraps_without_peers: self.config.raft.bootstraps_without_peers(number),
        };
        self.spawner.spawn_critical("status task", status.run());
        cluster
    }

    /// Starts the task that decides whether this member may lead.
    fn start_fitness(&self, persistence: &Arc<PersistenceService>) -> Arc<LeaderFitness> {
        let fitness = Arc::new(LeaderFitness::new(persistence.clone(), self.monitor.clone()));
        self.spawner.spawn_critical("fitness task", fitness.clone().run());
        fitness
    }

    /// Starts the task that writes the first settings to the log.
    fn start_settings(&self) -> SettingsService {
        let settings = SettingsService {
            chain: self.chain.clone(),
            peers: self.peers.clone(),
            monitor: self.monitor.clone(),
            change_lock: Arc::default(),
            upstreams: self.config.follow_chain.upstreams.clone(),
        };
        self.chain.log_effective_settings();
        if self.kind.mode != MemberMode::ReadOnly {
            spawn_guarded(
                self.spawner,
                "agreement on settings",
                settings.clone().log_genesis_and_version(),
            );
        }
        settings
    }

    /// Starts the task that executes parts of the blocks that other members build.
    fn start_executor(&self, external: ExternalBlockWorker) -> WorkUnitExecutorHandle {
        let node_id = self.peers.local_id();
        let (handle, queue) = WorkUnitExecutorHandle::channel(node_id);
        let raft = self.peers.raft.status();
        let progress = self.peers.applied_index.clone();
        let executor = WorkUnitExecutor::new(
            self.builder.executor.clone(),
            Arc::new(external),
            node_id,
            raft,
            progress,
            self.spawner.clone(),
        );
        self.spawner.spawn_critical("executor", executor.run(queue));
        handle
    }

    /// Lets other members execute parts of the blocks that this node builds.
    fn start_work_sharing(&self) {
        let options = &self.config.block_production;
        let spawner = self.spawner;
        let threads = self.builder.executor.thread_count();
        let watcher = SchedulerEventSource {
            raft_status: self.peers.raft.status(),
            head_changes: self.chain.head_history.updates.subscribe(),
            store: self.chain.store().clone(),
        };
        let distributor = ExecutionDistributor::new(
            self.peers.clone(),
            spawner.clone(),
            threads,
            options.execution_distribution,
        );
        spawner.spawn_critical("distributor", distributor.clone().watch_cluster(watcher));
        self.builder.executor.set_distributor(distributor);
    }

    /// Starts the task that admits transactions and builds blocks while this node leads.
    fn start_producer(&self, fitness: &Arc<LeaderFitness>) -> BlockProducerHandle {
        let (handle, queue) = BlockProducerHandle::channel();
        let producer = BlockProducerTask::new(
            self.builder.clone(),
            self.peers.raft.clone(),
            self.peers.local_id(),
            BlockProducerOptions {
                kind: self.kind,
                distribution: self.config.block_production.execution_distribution,
            },
            fitness.clone(),
            self.spawner.clone(),
            &queue,
        );
        self.spawner
            .spawn_critical("producer", producer.run(queue, self.peers.applied_index.clone()));
        self.spawner.spawn_critical("watchdog", tick_watchdog(self.builder.watchdog.clone()));
        handle
    }

    /// Starts the task that takes transactions from clients, or refuses them on a read-only chain.
    fn start_gateway(
        &self,
        producer: &BlockProducerHandle,
        cluster: &watch::Receiver<ClusterStatus>,
    ) -> mpsc::Sender<TxSubmission> {
        let (submissions, submitted) = mpsc::channel(TX_SUBMISSION_QUEUE_LEN_MAX);
        if self.kind.mode == MemberMode::ReadOnly {
            tracing::info!("serving an imported chain in read-only mode");
            self.spawner.spawn_critical(
                "refusal of transactions",
                read_only::refuse_all_submissions(submitted),
            );
            return submissions;
        }
        let options = &self.config.block_production;
        let peers = self.peers;
        let tracker = self.spawner.tasks.clone();
        let recovery =
            SenderRecoveryService::new(peers.clone(), tracker, options.sender_recovery_policy);
        let gateway = TransactionGateway {
            chain: self.chain.clone(),
            node_id: peers.local_id(),
            raft_status: peers.raft.status(),
            cluster: cluster.clone(),
            producer: producer.clone(),
            peers: peers.clone(),
            faults: self.faults.clone(),
            submission_rules: options.submission_rules,
            sender_recovery: Arc::new(recovery),
        };
        let preload = kzg_trusted_setup::preload_trusted_setup(self.chain.clone());
        spawn_guarded(self.spawner, "trusted setup loading task", preload);
        self.spawner.spawn_critical("gateway", gateway.run(submitted));
        submissions
    }

    /// Starts the task that takes blocks from another chain while the cluster follows one.
    fn start_following(
        &self,
        sources: UpstreamSources,
        payloads: &Arc<PayloadExecutor>,
        settings: &SettingsService,
        producer: &BlockProducerHandle,
        fitness: &Arc<LeaderFitness>,
    ) -> Arc<FollowService> {
        let service = Arc::new(FollowService::new(settings.clone(), producer.clone(), sources));
        let task = UpstreamFollowTask {
            service: service.clone(),
            engine: EngineApiTask::new(payloads.clone(), self.peers, self.spawner),
            fitness: fitness.clone(),
            spawner: self.spawner.clone(),
        };
        spawn_guarded(self.spawner, "follow task", task.run());
        service
    }

    /// Starts the task that compares applied blocks with serial execution, unless it is turned off.
    fn start_audit(&self) {
        if let Some(jobs) = self.chain.audit.start(self.config.block_production.audit) {
            let task = audit_blocks(self.chain.clone(), jobs, self.spawner.clone());
            spawn_guarded(self.spawner, "execution audit", task);
        }
    }

    /// Starts the task that checks the state on disk.
    fn start_scrub(&self) -> oneshot::Receiver<String> {
        let (fatal_error_sender, scrub_failed) = oneshot::channel();
        let scrub = StateScrubTask {
            chain: self.chain.clone(),
            raft: self.peers.raft.clone(),
            spawner: self.spawner.clone(),
            throttle: StateScrubThrottle::default(),
            faults: self.faults.clone(),
            fatal_error_sender,
        };
        self.spawner.spawn_critical("scrub", scrub.run());
        scrub_failed
    }

    /// Starts the task that seals, scrubs and repairs the stored blocks.
    fn start_block_maintenance(&self) {
        let store = self.chain.store().clone();
        let peers = self.peers.clone();
        let maintenance = BlockMaintenanceTask { store, peers, spawner: self.spawner.clone() };
        self.spawner.spawn_critical("block maintenance", maintenance.run());
    }

    /// Starts the task that serves operators' commands.
    fn start_operator_socket(
        &self,
        settings: &SettingsService,
        follow: &Arc<FollowService>,
        cluster: &watch::Receiver<ClusterStatus>,
    ) {
        let context = OperatorRequestHandler {
            backups: BackupService {
                store: self.chain.store().clone(),
                kind: self.kind,
                faults: self.faults.clone(),
                cluster_status: cluster.clone(),
            },
            settings: settings.clone(),
            follow: follow.clone(),
            rpc: self.config.rpc.clone(),
        };
        let operators = operator_api::serve_operator_socket(self.config.datadir.clone(), context);
        spawn_guarded(self.spawner, "operators' socket", operators);
    }

    fn create_reporter(
        &self,
        cluster: &watch::Receiver<ClusterStatus>,
        producer: &BlockProducerHandle,
        executor: &WorkUnitExecutorHandle,
        submissions: &mpsc::Sender<TxSubmission>,
    ) -> Arc<ClusterReporter> {
        Arc::new(ClusterReporter {
            chain: self.chain.clone(),
            peers: self.peers.clone(),
            cluster: cluster.clone(),
            producer: producer.clone(),
            executor: executor.clone(),
            submissions: submissions.downgrade(),
            client_version: self.config.rpc.client_version.clone(),
            report_cache: Default::default(),
            process_usage_cache: Default::default(),
        })
    }
}

/// Ticks the transaction timeout watchdog every second. Seconds that a paused process missed do not
/// count: its transactions were paused, too.
async fn tick_watchdog(watchdog: TxTimeoutWatchdog) {
    let mut seconds = one_second_interval();
    loop {
        seconds.tick().await;
        watchdog.tick();
    }
}

fn one_second_interval() -> Interval {
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    seconds
}

/// Spawns a task that may finish before the node stops. A panic in it stops the node.
fn spawn_guarded(
    spawner: &TaskSpawner,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let guard = spawner.panic_guard(name);
    let stop = spawner.shutdown.clone();
    spawner.spawn(async move {
        let _guard = guard;
        stop.run_until_cancelled(task).await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn supervised_task_is_reported_on_panic_but_not_on_normal_exit() {
        let spawner = TaskSpawner::default();
        spawn_guarded(&spawner, "ending", async {});
        spawn_guarded(&spawner, "panicking", async { panic!("a test asked for it") });
        assert_eq!(spawner.wait_for_critical_exit().await, "panicking");
    }

    #[tokio::test]
    async fn missed_timer_ticks_do_not_fire_in_a_burst() {
        assert_eq!(one_second_interval().missed_tick_behavior(), MissedTickBehavior::Delay);
    }
}
