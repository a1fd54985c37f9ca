//! Decides from the measured times of blocks how many members share the next one.
//!
//! The planner only predicts that sharing saves time. This module compares blocks of similar
//! traffic that were shared with all members, with half of them, and with none, and chooses the
//! fastest way. It tries the other ways only if sharing gains less than predicted, and then rarely.

use super::MeasuredBlockTime;
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{Transaction, limits::TRAFFIC_CLASS_COUNT_MAX};
use std::collections::VecDeque;

/// Number of comparable shared blocks that are measured before the prediction is questioned.
const PREDICTED_BLOCK_COUNT: u32 = 10;
/// Number of measurements that a way of sharing needs before it is compared with the others.
const SAMPLE_COUNT_MIN: usize = 3;
/// Number of latest measurements whose median counts.
const SAMPLE_COUNT_MAX: usize = 5;
/// A shared block that takes at most this part of its predicted local time gains without doubt, in
/// percent.
const CLEAR_GAIN_PERCENT: u64 = 80;
/// Sharing with fewer members may win if shared blocks take at most this part of the fastest way's
/// time, in percent.
const NARROW_LOSS_PERCENT: u64 = 130;
/// Number of blocks after which sharing with all members is tried again, and any way that may win.
const SHORT_RETRY_BLOCKS: u32 = 16;
/// Number of blocks after which any other way is tried again.
const LONG_RETRY_BLOCKS: u32 = 48;
/// Approximate number of transactions from which a block's traffic class is derived.
const CLASS_SAMPLE_TX_COUNT: usize = 64;

/// How many of the other members share a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SharingScope {
    All,
    /// The faster half, rounded up.
    Half,
    None,
}

impl SharingScope {
    /// Returns how many of `peer_count` other members get work.
    pub(crate) const fn peer_count(self, peer_count: usize) -> usize {
        match self {
            Self::All => peer_count,
            Self::Half => peer_count.div_ceil(2),
            Self::None => 0,
        }
    }
}

/// Blocks of one class are comparable: they have a similar size, and mostly call the same contract
/// or have no dominant one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrafficClass {
    /// The contract that more than half of the transactions call, if there is one.
    dominant_callee: Option<Address>,
    /// The logarithm of the number of transactions, to base 4.
    size: u32,
}

impl TrafficClass {
    pub(crate) fn of_block(transactions: &[Transaction]) -> Self {
        let step = (transactions.len() / CLASS_SAMPLE_TX_COUNT) | 1;
        let mut callees: Vec<_> = transactions.iter().step_by(step).map(|tx| tx.to()).collect();
        callees.sort_unstable();
        let dominant = callees.chunk_by(|a, b| a == b).find(|run| 2 * run.len() > callees.len());
        Self {
            dominant_callee: dominant.and_then(|run| run[0]),
            size: transactions.len().max(1).ilog(4),
        }
    }
}

/// A block whose time is being measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharingTrial {
    pub(crate) class: TrafficClass,
    pub(crate) scope: SharingScope,
    /// The predicted time to execute the block on this node alone, in nanoseconds. It is `None`
    /// unless the block was shared.
    pub(crate) local_execution_ns: Option<u64>,
}

/// The measured times of recent blocks, by traffic class and way of sharing.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharingHistory {
    /// The classes, the most recently measured last.
    classes: Vec<(TrafficClass, ClassMeasurements)>,
}

#[derive(Clone, Debug, Default)]
struct ClassMeasurements {
    shared_block_count: u32,
    /// The times of blocks that all members shared, in percent of their predicted local times.
    shared_percent: RecentSamples,
    /// The measurements of each [`SharingScope`].
    scopes: [ScopeMeasurements; 3],
}

#[derive(Clone, Debug, Default)]
struct ScopeMeasurements {
    ns_per_megagas: RecentSamples,
    /// Number of blocks of the class since the last one with this scope.
    age: u32,
}

/// The latest values of a measurement.
#[derive(Clone, Debug, Default)]
struct RecentSamples(VecDeque<u64>);

impl RecentSamples {
    fn add(&mut self, sample: u64) {
        if self.0.len() == SAMPLE_COUNT_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns the median, or `None` if there are too few samples.
    fn median(&self) -> Option<u64> {
        let mut sorted = Vec::from(self.0.clone());
        sorted.sort_unstable();
        (sorted.len() >= SAMPLE_COUNT_MIN).then(|| sorted[sorted.len() / 2])
    }
}

impl SharingHistory {
    /// Returns how the next block of a class is shared, if `peer_count` other members are
    /// available.
    pub(crate) fn choose(&self, class: TrafficClass, peer_count: usize) -> SharingScope {
        let found = self.classes.iter().find(|(known, _)| *known == class);
        found.map_or(SharingScope::All, |(_, measurements)| measurements.choose(peer_count))
    }

    /// Records the time of a block. A class is tracked from its first shared block on.
    pub(crate) fn record(&mut self, trial: SharingTrial, time: MeasuredBlockTime) {
        let position = self.classes.iter().position(|(known, _)| *known == trial.class);
        let mut measurements = match position {
            Some(position) => self.classes.remove(position).1,
            None if trial.local_execution_ns.is_some() => ClassMeasurements::default(),
            None => return,
        };
        measurements.record(trial, time);

        if self.classes.len() == TRAFFIC_CLASS_COUNT_MAX {
            self.classes.remove(0);
        }
        self.classes.push((trial.class, measurements));
    }
}

impl ClassMeasurements {
    fn choose(&self, peer_count: usize) -> SharingScope {
        let gains_clearly = self.shared_percent.median().is_none_or(|it| it <= CLEAR_GAIN_PERCENT);
        let fastest = self.fastest().map_or(SharingScope::All, |(_, scope)| scope);
        if self.shared_block_count < PREDICTED_BLOCK_COUNT
            || gains_clearly && fastest == SharingScope::All
        {
            return SharingScope::All;
        }

        let seems_to_lose = self.shared_percent.0.back().is_some_and(|percent| *percent > 100);
        let needs_trial = |scope: &SharingScope| {
            let ScopeMeasurements { ns_per_megagas, age } = &self.scopes[*scope as usize];
            let retry_age = match scope {
                SharingScope::All => SHORT_RETRY_BLOCKS,
                SharingScope::None if seems_to_lose => SHORT_RETRY_BLOCKS,
                SharingScope::Half if self.may_half_win() => SHORT_RETRY_BLOCKS,
                SharingScope::None | SharingScope::Half => LONG_RETRY_BLOCKS,
            };
            let is_distinct = *scope != SharingScope::Half || peer_count > 1;
            is_distinct && (ns_per_megagas.median().is_none() || *age >= retry_age)
        };
        let scopes = [SharingScope::All, SharingScope::None, SharingScope::Half];
        scopes.into_iter().find(needs_trial).unwrap_or(fastest)
    }

    /// Returns whether local execution is the fastest way, but not by much: the latest block that
    /// all members shared, or half of them, came close to it.
    fn may_half_win(&self) -> bool {
        let Some((local, SharingScope::None)) = self.fastest() else { return false };
        let limit = local.saturating_mul(NARROW_LOSS_PERCENT) / 100;
        let latest = |scope: SharingScope| self.scopes[scope as usize].ns_per_megagas.0.back();
        [SharingScope::All, SharingScope::Half]
            .into_iter()
            .filter_map(latest)
            .any(|it| *it <= limit)
    }

    /// Returns the lowest median time, with its scope.
    fn fastest(&self) -> Option<(u64, SharingScope)> {
        let scopes = [SharingScope::All, SharingScope::Half, SharingScope::None];
        let time_of = |scope| Some((self.scopes[scope as usize].ns_per_megagas.median()?, scope));
        scopes.into_iter().filter_map(time_of).min_by_key(|(time, _)| *time)
    }

    fn record(&mut self, trial: SharingTrial, time: MeasuredBlockTime) {
        if let (SharingScope::All, Some(execution_ns)) = (trial.scope, trial.local_execution_ns) {
            self.shared_block_count = self.shared_block_count.saturating_add(1);
            let local_ns = execution_ns.saturating_add(time.other_work_ns);
            self.shared_percent.add(time.elapsed_ns.saturating_mul(100) / local_ns.max(1));
        }

        let sample = time.elapsed_ns.saturating_mul(1_000_000) / time.gas_used.max(1);
        let beats_fastest = self.fastest().is_some_and(|(fastest, _)| sample < fastest);
        for scope in &mut self.scopes {
            scope.age = scope.age.saturating_add(1);
        }

        // A retry that wins outdates the earlier measurements, so the next blocks repeat it.
        let measurements = &mut self.scopes[trial.scope as usize];
        if beats_fastest && measurements.age > SHORT_RETRY_BLOCKS {
            measurements.ns_per_megagas = RecentSamples::default();
        }
        measurements.ns_per_megagas.add(sample);
        measurements.age = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution_plan::tests::{CONTRACT, call};

    const CLASS: TrafficClass = TrafficClass { dominant_callee: None, size: 4 };
    const SCOPES: [SharingScope; 3] = [SharingScope::All, SharingScope::Half, SharingScope::None];

    /// Runs blocks that take `times_ms` with each scope, give or take 5 %, and returns the scopes.
    fn run(history: &mut SharingHistory, times_ms: [u64; 3], count: u64) -> Vec<SharingScope> {
        let run_block = |number: u64| {
            let scope = history.choose(CLASS, 4);
            let is_shared = scope != SharingScope::None;
            let local_execution_ns = is_shared.then_some(times_ms[2] * 1_000_000);
            let elapsed_ns = times_ms[scope as usize] * 10_000 * (95 + number * 7 % 11);
            let time = MeasuredBlockTime { elapsed_ns, other_work_ns: 0, gas_used: 30_000_000 };
            history.record(SharingTrial { class: CLASS, scope, local_execution_ns }, time);
            scope
        };
        (0..count).map(run_block).collect()
    }

    /// Returns the times of all ways of sharing, and the fastest way.
    fn situations() -> [([u64; 3], SharingScope); 5] {
        [
            ([50, 70, 100], SharingScope::All),
            ([85, 110, 100], SharingScope::All),
            ([120, 80, 100], SharingScope::Half),
            ([130, 120, 100], SharingScope::None),
            ([200, 150, 100], SharingScope::None),
        ]
    }

    #[test]
    fn fastest_way_of_sharing_is_chosen_and_trials_cost_little() {
        for (times_ms, fastest) in situations() {
            let mut history = SharingHistory::default();
            assert_eq!(run(&mut history, times_ms, 10), [SharingScope::All; 10], "{times_ms:?}");
            run(&mut history, times_ms, 6);

            let scopes = run(&mut history, times_ms, 200);
            let total_ms: u64 = scopes.iter().map(|scope| times_ms[*scope as usize]).sum();
            assert!(total_ms <= 200 * times_ms[fastest as usize] * 107 / 100, "{times_ms:?}");
        }
    }

    #[test]
    fn sharing_that_gains_clearly_is_never_interrupted() {
        assert_eq!(run(&mut SharingHistory::default(), [50, 70, 100], 200), [SCOPES[0]; 200]);
    }

    #[test]
    fn fastest_way_is_found_within_twenty_blocks_of_a_change() {
        let gain = [50, 70, 100];
        let loss = [150, 130, 100];
        let cheaper = ([90, 110, 100], [45, 40, 30], SCOPES[2]);
        let mut changes = vec![(gain, loss, SCOPES[2]), (loss, gain, SCOPES[0]), cheaper];
        for (before, _) in situations() {
            changes.extend(situations().map(|(after, fastest)| (before, after, fastest)));
        }

        for (before, after, expected) in changes {
            for count in 20..70 {
                let mut history = SharingHistory::default();
                run(&mut history, before, count);
                run(&mut history, after, 20);
                let later = run(&mut history, after, 20);
                let right = later.iter().filter(|scope| **scope == expected).count();
                assert!(right >= 16, "{before:?} for {count} blocks, {after:?}: {later:?}");
            }
        }
    }

    #[test]
    fn other_traffic_follows_the_prediction_and_the_history_is_bounded() {
        let mut history = SharingHistory::default();
        run(&mut history, [150, 130, 100], 20);
        assert_eq!(history.choose(CLASS, 4), SharingScope::None);
        let class = TrafficClass::of_block(&vec![call(1, &[]); 300]);
        assert_eq!(class, TrafficClass { dominant_callee: Some(CONTRACT), size: 4 });
        assert_eq!(history.choose(class, 4), SharingScope::All);

        for size in 0..2 * TRAFFIC_CLASS_COUNT_MAX as u32 {
            let class = TrafficClass { size, ..class };
            let trial = SharingTrial { class, scope: SCOPES[0], local_execution_ns: Some(1) };
            let time = MeasuredBlockTime { elapsed_ns: u64::MAX, other_work_ns: 0, gas_used: 0 };
            history.record(trial, time);
        }
        assert_eq!(history.classes.len(), TRAFFIC_CLASS_COUNT_MAX);
    }
}
