//! Decides whether this member is fit to lead: its clock agrees with the cluster's, its disks have
//! room, the hardforks permit a block, and it has no fault that forbids leading.
//!
//! Clocks are compared after every round of probes, and once more before a new leader builds its
//! first block, because block timestamps never decrease. An unfit leader transfers leadership to a
//! fit member. While there is none, nothing is written.

use super::{
    build_failures::BuildFailures,
    peer_monitor::PeerMonitor,
    probe::{
        HealthProbe, HealthProbeDetails, MemberHealthResponse, PeerClockAndLeaderFitness,
        ReadinessReport,
    },
    retained_state_range::StateHistoryRange,
    supported_features::ReleaseCapabilities,
    write_impediments::WriteImpediments,
};
use alloy_hardforks::EthereumHardforks;
use blockraft_api::{ClusterStatus, WriteStop, WriteStopCause};
use blockraft_membership::{ClockSkewVerdict, LocalClockCheck, PeerClockSamples};
use blockraft_pipeline::{
    apply::PersistenceService,
    clock::{BlockTimestampClock, WallClockSample},
    observe::ReadinessFault,
    peers::wire_messages,
    propose::{ProducerFitness, ProducerStall},
};
use blockraft_primitives::{
    LOG_ENTRY_VERSION_MAX, NodeId, ReplicatedBlockSource, limits::LEADER_FREE_DISK_BYTES_MIN,
    node_number_from_raft_id,
};
use blockraft_raft::{RaftStatus, StalledRaftWorker};
use blockraft_replica::{BlockBuildRequest, BlockProposer};
use bytes::Bytes;
use futures::{
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered, StreamExt},
};
use parking_lot::Mutex;
use std::{fmt, sync::Arc};
use tokio::{sync::watch, time::Instant};

/// The reason why a member is not fit to lead.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UnfitToLeadReason {
    /// The member's clock is `ahead_ms` milliseconds ahead of the cluster's; negative if it is
    /// behind.
    ClockSkew { ahead_ms: i64 },
    /// The member's disk has only `free_bytes` bytes left.
    LowDiskSpace { free_bytes: u64 },
    /// The disk is full, so applied entries cannot be persisted.
    DiskFull,
    /// The member's `--follow` flag differs from that of other members.
    BlockSourceMismatch(&'static str),
    /// A fault that needs no other description than the one that clients get.
    WritesStopped(WriteStop),
    /// A fault that another task reports.
    Fault(String),
}

impl UnfitToLeadReason {
    /// Returns the cause that is reported if no other member can lead either.
    fn cause(&self) -> WriteStopCause {
        match self {
            Self::ClockSkew { .. } => WriteStopCause::ClockSkew,
            Self::LowDiskSpace { .. } | Self::DiskFull => WriteStopCause::DiskFull,
            Self::BlockSourceMismatch(_) => WriteStopCause::FollowMismatch,
            Self::WritesStopped(stop) => stop.cause,
            Self::Fault(_) => WriteStopCause::MemberFault,
        }
    }
}

impl fmt::Display for UnfitToLeadReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClockSkew { ahead_ms } => {
                let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
                let seconds = ahead_ms.unsigned_abs() / 1000;
                write!(
                    f,
                    "its clock is {seconds} s {side} the other members' clocks: synchronise it"
                )
            }
            Self::LowDiskSpace { free_bytes } => {
                write!(f, "its disk has only {} MiB left: free some space", free_bytes >> 20)
            }
            Self::DiskFull => f.write_str("its disk is full: free some space"),
            Self::BlockSourceMismatch(reason) => f.write_str(reason),
            Self::WritesStopped(stop) => f.write_str(&stop.reason),
            Self::Fault(reason) => f.write_str(reason),
        }
    }
}

/// Tracks whether this member is fit to lead, and responds to its peers' health probes.
#[derive(Debug)]
pub struct LeaderFitness {
    persistence: Arc<PersistenceService>,
    monitor: Arc<PeerMonitor>,
    clock: BlockTimestampClock,
    /// The reason why this member is unfit, if any. Subscribers are notified every second while it
    /// is set.
    unfit_reason: watch::Sender<Option<UnfitToLeadReason>>,
    build_failures: Mutex<BuildFailures>,
}

impl LeaderFitness {
    /// Creates the checks, which begin with [`Self::run`].
    pub fn new(persistence: Arc<PersistenceService>, monitor: Arc<PeerMonitor>) -> Self {
        let clock = monitor.clock.clone();
        let unfit_reason = watch::Sender::new(None);
        Self { persistence, monitor, clock, unfit_reason, build_failures: Mutex::default() }
    }

    /// Returns whether the last check found this member fit to lead.
    pub fn is_fit(&self) -> bool {
        self.unfit_reason.borrow().is_none()
    }

    /// Updates this member's fitness to lead after every round of probes, and whenever its faults
    /// change.
    pub async fn run(self: Arc<Self>) {
        let mut rounds = self.monitor.last_round_started_at.subscribe();
        let mut faults = self.monitor.faults.subscribe();
        // The first round may have ended already.
        rounds.mark_changed();
        loop {
            let clock = tokio::select! {
                Ok(()) = rounds.changed() => {
                    let since = *rounds.borrow();
                    let raft = self.monitor.raft.borrow().clone();
                    self.check_clock(&raft, since, self.clock.read_wall_clock())
                }
                Ok(()) = faults.changed() => ClockSkewVerdict::Unknown,
                else => return,
            };
            self.update(clock);
        }
    }

    /// Checks whether this newly elected member is fit to lead, waiting only for as many responses
    /// as needed. Returns `None` while too few voters have reported their clocks or the search for
    /// a second cluster is still running.
    pub async fn check_now(&self) -> Option<bool> {
        if self.monitor.faults.contains(ReadinessFault::SplitBrainCheckPending) {
            return None;
        }
        let since = Instant::now();
        let reading = self.clock.read_wall_clock();
        let raft = self.monitor.raft.borrow().clone();
        let voters = raft.members.iter().filter(|member| member.is_voter && member.id != raft.id);
        let mut polls: FuturesUnordered<_> =
            voters.map(|voter| self.monitor.poll_peer(voter.id)).collect();
        // Before a new cluster's first block, any voter may be the one with a URL to follow.
        let store = self.monitor.chain.store();
        let is_new = store.head_number() == store.genesis().header.number
            && !store.settings().logged_kind().has_followed();
        while (is_new
            || !self.compare_clocks(
                &raft,
                since,
                reading,
                PeerClockSamples::is_confirmed_by_majority,
            ))
            && polls.next().await.is_some()
        {}
        let clock = self.check_clock(&raft, since, reading);
        (clock != ClockSkewVerdict::Unknown).then(|| self.update(clock))
    }

    fn update(&self, clock: ClockSkewVerdict) -> bool {
        let PeerMonitor { chain, faults, .. } = &*self.monitor;
        let is_datadir_missing = chain.store().is_datadir_missing();
        let missing = is_datadir_missing.then(|| self.local_stop(WriteStopCause::DataDirMissing));
        faults.set(ReadinessFault::DataDirMissing, missing.map(|stop| stop.reason));

        let previous_skew_ms = match *self.unfit_reason.borrow() {
            Some(UnfitToLeadReason::ClockSkew { ahead_ms }) => Some(ahead_ms),
            _ => None,
        };
        let wrong_clock = clock
            .excess_skew_ms(previous_skew_ms)
            .map(|ahead_ms| UnfitToLeadReason::ClockSkew { ahead_ms });
        let fault = || faults.first_forbidding_leadership().map(UnfitToLeadReason::Fault);
        let full_disk = self.check_disk_space();
        let lacks_disk_space = full_disk.is_some();
        let unfit_reason = wrong_clock.or_else(fault).or(full_disk);
        let unfit_reason = unfit_reason.or_else(|| self.check_block_source());
        let unfit_reason = unfit_reason.or_else(|| self.check_hardfork_order());
        self.publish_impediments(unfit_reason.as_ref(), is_datadir_missing, lacks_disk_space);

        let is_fit = unfit_reason.is_none();
        metrics::gauge!("blockraft_leader_fit").set(f64::from(u8::from(is_fit)));
        self.unfit_reason.send_if_modified(|current| {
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

    /// Records in the peer table which parts of a write this member cannot perform.
    fn publish_impediments(
        &self,
        unfit: Option<&UnfitToLeadReason>,
        is_datadir_missing: bool,
        lacks_disk_space: bool,
    ) {
        let unfit = unfit.map(UnfitToLeadReason::cause);
        let stall = self.monitor.raft.borrow().stalled_worker;
        let logging = match (stall, unfit) {
            _ if is_datadir_missing => Some(WriteStopCause::DataDirMissing),
            (Some(StalledRaftWorker::LogWriter), Some(WriteStopCause::DiskFull)) => unfit,
            (Some(StalledRaftWorker::LogWriter), _) => Some(WriteStopCause::DiskStalled),
            _ => None,
        };
        let is_stalled =
            stall.is_some() || self.monitor.faults.contains(ReadinessFault::LeaderStalled);
        let leading =
            logging.or(unfit).or_else(|| is_stalled.then_some(WriteStopCause::DiskStalled));

        let head = self.monitor.chain.store().head().hash();
        let failed_after_command =
            self.build_failures.lock().persistent_after_command(head, Instant::now());
        let fails_to_build = failed_after_command.is_some();
        self.monitor.lock_table().local_impediments = WriteImpediments {
            leading,
            logging,
            lacks_disk_space,
            fails_to_build,
            failed_after_command,
        };
    }

    fn local_stop(&self, cause: WriteStopCause) -> WriteStop {
        WriteStop::new(cause, node_number_from_raft_id(self.monitor.peers.local_id()))
    }

    /// Responds to another member's probe. It never refuses one, because a refusal identifies an
    /// unsupported release.
    pub fn respond_to_probe(
        &self,
        sender: NodeId,
        request: &[u8],
        cluster: &ClusterStatus,
    ) -> Bytes {
        let probe: HealthProbe = wire_messages::from_json(request).unwrap_or_default();
        let store = self.monitor.chain.store();
        let point = self.monitor.local_chain_point();
        let raft = self.monitor.raft.borrow().clone();
        let last_log_index = raft.last_log_index.unwrap_or(0).max(point.index);
        let is_confirmed =
            self.monitor.lock_table().comparison.is_confirmed_by_majority(&raft.membership_view());
        let follow =
            self.monitor.follow_status().filter(|_| store.settings().logged_kind().is_following());
        let impediments = self.monitor.lock_table().local_impediments;
        let cluster = cluster.still_valid_at(Instant::now(), point.number);
        let readiness = probe.wants_readiness.then(|| {
            let reached_at =
                self.monitor.lock_table().rows.get(&sender).and_then(|row| row.reached_at);
            ReadinessReport {
                unready_reasons: cluster.unready_reasons(),
                applied_index: raft.applied_index.unwrap_or(0),
                reached_sender_ms_ago: reached_at.map(|at| at.elapsed().as_millis() as u64),
            }
        });

        let details = HealthProbeDetails {
            capabilities: ReleaseCapabilities::local().clone(),
            point,
            last_log_index,
            is_confirmed,
            leads: cluster.leader == Some(cluster.node_id),
            history: StateHistoryRange::from_store(store),
            leaderships: self.monitor.leadership_digest(),
            has_upstream: self.monitor.kind.has_upstream,
            follow,
            block_hash: probe.block.and_then(|number| self.monitor.local_block_hash(number)),
            point_at: probe
                .index
                .and_then(|index| self.monitor.chain.head_journal.lock().head_at_index(index)),
            can_unwind: self.monitor.can_unwind(),
            impediments,
            readiness,
            block_clock_ms: self.clock.now().unix_ms,
            founding: self.monitor.founding.get(),
            directory: self.monitor.directory,
        };
        let is_fit = self.unfit_reason.borrow().is_none();
        let unix_ms = BlockTimestampClock::wall_clock_ms();
        let condition =
            PeerClockAndLeaderFitness { unix_ms, is_fit, entry_version: LOG_ENTRY_VERSION_MAX };
        MemberHealthResponse { condition, details }.encode()
    }

    /// Checks a reading of this member's clock against the voters that were probed at `since` or
    /// later. Unless another member leads, the cluster's time becomes the base of block timestamps.
    fn check_clock(
        &self,
        raft: &RaftStatus,
        since: Instant,
        reading: WallClockSample,
    ) -> ClockSkewVerdict {
        let clocks = self.compare_clocks(raft, since, reading, PeerClockSamples::peer_offsets_ms);
        let farthest = clocks.iter().copied().max_by_key(|ahead_ms| ahead_ms.unsigned_abs());
        if let Some(ahead_ms) = farthest {
            metrics::gauge!("blockraft_clock_difference_seconds").set(ahead_ms as f64 / 1000.0);
        }
        let verdict = self.compare_clocks(raft, since, reading, PeerClockSamples::evaluate_skew);
        match verdict {
            _ if raft.leader.is_some_and(|leader| leader != raft.id) => {}
            ClockSkewVerdict::WithinTolerance => self.clock.adopt_reading(reading),
            ClockSkewVerdict::Skewed { ahead_ms } => {
                self.clock.adopt_reading(reading.shifted_by(-ahead_ms));
            }
            ClockSkewVerdict::Unknown => {}
        }
        verdict
    }

    /// Compares a reading of this member's clock with the responses to the probes that were sent at
    /// `since` or later.
    fn compare_clocks<T>(
        &self,
        raft: &RaftStatus,
        probes_sent_since: Instant,
        reading: WallClockSample,
        compare: impl FnOnce(&PeerClockSamples<Instant>, &LocalClockCheck<'_, Instant>) -> T,
    ) -> T {
        let voters: Vec<_> = raft.members.iter().filter(|it| it.is_voter).map(|it| it.id).collect();
        let table = self.monitor.lock_table();
        let now = Instant::now();
        let unix_ms = self.clock.unix_ms(reading);
        compare(
            &table.clocks,
            &LocalClockCheck { unix_ms, now, probes_sent_since, voters: &voters },
        )
    }

    /// Checks this member's `--follow` against the other voters'. One member's flag must not stop a
    /// chain that the cluster builds.
    fn check_block_source(&self) -> Option<UnfitToLeadReason> {
        let store = self.monitor.chain.store();
        let raft = self.monitor.raft.borrow().clone();
        let others = self.monitor.lock_table().voter_upstream_flags(&raft);
        let missing = "other members follow another chain, but this one has no --follow: restart \
                       it with that flag";
        let reason = match (store.settings().logged_kind().source, self.monitor.kind.has_upstream) {
            (ReplicatedBlockSource::Following, false) => {
                others.contains(&(true, true)).then_some(missing)
            }
            (ReplicatedBlockSource::Unrecorded, false)
                if !BlockProposer::is_cluster_block(&store.head()) =>
            {
                others.iter().any(|(has_upstream, _)| *has_upstream).then_some(missing)
            }
            (ReplicatedBlockSource::Unrecorded, true)
                if BlockProposer::is_cluster_block(&store.head()) =>
            {
                let unexpected_follow = "it has --follow, but other members build their own chain: \
                     give --follow to all members or to none";
                others.iter().any(|(has_upstream, _)| !has_upstream).then_some(unexpected_follow)
            }
            _ => None,
        };
        reason.map(UnfitToLeadReason::BlockSourceMismatch)
    }

    /// Checks that the next block would not have Shanghai without London. A genesis cannot rule
    /// that out, because it schedules one by time and the other by height.
    fn check_hardfork_order(&self) -> Option<UnfitToLeadReason> {
        let store = self.monitor.chain.store();
        let settings = store.settings();
        let head = store.head();
        let kind = self.monitor.kind;
        if !kind.may_build_blocks()
            || kind.expects_upstream_blocks(settings.logged_kind())
            || settings.spec().is_london_active_at_block(head.number + 1)
        {
            return None;
        }

        let now_ms = self.clock.now().unix_ms;
        let timestamp =
            store.development_state().controls.next_block_timestamp(now_ms, &head, head.timestamp);
        settings.spec().is_shanghai_active_at_timestamp(timestamp).then(|| {
            UnfitToLeadReason::WritesStopped(self.local_stop(WriteStopCause::HardforkOrder))
        })
    }

    fn check_disk_space(&self) -> Option<UnfitToLeadReason> {
        if self.persistence.is_disk_full() {
            return Some(UnfitToLeadReason::DiskFull);
        }
        let was_full = self.monitor.lock_table().local_impediments.lacks_disk_space;
        // Hysteresis keeps the verdict from flapping.
        let needed =
            if was_full { 2 * LEADER_FREE_DISK_BYTES_MIN } else { LEADER_FREE_DISK_BYTES_MIN };
        match self.monitor.chain.store().disk_space() {
            Ok(space) => (space.free_bytes < needed)
                .then_some(UnfitToLeadReason::LowDiskSpace { free_bytes: space.free_bytes }),
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free disk space; check that the data directory is accessible");
                None
            }
        }
    }
}

impl ProducerFitness for LeaderFitness {
    fn block_clock(&self) -> BlockTimestampClock {
        self.clock.clone()
    }

    fn changes(&self) -> BoxStream<'static, bool> {
        let changes = stream::unfold(self.unfit_reason.subscribe(), async |mut reason| {
            reason.changed().await.ok()?;
            let is_fit = reason.borrow_and_update().is_none();
            Some((is_fit, reason))
        });
        // The sender is dropped only while the node is shutting down.
        changes.chain(stream::pending()).boxed()
    }

    fn check_after_election(&self) -> BoxFuture<'_, Option<bool>> {
        Box::pin(self.check_now())
    }

    fn best_successor(&self) -> Option<NodeId> {
        let raft = self.monitor.raft.borrow().clone();
        self.monitor.lock_table().best_successor(&raft)
    }

    fn set_stall(&self, stall: Option<ProducerStall>) {
        let message = "it hangs in a block or a batch of transactions that it began as leader: check \
             its disk and its memory, or restart it";
        // Setting the new fault first leaves no moment in which this member is ready.
        let mut faults = [
            (ReadinessFault::LeaderStalled, stall == Some(ProducerStall::Leading)),
            (ReadinessFault::ProducerStalled, stall == Some(ProducerStall::Deposed)),
        ];
        faults.sort_by_key(|(_, is_active)| !is_active);
        for (fault, is_active) in faults {
            self.monitor.faults.set(fault, is_active.then(|| message.to_owned()));
        }
    }

    fn record_build_success(&self) {
        *self.build_failures.lock() = BuildFailures::default();
    }

    fn record_build_failure(&self, request: &BlockBuildRequest) -> bool {
        metrics::counter!("blockraft_block_build_failures_total").increment(1);
        let head = self.monitor.chain.store().head().hash();
        self.build_failures.lock().record(head, request.last_dev_command_index, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_reports_why_it_is_ineligible_to_lead() {
        for (impediment, text) in [
            (
                UnfitToLeadReason::ClockSkew { ahead_ms: 2_592_000_400 },
                "its clock is 2592000 s ahead of the other members' clocks: synchronise it",
            ),
            (
                UnfitToLeadReason::ClockSkew { ahead_ms: -3_600_000 },
                "its clock is 3600 s behind the other members' clocks: synchronise it",
            ),
            (
                UnfitToLeadReason::LowDiskSpace { free_bytes: 12 << 20 },
                "its disk has only 12 MiB left: free some space",
            ),
        ] {
            assert_eq!(impediment.to_string(), text);
        }
    }
}
