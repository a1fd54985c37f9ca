//! The task that polls the other members, records their responses in the [`PeerTable`], and
//! publishes the resulting faults and peer exclusions.
//!
//! All members are probed once a second; that is a *round*. The leader is also probed in between,
//! because readiness needs it.

use super::{
    capabilities::Capabilities,
    faults::{Fault, Faults},
    peer_table::{PeerTable, Program},
    probe::{Condition, Details, Probe, ProbeResponse},
    sync_state::{ANSWER_VALID, Answer, Position},
};
use crate::{
    chain::{Chain, ChainMode},
    compat::previous,
    peers::{PeerError, Peers},
};
use blockraft_api::FollowStatus;
use blockraft_membership::{ClockSample, Comparison};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::RaftStatus;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, sleep_until, timeout},
};

/// Interval between rounds, in each of which all members are probed.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between probes of the leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between probes of the leader while this member is not in sync.
const LEADER_INTERVAL_SYNCING: Duration = Duration::from_millis(50);

/// Probes the other members periodically, and owns the [`PeerTable`] of their responses.
#[derive(Debug)]
pub(crate) struct PeerMonitor {
    pub(crate) chain: Arc<Chain>,
    pub(crate) mode: ChainMode,
    /// Whether this member has a URL to follow.
    pub(crate) has_upstream: bool,
    pub(crate) peers: Peers,
    /// When both are held, the table is locked before this is borrowed.
    pub(crate) raft: watch::Receiver<RaftStatus>,
    faults: Faults,
    table: Mutex<PeerTable>,
    /// The start time of the last completed round of probes.
    pub(crate) rounds: watch::Sender<Instant>,
    /// Notified after every poll of the leader, also while there is none.
    pub(crate) leader_polls: watch::Sender<()>,
    /// The leader of the majority, if the last round found that a majority holds another chain than
    /// this member. It is sent after every round.
    pub(crate) outvoted_by: watch::Sender<Option<NodeId>>,
}

/// The reason why a health probe of a peer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeError {
    /// The peer runs a release before the upgrade window.
    Unsupported,
    /// The peer did not respond.
    Silent,
}

impl PeerMonitor {
    pub(crate) fn new(
        chain: Arc<Chain>,
        mode: ChainMode,
        has_upstream: bool,
        peers: Peers,
        faults: Faults,
    ) -> Self {
        let raft = peers.raft.status();
        let rounds = watch::Sender::new(Instant::now());
        let monitor = Self {
            chain,
            mode,
            has_upstream,
            peers,
            raft,
            faults,
            table: Mutex::default(),
            rounds,
            leader_polls: watch::Sender::default(),
            outvoted_by: watch::Sender::default(),
        };
        monitor.update(|_| {});
        monitor
    }

    /// Polls the other members until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.poll_rounds(), self.follow_leader(), self.probe_new_members());
    }

    /// Returns the status of following an upstream chain, if the leader has reported one.
    pub(crate) fn follow_status(&self) -> Option<FollowStatus> {
        self.table().follow.clone()
    }

    /// Records the status of following an upstream chain. Called on the leader.
    pub(crate) fn set_follow_status(&self, status: FollowStatus) {
        self.table().follow = Some(status);
    }

    /// Locks the peer table.
    pub(crate) fn table(&self) -> MutexGuard<'_, PeerTable> {
        self.table.lock()
    }

    /// Probes a peer, and records the features of its release.
    pub(crate) async fn probe(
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
    pub(crate) fn mark_unsupported(&self, peer: NodeId, at: Instant) {
        self.update(|table| {
            let row = table.row(peer);
            row.program = Some(Program::Unsupported);
            row.probed_at = Some(at);
        });
    }

    /// Probes a member, compares its chain with this member's, and records its clock and fitness. A
    /// new leader waits for a majority's clocks, and therefore also for the comparison with their
    /// chains.
    pub(crate) async fn poll(&self, peer: NodeId) {
        let requested_at = Instant::now();
        let query = self.query();
        let Ok((condition, details)) = self.probe(peer, Probe::at(&query.point)).await else {
            return self.update(|table| {
                table.comparison.forget(peer);
                table.clocks.forget(peer);
            });
        };
        let Condition { unix_ms, is_fit, .. } = condition;
        let sample =
            ClockSample { unix_ms, is_fit, sent_at: requested_at, received_at: Instant::now() };
        self.update(|table| {
            let confirmed_at = (details.leads == Some(true)).then_some(requested_at);
            self.observe(table, peer, query, details.report(), confirmed_at);
            table.clocks.record(peer, sample);
        });
    }

    async fn poll_rounds(&self) {
        let mut ticker = tokio::time::interval(ROUND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let started_at = Instant::now();
            let members = others(&self.raft.borrow());
            join_all(members.into_iter().map(|member| self.poll(member))).await;
            let inquiry = self.update(|table| {
                let raft = self.raft.borrow().clone();
                table.prune(&raft, Instant::now());
                table.comparison.end_round(&raft.view(), &raft.contradicted_by, self.point())
            });
            self.rounds.send_replace(started_at);
            let verdict = match inquiry {
                Some(inquiry) => self.inquire(inquiry).await,
                None => None,
            };
            self.outvoted_by.send_replace(verdict);
        }
    }

    /// Checks the release of each new member without waiting for the next round.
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

    /// Polls whichever member leads. A new leader is polled at once, because this member is not
    /// ready before its response.
    async fn follow_leader(&self) {
        let mut raft = self.raft.clone();
        loop {
            let leader = raft.borrow().leader;
            self.table().sync.follow(leader, Position::of(&self.chain.store));
            let replaced = async { raft.wait_for(|now| now.leader != leader).await.is_ok() };
            tokio::select! {
                () = self.keep_polling(leader) => {}
                is_running = replaced => if !is_running { return },
            }
        }
    }

    async fn keep_polling(&self, leader: Option<NodeId>) {
        loop {
            let requested_at = Instant::now();
            if let Some(leader) = leader {
                self.poll_leader(leader, requested_at).await;
            }
            self.leader_polls.send_replace(());
            let is_in_sync = self.table().sync.is_in_sync(Instant::now());
            let interval = if is_in_sync { LEADER_INTERVAL } else { LEADER_INTERVAL_SYNCING };
            sleep_until(requested_at + interval).await;
        }
    }

    /// Records the leader's position, provided that a majority confirms its leadership.
    async fn poll_leader(&self, leader: NodeId, requested_at: Instant) -> Option<()> {
        if leader == self.peers.own_id() {
            let stored = self.chain.stored_point();
            let committed = timeout(ANSWER_VALID, self.peers.raft.barrier()).await.ok()?.ok()?;
            let last_index = self.raft.borrow().last_log_index.unwrap_or(0).max(committed);
            self.chain.journal.lock().settle(stored, last_index);
            let position = Position::of(&self.chain.store);
            self.table()
                .sync
                .add_answer(Answer { leader, asked_at: requested_at, position }, position);
            return Some(());
        }
        let query = self.query();
        let probe = Probe { is_for_readiness: true, ..Probe::at(&query.point) };
        let (_, details) = self.probe(leader, probe).await.ok()?;
        let leads = match details.leads {
            Some(leads) => leads,
            None => previous::confirms_leadership(&self.peers, leader).await,
        };
        leads.then(|| {
            self.update(|table| {
                self.observe(table, leader, query, details.report(), Some(requested_at));
                table.follow = details.follow;
            })
        })
    }

    /// Modifies the peer table, and publishes the resulting exclusions and faults before the
    /// lock is released.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let mut table = self.table();
        let result = change(&mut table);
        self.publish_exclusions(&mut table);
        self.peers.raft.set_state_relations(table.comparison.state_relations());
        let faults = chain_faults(&table.comparison, &self.raft.borrow());
        for (fault, message) in faults {
            if self.faults.set(fault, message.clone()) && fault == Fault::LeadersChain {
                tracing::error!("TWO CHAINS: {}", message.unwrap_or_default());
            }
        }
        result
    }

    /// Compares every member's features, including this one's, with those that the log requires.
    fn publish_exclusions(&self, table: &mut PeerTable) {
        let settings = self.chain.store.settings();
        // Before the first settings entry, the allowlists of this member's genesis file are
        // required as well.
        if table.needed.0 != settings.record().index || settings.record().index == 0 {
            let needed = Capabilities::needed_by(settings.record());
            table.require(settings.record().index, needed.with(&settings.effective_allowlists()));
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

/// Returns the faults that depend on the comparison of chains, each with its message if it is
/// active.
fn chain_faults(comparison: &Comparison, raft: &RaftStatus) -> [(Fault, Option<String>); 3] {
    let quarantine = "a leader has contradicted this node's log, so it neither acknowledges nor votes until a majority \
                      has decided: start the members that are down";
    let differs = |found: Option<(NodeId, u64)>, consequence: &str| {
        let (node, number) = found.map(|(id, number)| (node_number(id), number))?;
        Some(format!(
            "this node's chain is not node {node}'s, at block {number} or before, and {consequence}"
        ))
    };
    let unconfirmed = "no majority confirms it: start the members that are down";
    [
        (Fault::Quarantine, raft.is_quarantined.then(|| quarantine.to_owned())),
        (Fault::ContestedChain, differs(comparison.contested_by(&raft.view()), unconfirmed)),
        (
            Fault::LeadersChain,
            differs(comparison.differing_leader(&raft.view()), "that node leads"),
        ),
    ]
}
