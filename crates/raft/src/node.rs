//! The crate's entry point: one member's Raft instance.

mod append_check;
mod failover;
mod health;
mod leadership_transfer;
mod membership;
mod propose;
mod status_publisher;

pub use propose::PendingProposal;

use crate::{
    MemberAddresses, MembershipChangeError, PeerRequestHandler, PeerStateComparison, PeerTransport,
    RaftApplication, RaftConfig, RaftError, RaftLogDevice, RaftStatus, StateTransferHandle,
    TaskSpawner,
    diverged_log_quarantine::{MemberQuarantineReviewTask, SharedMemberQuarantine},
    fatal_error::FatalErrorSlot,
    log::{LogStore, RaftLogCache, retention_holds::LogRetentionHolds},
    network::{
        CommitAnnouncer, HealthProber, LastLeaderContact, RaftClientFactory, RaftRequestHandler,
        SnapshotRequestHandler,
    },
    runtime_abstraction,
    state_machine::StateMachineAdapter,
    state_transfer::{StateTransferRegistry, log_retention::LogCompactionTask},
    types::{TypeConfig, to_log_id},
};
use blockraft_primitives::NodeId;
use failover::FastFailoverTask;
use futures::future::BoxFuture;
use health::RaftHealthTask;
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
    raft: Raft<TypeConfig, StateMachineAdapter>,
    status: tokio_watch::Receiver<RaftStatus>,
    snapshot_handler: Arc<SnapshotRequestHandler>,
    leader_contact: Arc<LastLeaderContact>,
    prober: Arc<HealthProber>,
    quarantine: Arc<SharedMemberQuarantine>,
    /// Serialises membership changes, which take two steps.
    membership_change_lock: Arc<Mutex<()>>,
    /// Holds a token for each read barrier in progress. The network client defers no commit
    /// notification meanwhile.
    read_barriers: TaskTracker,
    commit_announcer: Arc<CommitAnnouncer>,
    log_cache: Arc<parking_lot::Mutex<RaftLogCache>>,
    fatal_error: FatalErrorSlot,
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
    /// Nothing reaches this node before [`Self::request_handler`] is served.
    // An `async fn` is compiled in the crate that polls it, and this one brings all of openraft's
    // core. Behind a boxed future that is never inlined, it is compiled here, once.
    #[inline(never)]
    pub fn start(
        config: RaftConfig,
        log: Arc<dyn RaftLogDevice>,
        application: Arc<dyn RaftApplication>,
        transport: PeerTransport,
        spawner: TaskSpawner,
    ) -> BoxFuture<'static, Result<Self, RaftError>> {
        Box::pin(Self::start_core_and_tasks(config, log, application, transport, spawner))
    }

    async fn start_core_and_tasks(
        config: RaftConfig,
        log: Arc<dyn RaftLogDevice>,
        application: Arc<dyn RaftApplication>,
        transport: PeerTransport,
        spawner: TaskSpawner,
    ) -> Result<Self, RaftError> {
        let id = transport.identity().node_id;
        let openraft_config = config.to_openraft()?;
        let fatal_error = FatalErrorSlot::default();
        let store = {
            let log = Arc::clone(&log);
            let store_spawner = spawner.clone();
            let fatal_error = fatal_error.clone();
            let flushes_in_place = config.flushes_log_inline;
            let open = move || LogStore::open(log, store_spawner, fatal_error, flushes_in_place);
            let opened = runtime_abstraction::run_blocking(&spawner.tasks, open);
            opened.await.map_err(|error| RaftError::Stopped(error.to_string()))??
        };
        let store = store.with_first_entry_source(id, application.clone());
        let hold_lifetime = Duration::from_millis(config.log_retention_lease_ms);
        let log_holds = Arc::new(LogRetentionHolds::new(hold_lifetime));
        let state_transfers = Arc::<StateTransferRegistry>::default();
        let mut machine = StateMachineAdapter::start(
            application.clone(),
            log.clone(),
            store.reader.clone(),
            log_holds.clone(),
            &spawner,
            fatal_error.clone(),
        );
        let log_writer = store.writer_activity.clone();
        let state_machine = machine.worker_activity.clone();
        let applied = application.applied_position().position.as_ref().map(to_log_id);
        let log_cache = store.cache.clone();
        let quarantine =
            Arc::new(SharedMemberQuarantine::new(log_cache.clone(), applied, log.is_quarantined()));
        let read_barriers = TaskTracker::new();
        let commit_announcer = Arc::new(CommitAnnouncer::new(application.clone()));
        let network = RaftClientFactory {
            read_barriers: read_barriers.clone(),
            commit_announcer: commit_announcer.clone(),
            transport: transport.clone(),
            append_timeout: config.append_timeout(),
            heartbeat_timeout: config.heartbeat_timeout(),
            log_holds: Arc::clone(&log_holds),
            state_transfers: Arc::clone(&state_transfers),
            quarantine: Arc::clone(&quarantine),
        };
        let unapplied = log_cache.lock().committed_after(applied);
        if let Err(error) = machine.reapply(unapplied).await {
            let cause = fatal_error.first_error().map(|first| first.to_string());
            return Err(RaftError::Stopped(cause.unwrap_or_else(|| error.to_string())));
        }
        let raft =
            Raft::new(id, openraft_config, network, store, machine).await.map_err(|error| {
                match error {
                    OpenraftError::APIError(error) => error.into(),
                    OpenraftError::Fatal(error) => fatal_error.to_raft_error(error),
                }
            })?;
        // This call returns once openraft has published its initial state, so the first status is
        // accurate.
        raft.is_initialized().await.map_err(|error| fatal_error.to_raft_error(error))?;
        let leader_contact = Arc::new(LastLeaderContact::new());
        let prober = Arc::new(HealthProber::new(transport.clone()));
        let failover = FastFailoverTask {
            prober: Arc::clone(&prober),
            raft: raft.clone(),
            transport: transport.clone(),
            leader_contact: Arc::clone(&leader_contact),
            config: config.clone(),
        };
        spawner.spawn_critical("failover task", failover.run());
        let retention = LogCompactionTask {
            raft: raft.clone(),
            application: Arc::clone(&application),
            log: Arc::clone(&log),
            log_holds: Arc::clone(&log_holds),
            config: config.clone(),
        };
        spawner.spawn_critical("log retention task", retention.run());
        let state_transfer =
            StateTransferHandle::new(transport.clone(), state_transfers.clone(), hold_lifetime);
        let sources = status_publisher::RaftStatusSources {
            leader_contact: Arc::clone(&leader_contact),
            prober: Arc::clone(&prober),
            state_transfers,
            quarantine: Arc::clone(&quarantine),
        };
        let election_min = Duration::from_millis(config.election_timeout_min_ms);
        let status = status_publisher::spawn_status_publisher(
            &raft,
            transport.clone(),
            sources,
            fatal_error.clone(),
            election_min,
            &spawner,
        );
        let review = MemberQuarantineReviewTask {
            quarantine: Arc::clone(&quarantine),
            log,
            transport,
            status: status.clone(),
            spawner: spawner.clone(),
        };
        spawner.spawn_critical("quarantine task", review.run());
        let snapshot_handler = Arc::new(SnapshotRequestHandler {
            application,
            state_transfer,
            log_holds,
            quarantine: Arc::clone(&quarantine),
            spawner: spawner.clone(),
        });
        let membership_change_lock = Arc::default();
        let node = Self {
            raft,
            status,
            snapshot_handler,
            leader_contact,
            prober,
            quarantine,
            membership_change_lock,
            read_barriers,
            commit_announcer,
            log_cache,
            fatal_error,
            config,
        };
        let health = RaftHealthTask { node: node.clone(), log_writer, state_machine };
        spawner.spawn_critical("health task", health.run());
        Ok(node)
    }

    /// Returns the request handler for the transport. It serves Raft's planes, and forwards the
    /// data and execution planes to `application_handler`.
    pub fn request_handler(
        &self,
        application_handler: Arc<dyn PeerRequestHandler>,
    ) -> Arc<dyn PeerRequestHandler> {
        let snapshot_handler = Arc::clone(&self.snapshot_handler);
        let leader_contact = Arc::clone(&self.leader_contact);
        let prober = Arc::clone(&self.prober);
        let raft = self.raft.clone();
        let quarantine = Arc::clone(&self.quarantine);
        Arc::new(RaftRequestHandler {
            raft,
            snapshot_handler,
            leader_contact,
            prober,
            quarantine,
            append_backlog: Arc::default(),
            application_handler,
        })
    }

    /// Bootstraps a cluster in which all `members` are voters. Only one of them calls it; the
    /// others receive the log from the elected leader. It does nothing on a node that already has a
    /// log.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, MemberAddresses>,
    ) -> Result<(), MembershipChangeError> {
        match self.raft.initialize(members).await {
            Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(OpenraftError::APIError(InitializeError::NotInMembers(_))) => {
                Err(MembershipChangeError::NotAnInitialMember)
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
        self.log_cache.lock().last_log_id().map(|id| id.index)
    }

    /// Reports the application's comparison of its state with that of each responding member. A
    /// member whose state differs gets no vote, and puts this one in quarantine (no voting, no
    /// acknowledgements) if it leads. Only members that are listed here can end a quarantine.
    pub fn set_peer_state_comparisons(&self, relations: BTreeMap<NodeId, PeerStateComparison>) {
        self.quarantine.set_relations(relations);
    }

    /// Returns the time since the last message from each peer. A leader reports all members, and
    /// any other node only its leader.
    pub fn time_since_peer_contact(&self) -> BTreeMap<NodeId, Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(heartbeats) = &metrics.heartbeat else {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return leader
                .map(|leader| (leader, self.leader_contact.time_since_last_message()))
                .into_iter()
                .collect();
        };
        let others = heartbeats.iter().filter(|(id, _)| **id != metrics.id);
        others.filter_map(|(id, at)| Some((*id, Instant::elapsed(at.as_deref()?)))).collect()
    }

    /// Returns the handle through which the application learns that it must pull the state, and
    /// delivers that state.
    pub fn state_transfer(&self) -> StateTransferHandle {
        self.snapshot_handler.state_transfer.clone()
    }

    /// Waits until Raft has failed, and returns the error. The process should then exit, so that
    /// another node leads.
    pub async fn wait_for_failure(&self) -> Arc<RaftError> {
        self.fatal_error.wait_for_error().await
    }

    /// Stops Raft and waits until it has. Pending proposals end with an unknown outcome. Leadership
    /// is not transferred: see [`Self::transfer_leadership`].
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        let stopped = self.raft.try_shutdown().await;
        stopped.map_err(|error| RaftError::Stopped(error.to_string()))
    }
}

impl FatalErrorSlot {
    /// Returns the recorded failure that stopped openraft, or else converts openraft's own error.
    fn to_raft_error(&self, error: Fatal<TypeConfig>) -> RaftError {
        match error {
            Fatal::Stopped => RaftError::ShutDown,
            other => match self.first_error() {
                Some(first) => RaftError::Stopped(first.to_string()),
                None => RaftError::Stopped(other.to_string()),
            },
        }
    }
}
