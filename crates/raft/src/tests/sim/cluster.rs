//! Simulated machines: their disks, and the start and end of their processes.

use super::{
    HOSTS, RaftMutant, SimHostId,
    application::SimStateMachine,
    disk::SimLogDevice,
    executor::{self, now},
    history, network, process, rng,
};
use crate::{MemberAddresses, RaftConfig, RaftLogDevice, RaftNode, runtime_abstraction::sleep};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// The time within which a cluster without faults must reach an expected state.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct RaftSimCluster {
    pub(super) config: RaftConfig,
    pub(super) mutant: Option<RaftMutant>,
    /// The machines that the operator wants as voters. Leaders work towards it.
    pub(super) desired_voters: RefCell<BTreeSet<SimHostId>>,
    /// The wiped machines that are catching up under their old id, for
    /// [`RaftMutant::OldIdLeadsInReplay`].
    pub(super) catch_up_targets: Arc<process::CatchUpTargets>,
    machines: BTreeMap<SimHostId, RefCell<SimMachine>>,
}

pub(super) struct SimMachine {
    /// The machine's Raft id; `None` before its first start.
    pub(super) id: Option<NodeId>,
    pub(super) log: Arc<SimLogDevice>,
    pub(super) state_machine: Arc<SimStateMachine>,
    /// The machine's Raft instance; `None` unless it is serving.
    pub(super) raft: Option<RaftNode>,
    /// Whether the machine's log has been shortened since its last start.
    pub(super) is_log_shortened: bool,
}

impl Default for SimMachine {
    fn default() -> Self {
        let log = Arc::<SimLogDevice>::default();
        let state_machine = Arc::new(SimStateMachine::new(Arc::clone(&log)));
        Self { id: None, log, state_machine, raft: None, is_log_shortened: false }
    }
}

impl SimMachine {
    /// Returns a stopped copy of the machine with only its durable data.
    pub(super) fn durable_copy(&self) -> Self {
        let log = Arc::new(self.log.durable_copy());
        let state_machine = Arc::new(self.state_machine.durable_copy(Arc::clone(&log)));
        Self { id: self.id, log, state_machine, raft: None, is_log_shortened: false }
    }
}

pub(super) fn member_addresses(host: SimHostId) -> MemberAddresses {
    MemberAddresses { raft_addr: network::address(host).to_string(), rpc_addr: String::new() }
}

impl RaftSimCluster {
    /// Bootstraps a cluster of `size` voters, and waits until it acknowledges writes.
    pub(super) async fn bootstrap(
        size: u64,
        config: RaftConfig,
        mutant: Option<RaftMutant>,
    ) -> Rc<Self> {
        history::record_event("cluster", format_args!("of {size}, {config:?}"));
        let machines = HOSTS.map(|host| (host, RefCell::default())).collect();
        let desired_voters = RefCell::new((1..=size).collect());
        let cluster = Rc::new(Self {
            config,
            mutant,
            desired_voters,
            catch_up_targets: Arc::default(),
            machines,
        });
        (1..=size).for_each(|host| cluster.restart(host, Duration::ZERO));
        cluster
            .wait_until("all serve", || (1..=size).all(|host| cluster.raft(host).is_some()))
            .await;
        let members = cluster
            .desired_voter_ids()
            .into_iter()
            .map(|id| (id, member_addresses(node_number_from_raft_id(id))));
        cluster.raft(1).unwrap().initialize(members.collect()).await.unwrap();
        cluster.wait_for_convergence().await;
        cluster
    }

    pub(super) fn machine(&self, host: SimHostId) -> RefMut<'_, SimMachine> {
        self.machines[&host].borrow_mut()
    }

    pub(super) fn raft(&self, host: SimHostId) -> Option<RaftNode> {
        self.machine(host).raft.clone()
    }

    /// The machine that was elected last.
    pub(super) fn leader(&self) -> SimHostId {
        node_number_from_raft_id(history::last_leader().unwrap().1)
    }

    pub(super) fn hosts(&self) -> Vec<SimHostId> {
        self.desired_voters.borrow().iter().copied().collect()
    }

    pub(super) fn desired_voter_ids(&self) -> BTreeSet<NodeId> {
        self.desired_voters.borrow().iter().filter_map(|host| self.machine(*host).id).collect()
    }

    /// Whether the machines of the roster are the voters, each with its log.
    pub(super) fn has_desired_voters(&self) -> bool {
        history::has_voters(&self.desired_voter_ids())
            && self.catch_up_targets.lock().is_empty()
            && self.hosts().into_iter().all(|host| {
                let machine = self.machine(host);
                machine.state_machine.entry_count() > 0 && !machine.is_log_shortened
            })
    }

    /// Kills the process of `host`, if there is one, and starts another after `downtime`.
    pub(super) fn restart(self: &Rc<Self>, host: SimHostId, downtime: Duration) {
        let raft = self.machine(host).raft.take();
        // The handle is dropped as a part of its process.
        executor::spawn_on(host, async move { drop(raft) });
        executor::kill(host);
        let machine = self.machine(host);
        machine.log.crash();
        machine.state_machine.crash();
        if self.mutant == Some(RaftMutant::TailLostAfterAck) {
            machine.log.lose_tail(rng::index(8));
        }
        let cluster = Rc::clone(self);
        executor::spawn_on(host, async move {
            sleep(downtime).await;
            process::run(cluster, host).await;
        });
    }

    /// Restarts `host` as after a power failure, without closing its connections.
    pub(super) fn cut_power(self: &Rc<Self>, host: SimHostId, downtime: Duration) {
        network::forget_connections(host);
        HOSTS.for_each(|other| network::partition(other, host, downtime));
        self.restart(host, downtime);
    }

    /// Restarts `host` with an empty disk.
    pub(super) fn wipe(self: &Rc<Self>, host: SimHostId, downtime: Duration) {
        self.restart(host, downtime);
        let mut machine = self.machine(host);
        *machine = SimMachine { id: machine.id, ..SimMachine::default() };
        if self.mutant == Some(RaftMutant::OldIdLeadsInReplay) {
            self.catch_up_targets.lock().insert(host, history::acked_len());
        }
    }

    /// Restarts `host`, and truncates its log below the database's position. Returns whether the
    /// log had such entries.
    pub(super) fn shorten_log(self: &Rc<Self>, host: SimHostId, downtime: Duration) -> bool {
        self.restart(host, downtime);
        let mut machine = self.machine(host);
        let first = machine.log.bounds().unwrap().first;
        let end = machine.state_machine.persisted_len() as u64;
        let Some(first) =
            first.filter(|first| *first < end && machine.log.installing_snapshot_index().is_none())
        else {
            return false;
        };
        history::record_event("log shortened", host);
        machine.log.lose_from(rng::within(first..=end - 1));
        machine.is_log_shortened = true;
        true
    }

    /// Waits until the roster votes, a new write is acknowledged, and every voter has applied it.
    pub(super) async fn wait_for_convergence(&self) {
        self.wait_until("the roster votes", || self.has_desired_voters()).await;
        let before = history::acked_len();
        self.wait_until("a write is acknowledged", || history::acked_len() > before).await;
        let acked_len = history::acked_len();
        let has_all = |host| self.machine(host).state_machine.entry_count() >= acked_len;
        self.wait_until("all voters apply it", || self.hosts().into_iter().all(has_all)).await;
    }

    /// Waits until `is_reached` holds. A timeout violates the `progress` invariant.
    pub(super) async fn wait_until(&self, condition: &str, is_reached: impl Fn() -> bool) {
        let deadline = now() + PROGRESS_TIMEOUT;
        while !is_reached() {
            if now() > deadline {
                for raft in HOSTS.filter_map(|host| self.raft(host)) {
                    history::record_event("status", format_args!("{raft:?}"));
                }
                history::record_violation(
                    "progress",
                    format!("not within {PROGRESS_TIMEOUT:?}: {condition}"),
                );
            }
            sleep(Duration::from_millis(2)).await;
        }
    }
}
