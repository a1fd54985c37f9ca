//! The tasks that a member runs from start to stop.

use super::{is_driven, raft::Consensus};
use crate::{
    NodeConfig,
    admin::{
        operator::{self, AdminContext},
        reporter::Reporter,
        scrub::{Pace, Scrub},
    },
    blocks::{
        executor::{Executor, ExecutorHandle},
        gateway::Gateway,
        producer::{Producer, ProducerHandle},
    },
    chain::{BlockBuilder, Chain, persister::Persistence, read_only},
    cluster::{
        bootstrap::FoundingTask, fitness::Fitness, introduction::Introducer,
        reconcile::MembershipTask, settings::SettingsService, split_brain::SplitWatcher,
        status::StatusTask,
    },
    development::DevelopmentService,
    error::NodeError,
    peers::{
        data_plane::{DataPlane, Peers},
        member_calls::Members,
    },
    sharing::{
        distributor::Distributor, root_distributor::RootDistributor, senders::Recovery,
        watcher::ClusterWatcher,
    },
};
use blockraft_execution::Watchdog;
use blockraft_primitives::{NodeId, limits::SUBMISSION_QUEUE_LEN_MAX};
use blockraft_raft::{RaftNode, Spawner, Transport};
use blockraft_rpc::{ClusterStatus, Submission};
use std::{
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Interval, MissedTickBehavior},
};

/// The ways to the tasks that run.
pub(super) struct Tasks {
    pub(super) raft: RaftNode,
    pub(super) peers: Peers,
    pub(super) members: Members,
    /// Takes transactions from clients.
    pub(super) submissions: mpsc::Sender<Submission>,
    pub(super) cluster: watch::Receiver<ClusterStatus>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) producer: ProducerHandle,
    pub(super) scrub_failed: oneshot::Receiver<NodeError>,
    pub(super) fitness: Arc<Fitness>,
    pub(super) founded_apart: oneshot::Receiver<NodeError>,
    /// The chain is served for reading alone.
    pub(super) read_only: bool,
    /// Takes clients' commands; `None` where the chain is for nothing else than use.
    pub(super) development: Option<DevelopmentService>,
}

impl Tasks {
    /// Starts them all, and answers other members from now on.
    pub(super) fn start(
        config: &NodeConfig,
        builder: &Arc<BlockBuilder>,
        persistence: &Arc<Persistence>,
        consensus: Consensus,
        spawner: &Spawner,
    ) -> Result<Self, NodeError> {
        let chain = &builder.chain;
        let node_id = chain.store.identity().node_id;
        let (producer, queue) = ProducerHandle::channel();
        let (fault, faults) = watch::channel(None);
        let (apart_from, heard_of) = watch::channel(None);
        let introducer = Arc::new(Introducer::new(
            consensus.raft.clone(),
            consensus.transport.clone(),
            config.members.iter().cloned().collect(),
            apart_from,
        ));
        let driven = is_driven(config, &chain.store);
        let read_only = !driven && read_only::is_read_only(&chain.store);
        let is_for_development =
            (config.testing || chain.store.genesis().options.development) && !driven && !read_only;
        let settings = SettingsService {
            chain: chain.clone(),
            raft: consensus.raft.clone(),
            transport: consensus.transport.clone(),
            development: is_for_development,
        };
        let (published, cluster) = StatusTask::channel();
        let fitness = Arc::new(Fitness::new(
            chain.clone(),
            persistence.clone(),
            consensus.raft.status(),
            consensus.transport.clone(),
        ));
        let executor = start_executor(builder, &consensus, spawner, node_id);
        let reporter = Arc::new(Reporter {
            chain: chain.clone(),
            raft: consensus.raft.clone(),
            transport: consensus.transport.clone(),
            cluster: cluster.clone(),
            producer: producer.clone(),
            executor: executor.clone(),
            submissions: OnceLock::new(),
            client_version: config.client_version.clone(),
            last: Default::default(),
            process: Default::default(),
        });
        let development = DevelopmentService {
            chain: chain.clone(),
            raft: consensus.raft.clone(),
            transport: consensus.transport.clone(),
            clock: fitness.clock(),
            progress: consensus.progress.clone(),
        };
        let members = Members {
            raft: consensus.raft.clone(),
            transport: consensus.transport.clone(),
            progress: consensus.progress.clone(),
            calls: Arc::default(),
        };
        let data_plane = DataPlane {
            node_id,
            chain: chain.clone(),
            cluster: cluster.clone(),
            log: consensus.raft.clone(),
            producer: producer.clone(),
            executor,
            settings: settings.clone(),
            development: development.clone(),
            introducer: introducer.clone(),
            fitness: fitness.clone(),
            reporter: reporter.clone(),
            members: members.clone(),
        };
        let (raft, transport, progress) = consensus.serve(Arc::new(data_plane))?;
        start_work_sharing(builder, &raft, &progress, &transport, spawner, config);
        spawner.spawn_critical("comparison of clocks", fitness.clone().watch());
        let task = Producer::new(
            builder.clone(),
            raft.clone(),
            node_id,
            !driven && !read_only,
            fitness.clone(),
            spawner.clone(),
            &queue,
        );
        spawner.spawn_critical("producer", task.run(queue, progress));
        spawner.spawn_critical("watchdog", tick(builder.watchdog.clone()));

        chain.report_settings();
        if !read_only {
            spawn_guarded(spawner, "agreement on settings", settings.clone().keep_genesis());
        }
        let (raft_clone, store) = (raft.clone(), chain.store.clone());
        let context =
            AdminContext { raft: raft_clone, transport: transport.clone(), store, settings };
        let operators = operator::serve(config.datadir.clone(), context);
        spawn_guarded(spawner, "operators' socket", operators);
        let founding = FoundingTask {
            raft: raft.clone(),
            transport: transport.clone(),
            introducer: introducer.clone(),
            is_founder: config.bootstrap,
            is_unknown: config.is_unknown || read_only,
        };
        spawn_guarded(spawner, "founding task", founding.run());
        let upkeep = MembershipTask::new(raft.clone(), transport.clone(), introducer);
        spawn_guarded(spawner, "upkeep of the membership", upkeep.run());
        let peers = Peers { transport };
        let submissions = if read_only {
            tracing::info!("the chain is not a cluster's: it is served for reading alone");
            let (submissions, submitted) = mpsc::channel(SUBMISSION_QUEUE_LEN_MAX);
            spawner.spawn_critical("refusal of transactions", read_only::refuse(submitted));
            submissions
        } else {
            start_gateway(config, chain, &raft, &peers, producer.clone(), spawner)
        };
        reporter.submissions.get_or_init(|| submissions.downgrade());
        let (failed, founded_apart) = oneshot::channel();
        let apart = SplitWatcher {
            store: chain.store.clone(),
            is_driven: driven,
            heard_of,
            fitness: fitness.clone(),
            fault: fault.clone(),
            failed,
        };
        spawn_guarded(spawner, "watch for a second cluster", apart.run());
        let scrub_failed = start_scrub(chain, &raft, fault, fitness.clone(), spawner);
        let (asking, answering) = (raft.clone(), peers.clone());
        let status =
            StatusTask { raft: asking, peers: answering, chain: chain.clone(), faults, published };
        spawner.spawn_critical("status task", status.run());
        let development = is_for_development.then_some(development);
        Ok(Self {
            raft,
            peers,
            members,
            submissions,
            cluster,
            reporter,
            producer,
            scrub_failed,
            founded_apart,
            fitness,
            read_only,
            development,
        })
    }
}

/// Starts the task that runs units of work for other members.
fn start_executor(
    builder: &Arc<BlockBuilder>,
    consensus: &Consensus,
    spawner: &Spawner,
    node_id: NodeId,
) -> ExecutorHandle {
    let (handle, queue) = ExecutorHandle::channel(node_id);
    let (raft, progress) = (consensus.raft.status(), consensus.progress.clone());
    let executor = Executor::new(builder.clone(), node_id, raft, progress, spawner.clone());
    spawner.spawn_critical("executor", executor.run(queue));
    handle
}

/// Lets other members run and hash parts of the blocks that this node builds.
fn start_work_sharing(
    builder: &Arc<BlockBuilder>,
    raft: &RaftNode,
    progress: &watch::Receiver<u64>,
    transport: &Transport,
    spawner: &Spawner,
    config: &NodeConfig,
) {
    let threads = builder.threads();
    let watcher = || ClusterWatcher {
        raft: raft.status(),
        progress: progress.clone(),
        chain: builder.chain.clone(),
    };
    let distributor =
        Distributor::new(transport.clone(), spawner.clone(), threads, config.distribution);
    spawner.spawn_critical("distributor", distributor.clone().follow(watcher()));
    let roots =
        RootDistributor::new(transport.clone(), spawner.clone(), threads, config.root_sharing);
    spawner.spawn_critical("root distributor", roots.clone().follow(watcher()));
    builder.share_out(distributor, roots);
}

/// Ticks the watchdog every second. Seconds that a paused process missed do not count: its transactions were paused, too.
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

/// Starts the task that takes transactions from clients.
fn start_gateway(
    config: &NodeConfig,
    chain: &Arc<Chain>,
    raft: &RaftNode,
    peers: &Peers,
    producer: ProducerHandle,
    spawner: &Spawner,
) -> mpsc::Sender<Submission> {
    let (submissions, submitted) = mpsc::channel(SUBMISSION_QUEUE_LEN_MAX);
    let node_id = chain.store.identity().node_id;
    let (tracker, recover_at) = (spawner.tasks.clone(), config.recover_at);
    let recovery = Recovery::new(node_id, raft.status(), peers.clone(), tracker, recover_at);
    let gateway = Gateway {
        chain: chain.clone(),
        node_id,
        raft: raft.status(),
        log: raft.clone(),
        producer,
        peers: peers.clone(),
        spawner: spawner.clone(),
        submission: config.submission,
        recovery: Arc::new(recovery),
    };
    spawner.spawn_critical("gateway", gateway.run(submitted));
    submissions
}

/// Starts the task that reads the state on disk again, and says what it finds.
fn start_scrub(
    chain: &Arc<Chain>,
    raft: &RaftNode,
    fault: watch::Sender<Option<String>>,
    fitness: Arc<Fitness>,
    spawner: &Spawner,
) -> oneshot::Receiver<NodeError> {
    let (failed, scrub_failed) = oneshot::channel();
    let scrub = Scrub {
        chain: chain.clone(),
        raft: raft.clone(),
        spawner: spawner.clone(),
        pace: Pace::default(),
        fault,
        fitness,
        failed,
    };
    spawner.spawn_critical("scrub", scrub.run());
    scrub_failed
}

/// Runs a task that may come to an end before the node does. Its panic ends the node.
fn spawn_guarded(
    spawner: &Spawner,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let (guard, stop) = (spawner.guard(name), spawner.stop.clone());
    spawner.tasks.spawn(async move {
        let _guard = guard;
        stop.run_until_cancelled(task).await
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_guarded_task_may_end_but_not_panic() {
        let spawner = Spawner::default();
        spawn_guarded(&spawner, "ending", async {});
        spawn_guarded(&spawner, "panicking", async { panic!("a test asked for it") });
        assert_eq!(spawner.ended().await, "panicking");
    }

    #[tokio::test]
    async fn seconds_that_were_missed_do_not_come_at_once() {
        assert_eq!(seconds().missed_tick_behavior(), MissedTickBehavior::Delay);
    }
}
