//! Health checks of this member's disk and of connectivity between members. A leader that fails
//! either transfers leadership.
//!
//! Raft alone notices neither: a leader whose disk hangs, or that no member can dial, keeps sending
//! heartbeats.

use super::RaftNode;
use crate::{
    RaftStatus, StalledRaftWorker,
    network::HealthProbeResponse,
    runtime_abstraction::{WorkerThreadActivity, sleep, timeout},
    telemetry,
};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use futures::future::{join, join_all};
use std::{collections::BTreeMap, fmt, time::Duration};

/// Interval between worker checks and between rounds of probes. Faults are timed by counting
/// checks, so a pause of the whole process does not count as one.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive checks that find the log writer busy with the same write before it counts as
/// stalled.
const LOG_STALL_CHECK_COUNT: u32 = 6;
/// Consecutive checks that find the state machine busy with the same entries before it counts as
/// stalled. Large blocks are slow.
const APPLY_STALL_CHECK_COUNT: u32 = 10;
/// Consecutive checks that find a majority unable to dial the leader before it transfers
/// leadership.
const UNREACHABLE_LEADER_CHECK_COUNT: u32 = 6;
/// Checks or probe rounds between log messages about a persistent fault.
const FAULT_REMINDER_CHECK_COUNT: u32 = 120;
/// The timeout of a health probe.
const HEALTH_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that sends health probes, and watches the log writer and the state machine for stalls.
pub(super) struct RaftHealthTask {
    pub(super) node: RaftNode,
    pub(super) log_writer: WorkerThreadActivity,
    pub(super) state_machine: WorkerThreadActivity,
}

/// A fault that makes a leader transfer its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderHealthFault {
    Stall(StalledRaftWorker),
    Unreachable,
}

/// Counts the consecutive checks that find a worker busy with the same job.
#[derive(Default)]
struct WorkerStallDetector {
    last_job: Option<u64>,
    check_count: u32,
}

impl RaftHealthTask {
    /// Runs the health probes and stall checks until the future is dropped.
    pub(super) async fn run(self) {
        join(self.probe_voters(), self.monitor_faults()).await;
    }

    /// Probes the other voters periodically. Probes also keep the control connections open, so an
    /// election waits for no handshake.
    async fn probe_voters(&self) {
        let probes = &self.node.prober;
        let config = &self.node.config;
        let mut warned_rounds = BTreeMap::<NodeId, u32>::new();
        for round in (0..=u32::MAX).cycle() {
            let voters = peer_voter_ids(&self.node.status.borrow());
            probes.retain_peers(&voters);
            warned_rounds
                .retain(|_, warned| round.wrapping_sub(*warned) < FAULT_REMINDER_CHECK_COUNT);
            join_all(voters.iter().map(|voter| probes.probe(*voter, HEALTH_PROBE_TIMEOUT))).await;
            for voter in voters {
                if let Some(round_trip) = probes.round_trip_time(voter)
                    && round_trip > config.round_trip_max()
                    && !warned_rounds.contains_key(&voter)
                {
                    warned_rounds.insert(voter, round);
                    let node = node_number_from_raft_id(voter);
                    let round_trip_ms = round_trip.as_millis();
                    tracing::warn!(
                        "the round trip to node {node} takes {round_trip_ms} ms, too long for an election timeout of {} ms: \
                         start all members with --raft-election-ms {} or more",
                        config.election_timeout_min_ms,
                        (2 * round_trip_ms).next_multiple_of(100),
                    );
                }
            }
            sleep(HEALTH_CHECK_INTERVAL).await;
        }
    }

    async fn monitor_faults(&self) {
        let mut log_stall_detector = WorkerStallDetector::default();
        let mut apply_stall_detector = WorkerStallDetector::default();
        let mut unreachable_checks = 0;
        let mut fault = None;
        let mut fault_checks = 0;
        // A core that is blocked on the disk does not notice its successor and keeps reporting
        // itself as leader.
        let mut transferred_term = None;
        loop {
            sleep(HEALTH_CHECK_INTERVAL).await;
            let status = self.node.status.borrow().clone();
            let stall = match (
                log_stall_detector.observe(&self.log_writer),
                apply_stall_detector.observe(&self.state_machine),
            ) {
                (LOG_STALL_CHECK_COUNT.., _) => Some(StalledRaftWorker::LogWriter),
                (_, APPLY_STALL_CHECK_COUNT..) => Some(StalledRaftWorker::StateMachine),
                _ => None,
            };
            self.node.prober.set_local_health(stall, status.applied_index);
            telemetry::record_stalled(stall.is_some());
            unreachable_checks =
                if self.is_unreachable_leader(&status) { unreachable_checks + 1 } else { 0 };
            let unreached = (unreachable_checks >= UNREACHABLE_LEADER_CHECK_COUNT)
                .then_some(LeaderHealthFault::Unreachable);
            let found = stall.map(LeaderHealthFault::Stall).or(unreached);
            if matches!((fault, found), (Some(LeaderHealthFault::Stall(_)), None)) {
                tracing::info!("Raft log processing has resumed");
            }
            fault_checks =
                if found == fault { (fault_checks + 1) % FAULT_REMINDER_CHECK_COUNT } else { 0 };
            fault = found;
            let Some(fault) = fault else { continue };
            if fault_checks == 0 {
                tracing::error!("{fault}");
            }
            if status.is_leader()
                && transferred_term != Some(status.term)
                && let Some(target) = self.find_better_leader(&status, fault).await
            {
                transferred_term = Some(status.term);
                tracing::warn!(
                    "transferring leadership to node {}: {fault}",
                    node_number_from_raft_id(target)
                );
                // Heartbeats end either way, so if the target does not take over, the others elect
                // by their timers.
                let _ = timeout(
                    self.node.leadership_transfer_timeout(),
                    self.node.transfer_leadership_to(target),
                )
                .await;
            }
        }
    }

    /// Whether this member leads, a majority responds to it, and no majority can dial it. If only
    /// one voter fails to dial it while another succeeds, the fault is that voter's.
    fn is_unreachable_leader(&self, status: &RaftStatus) -> bool {
        let (reaching_count, failing_count) = self.count_diallers(status, status.id);
        status.is_leader()
            && forms_majority_with(reaching_count + failing_count, status)
            && !forms_majority_with(reaching_count, status)
            && (reaching_count == 0 || failing_count > 1)
    }

    /// Returns how many of the other responding voters can dial `target`, and how many cannot.
    fn count_diallers(&self, status: &RaftStatus, target: NodeId) -> (usize, usize) {
        let others = peer_voter_ids(status).into_iter().filter(|id| *id != target);
        let reports: Vec<_> = others.filter_map(|id| self.node.prober.last_response(id)).collect();
        let failing = reports.iter().filter(|report| report.unreached.contains(&target)).count();
        (reports.len() - failing, failing)
    }

    /// Returns an electable member that does not share the fault. If there is none, this member
    /// remains leader.
    async fn find_better_leader(
        &self,
        status: &RaftStatus,
        fault: LeaderHealthFault,
    ) -> Option<NodeId> {
        let voters = peer_voter_ids(status);
        let is_better = |target: NodeId, report: &HealthProbeResponse| {
            let others = voters.iter().chain([&status.id]).filter(|id| **id != target);
            let can_vote = |id: &&NodeId| {
                **id != status.id || fault != LeaderHealthFault::Stall(StalledRaftWorker::LogWriter)
            };
            let reached = others.filter(can_vote).filter(|id| !report.unreached.contains(id));
            // Entries that take long on every member are no reason to change the leader.
            let is_ahead = report.applied_index > status.applied_index;
            // This member dials the target too. Without a majority, the target would hand back.
            let (reaching_count, _) = self.count_diallers(status, target);
            let is_reachable = forms_majority_with(reaching_count + 1, status);
            forms_majority_with(reached.count(), status)
                && (fault != LeaderHealthFault::Unreachable || is_reachable)
                && (fault != LeaderHealthFault::Stall(StalledRaftWorker::StateMachine) || is_ahead)
        };
        self.node.choose_successor(status, is_better, |_, _| true).await
    }
}

impl WorkerStallDetector {
    /// Returns the number of earlier checks that found the worker at its current job.
    fn observe(&mut self, worker: &WorkerThreadActivity) -> u32 {
        let job = worker.current_job();
        self.check_count = if job.is_some() && job == self.last_job {
            self.check_count.saturating_add(1)
        } else {
            0
        };
        self.last_job = job;
        self.check_count
    }
}

impl fmt::Display for LeaderHealthFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stall(stall) => stall.fmt(f),
            Self::Unreachable => f.write_str(
                "this member can reach the others, but they cannot connect to it: check its \
                 firewall, and its address in `blockraft member list`",
            ),
        }
    }
}

/// Returns the voters other than this node, or none if this node is not a member.
fn peer_voter_ids(status: &RaftStatus) -> Vec<NodeId> {
    let is_member = status.members.iter().any(|member| member.id == status.id);
    let voters = status.members.iter().filter(|member| is_member && member.is_voter);
    voters.map(|member| member.id).filter(|id| *id != status.id).collect()
}

/// Returns whether one voter and `others` further voters form a majority.
pub(super) fn forms_majority_with(others: usize, status: &RaftStatus) -> bool {
    2 * (others + 1) > status.members.iter().filter(|member| member.is_voter).count()
}
