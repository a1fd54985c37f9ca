//! The task that polls the other members, records their responses in the [`PeerTable`], and publishes what follows from it.
//!
//! All members are probed once a second; that is a *round*. The leader is also probed in between, because readiness needs it.

use super::{
    capabilities::Capabilities,
    comparison::{ChainPoint, PeerChain},
    faults::{Fault, Faults},
    peer_table::{PeerTable, Program},
    probe::{Condition, Details, Probe, ProbeResponse},
    status::{ANSWER_VALID, Answer, Position},
};
use crate::{
    chain::ChainMode,
    compat::previous,
    peers::{PeerError, Peers},
};
use blockraft_api::FollowStatus;
use blockraft_primitives::NodeId;
use blockraft_protocol::ClockSample;
use blockraft_raft::RaftStatus;
use blockraft_storage::Store;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, sleep_until, timeout},
};

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two probes of the leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two probes of the leader while this member is not in sync.
const LEADER_INTERVAL_SYNCING: Duration = Duration::from_millis(50);

/// The owner of the table of peers.
#[derive(Debug)]
pub(crate) struct PeerMonitor {
    store: Store,
    pub(super) mode: ChainMode,
    /// Whether this member has a URL to follow.
    pub(crate) has_upstream: bool,
    pub(super) peers: Peers,
    /// When both are held, the table is locked before this is borrowed.
    pub(super) raft: watch::Receiver<RaftStatus>,
    faults: Faults,
    table: Mutex<PeerTable>,
    /// The start of the last completed round.
    pub(super) rounds: watch::Sender<Instant>,
    /// Notified after every poll of the leader, also while there is none.
    pub(super) leader_polls: watch::Sender<()>,
    /// The leader that has the majority's chain, once this member must give up its own.
    pub(super) outvoted_by: watch::Sender<Option<NodeId>>,
}

/// The reason why a probe has returned no details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    /// The peer runs a release before the upgrade window.
    Unsupported,
    /// The peer did not respond.
    Silent,
}

impl PeerMonitor {
    pub(crate) fn new(
        store: Store,
        (mode, has_upstream): (ChainMode, bool),
        peers: Peers,
        faults: Faults,
    ) -> Self {
        let (raft, rounds) = (peers.raft.status(), watch::Sender::new(Instant::now()));
        let (table, leader_polls, outvoted_by) = Default::default();
        let monitor = Self {
            store,
            mode,
            has_upstream,
            peers,
            raft,
            faults,
            table,
            rounds,
            leader_polls,
            outvoted_by,
        };
        monitor.update(|_| {});
        monitor
    }

    /// Polls the other members until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.poll_rounds(), self.follow_leader(), self.probe_new_members());
    }

    /// Returns the state of following, if the leader has reported one.
    pub(crate) fn follow_status(&self) -> Option<FollowStatus> {
        self.table().follow.clone()
    }

    /// Records the state of following on the leader.
    pub(crate) fn set_follow_status(&self, status: FollowStatus) {
        self.table().follow = Some(status);
    }

    /// Locks the table.
    pub(super) fn table(&self) -> MutexGuard<'_, PeerTable> {
        self.table.lock()
    }

    /// Probes a peer, and records its program.
    pub(super) async fn probe(
        &self,
        peer: NodeId,
        probe: Probe,
    ) -> Result<(Condition, Details), ProbeError> {
        let sent_at = Instant::now();
        match self.peers.ask(peer, &probe).await {
            Ok(ProbeResponse { condition, details: Some(details) }) => {
                self.update(|table| {
                    let row = table.row(peer);
                    row.program = Some(Program::Supported(details.capabilities.clone()));
                    row.has_upstream = details.has_upstream;
                    row.probed_at = row.probed_at.max(Some(sent_at));
                });
                Ok((condition, details))
            }
            Ok(_) | Err(PeerError::Refused(_)) => {
                self.mark_unsupported(peer, sent_at);
                Err(ProbeError::Unsupported)
            }
            Err(_) => Err(ProbeError::Silent),
        }
    }

    /// Records that a peer ran a release before the upgrade window at the given time.
    pub(super) fn mark_unsupported(&self, peer: NodeId, at: Instant) {
        self.update(|table| {
            let row = table.row(peer);
            (row.program, row.probed_at) = (Some(Program::Unsupported), Some(at));
        });
    }

    /// Probes a member, compares its chain with this member's, and records its clock and fitness. A new leader waits for a majority's
    /// clocks, and therefore also for the comparison with their chains.
    pub(super) async fn poll(&self, peer: NodeId) {
        // A member in quarantine never reaches the others' heads, so it asks for their hash at its own.
        let asks = self.raft.borrow().is_quarantined && !self.can_unwind();
        let probe = Probe { block: asks.then(|| self.store.head_number()), ..Probe::default() };
        let (asked_at, applied) = (Instant::now(), self.table().history.earlier);
        let Ok((condition, details)) = self.probe(peer, probe).await else {
            return self.update(|table| {
                table.row(peer).chain = None;
                table.clocks.forget(peer);
            });
        };
        let Condition { unix_ms, is_fit, .. } = condition;
        let sample =
            ClockSample { unix_ms, is_fit, sent_at: asked_at, received_at: Instant::now() };
        let own_block = probe.block.and_then(|number| self.store.header(number).ok()?);
        let own_block = own_block.map(|header| (header.number, header.hash()));
        let committed = (self.raft.borrow().leader == Some(peer)).then_some(applied);
        self.update(|table| {
            let confirmed_at = (details.leads == Some(true)).then_some(asked_at);
            let chain = self.observe(table, peer, details.point, confirmed_at);
            chain.observe_details(&details, own_block, committed);
            table.clocks.record(peer, sample);
        });
    }

    async fn poll_rounds(&self) {
        let mut seconds = tokio::time::interval(ROUND_INTERVAL);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            seconds.tick().await;
            let started = Instant::now();
            let members = others(&self.raft.borrow());
            join_all(members.into_iter().map(|member| self.poll(member))).await;
            self.update(|table| {
                let raft = self.raft.borrow().clone();
                table.prune(&raft, Instant::now());
                if let Some(leader) = table.end_round(&raft, ChainPoint::of(&self.store)) {
                    self.outvoted_by.send_replace(Some(leader));
                }
            });
            self.rounds.send_replace(started);
        }
    }

    /// Checks the program of each new member without waiting for the next round.
    async fn probe_new_members(&self) {
        let mut raft = self.raft.clone();
        let mut known = others(&raft.borrow());
        while raft.wait_for(|status| others(status) != known).await.is_ok() {
            let before = std::mem::replace(&mut known, others(&raft.borrow()));
            let added = known.iter().filter(|member| !before.contains(member));
            let probes: Vec<_> = added.map(|id| self.probe(*id, Probe::default())).collect();
            join_all(probes).await;
        }
    }

    /// Polls whichever member leads. A new leader is polled at once, because this member is not ready before its response.
    async fn follow_leader(&self) {
        let mut raft = self.raft.clone();
        loop {
            let leader = raft.borrow().leader;
            self.table().sync.follow(leader, Position::of(&self.store));
            let replaced = async { raft.wait_for(|now| now.leader != leader).await.is_ok() };
            tokio::select! {
                () = self.keep_polling(leader) => {}
                is_running = replaced => if !is_running { return },
            }
        }
    }

    async fn keep_polling(&self, leader: Option<NodeId>) {
        loop {
            let asked_at = Instant::now();
            if let Some(leader) = leader {
                self.poll_leader(leader, asked_at).await;
            }
            self.leader_polls.send_replace(());
            let is_in_sync = self.table().sync.is_in_sync(Instant::now());
            let pause = if is_in_sync { LEADER_INTERVAL } else { LEADER_INTERVAL_SYNCING };
            sleep_until(asked_at + pause).await;
        }
    }

    /// Records the leader's position, provided that a majority confirms its leadership.
    async fn poll_leader(&self, leader: NodeId, asked_at: Instant) -> Option<()> {
        if leader == self.peers.own_id() {
            timeout(ANSWER_VALID, self.peers.raft.barrier()).await.ok()?.ok()?;
            let position = Position::of(&self.store);
            self.table().sync.add_answer(Answer { leader, asked_at, position }, position);
            return Some(());
        }
        let probe = Probe { is_for_readiness: true, ..Probe::default() };
        let (_, details) = self.probe(leader, probe).await.ok()?;
        let point = match details.leads {
            // Exact points are compared only once a round: two polls in quick succession may both fall within one unwind.
            Some(leads) => leads.then_some(ChainPoint { exact: None, ..details.point })?,
            None => ChainPoint::from(&previous::leader_status(&self.peers, leader).await?),
        };
        self.update(|table| {
            table.follow = details.follow;
            self.observe(table, leader, point, Some(asked_at));
        });
        Some(())
    }

    /// Compares a peer's head with this chain. `confirmed_at` is the time of the probe if the peer has responded as the leader.
    fn observe<'a>(
        &self,
        table: &'a mut PeerTable,
        peer: NodeId,
        point: ChainPoint,
        confirmed_at: Option<Instant>,
    ) -> &'a mut PeerChain {
        // The table's lock orders the readings of this member's chain, and readiness uses the same reading as the comparison.
        let (can_unwind, now) = (self.can_unwind(), ChainPoint::of(&self.store));
        if let Some(asked_at) = confirmed_at {
            let answer = Answer { leader: peer, asked_at, position: point.into() };
            table.sync.add_answer(answer, now.into());
        }
        let hash_at = |number| match number == now.number {
            true => Some(now.hash),
            false => Some(self.store.header(number).ok()??.hash()),
        };
        let own = (now, self.store.unwind_count());
        table.compare(peer, point, own, (!can_unwind).then_some(&hash_at))
    }

    fn can_unwind(&self) -> bool {
        !self.mode.builds_blocks()
            || self.store.settings().is_following()
            || self.store.settings().is_for_development()
            || self.store.unwind_count() > 0
    }

    /// Changes the table, and publishes the exclusions and faults that follow from it before the lock is released.
    fn update(&self, change: impl FnOnce(&mut PeerTable)) {
        let mut table = self.table();
        change(&mut table);
        self.publish_exclusions(&mut table);
        self.peers.raft.set_state_relations(table.state_relations());
        let faults = table.chain_faults(&self.raft.borrow());
        for (fault, text) in faults {
            if self.faults.set(fault, text.clone()) && fault == Fault::LeadersChain {
                tracing::error!("TWO CHAINS: {}", text.unwrap_or_default());
            }
        }
    }

    /// Compares every member's features, including this one's, with those that the log requires.
    fn publish_exclusions(&self, table: &mut PeerTable) {
        let settings = self.store.settings();
        // Before the first settings entry, the allowlists of this member's genesis file are required as well.
        if table.needed.0 != settings.record().index || settings.record().index == 0 {
            let needed = Capabilities::needed_by(settings.record());
            table.needed = (settings.record().index, needed.with(&settings.effective_allowlists()));
            let fault = Capabilities::own().lacks(&table.needed.1).map(|missing| {
                format!("the chain needs a program with {missing}: install a newer release")
            });
            self.faults.set(Fault::Program, fault);
        }
        let excluded = table.exclusions();
        if excluded == table.excluded {
            return;
        }
        for (_, reason) in excluded.iter().filter(|(id, _)| !table.excluded.contains_key(id)) {
            tracing::error!("{reason}");
        }
        self.peers.transport.set_excluded(excluded.keys().copied().collect());
        table.excluded = excluded;
    }
}

/// Returns the ids of the other members.
fn others(raft: &RaftStatus) -> Vec<NodeId> {
    raft.members.iter().map(|member| member.id).filter(|id| *id != raft.id).collect()
}
