//! Health checks of this member's disk and of connectivity between members. A leader that fails
//! either transfers leadership.
//!
//! Raft alone notices neither: a leader whose disk hangs, or that no member can dial, keeps sending
//! heartbeats.

use super::RaftNode;
use crate::{
    RaftStatus, Stall, metric,
    network::Report,
    runtime::{Activity, sleep, timeout},
};
use blockraft_primitives::{NodeId, node_number};
use futures::future::{join, join_all};
use std::{collections::BTreeMap, fmt, time::Duration};

/// Interval between worker checks and between rounds of probes. Faults are timed by counting
/// checks, so a pause of the whole process does not count as one.
const INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive checks that find the log writer busy with the same write before it counts as
/// stalled.
const LOG_STALL_LOOKS: u32 = 6;
/// Consecutive checks that find the state machine busy with the same entries before it counts as
/// stalled. Large blocks are slow.
const APPLY_STALL_LOOKS: u32 = 10;
/// Consecutive checks that find a majority unable to dial the leader before it transfers
/// leadership.
const UNREACHED_LOOKS: u32 = 6;
/// Checks or probe rounds between log messages about a persistent fault.
const REMINDER_LOOKS: u32 = 120;
/// The timeout of a health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that sends health probes, and watches the log writer and the state machine for stalls.
pub(super) struct Health {
    pub(super) node: RaftNode,
    pub(super) log_writer: Activity,
    pub(super) state_machine: Activity,
}

/// A fault that makes a leader transfer its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Stall(Stall),
    Unreached,
}

/// Counts the consecutive checks that find a worker busy with the same job.
#[derive(Default)]
struct Stopwatch {
    job: Option<u64>,
    looks: u32,
}

impl Health {
    /// Runs until it is dropped.
    pub(super) async fn run(self) {
        join(self.probe_voters(), self.watch()).await;
    }

    /// Probes the other voters periodically. Probes also keep the control connections open, so an
    /// election waits for no handshake.
    async fn probe_voters(&self) {
        let probes = &self.node.probes;
        let config = &self.node.config;
        let mut warned_rounds = BTreeMap::<NodeId, u32>::new();
        for round in (0..=u32::MAX).cycle() {
            let voters = other_voters(&self.node.status.borrow());
            probes.retain(&voters);
            warned_rounds.retain(|_, warned| round.wrapping_sub(*warned) < REMINDER_LOOKS);
            join_all(voters.iter().map(|voter| probes.ask(*voter, PROBE_TIMEOUT))).await;
            for voter in voters {
                if let Some(round_trip) = probes.round_trip(voter)
                    && round_trip > config.round_trip_max()
                    && !warned_rounds.contains_key(&voter)
                {
                    warned_rounds.insert(voter, round);
                    let node = node_number(voter);
                    let round_trip_ms = round_trip.as_millis();
                    tracing::warn!(
                        "the round trip to node {node} takes {round_trip_ms} ms, too long for an election timeout of {} ms: \
                         start all members with --raft-election-ms {} or more",
                        config.election_min_ms,
                        (2 * round_trip_ms).next_multiple_of(100),
                    );
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn watch(&self) {
        let mut log_stall_detector = Stopwatch::default();
        let mut apply_stall_detector = Stopwatch::default();
        let mut unreachable_checks = 0;
        let mut fault = None;
        let mut fault_checks = 0;
        // A core that is blocked on the disk does not notice its successor and keeps reporting
        // itself as leader.
        let mut transferred_term = None;
        loop {
            sleep(INTERVAL).await;
            let status = self.node.status.borrow().clone();
            let stall = match (
                log_stall_detector.look(&self.log_writer),
                apply_stall_detector.look(&self.state_machine),
            ) {
                (LOG_STALL_LOOKS.., _) => Some(Stall::Log),
                (_, APPLY_STALL_LOOKS..) => Some(Stall::Apply),
                _ => None,
            };
            self.node.probes.set_own(stall, status.applied_index);
            metric::stalled(stall.is_some());
            unreachable_checks =
                if self.is_unreached_leader(&status) { unreachable_checks + 1 } else { 0 };
            let unreached = (unreachable_checks >= UNREACHED_LOOKS).then_some(Fault::Unreached);
            let found = stall.map(Fault::Stall).or(unreached);
            if matches!((fault, found), (Some(Fault::Stall(_)), None)) {
                tracing::info!("Raft log processing has resumed");
            }
            fault_checks = if found == fault { (fault_checks + 1) % REMINDER_LOOKS } else { 0 };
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
                tracing::warn!("transferring leadership to node {}: {fault}", node_number(target));
                // Heartbeats end either way, so if the target does not take over, the others elect
                // by their timers.
                let _ = timeout(self.node.transfer_timeout(), self.node.hand_over_to(target)).await;
            }
        }
    }

    /// Whether this member leads, a majority responds to it, and no majority can dial it.
    fn is_unreached_leader(&self, status: &RaftStatus) -> bool {
        let others = other_voters(status);
        let reports: Vec<_> = others.iter().filter_map(|id| self.node.probes.report(*id)).collect();
        let reaching = reports.iter().filter(|report| !report.unreached.contains(&status.id));
        status.is_leader()
            && is_majority(reports.len(), status)
            && !is_majority(reaching.count(), status)
    }

    /// Returns an electable member that does not share the fault. If there is none, this member
    /// remains leader.
    async fn find_better_leader(&self, status: &RaftStatus, fault: Fault) -> Option<NodeId> {
        let voters = other_voters(status);
        let is_better = |target: NodeId, report: &Report| {
            let others = voters.iter().chain([&status.id]).filter(|id| **id != target);
            let can_vote = |id: &&NodeId| **id != status.id || fault != Fault::Stall(Stall::Log);
            let reached = others.filter(can_vote).filter(|id| !report.unreached.contains(id));
            // Entries that take long on every member are no reason to change the leader.
            let is_ahead = report.applied_index > status.applied_index;
            is_majority(reached.count(), status)
                && (fault != Fault::Stall(Stall::Apply) || is_ahead)
        };
        self.node.choose_successor(status, is_better).await
    }
}

impl Stopwatch {
    /// Returns the number of earlier checks that found the worker at its current job.
    fn look(&mut self, worker: &Activity) -> u32 {
        let job = worker.job();
        self.looks =
            if job.is_some() && job == self.job { self.looks.saturating_add(1) } else { 0 };
        self.job = job;
        self.looks
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stall(stall) => stall.fmt(f),
            Self::Unreached => f.write_str(
                "this member reaches the others, but they cannot dial it: check its firewall, and its address in \
                 `blockraft member list`",
            ),
        }
    }
}

/// Returns the voters other than this node, or none if this node is not a member.
fn other_voters(status: &RaftStatus) -> Vec<NodeId> {
    let is_member = status.members.iter().any(|member| member.id == status.id);
    let voters = status.members.iter().filter(|member| is_member && member.voter);
    voters.map(|member| member.id).filter(|id| *id != status.id).collect()
}

/// Returns whether one voter and `others` further voters form a majority.
fn is_majority(others: usize, status: &RaftStatus) -> bool {
    2 * (others + 1) > status.members.iter().filter(|member| member.voter).count()
}
