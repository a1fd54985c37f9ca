//! The tasks that a member runs from start to stop.

use super::{
    chain_mode,
    peer_handler::{ForwardedCallHandler, PeerHandler, PeerServices},
    raft::{Consensus, Restored},
};
use crate::{
    ServicesConfig,
    admin::{
        backup::BackupService,
        operator::{self, AdminContext},
        reporter::Reporter,
    },
    blocks::{
        executor::{Executor, ExecutorHandle},
        gateway::Gateway,
        producer::{ProducerHandle, ProducerOptions, ProducerTask},
        trusted_setup,
    },
    chain::{BlockBuilder, Chain, ChainMode, persister::Persistence, read_only},
    development::{DevelopmentService, replay::Replayer},
    engine::Engine,
    error::NodeError,
    follow::{FollowService, FollowTask, Sources},
    health::{faults::Faults, fitness::Fitness, monitor::PeerMonitor, status::StatusTask},
    maintenance::{
        blocks::BlockKeeper,
        scrub::{Scrub, Throttle},
    },
    membership::{
        bootstrap::FoundingTask,
        cut_off::CutOffTask,
        introduction::Introducer,
        reconcile::MembershipTask,
        split_brain::{SplitWatcher, is_own_chain},
    },
    peers::Peers,
    settings::SettingsService,
    sharing::{distributor::Distributor, senders::Recovery, watcher::ClusterWatcher},
    state_sync::{leadership::record_leaderships, outvoted::OutvotedTask, transfer::TransferTask},
};
use blockraft_api::{ClusterStatus, Submission};
use blockraft_execution::Watchdog;
use blockraft_membership::UsageMark;
use blockraft_primitives::{limits::SUBMISSION_QUEUE_LEN_MAX, node_number};
use blockraft_raft::{Member, RaftNode, Spawner};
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

/// Handles to the running tasks.
pub(super) struct Tasks {
    pub(super) mode: ChainMode,
    pub(super) raft: RaftNode,
    pub(super) peers: Peers,
    /// The handler of JSON-RPC calls that other members forward for their clients; set when the RPC
    /// server starts.
    pub(super) calls: Arc<OnceLock<ForwardedCallHandler>>,
    /// The gateway's queue of transactions from clients.
    pub(super) submissions: mpsc::Sender<Submission>,
    pub(super) cluster: watch::Receiver<ClusterStatus>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) producer: ProducerHandle,
    pub(super) scrub_failed: oneshot::Receiver<NodeError>,
    pub(super) founded_apart: oneshot::Receiver<NodeError>,
    /// The service that executes the commands of test methods; `None` unless this is a development
    /// chain.
    pub(super) development: Option<DevelopmentService>,
    pub(super) replayer: Arc<Replayer>,
    pub(super) follow: Arc<FollowService>,
    pub(super) settings: SettingsService,
}

/// Spawns a member's tasks, and holds the inputs that they share.
struct Launcher<'a> {
    config: &'a ServicesConfig,
    builder: &'a Arc<BlockBuilder>,
    chain: &'a Arc<Chain>,
    peers: &'a Peers,
    spawner: &'a Spawner,
    mode: ChainMode,
    faults: Faults,
    monitor: Arc<PeerMonitor>,
}

impl Tasks {
    /// Starts all tasks, and responds to other members from then on.
    pub(super) fn start(
        config: &ServicesConfig,
        builder: &Arc<BlockBuilder>,
        persistence: &Arc<Persistence>,
        consensus: Consensus,
        sources: Sources,
        spawner: &Spawner,
    ) -> Result<Self, NodeError> {
        let chain = &builder.chain;
        let peers = consensus.peers.clone();
        let mode = chain_mode(config, &chain.store);
        let faults = Faults::default();
        let has_upstream = sources.has_url();
        let monitor = Arc::new(PeerMonitor::new(
            chain.clone(),
            mode,
            has_upstream,
            peers.clone(),
            faults.clone(),
        ));
        spawner.spawn_critical("peer monitor", monitor.clone().run());
        let launcher =
            Launcher { config, builder, chain, peers: &peers, spawner, mode, faults, monitor };

        let (introducer, split_brain) = launcher.start_membership(consensus.restored.as_ref());
        let divergence_failure = launcher.start_watch_for_other_chains(split_brain);
        let cluster = launcher.start_status();
        launcher.start_transfers(&consensus, &cluster);
        let fitness = launcher.start_fitness(persistence);
        let settings = launcher.start_settings();
        let executor = launcher.start_executor();
        launcher.start_work_sharing();
        let producer = launcher.start_producer(&fitness);
        let submissions = launcher.start_gateway(&producer);
        let follow = launcher.start_following(sources, &settings, &producer, &fitness);
        let scrub_failed = launcher.start_scrub();
        launcher.start_block_keeper();
        chain.read_ahead.start(chain.store.clone(), spawner.clone());
        launcher.start_operator_socket(&settings, &follow, &cluster);
        let reporter = launcher.reporter(&cluster, &producer, &executor, &submissions);
        let development = DevelopmentService {
            chain: chain.clone(),
            peers: peers.clone(),
            clock: fitness.clock(),
        };

        let calls = Arc::<OnceLock<ForwardedCallHandler>>::default();
        consensus.serve(
            launcher.monitor,
            Arc::new(PeerHandler(Arc::new(PeerServices {
                chain: chain.clone(),
                builder: builder.clone(),
                cluster: cluster.clone(),
                raft: peers.raft.clone(),
                producer: producer.clone(),
                executor,
                settings: settings.clone(),
                development: development.clone(),
                follow: follow.clone(),
                introducer,
                fitness,
                reporter: reporter.clone(),
                calls: calls.clone(),
            }))),
        )?;
        Ok(Self {
            mode,
            replayer: Arc::new(Replayer::new(builder.clone(), peers.clone(), spawner)),
            raft: peers.raft.clone(),
            peers,
            calls,
            submissions,
            cluster,
            reporter,
            producer,
            scrub_failed,
            founded_apart: divergence_failure,
            follow,
            settings,
            development: (mode == ChainMode::Development).then_some(development),
        })
    }
}

impl Launcher<'_> {
    /// Starts the task that pulls the state when the leader's log does not reach back to this
    /// member, and the one that lets such a member prove its position.
    fn start_transfers(&self, consensus: &Consensus, cluster: &watch::Receiver<ClusterStatus>) {
        let task = TransferTask {
            application: consensus.application.clone(),
            transfer: self.peers.raft.state_transfer(),
            raft: self.peers.raft.status(),
            faults: self.faults.clone(),
            transport: self.peers.transport.clone(),
            spawner: self.spawner.clone(),
            monitor: self.monitor.clone(),
        };
        self.spawner.spawn_critical("transfer task", task.run(cluster.clone()));
        let recording = record_leaderships(consensus.application.clone(), self.peers.raft.clone());
        spawn_guarded(self.spawner, "leadership task", recording);
    }

    /// Starts the tasks that bootstrap a cluster, reconcile its membership and find a lost leader.
    /// Also returns the task that looks for a second cluster, which holds clients back from now on.
    fn start_membership(&self, restored: Option<&Restored>) -> (Arc<Introducer>, SplitWatcher) {
        let options = &self.config.raft;
        let Peers { raft, transport, .. } = self.peers;
        let (split_brain_sender, split_brain_receiver) = watch::channel(None);
        let configured = options.members.iter().cloned().collect();
        let introducer =
            Introducer::new(self.monitor.clone(), configured, self.listening(), split_brain_sender);
        let introducer = Arc::new(introducer);
        let bootstrap = FoundingTask {
            raft: raft.clone(),
            transport: transport.clone(),
            introducer: introducer.clone(),
            faults: self.faults.clone(),
            peers: options.peers.iter().cloned().collect(),
            is_founder: options.bootstrap,
            is_standalone: options.is_standalone || self.mode == ChainMode::ReadOnly,
        };
        spawn_guarded(self.spawner, "founding task", bootstrap.run());
        let reconcile = MembershipTask::new(raft.clone(), transport.clone(), introducer.clone());
        spawn_guarded(self.spawner, "membership task", reconcile.run());
        let leader_discovery = CutOffTask {
            raft: raft.clone(),
            introducer: introducer.clone(),
            faults: self.faults.clone(),
            silence_max: Duration::from_millis(2 * options.election_ms),
        };
        spawn_guarded(self.spawner, "leader discovery task", leader_discovery.run());

        // A backup can be restored again, but an imported chain or a consensus client's chain may
        // be the only copy.
        let is_replaceable = is_own_chain(&self.chain.store);
        let unused_at = match restored {
            Some(restored) => Some(restored.usage),
            None => is_replaceable.then(|| UsageMark {
                height: self.chain.store.genesis().header.number,
                ..UsageMark::default()
            }),
        };
        let mut split_brain = SplitWatcher {
            raft: raft.status(),
            store: self.chain.store.clone(),
            introducer: introducer.clone(),
            addresses: self.other_addresses(restored),
            unused_at: unused_at.filter(|_| self.mode.builds_blocks()),
            heard_of: split_brain_receiver,
            faults: self.faults.clone(),
        };
        split_brain.hold_clients();
        (introducer, split_brain)
    }

    /// Returns the addresses that this node listens at, if they name one host.
    fn listening(&self) -> Option<Member> {
        let raft = self.config.raft.listen;
        let mut rpc = self.config.rpc.listen;
        if rpc.ip().is_unspecified() {
            rpc.set_ip(raft.ip());
        }
        let member = Member { raft_addr: raft.to_string(), rpc_addr: rpc.to_string() };
        (!raft.ip().is_unspecified()).then_some(member)
    }

    /// Returns the addresses of the other members in `--members`, and in a backup that was restored
    /// at one of its members' addresses. A backup that is restored elsewhere is a copy beside its
    /// cluster.
    fn other_addresses(&self, restored: Option<&Restored>) -> BTreeSet<String> {
        let status = self.peers.raft.status().borrow().clone();
        let local = status.members.iter().find(|member| member.id == status.id);
        let is_local =
            |member: &Member| local.is_some_and(|local| local.member.raft_addr == member.raft_addr);
        let former = restored
            .map(|restored| &restored.members)
            .filter(|members| members.values().any(is_local));
        let former = former
            .into_iter()
            .flat_map(|members| members.values())
            .filter(|member| !is_local(member));
        let configured =
            self.config.raft.members.iter().filter(|(number, _)| *number != node_number(status.id));
        let others = configured.map(|(_, member)| member).chain(former);
        others.map(|member| member.raft_addr.clone()).collect()
    }

    /// Starts the task that stops the node when its chain is not its cluster's.
    fn start_watch_for_other_chains(
        &self,
        split_brain: SplitWatcher,
    ) -> oneshot::Receiver<NodeError> {
        let outvoted = OutvotedTask {
            chain: self.chain.clone(),
            monitor: self.monitor.clone(),
            faults: self.faults.clone(),
        };
        let (failed, failure) = oneshot::channel();
        spawn_guarded(self.spawner, "split-brain detection task", async move {
            let error = tokio::select! {
                error = split_brain.run() => error,
                error = outvoted.run() => error,
            };
            // Without a receiver the node is stopping already.
            let _ = failed.send(error);
        });
        failure
    }

    /// Starts the task that decides on readiness.
    fn start_status(&self) -> watch::Receiver<ClusterStatus> {
        let (published, cluster) = StatusTask::channel();
        let status = StatusTask {
            chain: self.chain.clone(),
            faults: self.faults.clone(),
            monitor: self.monitor.clone(),
            published,
            follow_lag_max: self.config.follow.lag_max,
            founds_unasked: self.config.raft.founds_unasked(node_number(self.peers.own_id())),
        };
        self.spawner.spawn_critical("status task", status.run());
        cluster
    }

    /// Starts the task that decides whether this member may lead.
    fn start_fitness(&self, persistence: &Arc<Persistence>) -> Arc<Fitness> {
        let monitor = self.monitor.clone();
        let faults = self.faults.clone();
        let fitness =
            Arc::new(Fitness::new(self.chain.clone(), persistence.clone(), monitor, faults));
        self.spawner.spawn_critical("fitness task", fitness.clone().watch());
        fitness
    }

    /// Starts the task that writes the first settings to the log.
    fn start_settings(&self) -> SettingsService {
        let settings = SettingsService {
            chain: self.chain.clone(),
            peers: self.peers.clone(),
            monitor: self.monitor.clone(),
            changing: Arc::default(),
            upstreams: self.config.follow.upstreams.clone(),
            development: self.mode == ChainMode::Development && self.config.development.is_some(),
        };
        self.chain.report_settings();
        if self.mode != ChainMode::ReadOnly {
            spawn_guarded(self.spawner, "agreement on settings", settings.clone().keep_genesis());
        }
        settings
    }

    /// Starts the task that executes work units for other members.
    fn start_executor(&self) -> ExecutorHandle {
        let node_id = self.peers.own_id();
        let (handle, queue) = ExecutorHandle::channel(node_id);
        let raft = self.peers.raft.status();
        let progress = self.peers.progress.clone();
        let executor =
            Executor::new(self.builder.clone(), node_id, raft, progress, self.spawner.clone());
        self.spawner.spawn_critical("executor", executor.run(queue));
        handle
    }

    /// Lets other members execute parts of the blocks that this node builds.
    fn start_work_sharing(&self) {
        let options = &self.config.blocks;
        let spawner = self.spawner;
        let threads = self.builder.threads();
        let watcher = ClusterWatcher {
            raft: self.peers.raft.status(),
            heads: self.chain.heads.subscribe(),
            store: self.chain.store.clone(),
        };
        let distributor =
            Distributor::new(self.peers.clone(), spawner.clone(), threads, options.distribution);
        spawner.spawn_critical("distributor", distributor.clone().follow(watcher));
        self.builder.share_out(distributor);
    }

    /// Starts the task that admits transactions and builds blocks while this node leads.
    fn start_producer(&self, fitness: &Arc<Fitness>) -> ProducerHandle {
        let (handle, queue) = ProducerHandle::channel();
        let producer = ProducerTask::new(
            self.builder.clone(),
            self.peers.raft.clone(),
            self.peers.own_id(),
            ProducerOptions {
                builds_blocks: self.mode.builds_blocks() || self.mode == ChainMode::Follower,
                has_upstream: self.monitor.has_upstream,
                distribution: self.config.blocks.distribution,
            },
            fitness.clone(),
            self.spawner.clone(),
            &queue,
        );
        self.spawner.spawn_critical("producer", producer.run(queue, self.peers.progress.clone()));
        self.spawner.spawn_critical("watchdog", tick(self.builder.watchdog.clone()));
        handle
    }

    /// Starts the task that takes transactions from clients, or refuses them on a read-only chain.
    fn start_gateway(&self, producer: &ProducerHandle) -> mpsc::Sender<Submission> {
        let (submissions, submitted) = mpsc::channel(SUBMISSION_QUEUE_LEN_MAX);
        if self.mode == ChainMode::ReadOnly {
            tracing::info!("serving an imported chain in read-only mode");
            self.spawner.spawn_critical("refusal of transactions", read_only::refuse(submitted));
            return submissions;
        }
        let options = &self.config.blocks;
        let peers = self.peers;
        let node_id = peers.own_id();
        let tracker = self.spawner.tasks.clone();
        let recovery =
            Recovery::new(node_id, peers.raft.status(), peers.clone(), tracker, options.recover_at);
        let gateway = Gateway {
            chain: self.chain.clone(),
            node_id,
            raft: peers.raft.status(),
            producer: producer.clone(),
            peers: peers.clone(),
            faults: self.faults.clone(),
            submission: options.submission,
            recovery: Arc::new(recovery),
        };
        let preload = trusted_setup::preload(self.chain.clone());
        spawn_guarded(self.spawner, "trusted setup loading task", preload);
        self.spawner.spawn_critical("gateway", gateway.run(submitted));
        submissions
    }

    /// Starts the task that takes blocks from another chain while the cluster follows one.
    fn start_following(
        &self,
        sources: Sources,
        settings: &SettingsService,
        producer: &ProducerHandle,
        fitness: &Arc<Fitness>,
    ) -> Arc<FollowService> {
        let service = Arc::new(FollowService::new(settings.clone(), producer.clone(), sources));
        let task = FollowTask {
            service: service.clone(),
            engine: Engine::new(self.builder.clone(), self.peers, self.spawner),
            fitness: fitness.clone(),
            spawner: self.spawner.clone(),
        };
        spawn_guarded(self.spawner, "follow task", task.run());
        service
    }

    /// Starts the task that checks the state on disk.
    fn start_scrub(&self) -> oneshot::Receiver<NodeError> {
        let (failed, scrub_failed) = oneshot::channel();
        let scrub = Scrub {
            chain: self.chain.clone(),
            raft: self.peers.raft.clone(),
            spawner: self.spawner.clone(),
            throttle: Throttle::default(),
            faults: self.faults.clone(),
            failed,
        };
        self.spawner.spawn_critical("scrub", scrub.run());
        scrub_failed
    }

    /// Starts the task that seals, scrubs and repairs the stored blocks.
    fn start_block_keeper(&self) {
        let store = self.chain.store.clone();
        let peers = self.peers.clone();
        let maintenance = BlockKeeper { store, peers, spawner: self.spawner.clone() };
        self.spawner.spawn_critical("block maintenance", maintenance.run());
    }

    /// Starts the task that serves operators' commands.
    fn start_operator_socket(
        &self,
        settings: &SettingsService,
        follow: &Arc<FollowService>,
        cluster: &watch::Receiver<ClusterStatus>,
    ) {
        let context = AdminContext {
            peers: self.peers.clone(),
            backups: BackupService {
                store: self.chain.store.clone(),
                mode: self.mode,
                faults: self.faults.clone(),
                cluster: cluster.clone(),
            },
            settings: settings.clone(),
            follow: follow.clone(),
        };
        let operators = operator::serve(self.config.datadir.clone(), context);
        spawn_guarded(self.spawner, "operators' socket", operators);
    }

    fn reporter(
        &self,
        cluster: &watch::Receiver<ClusterStatus>,
        producer: &ProducerHandle,
        executor: &ExecutorHandle,
        submissions: &mpsc::Sender<Submission>,
    ) -> Arc<Reporter> {
        Arc::new(Reporter {
            chain: self.chain.clone(),
            peers: self.peers.clone(),
            cluster: cluster.clone(),
            producer: producer.clone(),
            executor: executor.clone(),
            submissions: submissions.downgrade(),
            client_version: self.config.rpc.client_version.clone(),
            last: Default::default(),
            process: Default::default(),
        })
    }
}

/// Ticks the watchdog every second. Seconds that a paused process missed do not count: its
/// transactions were paused, too.
async fn tick(watchdog: Watchdog) {
    let mut seconds = seconds();
    loop {
        seconds.tick().await;
        watchdog.tick();
    }
}

fn seconds() -> Interval {
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    seconds
}

/// Spawns a task that may finish before the node stops. A panic in it stops the node.
fn spawn_guarded(
    spawner: &Spawner,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let guard = spawner.guard(name);
    let stop = spawner.stop.clone();
    spawner.tasks.spawn(async move {
        let _guard = guard;
        stop.run_until_cancelled(task).await
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn supervised_task_is_reported_on_panic_but_not_on_normal_exit() {
        let spawner = Spawner::default();
        spawn_guarded(&spawner, "ending", async {});
        spawn_guarded(&spawner, "panicking", async { panic!("a test asked for it") });
        assert_eq!(spawner.ended().await, "panicking");
    }

    #[tokio::test]
    async fn missed_timer_ticks_do_not_fire_in_a_burst() {
        assert_eq!(seconds().missed_tick_behavior(), MissedTickBehavior::Delay);
    }
}
