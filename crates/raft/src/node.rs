//! The crate's entry point: one member's Raft instance.

mod failover;
mod failure;
mod health;
mod membership;
mod propose;
mod transfer;
mod watch;

pub(crate) use failure::Failure;
pub use propose::Proposal;

use crate::{
    Application, Handler, LogDevice, Member, MembershipChangeError, RaftConfig, RaftError,
    RaftStatus, Spawner, StateRelation, StateTransfer, Transport,
    log::{LogCache, LogStore},
    network::{CommitAnnouncer, Contact, NetworkFactory, Probes, RaftHandler, SnapshotHandler},
    quarantine::{Quarantine, Review},
    runtime,
    state_machine::StateMachine,
    state_transfer::{
        Transfers,
        retention::{Holds, Retention},
    },
    types::{TypeConfig, log_id},
};
use blockraft_primitives::NodeId;
use failover::Failover;
use health::Health;
use openraft::{
    Instant, Raft,
    async_runtime::watch::WatchReceiver,
    errors::{Fatal, InitializeError, RaftError as OpenraftError},
};
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};
use tokio::sync::{Mutex, watch as tokio_watch};
use tokio_util::task::TaskTracker;

/// A handle to one member's Raft instance; cheap to clone. It runs until [`Self::shutdown`], or
/// until it fails.
#[derive(Clone)]
pub struct RaftNode {
    raft: Raft<TypeConfig, StateMachine>,
    status: tokio_watch::Receiver<RaftStatus>,
    snapshots: Arc<SnapshotHandler>,
    contact: Arc<Contact>,
    probes: Arc<Probes>,
    quarantine: Arc<Quarantine>,
    /// Serialises membership changes, which take two steps.
    change: Arc<Mutex<()>>,
    /// Holds a token for each read barrier in progress. The network client defers no commit
    /// notification meanwhile.
    barriers: TaskTracker,
    commits: Arc<CommitAnnouncer>,
    log_cache: Arc<parking_lot::Mutex<LogCache>>,
    failure: Failure,
    config: RaftConfig,
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode").field("status", &*self.status.borrow()).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Starts Raft from the stored log: reapplies committed entries that the state machine has
    /// lost, then takes part in elections, if it is a member of a cluster. The identity is the
    /// transport's. Call it from within the runtime; tasks and threads are spawned on `spawner`,
    /// which must be the transport's own.
    ///
    /// Nothing reaches this node before [`Self::handler`] is served.
    pub async fn start(
        config: RaftConfig,
        log: Arc<dyn LogDevice>,
        application: Arc<dyn Application>,
        transport: Transport,
        spawner: Spawner,
    ) -> Result<Self, RaftError> {
        let id = transport.identity().node_id;
        let openraft_config = config.to_openraft()?;
        let failure = Failure::default();
        let store = {
            let log = Arc::clone(&log);
            let store_spawner = spawner.clone();
            let failure = failure.clone();
            let flushes_in_place = config.flushes_in_place;
            let open = move || LogStore::open(log, store_spawner, failure, flushes_in_place);
            let opened = runtime::run_blocking(&spawner.tasks, open);
            opened.await.map_err(|error| RaftError::Stopped(error.to_string()))??
        };
        let store = store.with_first_entries(id, application.clone());
        let hold_lifetime = Duration::from_millis(config.hold_ms);
        let holds = Arc::new(Holds::new(hold_lifetime));
        let transfers = Arc::<Transfers>::default();
        let machine = StateMachine::start(
            application.clone(),
            log.clone(),
            holds.clone(),
            &spawner,
            failure.clone(),
        );
        let log_writer = store.activity.clone();
        let state_machine = machine.activity.clone();
        let applied = application.applied().position.as_ref().map(log_id);
        let log_cache = store.cache.clone();
        let quarantine =
            Arc::new(Quarantine::new(log_cache.clone(), applied, log.is_quarantined()));
        let barriers = TaskTracker::new();
        let commits = Arc::new(CommitAnnouncer::new(application.clone()));
        let network = NetworkFactory {
            barriers: barriers.clone(),
            commits: commits.clone(),
            transport: transport.clone(),
            append_timeout: config.append_timeout(),
            heartbeat_timeout: config.heartbeat_timeout(),
            holds: Arc::clone(&holds),
            transfers: Arc::clone(&transfers),
            quarantine: Arc::clone(&quarantine),
        };
        let raft =
            Raft::new(id, openraft_config, network, store, machine).await.map_err(|error| {
                match error {
                    OpenraftError::APIError(error) => error.into(),
                    OpenraftError::Fatal(error) => failure.or(error),
                }
            })?;
        // This call returns once openraft has published its initial state, so the first status is
        // accurate.
        raft.is_initialized().await.map_err(|error| failure.or(error))?;
        let contact = Arc::new(Contact::new());
        let probes = Arc::new(Probes::new(transport.clone()));
        let failover = Failover {
            probes: Arc::clone(&probes),
            raft: raft.clone(),
            transport: transport.clone(),
            contact: Arc::clone(&contact),
            config: config.clone(),
        };
        spawner.spawn_critical("failover task", failover.run());
        let retention = Retention {
            raft: raft.clone(),
            application: Arc::clone(&application),
            log: Arc::clone(&log),
            holds: Arc::clone(&holds),
            config: config.clone(),
        };
        spawner.spawn_critical("log retention task", retention.run());
        let transfer = StateTransfer::new(transport.clone(), transfers.clone(), hold_lifetime);
        let sources = watch::Sources {
            contact: Arc::clone(&contact),
            probes: Arc::clone(&probes),
            transfers,
            quarantine: Arc::clone(&quarantine),
        };
        let election_min = Duration::from_millis(config.election_min_ms);
        let status = watch::spawn(
            &raft,
            transport.clone(),
            sources,
            failure.clone(),
            election_min,
            &spawner,
        );
        let review = Review {
            quarantine: Arc::clone(&quarantine),
            log,
            transport,
            status: status.clone(),
            spawner: spawner.clone(),
        };
        spawner.spawn_critical("quarantine task", review.run());
        let snapshots = Arc::new(SnapshotHandler {
            application,
            transfer,
            holds,
            quarantine: Arc::clone(&quarantine),
            spawner: spawner.clone(),
        });
        let change = Arc::default();
        let node = Self {
            raft,
            status,
            snapshots,
            contact,
            probes,
            quarantine,
            change,
            barriers,
            commits,
            log_cache,
            failure,
            config,
        };
        let health = Health { node: node.clone(), log_writer, state_machine };
        spawner.spawn_critical("health task", health.run());
        Ok(node)
    }

    /// Returns the request handler for the transport. It serves Raft's planes, and forwards the
    /// data and execution planes to `application_handler`.
    pub fn handler(&self, application_handler: Arc<dyn Handler>) -> Arc<dyn Handler> {
        let snapshots = Arc::clone(&self.snapshots);
        let contact = Arc::clone(&self.contact);
        let probes = Arc::clone(&self.probes);
        let raft = self.raft.clone();
        let quarantine = Arc::clone(&self.quarantine);
        Arc::new(RaftHandler {
            raft,
            snapshots,
            contact,
            probes,
            quarantine,
            data: application_handler,
        })
    }

    /// Bootstraps a cluster in which all `members` are voters. Only one of them calls it; the
    /// others receive the log from the elected leader. It does nothing on a node that already has a
    /// log.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, Member>,
    ) -> Result<(), MembershipChangeError> {
        match self.raft.initialize(members).await {
            Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(OpenraftError::APIError(InitializeError::NotInMembers(_))) => {
                Err(MembershipChangeError::NotAmongMembers)
            }
            Err(OpenraftError::APIError(InitializeError::InvalidMembership(_))) => {
                Err(MembershipChangeError::NoVoters)
            }
            Err(OpenraftError::Fatal(_)) => Err(MembershipChangeError::Fatal),
        }
    }

    /// Subscribes to this node's view of the cluster.
    pub fn status(&self) -> tokio_watch::Receiver<RaftStatus> {
        self.status.clone()
    }

    /// Returns the index of the last entry in this member's log. Unlike [`Self::status`], it never
    /// lags.
    pub fn last_log_index(&self) -> Option<u64> {
        self.log_cache.lock().last().map(|id| id.index)
    }

    /// Reports the application's comparison of its state with that of each responding member. A
    /// member whose state differs gets no vote, and puts this one in quarantine if it leads. Only
    /// members that are listed here can end a quarantine.
    pub fn set_state_relations(&self, relations: BTreeMap<NodeId, StateRelation>) {
        self.quarantine.set_relations(relations);
    }

    /// Returns the time since the last message from each peer. A leader reports all members, and
    /// any other node only its leader.
    pub fn silences(&self) -> BTreeMap<NodeId, Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(heartbeats) = &metrics.heartbeat else {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return leader.map(|leader| (leader, self.contact.silence())).into_iter().collect();
        };
        let others = heartbeats.iter().filter(|(id, _)| **id != metrics.id);
        others.filter_map(|(id, at)| Some((*id, Instant::elapsed(at.as_deref()?)))).collect()
    }

    /// Returns the handle through which the application learns that it must pull the state, and
    /// delivers that state.
    pub fn state_transfer(&self) -> StateTransfer {
        self.snapshots.transfer.clone()
    }

    /// Waits until Raft has failed, and returns the error. The process should then exit, so that
    /// another node leads.
    pub async fn failed(&self) -> Arc<RaftError> {
        self.failure.reported().await
    }

    /// Stops Raft and waits until it has. Pending proposals end with an unknown outcome. Leadership
    /// is not transferred: see [`Self::transfer_leadership`].
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        let stopped = self.raft.try_shutdown().await;
        stopped.map_err(|error| RaftError::Stopped(error.to_string()))
    }
}

impl Failure {
    /// Returns the recorded failure that stopped openraft, or else converts openraft's own error.
    fn or(&self, error: Fatal<TypeConfig>) -> RaftError {
        match error {
            Fatal::Stopped => RaftError::ShutDown,
            other => match self.first() {
                Some(first) => RaftError::Stopped(first.to_string()),
                None => RaftError::Stopped(other.to_string()),
            },
        }
    }
}
