//! Decides whether this member is fit to lead: its clock agrees with the cluster's, its disks have
//! room, and it has no fault that forbids leading.
//!
//! Clocks are compared after every round of probes, and once more before a new leader builds its
//! first block, because block timestamps never decrease. An unfit leader transfers leadership to a
//! fit member. While there is none, nothing is written.

use super::{
    capabilities::Capabilities,
    faults::{Fault, Faults},
    history_range::History,
    monitor::PeerMonitor,
    probe::{Condition, Details, Probe, ProbeResponse},
};
use crate::{
    chain::{Chain, persister::Persistence},
    clock::{BlockClock, WallClock},
    peers::wire,
};
use blockraft_api::ClusterStatus;
use blockraft_membership::{ClockCheck, ClockProbes, ClockVerdict};
use blockraft_primitives::{BlockSource, ENTRY_VERSION, NodeId, limits::LEADER_DISK_BYTES_MIN};
use blockraft_raft::RaftStatus;
use blockraft_replica::Origin;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use std::{fmt, sync::Arc};
use tokio::{sync::watch, time::Instant};

/// The reason why a member is not fit to lead.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Impediment {
    /// The member's clock is `ahead_ms` milliseconds ahead of the cluster's; negative if it is
    /// behind.
    Clock { ahead_ms: i64 },
    /// The member's disk has only `free` bytes left.
    Disk { free: u64 },
    /// The disk is full, so applied entries cannot be persisted.
    Full,
    /// The member's `--follow` flag differs from that of other members.
    Source(&'static str),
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
            Self::Source(reason) => f.write_str(reason),
            Self::Fault(reason) => f.write_str(reason),
        }
    }
}

/// Tracks whether this member is fit to lead, and responds to its peers' health probes.
#[derive(Debug)]
pub(crate) struct Fitness {
    chain: Arc<Chain>,
    persistence: Arc<Persistence>,
    monitor: Arc<PeerMonitor>,
    clock: BlockClock,
    faults: Faults,
    /// The reason why this member is unfit, if any. Subscribers are notified every second while it
    /// is set.
    impediment: watch::Sender<Option<Impediment>>,
}

impl Fitness {
    pub(crate) fn new(
        chain: Arc<Chain>,
        persistence: Arc<Persistence>,
        monitor: Arc<PeerMonitor>,
        faults: Faults,
    ) -> Self {
        let clock = BlockClock::start();
        let impediment = watch::Sender::new(None);
        Self { chain, persistence, monitor, clock, faults, impediment }
    }

    /// Returns the clock for block timestamps.
    pub(crate) fn clock(&self) -> BlockClock {
        self.clock.clone()
    }

    /// Returns a subscription that is notified when fitness changes, and every second while this
    /// member is unfit.
    pub(crate) fn changes(&self) -> FitnessChanges {
        FitnessChanges(self.impediment.subscribe())
    }

    /// Returns whether the last check found this member fit to lead.
    pub(crate) fn is_fit(&self) -> bool {
        self.impediment.borrow().is_none()
    }

    /// Returns the fit voter with the longest replicated log, the best target of a leadership
    /// transfer.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let raft = self.monitor.raft.borrow().clone();
        self.monitor.table().successor(&raft)
    }

    /// Updates this member's fitness after every round of probes, and whenever its faults change.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut rounds = self.monitor.rounds.subscribe();
        let mut faults = self.faults.subscribe();
        // The first round may have ended already.
        rounds.mark_changed();
        loop {
            let clock = tokio::select! {
                Ok(()) = rounds.changed() => {
                    let since = *rounds.borrow();
                    let raft = self.monitor.raft.borrow().clone();
                    self.judge_clock(&raft, since, self.clock.read())
                }
                Ok(()) = faults.changed() => ClockVerdict::Unknown,
                else => return,
            };
            self.update(clock);
        }
    }

    /// Checks this member's fitness for a new leader, waiting only for as many responses as needed.
    /// Returns `None` while too few voters have reported their clocks or the search for a second
    /// cluster is still running.
    pub(crate) async fn check_now(&self) -> Option<bool> {
        if self.faults.has(Fault::Searching) {
            return None;
        }
        let since = Instant::now();
        let reading = self.clock.read();
        let raft = self.monitor.raft.borrow().clone();
        let voters = raft.members.iter().filter(|member| member.voter && member.id != raft.id);
        let mut polls: FuturesUnordered<_> =
            voters.map(|voter| self.monitor.poll(voter.id)).collect();
        // Before a new cluster's first block, any voter may be the one with a URL to follow.
        let is_new = self.chain.store.head_number() == self.chain.store.genesis().header.number
            && self.chain.store.settings().record().source.is_unrecorded();
        while (is_new || !self.evaluate(&raft, since, reading, ClockProbes::is_confirmed))
            && polls.next().await.is_some()
        {}
        let clock = self.judge_clock(&raft, since, reading);
        (clock != ClockVerdict::Unknown).then(|| self.update(clock))
    }

    fn update(&self, clock: ClockVerdict) -> bool {
        let previous_skew_ms = match *self.impediment.borrow() {
            Some(Impediment::Clock { ahead_ms }) => Some(ahead_ms),
            _ => None,
        };
        let wrong_clock =
            clock.error_ms(previous_skew_ms).map(|ahead_ms| Impediment::Clock { ahead_ms });
        let fault = || self.faults.against_leading().map(Impediment::Fault);
        let unfit_reason = wrong_clock.or_else(fault).or_else(|| self.find_lack_of_room());
        let unfit_reason = unfit_reason.or_else(|| self.find_other_source());
        let is_fit = unfit_reason.is_none();
        metrics::gauge!("blockraft_leader_fit").set(f64::from(u8::from(is_fit)));
        self.impediment.send_if_modified(|current| {
            let has_changed = current.is_none() != is_fit;
            match &unfit_reason {
                Some(impediment) if has_changed => {
                    tracing::error!("THIS MEMBER DOES NOT LEAD: {impediment}");
                }
                None if has_changed => {
                    tracing::info!("this member is eligible for leadership again");
                }
                _ => {}
            }
            *current = unfit_reason;
            has_changed || !is_fit
        });
        is_fit
    }

    /// Responds to another member's probe. It never refuses one, because a refusal identifies an
    /// unsupported release.
    pub(crate) fn respond(&self, request: &[u8], cluster: &ClusterStatus) -> Bytes {
        let probe: Probe = wire::from_json(request).unwrap_or_default();
        let store = &self.chain.store;
        let point = self.monitor.point();
        let raft = self.monitor.raft.borrow().clone();
        let last_log_index = raft.last_log_index.unwrap_or(0).max(point.index);
        let is_confirmed = self.monitor.table().comparison.is_confirmed(&raft.view());
        let follow = self.monitor.follow_status().filter(|_| store.settings().is_following());
        let details = Details {
            capabilities: Capabilities::own().clone(),
            point,
            last_log_index,
            is_confirmed,
            leads: Some(cluster.at(Instant::now(), point.number).leader == Some(cluster.node_id)),
            history: Some(History::of(store)),
            leaderships: self.monitor.leadership_digest(),
            has_upstream: self.monitor.has_upstream,
            follow,
            block_hash: probe.block.and_then(|number| self.monitor.block_hash(number)),
            point_at: probe.index.and_then(|index| self.chain.journal.lock().at(index)),
            can_unwind: Some(self.monitor.can_unwind()),
        };
        let is_fit = self.impediment.borrow().is_none();
        let unix_ms = BlockClock::wall_clock_ms();
        let condition = Condition { unix_ms, is_fit, entry_version: ENTRY_VERSION };
        ProbeResponse { condition, details: Some(details) }.encode()
    }

    /// Checks a reading of this member's clock against the voters that were probed at `since` or
    /// later. A correct reading becomes the base of block timestamps.
    fn judge_clock(&self, raft: &RaftStatus, since: Instant, reading: WallClock) -> ClockVerdict {
        let clocks = self.evaluate(raft, since, reading, ClockProbes::offsets);
        let farthest = clocks.iter().copied().max_by_key(|ahead_ms| ahead_ms.unsigned_abs());
        if let Some(ahead_ms) = farthest {
            metrics::gauge!("blockraft_clock_difference_seconds").set(ahead_ms as f64 / 1000.0);
        }
        let verdict = self.evaluate(raft, since, reading, ClockProbes::judge);
        if verdict == ClockVerdict::Right {
            self.clock.adopt(reading);
        }
        verdict
    }

    /// Compares a reading of this member's clock with the responses to the probes that were sent at
    /// `since` or later.
    fn evaluate<T>(
        &self,
        raft: &RaftStatus,
        since: Instant,
        reading: WallClock,
        compare: impl FnOnce(&ClockProbes<Instant>, &ClockCheck<'_, Instant>) -> T,
    ) -> T {
        let voters: Vec<_> = raft.members.iter().filter(|it| it.voter).map(|it| it.id).collect();
        let table = self.monitor.table();
        let now = Instant::now();
        let unix_ms = self.clock.unix_ms(reading);
        compare(&table.clocks, &ClockCheck { unix_ms, now, since, voters: &voters })
    }

    /// Checks this member's `--follow` against the other voters'. One member's flag must not stop a
    /// chain that the cluster builds.
    fn find_other_source(&self) -> Option<Impediment> {
        let store = &self.chain.store;
        let raft = self.monitor.raft.borrow().clone();
        let others = self.monitor.table().upstreams(&raft);
        let missing = "other members follow another chain, and this one has no --follow";
        let reason = match (store.settings().record().source, self.monitor.has_upstream) {
            (BlockSource::Following, false) => others.contains(&(true, true)).then_some(missing),
            (BlockSource::Unrecorded, false) if !Origin::is_marked(&store.head()) => {
                others.iter().any(|(has_upstream, _)| *has_upstream).then_some(missing)
            }
            (BlockSource::Unrecorded, true) if Origin::is_marked(&store.head()) => {
                let unexpected_follow = "it has --follow, and other members build their own chain: give it to all or to none";
                others.iter().any(|(has_upstream, _)| !has_upstream).then_some(unexpected_follow)
            }
            _ => None,
        };
        reason.map(Impediment::Source)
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
                tracing::warn!(%error, "cannot determine the free disk space; check that the data directory is accessible");
                None
            }
        }
    }
}

/// A subscription to changes of this member's fitness to lead, created by [`Fitness::changes`].
#[derive(Debug)]
pub(crate) struct FitnessChanges(watch::Receiver<Option<Impediment>>);

impl FitnessChanges {
    /// Waits for a change and returns whether the member is then fit to lead.
    pub(crate) async fn next(&mut self) -> bool {
        if self.0.changed().await.is_err() {
            // The node is shutting down.
            return std::future::pending().await;
        }
        self.0.borrow_and_update().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_reports_why_it_is_ineligible_to_lead() {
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
