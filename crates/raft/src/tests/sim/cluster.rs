//! Simulated machines: their disks, and the start and end of their processes.

use super::{
    HOSTS, Host, Mutant,
    application::Ledger,
    disk::Log,
    executor::{self, now},
    history, network, process, rng,
};
use crate::{LogDevice, Member, RaftConfig, RaftNode, runtime::sleep};
use blockraft_primitives::{NodeId, node_number};
use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// The time within which a cluster without faults must reach an expected state.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct Cluster {
    pub(super) config: RaftConfig,
    pub(super) mutant: Option<Mutant>,
    /// The machines that the operator wants as voters. Leaders work towards it.
    pub(super) roster: RefCell<BTreeSet<Host>>,
    /// The wiped machines that are catching up under their old id, for
    /// [`Mutant::OldIdLeadsInReplay`].
    pub(super) replays: Arc<process::Replays>,
    machines: BTreeMap<Host, RefCell<Machine>>,
}

pub(super) struct Machine {
    /// The machine's Raft id; `None` before its first start.
    pub(super) id: Option<NodeId>,
    pub(super) log: Arc<Log>,
    pub(super) ledger: Arc<Ledger>,
    /// The machine's Raft instance; `None` unless it is serving.
    pub(super) raft: Option<RaftNode>,
    /// Whether the machine's log has been shortened since its last start.
    pub(super) is_shortened: bool,
}

impl Default for Machine {
    fn default() -> Self {
        let log = Arc::<Log>::default();
        let ledger = Arc::new(Ledger::new(Arc::clone(&log)));
        Self { id: None, log, ledger, raft: None, is_shortened: false }
    }
}

impl Machine {
    /// Returns a stopped copy of the machine with only its durable data.
    pub(super) fn image(&self) -> Self {
        let log = Arc::new(self.log.image());
        let ledger = Arc::new(self.ledger.image(Arc::clone(&log)));
        Self { id: self.id, log, ledger, raft: None, is_shortened: false }
    }
}

pub(super) fn member(host: Host) -> Member {
    Member { raft_addr: network::address(host).to_string(), rpc_addr: String::new() }
}

impl Cluster {
    /// Bootstraps a cluster of `size` voters, and waits until it acknowledges writes.
    pub(super) async fn found(size: u64, config: RaftConfig, mutant: Option<Mutant>) -> Rc<Self> {
        history::event("cluster", format_args!("of {size}, {config:?}"));
        let machines = HOSTS.map(|host| (host, RefCell::default())).collect();
        let roster = RefCell::new((1..=size).collect());
        let cluster = Rc::new(Self { config, mutant, roster, replays: Arc::default(), machines });
        (1..=size).for_each(|host| cluster.restart(host, Duration::ZERO));
        cluster.until("all serve", || (1..=size).all(|host| cluster.raft(host).is_some())).await;
        let members = cluster.roster_ids().into_iter().map(|id| (id, member(node_number(id))));
        cluster.raft(1).unwrap().initialize(members.collect()).await.unwrap();
        cluster.settle().await;
        cluster
    }

    pub(super) fn machine(&self, host: Host) -> RefMut<'_, Machine> {
        self.machines[&host].borrow_mut()
    }

    pub(super) fn raft(&self, host: Host) -> Option<RaftNode> {
        self.machine(host).raft.clone()
    }

    /// The machine that was elected last.
    pub(super) fn leader(&self) -> Host {
        node_number(history::last_leader().unwrap().1)
    }

    pub(super) fn hosts(&self) -> Vec<Host> {
        self.roster.borrow().iter().copied().collect()
    }

    pub(super) fn roster_ids(&self) -> BTreeSet<NodeId> {
        self.roster.borrow().iter().filter_map(|host| self.machine(*host).id).collect()
    }

    /// Whether the machines of the roster are the voters, each with its log.
    pub(super) fn is_complete(&self) -> bool {
        history::has_voters(&self.roster_ids())
            && self.replays.lock().is_empty()
            && self.hosts().into_iter().all(|host| {
                let machine = self.machine(host);
                machine.ledger.entry_count() > 0 && !machine.is_shortened
            })
    }

    /// Kills the process of `host`, if there is one, and starts another after `downtime`.
    pub(super) fn restart(self: &Rc<Self>, host: Host, downtime: Duration) {
        let raft = self.machine(host).raft.take();
        // The handle is dropped as a part of its process.
        executor::spawn_on(host, async move { drop(raft) });
        executor::kill(host);
        let machine = self.machine(host);
        machine.log.crash();
        machine.ledger.crash();
        if self.mutant == Some(Mutant::TailLostAfterAck) {
            machine.log.lose_tail(rng::index(8));
        }
        let cluster = Rc::clone(self);
        executor::spawn_on(host, async move {
            sleep(downtime).await;
            process::run(cluster, host).await;
        });
    }

    /// Restarts `host` as after a power failure, without closing its connections.
    pub(super) fn cut_power(self: &Rc<Self>, host: Host, downtime: Duration) {
        network::forget_connections(host);
        HOSTS.for_each(|other| network::partition(other, host, downtime));
        self.restart(host, downtime);
    }

    /// Restarts `host` with an empty disk.
    pub(super) fn wipe(self: &Rc<Self>, host: Host, downtime: Duration) {
        self.restart(host, downtime);
        let mut machine = self.machine(host);
        *machine = Machine { id: machine.id, ..Machine::default() };
        if self.mutant == Some(Mutant::OldIdLeadsInReplay) {
            self.replays.lock().insert(host, history::acked_len());
        }
    }

    /// Restarts `host`, and truncates its log below the database's position. Returns whether the
    /// log had such entries.
    pub(super) fn shorten_log(self: &Rc<Self>, host: Host, downtime: Duration) -> bool {
        self.restart(host, downtime);
        let mut machine = self.machine(host);
        let first = machine.log.bounds().unwrap().first;
        let end = machine.ledger.persisted_len() as u64;
        let Some(first) = first.filter(|first| *first < end && machine.log.installing().is_none())
        else {
            return false;
        };
        history::event("log shortened", host);
        machine.log.lose_from(rng::within(first..=end - 1));
        machine.is_shortened = true;
        true
    }

    /// Waits until the roster votes, a new write is acknowledged, and every voter has applied it.
    pub(super) async fn settle(&self) {
        self.until("the roster votes", || self.is_complete()).await;
        let before = history::acked_len();
        self.until("a write is acknowledged", || history::acked_len() > before).await;
        let acked_len = history::acked_len();
        let has_all = |host| self.machine(host).ledger.entry_count() >= acked_len;
        self.until("all voters apply it", || self.hosts().into_iter().all(has_all)).await;
    }

    /// Waits until `is_reached` holds. A timeout violates the `progress` invariant.
    pub(super) async fn until(&self, condition: &str, is_reached: impl Fn() -> bool) {
        let deadline = now() + PATIENCE;
        while !is_reached() {
            if now() > deadline {
                for raft in HOSTS.filter_map(|host| self.raft(host)) {
                    history::event("status", format_args!("{raft:?}"));
                }
                history::violate("progress", format!("not within {PATIENCE:?}: {condition}"));
            }
            sleep(Duration::from_millis(2)).await;
        }
    }
}
