//! Whether this member is fit to lead: its clock is the cluster's, its disks have room, and it has no fault against leading.
//!
//! Members probe each other every second, and once more before a new leader builds its first block, because a block's time never
//! goes back. The responses also feed [`Programs`] and [`ChainComparison`]. A leader that is not fit hands over to a member that
//! is. While there is none, nothing is written.

use super::{
    capabilities::Capabilities,
    comparison::{ChainComparison, ChainPoint},
    faults::{Fault, Faults},
    probe::{Condition, Details, Probe, ProbeResponse},
    programs::{Probed, Programs},
};
use crate::{
    chain::{Chain, persister::Persistence},
    clock::{BlockClock, WallClock},
    peers::{Peers, wire},
};
use blockraft_primitives::{ENTRY_VERSION, NodeId, limits::LEADER_DISK_BYTES_MIN};
use blockraft_protocol::{ClockVerdict, is_clock_confirmed, judge_clock};
use blockraft_raft::RaftStatus;
use bytes::Bytes;
use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};
use tokio::{sync::watch, time::MissedTickBehavior};

/// Time between two rounds of probes.
const INTERVAL: Duration = Duration::from_secs(1);

/// A member's clock, as its response reports it.
enum PeerClock {
    /// Milliseconds that it is ahead of this member's.
    Ahead(i64),
    /// The member runs the first release, which does not report its clock.
    Untold,
}

/// Why a member does not lead.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Impediment {
    /// Its clock is `ahead_ms` milliseconds ahead of the cluster's.
    Clock { ahead_ms: i64 },
    /// Its disk has only `free` bytes left.
    Disk { free: u64 },
    /// Applied entries cannot be persisted.
    Full,
    /// A fault that another task reports.
    Fault(String),
}

impl fmt::Display for Impediment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clock { ahead_ms } => {
                let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
                let seconds = ahead_ms.unsigned_abs() / 1000;
                write!(f, "its clock is {seconds} s {side} the other members'")
            }
            Self::Disk { free } => write!(f, "its disk has {} MiB left: make room", free >> 20),
            Self::Full => f.write_str("its disk is full: make room"),
            Self::Fault(reason) => f.write_str(reason),
        }
    }
}

/// The fitness of this member and of the other voters.
#[derive(Debug)]
pub(crate) struct Fitness {
    chain: Arc<Chain>,
    persistence: Arc<Persistence>,
    raft: watch::Receiver<RaftStatus>,
    peers: Peers,
    clock: BlockClock,
    faults: Faults,
    programs: Arc<Programs>,
    comparison: Arc<ChainComparison>,
    /// Sent again every second for as long as there is one.
    impediment: watch::Sender<Option<Impediment>>,
    /// Other voters that are fit.
    fit: Mutex<BTreeSet<NodeId>>,
}

impl Fitness {
    pub(crate) fn new(
        chain: Arc<Chain>,
        persistence: Arc<Persistence>,
        peers: Peers,
        faults: Faults,
        programs: Arc<Programs>,
        comparison: Arc<ChainComparison>,
    ) -> Self {
        Self {
            chain,
            persistence,
            raft: peers.raft.status(),
            peers,
            clock: BlockClock::start(),
            faults,
            programs,
            comparison,
            impediment: watch::Sender::new(None),
            fit: Mutex::default(),
        }
    }

    /// The clock that blocks are made by.
    pub(crate) fn clock(&self) -> BlockClock {
        self.clock.clone()
    }

    /// Changes when fitness does, and every second while this member is not fit.
    pub(crate) fn changes(&self) -> FitnessChanges {
        FitnessChanges(self.impediment.subscribe())
    }

    /// The fit voter that has most of the log.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let fit = self.fit.lock();
        let status = self.raft.borrow();
        let others =
            status.members.iter().filter(|member| member.voter && fit.contains(&member.id));
        others.max_by_key(|member| member.matched_index).map(|member| member.id)
    }

    /// Whether a member may be of an earlier release, which would stop at an entry of the newest version.
    pub(crate) fn has_older_members(&self) -> bool {
        self.programs.has_older_members()
    }

    /// Probes all other members every second, and follows this member's faults.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut seconds = tokio::time::interval(INTERVAL);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut faults = self.faults.subscribe();
        let rounds = async {
            loop {
                seconds.tick().await;
                let (clock, ()) = tokio::join!(self.compare_clocks(false), self.probe_learners());
                self.comparison.end_round();
                self.update(clock);
            }
        };
        let changes = async {
            while faults.changed().await.is_ok() {
                self.update(ClockVerdict::Unknown);
            }
        };
        tokio::join!(rounds, changes);
    }

    /// Probes the members that do not vote, and forgets the programs of members that were removed.
    async fn probe_learners(&self) {
        let status = self.raft.borrow().clone();
        self.programs.retain(|id| status.members.iter().any(|member| member.id == id));
        let learners = status.members.iter().filter(|m| !m.voter && m.id != status.id);
        join_all(learners.map(|learner| self.probe(learner.id, self.clock.read()))).await;
    }

    /// Checks this member's fitness for a new leader, waiting only for as many responses as needed. Returns `None` while too few
    /// voters have reported their clocks or the search for a second cluster is still running.
    pub(crate) async fn check_now(&self) -> Option<bool> {
        if self.faults.has(Fault::Searching) {
            return None;
        }
        let clock = self.compare_clocks(true).await;
        (clock != ClockVerdict::Unknown).then(|| self.update(clock))
    }

    fn update(&self, clock: ClockVerdict) -> bool {
        let wrong_clock = match clock {
            ClockVerdict::Right => None,
            ClockVerdict::Wrong { ahead_ms } => Some(Impediment::Clock { ahead_ms }),
            ClockVerdict::Unknown => {
                let known = self.impediment.borrow().clone();
                known.filter(|known| matches!(known, Impediment::Clock { .. }))
            }
        };
        let fault = || self.faults.against_leading().map(Impediment::Fault);
        let found = wrong_clock.or_else(fault).or_else(|| self.find_lack_of_room());
        let is_fit = found.is_none();
        metrics::gauge!("blockraft_leader_fit").set(f64::from(u8::from(is_fit)));
        self.impediment.send_if_modified(|known| {
            let is_news = known.is_none() != is_fit;
            match &found {
                Some(impediment) if is_news => {
                    tracing::error!("THIS MEMBER DOES NOT LEAD: {impediment}");
                }
                None if is_news => tracing::info!("this member may lead again"),
                _ => {}
            }
            *known = found;
            is_news || !is_fit
        });
        is_fit
    }

    /// Responds to another member's probe. It never refuses one, because a refusal identifies the first release.
    pub(crate) fn respond(&self, request: &[u8]) -> Bytes {
        // The second release sends no bytes.
        let probe: Probe = wire::from_json(request).unwrap_or_default();
        let store = &self.chain.store;
        let point = ChainPoint::of(store);
        let details = Details {
            capabilities: Capabilities::own().clone(),
            point,
            last_log_index: self.raft.borrow().last_log_index.unwrap_or(0).max(point.index),
            is_confirmed: self.comparison.is_confirmed(),
            block_hash: probe.block.and_then(|number| Some(store.header(number).ok()??.hash())),
        };
        let is_fit = self.impediment.borrow().is_none();
        let unix_ms = BlockClock::wall_clock_ms();
        let condition = Condition { unix_ms, is_fit, entry_version: ENTRY_VERSION };
        ProbeResponse { condition, details: Some(details) }.encode()
    }

    /// Compares this member's clock with those of all voters that answer soon, or only until a majority confirms it. One that
    /// is right is the time of blocks from then on.
    async fn compare_clocks(&self, until_confirmed: bool) -> ClockVerdict {
        let reading = self.clock.read();
        let (own_id, voters) = {
            let status = self.raft.borrow();
            let voters = status.members.iter().filter(|member| member.voter);
            (status.id, voters.map(|member| member.id).collect::<Vec<_>>())
        };
        let others = voters.iter().filter(|id| **id != own_id);
        let mut answers: FuturesUnordered<_> = others.map(|id| self.probe(*id, reading)).collect();
        let (mut clocks, mut unable) = (Vec::new(), 0);
        while !(until_confirmed && is_clock_confirmed(&clocks, voters.len()))
            && let Some(answer) = answers.next().await
        {
            match answer {
                Some(PeerClock::Ahead(ahead_ms)) => clocks.push(ahead_ms),
                Some(PeerClock::Untold) => unable += 1,
                None => {}
            }
        }
        let farthest = clocks.iter().copied().max_by_key(|ahead_ms| ahead_ms.unsigned_abs());
        if let Some(ahead_ms) = farthest {
            metrics::gauge!("blockraft_clock_difference_seconds").set(ahead_ms as f64 / 1000.0);
        }
        let verdict = judge_clock(&clocks, unable, voters.len());
        if verdict == ClockVerdict::Right {
            self.clock.adopt(reading);
        }
        verdict
    }

    /// Probes a member, records its fitness and chain, and compares its clock with a reading of this member's. `None` if it is
    /// silent.
    async fn probe(&self, peer: NodeId, reading: WallClock) -> Option<PeerClock> {
        let sent_ms = self.clock.unix_ms(reading);
        let probe = self.comparison.probe();
        let probed = match self.programs.is_still_first_release(peer) {
            true => Probed::FirstRelease,
            false => self.programs.probe(peer, probe).await,
        };
        let middle_ms = sent_ms.midpoint(self.clock.unix_ms(reading));
        let found = match probed {
            Probed::Response(ProbeResponse { condition, details }) => {
                match details {
                    Some(details) => self.comparison.observe_details(peer, probe, &details),
                    None => _ = self.compare_status(peer).await,
                }
                let ahead_ms = condition.unix_ms.cast_signed() - middle_ms.cast_signed();
                Some((condition.is_fit, PeerClock::Ahead(ahead_ms)))
            }
            Probed::FirstRelease => {
                self.compare_status(peer).await.then_some((true, PeerClock::Untold))
            }
            Probed::Silent => None,
        };
        if found.is_none() {
            self.comparison.forget(peer);
        }
        match matches!(found, Some((true, _))) && !self.programs.is_excluded(peer) {
            true => self.fit.lock().insert(peer),
            false => self.fit.lock().remove(&peer),
        };
        found.map(|(_, clock)| clock)
    }

    /// Compares the chain of a member of an earlier release by its status. Returns whether it responded.
    async fn compare_status(&self, peer: NodeId) -> bool {
        let status = self.peers.status(peer).await;
        status.map(|status| self.comparison.observe(peer, ChainPoint::from(&status))).is_some()
    }

    fn find_lack_of_room(&self) -> Option<Impediment> {
        if self.persistence.is_full() {
            return Some(Impediment::Full);
        }
        let was_fit = self.impediment.borrow().is_none();
        // Hysteresis keeps the verdict from flapping.
        let needed = if was_fit { LEADER_DISK_BYTES_MIN } else { 2 * LEADER_DISK_BYTES_MIN };
        match self.chain.store.disk_space() {
            Ok(space) => (space.free < needed).then_some(Impediment::Disk { free: space.free }),
            Err(error) => {
                tracing::warn!(%error, "the space of a disk is not known");
                None
            }
        }
    }
}

/// See [`Fitness::changes`].
#[derive(Debug)]
pub(crate) struct FitnessChanges(watch::Receiver<Option<Impediment>>);

impl FitnessChanges {
    /// Waits for a change and returns whether the member is then fit to lead.
    pub(crate) async fn next(&mut self) -> bool {
        if self.0.changed().await.is_err() {
            // The node stops.
            return std::future::pending().await;
        }
        self.0.borrow_and_update().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_says_why_it_does_not_lead() {
        for (impediment, text) in [
            (
                Impediment::Clock { ahead_ms: 2_592_000_400 },
                "its clock is 2592000 s ahead of the other members'",
            ),
            (
                Impediment::Clock { ahead_ms: -3_600_000 },
                "its clock is 3600 s behind the other members'",
            ),
            (Impediment::Disk { free: 12 << 20 }, "its disk has 12 MiB left: make room"),
        ] {
            assert_eq!(impediment.to_string(), text);
        }
    }
}
