//! Reports on recent blocks: stage durations, execution by member, and the gap in block production
//! at each leader change.

use super::{BlockTimeline, MonotonicTimestampMicros, TxArrival, TxLifecycleRecorder};
use crate::observe::execution_attribution::{BlockExecutionRecord, PlannedAccountPartitions};
use alloy_primitives::B256;
use blockraft_api::{
    BlockBuildReport, BlockReport, ElectionReport, PartitionMapReport, StageLatencyReport,
};
use blockraft_primitives::{
    limits::{ELECTION_HISTORY_LEN_MAX, LATENCY_SAMPLE_TX_COUNT_MAX, TX_TIMELINE_BLOCK_COUNT_MAX},
    node_number_from_raft_id,
};
use blockraft_raft::LeaderChange;
use std::{collections::VecDeque, sync::atomic::Ordering};

/// Window of recent blocks over which stage durations are reported, in microseconds.
const STAGE_REPORT_WINDOW_US: MonotonicTimestampMicros = 10_000_000;
/// Time after a status report during which the state partitions that blocks change are recorded, in
/// microseconds.
const PARTITION_RECORDING_PERIOD_US: MonotonicTimestampMicros = 10_000_000;

/// The most recent leader changes.
#[derive(Debug, Default)]
pub(super) struct LeaderChangeHistory(VecDeque<LeaderChangeRecord>);

/// A leader change, and the gap in block production around it.
#[derive(Debug)]
struct LeaderChangeRecord {
    change: LeaderChange,
    changed_at: MonotonicTimestampMicros,
    /// The number of the last block before the leader change, with the time when it became visible.
    last_block: Option<(u64, MonotonicTimestampMicros)>,
    /// The time at which the first block after the leader change became visible.
    resumed_at: Option<MonotonicTimestampMicros>,
}

impl LeaderChangeHistory {
    /// Returns whether no block has been applied since the last leader change.
    pub(super) fn is_awaiting_block(&self) -> bool {
        self.0.back().is_some_and(|election| election.resumed_at.is_none())
    }

    /// Finds the last block before and the first block after the latest leader change.
    pub(super) fn measure_block_gap(&mut self, blocks: &VecDeque<BlockTimeline>) {
        let Some(election) = self.0.back_mut().filter(|election| election.resumed_at.is_none())
        else {
            return;
        };
        let is_after = |block: &BlockTimeline| match block.term {
            Some(term) => term >= election.change.term,
            None => block.applied_at >= election.changed_at,
        };
        let count = blocks.iter().rev().take_while(|block| is_after(block)).count();
        let first = blocks.len() - count;
        election.resumed_at = blocks.get(first).map(|block| block.applied_at);
        if let Some(before) = first.checked_sub(1).and_then(|last| blocks.get(last)) {
            election.last_block = Some((before.number, before.applied_at));
        }
    }
}

impl TxLifecycleRecorder {
    /// Records a leader change.
    pub fn record_election(&self, change: LeaderChange) {
        let changed_at = self.now();
        let blocks = self.blocks.lock();
        let mut elections = self.elections.lock();
        if elections.0.len() >= ELECTION_HISTORY_LEN_MAX {
            elections.0.pop_front();
        }
        elections.0.push_back(LeaderChangeRecord {
            change,
            changed_at,
            last_block: None,
            resumed_at: None,
        });
        elections.measure_block_gap(&blocks);
    }

    /// Returns the most recent leader changes, oldest first.
    pub fn elections(&self) -> Vec<ElectionReport> {
        let report = |election: &LeaderChangeRecord| {
            let LeaderChangeRecord { change, changed_at, last_block, resumed_at } = election;
            ElectionReport {
                term: change.term,
                from: change.previous_leader.map(node_number_from_raft_id),
                to: node_number_from_raft_id(change.new_leader),
                unix_ms: self.clock.unix_micros(*changed_at) / 1000,
                silence_ms: change.leaderless_duration.as_millis() as u64,
                last_block: last_block.map(|(number, _)| number),
                block_gap_ms: last_block
                    .zip(*resumed_at)
                    .map(|((_, last), first)| first.saturating_sub(last) / 1000),
            }
        };
        self.elections.lock().0.iter().map(report).collect()
    }

    /// Returns the assignment of account partitions to members for the last block that this node
    /// planned.
    pub fn partition_map(&self) -> Option<PartitionMapReport> {
        self.partition_map.lock().as_ref().map(PlannedAccountPartitions::report)
    }

    /// Returns the retained blocks that became visible after the one with this sequence number.
    pub fn blocks_after(&self, sequence: u64) -> Vec<BlockReport> {
        self.record_partitions_until
            .store(self.now() + PARTITION_RECORDING_PERIOD_US, Ordering::Relaxed);
        let blocks = self.blocks.lock();
        let first = blocks.partition_point(|block| block.sequence <= sequence);
        // Older blocks are not consecutive, because the empty ones among them are evicted.
        let first = first.max(blocks.len().saturating_sub(TX_TIMELINE_BLOCK_COUNT_MAX));
        let report = |block: &BlockTimeline| BlockReport {
            changed_partitions: block.changed_partitions.iter().collect(),
            ..self.block_report(block)
        };
        blocks.range(first..).map(report).collect()
    }

    /// Returns the retained blocks that have transactions, newest first, with each number once.
    /// Some may have been unwound.
    pub fn transaction_blocks(&self) -> Vec<BlockReport> {
        let mut reports: Vec<BlockReport> = Vec::new();
        for block in self.blocks.lock().iter().rev().filter(|block| !block.arrivals.is_empty()) {
            if reports.last().is_none_or(|newer| block.number < newer.number) {
                reports.push(self.block_report(block));
            }
        }
        reports
    }

    fn block_report(&self, block: &BlockTimeline) -> BlockReport {
        BlockReport {
            sequence: block.sequence,
            number: block.number,
            hash: block.hash,
            timestamp: block.timestamp,
            applied_unix_ms: self.clock.unix_micros(block.applied_at) / 1000,
            transaction_count: block.arrivals.len() as u64,
            gas_used: block.gas_used,
            gas_limit: block.gas_limit,
            builder_id: block.builder_id,
            build: None,
            changed_partitions: Vec::new(),
        }
    }

    /// Returns the build reports of this node's retained blocks from `number` on.
    pub fn build_reports_from(&self, number: u64) -> Vec<(B256, BlockBuildReport)> {
        let blocks = self.blocks.lock();
        let built =
            blocks.iter().filter(|block| block.number >= number && block.build.started_at != 0);
        built.map(|block| (block.hash, build_report(block))).collect()
    }

    /// Returns the durations of the transaction and block processing stages of the last few
    /// seconds.
    pub fn stage_reports(&self) -> Vec<StageLatencyReport> {
        let since = self.now().saturating_sub(STAGE_REPORT_WINDOW_US);
        let blocks = self.blocks.lock();
        let recent = || blocks.iter().rev().take_while(move |block| block.applied_at >= since);
        let count: usize = recent().map(|block| block.arrivals.len()).sum();
        let step = count.div_ceil(LATENCY_SAMPLE_TX_COUNT_MAX).max(1);
        let transaction_stage =
            |stage, span: fn(&BlockTimeline, &TxArrival) -> Option<MonotonicTimestampMicros>| {
                let all =
                    recent().flat_map(|block| block.arrivals.iter().map(move |tx| (block, tx)));
                let sample = all.step_by(step).filter_map(|(block, arrival)| span(block, arrival));
                stage_report(stage, sample.collect(), step)
            };
        let block_stage = |stage, span: fn(&BlockTimeline) -> Option<MonotonicTimestampMicros>| {
            stage_report(stage, recent().filter_map(span).collect(), 1)
        };
        let stages = [
            transaction_stage("gateway", |_, tx| time_between(tx.received_at, tx.admitted_at)),
            transaction_stage("pool", |block, tx| time_between(tx.admitted_at, block.build.cut_at)),
            block_stage("cut", |block| time_between(block.build.started_at, block.build.cut_at)),
            block_stage("execute", |block| {
                time_between(block.build.cut_at, block.build.executed_at)
            }),
            block_stage("root", |block| {
                time_between(block.build.executed_at, block.build.root_computed_at)
            }),
            block_stage("propose", |block| {
                time_between(block.build.root_computed_at, block.build.proposed_at)
            }),
            block_stage("replicate", |block| {
                time_between(block.build.proposed_at, block.committed_at)
            }),
            block_stage("apply", |block| time_between(block.committed_at, block.applied_at)),
        ];
        stages.into_iter().flatten().collect()
    }
}

/// Returns the time between two events, or `None` if one of them was not recorded.
fn time_between(
    from: MonotonicTimestampMicros,
    to: MonotonicTimestampMicros,
) -> Option<MonotonicTimestampMicros> {
    (from != 0 && to != 0).then(|| to.saturating_sub(from))
}

fn stage_report(
    stage: &str,
    mut times: Vec<MonotonicTimestampMicros>,
    step: usize,
) -> Option<StageLatencyReport> {
    times.sort_unstable();
    let at = |percent: usize| times.get((times.len() * percent).div_ceil(100).saturating_sub(1));
    let p50_us = *at(50)?;
    let p99_us = *at(99)?;
    let count = (times.len() * step) as u64;
    Some(StageLatencyReport { stage: stage.to_owned(), count, p50_us, p99_us })
}

fn build_report(block: &BlockTimeline) -> BlockBuildReport {
    let build = &block.build;
    let duration = |from, to| time_between(from, to).unwrap_or_default();
    BlockBuildReport {
        cut_us: duration(build.started_at, build.cut_at),
        execute_us: duration(build.cut_at, build.executed_at),
        root_us: duration(build.executed_at, build.root_computed_at),
        propose_us: duration(build.root_computed_at, build.proposed_at),
        replicate_us: duration(build.proposed_at, block.committed_at),
        parts: block.execution.as_ref().map(BlockExecutionRecord::report).unwrap_or_default(),
        local_reason: block.execution.as_ref().and_then(|dispatch| dispatch.local_reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::block_timeline::tests::{apply, block};
    use blockraft_primitives::NodeId;
    use std::time::Duration;

    fn leader_change(
        term: u64,
        previous_leader: Option<NodeId>,
        new_leader: NodeId,
    ) -> LeaderChange {
        LeaderChange {
            term,
            previous_leader,
            new_leader,
            leaderless_duration: Duration::from_millis(420),
        }
    }

    #[test]
    fn failover_gap_is_measured_between_blocks_of_consecutive_leaders() {
        let timelines = TxLifecycleRecorder::new();
        let apply = |number, term| apply(&timelines, &block(number, Some(term), Vec::new()));
        timelines.record_election(leader_change(1, None, 1));
        (1..=3).for_each(|number| apply(number, 1));
        timelines.record_election(leader_change(2, Some(1), 3));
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
