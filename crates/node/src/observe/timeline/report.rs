//! Reports on recent blocks: stage durations, execution by member, and the gap in block production
//! at each leader change.

use super::{Arrival, BlockTimes, Micros, Timelines};
use crate::observe::dispatch::{Dispatch, PlannedMap};
use alloy_primitives::B256;
use blockraft_api::{BlockReport, BuildReport, ElectionReport, PartitionMapReport, StageReport};
use blockraft_primitives::{
    limits::{ELECTION_COUNT_MAX, REPORT_SAMPLE_COUNT_MAX, TIMELINE_BLOCK_COUNT_MAX},
    node_number,
};
use blockraft_raft::LeaderChange;
use std::{collections::VecDeque, sync::atomic::Ordering};

/// Window of recent blocks over which stage durations are reported, in microseconds.
const STAGE_WINDOW_US: Micros = 10_000_000;
/// Time after a report during which changed partitions are recorded, in microseconds.
const WATCH_US: Micros = 10_000_000;

/// The most recent leader changes.
#[derive(Debug, Default)]
pub(super) struct Elections(VecDeque<Election>);

/// A leader change, and the gap in block production around it.
#[derive(Debug)]
struct Election {
    change: LeaderChange,
    at: Micros,
    /// The number of the last block before the leader change, with the time when it became visible.
    last_block: Option<(u64, Micros)>,
    /// The time at which the first block after the leader change became visible.
    resumed: Option<Micros>,
}

impl Elections {
    /// Returns whether no block has been applied since the last leader change.
    pub(super) fn is_awaiting_block(&self) -> bool {
        self.0.back().is_some_and(|election| election.resumed.is_none())
    }

    /// Finds the last block before and the first block after the latest leader change.
    pub(super) fn find_gap(&mut self, blocks: &VecDeque<BlockTimes>) {
        let Some(election) = self.0.back_mut().filter(|election| election.resumed.is_none()) else {
            return;
        };
        let is_after = |block: &BlockTimes| match block.term {
            Some(term) => term >= election.change.term,
            None => block.applied >= election.at,
        };
        let count = blocks.iter().rev().take_while(|block| is_after(block)).count();
        let first = blocks.len() - count;
        election.resumed = blocks.get(first).map(|block| block.applied);
        if let Some(before) = first.checked_sub(1).and_then(|last| blocks.get(last)) {
            election.last_block = Some((before.number, before.applied));
        }
    }
}

impl Timelines {
    /// Records a leader change.
    pub(crate) fn record_election(&self, change: LeaderChange) {
        let at = self.now();
        let blocks = self.blocks.lock();
        let mut elections = self.elections.lock();
        if elections.0.len() >= ELECTION_COUNT_MAX {
            elections.0.pop_front();
        }
        elections.0.push_back(Election { change, at, last_block: None, resumed: None });
        elections.find_gap(&blocks);
    }

    /// Returns the most recent leader changes, oldest first.
    pub(crate) fn elections(&self) -> Vec<ElectionReport> {
        let report = |election: &Election| {
            let Election { change, at, last_block, resumed } = election;
            ElectionReport {
                term: change.term,
                from: change.from.map(node_number),
                to: node_number(change.to),
                unix_ms: self.clock.unix_micros(*at) / 1000,
                silence_ms: change.silence.as_millis() as u64,
                last_block: last_block.map(|(number, _)| number),
                block_gap_ms: last_block
                    .zip(*resumed)
                    .map(|((_, last), first)| first.saturating_sub(last) / 1000),
            }
        };
        self.elections.lock().0.iter().map(report).collect()
    }

    /// Returns the partition map of the last block that this node planned.
    pub(crate) fn partition_map(&self) -> Option<PartitionMapReport> {
        self.partition_map.lock().as_ref().map(PlannedMap::report)
    }

    /// Returns the retained blocks that became visible after the one with this sequence number.
    pub(crate) fn blocks_after(&self, sequence: u64) -> Vec<BlockReport> {
        self.watched_until.store(self.now() + WATCH_US, Ordering::Relaxed);
        let blocks = self.blocks.lock();
        let first = blocks.partition_point(|block| block.sequence <= sequence);
        // Older blocks are not consecutive, because the empty ones among them are evicted.
        let first = first.max(blocks.len().saturating_sub(TIMELINE_BLOCK_COUNT_MAX));
        let report = |block: &BlockTimes| BlockReport {
            changed_partitions: block.changed.iter().collect(),
            ..self.block_report(block)
        };
        blocks.range(first..).map(report).collect()
    }

    /// Returns the retained blocks that have transactions, newest first, with each number once.
    /// Some may have been unwound.
    pub(crate) fn transaction_blocks(&self) -> Vec<BlockReport> {
        let mut reports: Vec<BlockReport> = Vec::new();
        for block in self.blocks.lock().iter().rev().filter(|block| !block.arrivals.is_empty()) {
            if reports.last().is_none_or(|newer| block.number < newer.number) {
                reports.push(self.block_report(block));
            }
        }
        reports
    }

    fn block_report(&self, block: &BlockTimes) -> BlockReport {
        BlockReport {
            sequence: block.sequence,
            number: block.number,
            hash: block.hash,
            timestamp: block.timestamp,
            applied_unix_ms: self.clock.unix_micros(block.applied) / 1000,
            transaction_count: block.arrivals.len() as u64,
            gas_used: block.gas_used,
            gas_limit: block.gas_limit,
            builder_id: block.builder,
            build: None,
            changed_partitions: Vec::new(),
        }
    }

    /// Returns the build reports of this node's retained blocks from `number` on.
    pub(crate) fn builds_from(&self, number: u64) -> Vec<(B256, BuildReport)> {
        let blocks = self.blocks.lock();
        let built = blocks.iter().filter(|block| block.number >= number && block.build.begun != 0);
        built.map(|block| (block.hash, build_report(block))).collect()
    }

    /// Returns the stage durations of the last few seconds.
    pub(crate) fn stages(&self) -> Vec<StageReport> {
        let since = self.now().saturating_sub(STAGE_WINDOW_US);
        let blocks = self.blocks.lock();
        let recent = || blocks.iter().rev().take_while(move |block| block.applied >= since);
        let count: usize = recent().map(|block| block.arrivals.len()).sum();
        let step = count.div_ceil(REPORT_SAMPLE_COUNT_MAX).max(1);
        let transaction_stage = |stage, span: fn(&BlockTimes, &Arrival) -> Option<Micros>| {
            let all = recent().flat_map(|block| block.arrivals.iter().map(move |tx| (block, tx)));
            let sample = all.step_by(step).filter_map(|(block, arrival)| span(block, arrival));
            stage_report(stage, sample.collect(), step)
        };
        let block_stage = |stage, span: fn(&BlockTimes) -> Option<Micros>| {
            stage_report(stage, recent().filter_map(span).collect(), 1)
        };
        let stages = [
            transaction_stage("gateway", |_, tx| between(tx.received, tx.admitted)),
            transaction_stage("pool", |block, tx| between(tx.admitted, block.build.cut)),
            block_stage("cut", |block| between(block.build.begun, block.build.cut)),
            block_stage("execute", |block| between(block.build.cut, block.build.executed)),
            block_stage("root", |block| between(block.build.executed, block.build.rooted)),
            block_stage("propose", |block| between(block.build.rooted, block.build.proposed)),
            block_stage("replicate", |block| between(block.build.proposed, block.committed)),
            block_stage("apply", |block| between(block.committed, block.applied)),
        ];
        stages.into_iter().flatten().collect()
    }
}

/// Returns the time between two events, or `None` if one of them was not recorded.
fn between(from: Micros, to: Micros) -> Option<Micros> {
    (from != 0 && to != 0).then(|| to.saturating_sub(from))
}

fn stage_report(stage: &str, mut times: Vec<Micros>, step: usize) -> Option<StageReport> {
    times.sort_unstable();
    let at = |percent: usize| times.get((times.len() * percent).div_ceil(100).saturating_sub(1));
    let p50_us = *at(50)?;
    let p99_us = *at(99)?;
    let count = (times.len() * step) as u64;
    Some(StageReport { stage: stage.to_owned(), count, p50_us, p99_us })
}

fn build_report(block: &BlockTimes) -> BuildReport {
    let build = &block.build;
    let duration = |from, to| between(from, to).unwrap_or_default();
    BuildReport {
        cut_us: duration(build.begun, build.cut),
        execute_us: duration(build.cut, build.executed),
        root_us: duration(build.executed, build.rooted),
        propose_us: duration(build.rooted, build.proposed),
        replicate_us: duration(build.proposed, block.committed),
        parts: block.dispatch.as_ref().map(Dispatch::report).unwrap_or_default(),
        local_reason: block.dispatch.as_ref().and_then(|dispatch| dispatch.local_reason),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{apply, block},
        *,
    };
    use blockraft_primitives::NodeId;
    use std::time::Duration;

    fn change(term: u64, from: Option<NodeId>, to: NodeId) -> LeaderChange {
        LeaderChange { term, from, to, silence: Duration::from_millis(420) }
    }

    #[test]
    fn failover_gap_is_measured_between_blocks_of_consecutive_leaders() {
        let timelines = Timelines::new();
        let apply = |number, term| apply(&timelines, &block(number, Some(term), Vec::new()));
        timelines.record_election(change(1, None, 1));
        (1..=3).for_each(|number| apply(number, 1));
        timelines.record_election(change(2, Some(1), 3));
        // The old leader's last block may be applied late.
        apply(4, 1);
        let elections = timelines.elections();
        assert_eq!((elections[1].last_block, elections[1].block_gap_ms), (Some(4), None));
        apply(5, 2);
        apply(6, 2);
        let elections = timelines.elections();
        // No block precedes the first election.
        assert_eq!((elections[0].last_block, elections[0].block_gap_ms), (None, None));
        assert_eq!((elections[1].last_block, elections[1].block_gap_ms.is_some()), (Some(4), true));
        let expected = ElectionReport {
            term: 2,
            from: Some(1),
            to: 3,
            silence_ms: 420,
            ..elections[1].clone()
        };
        assert_eq!(elections[1], expected);
        let seen: Vec<_> = timelines.blocks_after(4).iter().map(|block| block.number).collect();
        assert_eq!(seen, [5, 6]);
    }

    #[test]
    fn percentiles_are_computed_from_observed_samples() {
        let report = stage_report("cut", (1..=200).rev().collect(), 3).unwrap();
        assert_eq!((report.count, report.p50_us, report.p99_us), (600, 100, 198));
        assert_eq!(stage_report("cut", vec![7], 1).unwrap().p99_us, 7);
        assert_eq!(stage_report("cut", Vec::new(), 1), None);
    }
}
