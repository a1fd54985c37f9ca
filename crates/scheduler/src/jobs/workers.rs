//! Per-member records: speed, outstanding work units, and eligibility for work.
//!
//! A late member gets work again after its response, and a failed one after it has responded to a
//! probe.

use super::{JobId, Micros};
use crate::{plan::Worker, units::UnitId};
use blockraft_primitives::{
    NodeId,
    limits::{HEDGE_US_MAX, HEDGE_US_MIN, UNIT_RUN_US_MAX},
};
use std::collections::{BTreeMap, VecDeque};

/// Assumed round trip to a member before one was measured, in microseconds.
const OVERHEAD_US_DEFAULT: u64 = 1_000;
/// Number of round-trip times retained for each member; with this few, the 99th percentile is the
/// longest.
const SAMPLE_COUNT_MAX: usize = 64;
/// A new measurement has the weight 1 / `SMOOTHING`.
const SMOOTHING: u64 = 8;
/// Relative run time of a member that is as fast as this node, in permille.
const EQUAL_PERMILLE: u64 = 1_000;
/// Minimum run time from which a member's speed is estimated, in microseconds.
pub(super) const SAMPLE_RUN_US_MIN: u64 = 500;
/// Time for which a member gets no work after its first failure, in microseconds. It doubles with
/// each further failure.
const EXCLUSION_US: u64 = 250_000;
/// Maximum number of times that a failed member's backoff doubles.
const EXCLUSION_DOUBLINGS_MAX: u32 = 7;
/// Maximum number of times that the backoff of a partition owner doubles. It is low, so that the
/// owner regains its partitions soon after a restart.
const OWNER_EXCLUSION_DOUBLINGS_MAX: u32 = 2;
/// Maximum relative run time of a member that gets work, in permille. A slower one would contribute
/// too little to be worth waiting for.
const SLOWNESS_PERMILLE_MAX: u64 = 8_000;
/// The factor by which one probe can raise a member's slowness. The cost of a probe is only a guess
/// if this node has never run its kind of call.
const PROBE_SLOWDOWN_MAX: u64 = 4;
/// Time without a work unit after which a member is probed.
const PROBE_INTERVAL_US: u64 = 1_000_000;

/// How a member's speed affects its work and its deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// A member's work and deadlines follow its measured speed.
    Adaptive,
    /// Every member counts as equally fast, and has the longest allowance for a round trip.
    Owners,
    /// Every member counts as equally fast, and has the longest timeout.
    Measuring,
}

/// The speed, failures and outstanding work units of each other member.
#[derive(Clone, Debug)]
pub(super) struct WorkerTable {
    records: BTreeMap<NodeId, WorkerRecord>,
    pub(super) patience: Patience,
    /// See [`JobEvent::SilentPredecessor`](super::JobEvent::SilentPredecessor).
    pub(super) silent_predecessor: Option<NodeId>,
}

#[derive(Clone, Debug)]
struct WorkerRecord {
    /// The latest round-trip times, excluding execution, in microseconds.
    round_trips: VecDeque<u64>,
    /// The running mean of the round-trip times, in microseconds.
    overhead_us: u64,
    slowness_permille: u64,
    failures: u32,
    excluded_until: Option<Micros>,
    contacted_at: Option<Micros>,
    /// Work units without a response, including those that are no longer awaited.
    units: Vec<UnitId>,
}

impl Default for WorkerRecord {
    fn default() -> Self {
        Self {
            round_trips: VecDeque::new(),
            overhead_us: OVERHEAD_US_DEFAULT,
            slowness_permille: EQUAL_PERMILLE,
            failures: 0,
            excluded_until: None,
            contacted_at: None,
            units: Vec::new(),
        }
    }
}

impl WorkerTable {
    /// Creates an empty table.
    pub(super) const fn new(speed_policy: Patience) -> Self {
        Self { records: BTreeMap::new(), patience: speed_policy, silent_predecessor: None }
    }

    /// Removes the records of former members.
    pub(super) fn retain(&mut self, members: &[NodeId]) {
        self.records.retain(|node, _| members.contains(node));
    }

    /// Returns the members that may get work now, this node (`local_node`) first.
    pub(super) fn available_workers(
        &mut self,
        local_node: NodeId,
        members: &[NodeId],
    ) -> Vec<Worker> {
        let mut workers = vec![Worker::equal(local_node)];
        for node in members.iter().filter(|node| **node != local_node) {
            let record = self.records.entry(*node).or_default();
            if self.patience != Patience::Adaptive {
                record.slowness_permille = EQUAL_PERMILLE;
            }
            if record.is_trusted() && self.silent_predecessor != Some(*node) {
                workers.push(Worker {
                    node: *node,
                    slowness_permille: record.slowness_permille,
                    overhead_ns: record.overhead_us * 1000,
                });
            }
        }
        workers
    }

    /// Whether a member may get work now.
    pub(super) fn is_trusted(&self, node: NodeId) -> bool {
        self.silent_predecessor != Some(node)
            && self.records.get(&node).is_some_and(WorkerRecord::is_trusted)
    }

    /// Returns the mean round-trip time to a member, excluding execution.
    pub(super) fn overhead_us(&self, node: NodeId) -> u64 {
        self.records.get(&node).map_or(OVERHEAD_US_DEFAULT, |record| record.overhead_us)
    }

    /// Returns how long to wait for a member's response before the share is reassigned.
    pub(super) fn timeout_us(&self, node: NodeId, cost_us: u64) -> u64 {
        match self.patience {
            Patience::Adaptive => {
                self.records.get(&node).map_or(HEDGE_US_MAX, |record| record.timeout_us(cost_us))
            }
            Patience::Owners => cost_us.saturating_mul(2).min(UNIT_RUN_US_MAX) + HEDGE_US_MAX,
            Patience::Measuring => UNIT_RUN_US_MAX + HEDGE_US_MAX,
        }
    }

    /// Returns the eligible member with the shortest timeout, and that timeout.
    pub(super) fn fastest_worker(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        cost_us: u64,
    ) -> Option<(NodeId, u64)> {
        let eligible = nodes.filter(|node| self.is_trusted(*node));
        let timeouts = eligible.map(|node| (self.timeout_us(node, cost_us), node));
        timeouts.min().map(|(timeout_us, node)| (node, timeout_us))
    }

    /// Returns the members that are due for a probe, because they have had no work unit for a
    /// while.
    pub(super) fn probe_targets(
        &mut self,
        local_node: NodeId,
        members: &[NodeId],
        now: Micros,
    ) -> Vec<NodeId> {
        let peers = members.iter().copied().filter(|node| *node != local_node);
        let is_due = |node: &NodeId| self.records.entry(*node).or_default().is_due_for_probe(now);
        peers.filter(is_due).collect()
    }

    /// Records the time at which a work unit or a probe is sent to a member.
    pub(super) fn note_contact(&mut self, node: NodeId, now: Micros) {
        if let Some(record) = self.records.get_mut(&node) {
            record.contacted_at = Some(now);
        }
    }

    /// Records a work unit that is sent to a member.
    pub(super) fn record_unit(&mut self, node: NodeId, unit: UnitId, now: Micros) {
        self.note_contact(node, now);
        if let Some(record) = self.records.get_mut(&node) {
            record.units.push(unit);
        }
    }

    /// Removes a work unit that has ended. Returns whether the member had it.
    pub(super) fn finish_unit(&mut self, node: NodeId, unit: &UnitId) -> bool {
        let Some(record) = self.records.get_mut(&node) else { return false };
        let position = record.units.iter().position(|known| known == unit);
        position.map(|position| record.units.swap_remove(position)).is_some()
    }

    /// Whether a member is busy with work units of any job other than `except`.
    pub(super) fn has_units(&self, node: NodeId, except: Option<JobId>) -> bool {
        let is_other = |unit: &UnitId| Some(unit.job) != except;
        self.records.get(&node).is_some_and(|record| record.units.iter().any(is_other))
    }

    /// Readmits a member that has responded to a probe, which would have taken this node `cost_us`.
    /// The measurement gets half the weight, because the older ones are out of date.
    pub(super) fn record_probe(
        &mut self,
        node: NodeId,
        latency_us: u64,
        run_us: u64,
        cost_us: u64,
    ) {
        let Some(record) = self.records.get_mut(&node) else { return };
        let overhead_us = latency_us.saturating_sub(run_us).min(HEDGE_US_MAX);
        if record.excluded_until.take().is_some() {
            // Round trips from before the failure say nothing about those to come.
            record.round_trips.clear();
        }
        record.add_round_trip(overhead_us);
        record.overhead_us = record.overhead_us.midpoint(overhead_us);
        let previous = record.slowness_permille;
        record.slowness_permille = match slowness_permille(run_us, cost_us) {
            Some(slowness) => previous.midpoint(slowness).min(previous * PROBE_SLOWDOWN_MAX),
            None => previous.min(smooth(previous, EQUAL_PERMILLE)),
        };
    }

    /// Records the round-trip time of a response, whether it arrived in time or late.
    pub(super) fn record_answer(
        &mut self,
        node: NodeId,
        latency_us: u64,
        run_us: u64,
        in_time: bool,
    ) {
        let Some(record) = self.records.get_mut(&node) else { return };
        let overhead_us = latency_us.saturating_sub(run_us);
        record.add_round_trip(overhead_us);
        if in_time {
            record.overhead_us = smooth(record.overhead_us, overhead_us);
            record.failures = 0;
        } else if record.failures == 1 {
            // The member was only late, and now its speed is known.
            record.excluded_until = None;
        }
    }

    /// Records that a member took `run_us` for what would have taken this node `cost_us`.
    pub(super) fn record_speed(&mut self, node: NodeId, run_us: u64, cost_us: u64, in_time: bool) {
        let Some(record) = self.records.get_mut(&node) else { return };
        let previous = record.slowness_permille;
        record.slowness_permille = match slowness_permille(run_us, cost_us) {
            // A late response has delayed a block, which must not happen again.
            Some(slowness) if !in_time => previous.max(slowness),
            Some(slowness) => smooth(previous, slowness),
            // The share was too small to measure: the next one may be a little larger.
            None => previous.min(smooth(previous, EQUAL_PERMILLE)),
        };
    }

    /// Excludes a member that was too late, refused, or could not be reached.
    pub(super) fn record_failure(&mut self, node: NodeId, now: Micros) {
        let Some(record) = self.records.get_mut(&node) else { return };
        let doublings_max = match self.patience {
            Patience::Owners => OWNER_EXCLUSION_DOUBLINGS_MAX,
            Patience::Adaptive | Patience::Measuring => EXCLUSION_DOUBLINGS_MAX,
        };
        let backoff_us = EXCLUSION_US << record.failures.min(doublings_max);
        record.failures += 1;
        record.excluded_until = Some(now.after(backoff_us));
    }

    /// Ends a member's exclusion.
    pub(super) fn readmit(&mut self, node: NodeId) {
        if let Some(record) = self.records.get_mut(&node) {
            record.excluded_until = None;
        }
    }
}

impl WorkerRecord {
    fn is_excluded(&self, now: Micros) -> bool {
        self.excluded_until.is_some_and(|until| now < until)
    }

    /// Whether the member may get work.
    const fn is_trusted(&self) -> bool {
        self.excluded_until.is_none() && self.slowness_permille <= SLOWNESS_PERMILLE_MAX
    }

    fn is_due_for_probe(&self, now: Micros) -> bool {
        !self.is_excluded(now)
            && self.units.is_empty()
            && self.contacted_at.is_none_or(|at| now.since(at) >= PROBE_INTERVAL_US)
    }

    fn add_round_trip(&mut self, overhead_us: u64) {
        if self.round_trips.len() >= SAMPLE_COUNT_MAX {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back(overhead_us);
    }

    fn timeout_us(&self, cost_us: u64) -> u64 {
        let longest = self.round_trips.iter().max().copied().unwrap_or(4 * OVERHEAD_US_DEFAULT);
        let run_us = (cost_us.saturating_mul(self.slowness_permille) / 1000).min(UNIT_RUN_US_MAX);
        // A run may take half as long again as expected.
        run_us + (longest + run_us / 2).clamp(HEDGE_US_MIN, HEDGE_US_MAX)
    }
}

/// Returns a run time relative to this node's, in permille; `None` if the run was too short to
/// measure.
fn slowness_permille(run_us: u64, cost_us: u64) -> Option<u64> {
    let slowness = run_us.saturating_mul(1000) / cost_us.max(1);
    (run_us.max(cost_us) >= SAMPLE_RUN_US_MIN)
        .then_some(slowness.clamp(EQUAL_PERMILLE / 8, EQUAL_PERMILLE * 64))
}

fn smooth(before: u64, sample: u64) -> u64 {
    (before * (SMOOTHING - 1)).saturating_add(sample) / SMOOTHING
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> WorkerTable {
        let mut workers = WorkerTable::new(Patience::Adaptive);
        assert_eq!(nodes(&mut workers), [1, 2, 3]);
        workers
    }

    fn nodes(workers: &mut WorkerTable) -> Vec<NodeId> {
        workers.available_workers(1, &[1, 2, 3]).iter().map(|worker| worker.node).collect()
    }

    #[test]
    fn worker_timeout_covers_max_round_trip_plus_estimated_execution_time() {
        let mut workers = table();
        assert_eq!(workers.timeout_us(2, 10_000), 4_000 + 15_000);
        for _ in 0..100 {
            workers.record_answer(2, 21_000, 20_000, true);
            workers.record_speed(2, 20_000, 10_000, true);
        }
        workers.record_answer(2, 23_000, 20_000, true);
        let timeout = workers.timeout_us(2, 10_000);
        assert!((32_500..=33_000).contains(&timeout), "{timeout}");
        assert_eq!(workers.timeout_us(2, u64::MAX), UNIT_RUN_US_MAX + HEDGE_US_MAX);
        assert_eq!(workers.fastest_worker([2, 3].into_iter(), 10_000).unwrap().0, 3);
    }

    #[test]
    fn late_worker_is_marked_slow_and_recovers_by_completing_small_execution_tasks() {
        let slowness = |workers: &WorkerTable| workers.records[&2].slowness_permille;
        let mut workers = table();
        workers.record_speed(2, 200_000, 10_000, false);
        assert_eq!(slowness(&workers), 20_000);
        // A share that is too small to measure lowers the slowness, a larger one measures it.
        workers.record_speed(2, 400, 20, true);
        assert!(slowness(&workers) < 18_000);
        (0..60).for_each(|_| workers.record_speed(2, 1_000, 1_000, true));
        assert!(slowness(&workers) < 1_020, "{}", slowness(&workers));
    }

    #[test]
    fn worker_that_timed_out_once_is_readmitted_when_it_responds() {
        let mut workers = table();
        for readmitted in [true, false] {
            workers.record_failure(2, Micros(0));
            assert_eq!(nodes(&mut workers), [1, 3]);
            workers.record_answer(2, 30_000, 20_000, false);
            assert_eq!(nodes(&mut workers).contains(&2), readmitted);
        }
    }

    #[test]
    fn a_failed_member_is_readmitted_by_answering_a_probe() {
        let mut workers = table();
        let due = |workers: &mut WorkerTable, at| workers.probe_targets(1, &[1, 2, 3], Micros(at));
        assert_eq!(due(&mut workers, 0), [2, 3], "nothing is known of them");
        for node in [2, 3] {
            workers.note_contact(node, Micros(0));
        }
        assert_eq!(due(&mut workers, 10), [0; 0]);
        workers.record_failure(2, Micros(10));
        workers.note_contact(3, Micros(PROBE_INTERVAL_US));
        assert_eq!(nodes(&mut workers), [1, 3]);
        assert_eq!(due(&mut workers, PROBE_INTERVAL_US), [2]);
        workers.note_contact(2, Micros(PROBE_INTERVAL_US));
        workers.record_probe(2, 3_000, 2_000, 2_000);
        assert_eq!(nodes(&mut workers), [1, 2, 3]);
        // The next failure excludes it for longer nevertheless, until it completes a real share in
        // time.
        workers.record_failure(2, Micros(PROBE_INTERVAL_US));
        let later = PROBE_INTERVAL_US + EXCLUSION_US * 5;
        assert_eq!(due(&mut workers, PROBE_INTERVAL_US + EXCLUSION_US * 2 - 1), [0; 0]);
        assert_eq!(due(&mut workers, later), [2, 3]);
    }

    #[test]
    fn one_slow_probe_does_not_exclude_a_member_but_two_do() {
        let mut workers = table();
        workers.record_probe(2, 101_000, 100_000, 2_000);
        assert_eq!(nodes(&mut workers), [1, 2, 3]);
        workers.record_probe(2, 101_000, 100_000, 2_000);
        assert_eq!(nodes(&mut workers), [1, 3]);
    }

    #[test]
    fn a_much_slower_member_gets_no_work_until_probes_show_it_fast() {
        let mut workers = table();
        workers.record_speed(2, 400_000, 20_000, false);
        assert_eq!(nodes(&mut workers), [1, 3]);
        let none = workers.fastest_worker([2].into_iter(), 10_000);
        assert_eq!(none, None, "nor what is late elsewhere");
        workers.record_probe(2, 41_000, 40_000, 2_000);
        assert_eq!(nodes(&mut workers), [1, 3]);
        workers.record_probe(2, 3_000, 2_000, 2_000);
        workers.record_probe(2, 3_000, 2_000, 2_000);
        assert_eq!(nodes(&mut workers), [1, 2, 3]);
    }
}
