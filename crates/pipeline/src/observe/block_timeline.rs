//! Records when recent blocks and their transactions passed each pipeline stage on this node.
//!
//! Nothing here is replicated: the gateway records when a transaction arrived, the leader how a
//! block was built, and every node when it applied each entry. Clocks of different machines are
//! never mixed.

mod report;

use crate::{
    clock::MicrosecondClock,
    observe::execution_attribution::{BlockExecutionRecord, PlannedAccountPartitions},
};
use alloy_primitives::{B256, map::B256Map};
use blockraft_api::{TxLocalExecutionReason, TxStageTimes, TxTimeline};
use blockraft_primitives::{
    AccountPartitionSet, NodeId, SealedBlock, StateDiff, Transaction,
    limits::{IN_FLIGHT_BLOCK_COUNT_MAX, TX_TIMELINE_BLOCK_COUNT_MAX, TX_TIMELINE_TX_COUNT_MAX},
    node_number_from_raft_id,
};
use blockraft_replica::BlockProposer;
use blockraft_scheduler::AccountPartitionId;
use parking_lot::Mutex;
use report::LeaderChangeHistory;
use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
};

/// Microseconds on this process's clock; zero if not measured.
pub(crate) type MonotonicTimestampMicros = u64;

/// The times at which a locally built block passed each build stage.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockBuildTimes {
    pub(crate) started_at: MonotonicTimestampMicros,
    /// The time at which the candidate transactions were taken from the pool.
    pub(crate) cut_at: MonotonicTimestampMicros,
    pub(crate) executed_at: MonotonicTimestampMicros,
    /// The time at which the state root was computed.
    pub(crate) root_computed_at: MonotonicTimestampMicros,
    /// The time at which the log entry was encoded.
    pub(crate) encoded_at: MonotonicTimestampMicros,
    /// The time at which the block was proposed to Raft.
    pub(crate) proposed_at: MonotonicTimestampMicros,
}

/// A committed block that is about to be applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockCommitRecord {
    committed_at: MonotonicTimestampMicros,
    log_index: u64,
    /// The state partitions that the block changes; empty unless status reports are being
    /// requested.
    changed_partitions: AccountPartitionSet,
}

/// The times at which recent blocks and transactions passed each stage.
#[derive(Debug)]
pub struct TxLifecycleRecorder {
    clock: MicrosecondClock,
    arrivals: Mutex<PendingTxArrivals>,
    /// Blocks of this node that are proposed and not applied.
    proposed_blocks: Mutex<VecDeque<(B256, BlockBuildTimes)>>,
    /// The execution records of blocks that are not applied yet, by the parent's hash.
    execution_records: Mutex<VecDeque<(B256, BlockExecutionRecord)>>,
    /// The assignment of account partitions to members for the last block that this node planned.
    partition_map: Mutex<Option<PlannedAccountPartitions>>,
    /// The time until which the state partitions that blocks change are recorded; each status
    /// report extends it.
    record_partitions_until: AtomicU64,
    blocks: Mutex<VecDeque<BlockTimeline>>,
    elections: Mutex<LeaderChangeHistory>,
}

/// Arrival times of transactions not yet in a block. They are held in two maps that rotate, so that
/// transactions which are never included expire.
#[derive(Debug, Default)]
struct PendingTxArrivals {
    current: B256Map<TxArrival>,
    previous: B256Map<TxArrival>,
}

/// When and how a transaction reached this node's gateway and pool.
#[derive(Clone, Copy, Debug, Default)]
struct TxArrival {
    received_at: MonotonicTimestampMicros,
    admitted_at: MonotonicTimestampMicros,
    /// Raft id of the member that recovered the sender for this node's gateway; valid if
    /// `received_at` is set.
    recovered_by: NodeId,
    /// Index of the `Admit` entry; valid if `admitted_at` is set.
    log_index: u64,
    /// Whether this node proposed the log entry that admitted the transaction.
    is_admitted_here: bool,
}

/// The recorded stage times of an applied block and its transactions.
#[derive(Debug)]
struct BlockTimeline {
    /// The block's position among those applied since the node started, counted from 1.
    sequence: u64,
    number: u64,
    hash: B256,
    timestamp: u64,
    gas_used: u64,
    gas_limit: u64,
    /// The node number of the member that built the block.
    builder_id: Option<NodeId>,
    /// The Raft term in which the block was built.
    term: Option<u64>,
    /// Which members executed the transactions; `None` unless this node executed the block.
    execution: Option<BlockExecutionRecord>,
    build: BlockBuildTimes,
    committed_at: MonotonicTimestampMicros,
    log_index: u64,
    changed_partitions: AccountPartitionSet,
    applied_at: MonotonicTimestampMicros,
    /// The arrival of each transaction, in block order.
    arrivals: Vec<TxArrival>,
}

impl PendingTxArrivals {
    fn update(&mut self, hash: &B256, note: impl FnOnce(&mut TxArrival)) {
        if let Some(known) = self.current.get_mut(hash) {
            return note(known);
        }
        if self.current.len() >= TX_TIMELINE_TX_COUNT_MAX / 2 {
            self.previous = std::mem::take(&mut self.current);
        }
        let mut arrival = self.previous.remove(hash).unwrap_or_default();
        note(&mut arrival);
        self.current.insert(*hash, arrival);
    }

    /// Removes and returns the arrival record of a transaction that a block has included, which
    /// keeps the maps as small as the pool.
    fn take(&mut self, hash: &B256) -> TxArrival {
        self.current.remove(hash).or_else(|| self.previous.remove(hash)).unwrap_or_default()
    }
}

impl TxLifecycleRecorder {
    pub(crate) fn new() -> Self {
        Self {
            clock: MicrosecondClock::start(),
            arrivals: Mutex::default(),
            proposed_blocks: Mutex::default(),
            execution_records: Mutex::default(),
            partition_map: Mutex::default(),
            record_partitions_until: AtomicU64::new(0),
            blocks: Mutex::default(),
            elections: Mutex::default(),
        }
    }

    pub(crate) fn now(&self) -> MonotonicTimestampMicros {
        self.clock.now()
    }

    /// Records that this node's gateway received transactions, and which member recovered their
    /// senders.
    pub(crate) fn record_arrival(
        &self,
        transactions: &[Transaction],
        at: MonotonicTimestampMicros,
        recovered_by: NodeId,
    ) {
        let mut arrivals = self.arrivals.lock();
        for tx in transactions {
            // If a transaction is submitted again, its first arrival counts.
            arrivals.update(tx.tx_hash(), |arrival| {
                if arrival.received_at == 0 {
                    arrival.received_at = at;
                    arrival.recovered_by = recovered_by;
                }
            });
        }
    }

    /// Records that transactions entered the pool with the entry at `log_index`, which this node
    /// may have proposed.
    pub(crate) fn record_admission<'a>(
        &self,
        transactions: impl Iterator<Item = &'a Transaction>,
        log_index: u64,
        is_admitted_here: bool,
    ) {
        let admitted_at = self.now();
        let mut arrivals = self.arrivals.lock();
        for tx in transactions {
            arrivals.update(tx.tx_hash(), |arrival| {
                *arrival = TxArrival { admitted_at, log_index, is_admitted_here, ..*arrival };
            });
        }
    }

    /// Records that this node has proposed a block.
    pub(crate) fn record_proposal(&self, hash: B256, stages: BlockBuildTimes) {
        let mut proposed = self.proposed_blocks.lock();
        if proposed.len() >= TX_TIMELINE_BLOCK_COUNT_MAX {
            proposed.pop_front();
        }
        proposed.push_back((hash, BlockBuildTimes { proposed_at: self.now(), ..stages }));
    }

    /// Returns the number of blocks that this node has proposed and not applied yet.
    pub fn proposed_count(&self) -> usize {
        self.proposed_blocks.lock().len()
    }

    /// Records the execution of a block on this parent.
    pub(crate) fn record_execution(&self, parent: B256, dispatch: BlockExecutionRecord) {
        if dispatch.partition_map.is_some()
            || dispatch.local_reason == Some(TxLocalExecutionReason::Alone)
        {
            self.partition_map.lock().clone_from(&dispatch.partition_map);
        }
        let mut dispatches = self.execution_records.lock();
        if dispatches.len() > IN_FLIGHT_BLOCK_COUNT_MAX {
            dispatches.pop_front();
        }
        dispatches.push_back((parent, dispatch));
    }

    /// Notes that this node has learnt of the Raft commit of a block with these changes.
    pub(crate) fn record_commit(&self, log_index: u64, diff: &StateDiff) -> BlockCommitRecord {
        let committed_at = self.now();
        // Hashing the addresses delays the block, so it is done only while reports are being
        // requested.
        let is_watched = committed_at < self.record_partitions_until.load(Ordering::Relaxed);
        let accounts = if is_watched { &diff.accounts[..] } else { &[] };
        let changed_partitions = accounts
            .iter()
            .map(|account| AccountPartitionId::of_address(account.address).0)
            .collect();
        BlockCommitRecord { committed_at, log_index, changed_partitions }
    }

    /// Records that a block has been applied, and so has become visible to clients.
    pub(crate) fn record_applied(&self, block: &SealedBlock, commit: BlockCommitRecord) {
        let BlockCommitRecord { committed_at, log_index, changed_partitions } = commit;
        let applied_at = self.now();
        let hash = block.hash();
        let build = {
            let mut proposed = self.proposed_blocks.lock();
            let at = proposed.iter().position(|(key, _)| *key == hash);
            // Earlier proposals were never applied.
            at.and_then(|at| proposed.drain(..=at).next_back()).map(|(_, stages)| stages)
        };
        if let Some(build) = build {
            record_stage_metrics(&build, committed_at);
        }
        let mut arrivals: Vec<_> = {
            let mut known = self.arrivals.lock();
            block.transactions.iter().map(|tx| known.take(tx.tx_hash())).collect()
        };
        // An instant block is cut before its transactions are in the log. Its builder had accepted
        // them when it began the block.
        if let Some(build) = build {
            let instant = arrivals.iter_mut().filter(|arrival| arrival.admitted_at > build.cut_at);
            instant.for_each(|arrival| {
                arrival.admitted_at = build.started_at.max(arrival.received_at)
            });
        }
        let origin = BlockProposer::from_header(&block.header);
        // This node may have executed another block on the same parent.
        let execution = self.take_execution_record(block.header.parent_hash).filter(|execution| {
            (build.is_some() || origin.is_none())
                && execution.included_candidates.len() == block.transactions.len()
        });
        if let Some(execution) = &execution {
            execution.record_outcome_metrics();
        }
        let build = build.unwrap_or_default();
        let mut blocks = self.blocks.lock();
        let sequence = blocks.back().map_or(0, |block| block.sequence) + 1;
        blocks.push_back(BlockTimeline {
            sequence,
            number: block.header.number,
            hash,
            timestamp: block.header.timestamp,
            gas_used: block.header.gas_used,
            gas_limit: block.header.gas_limit,
            builder_id: origin.map(|origin| origin.member_number),
            term: origin.map(|origin| origin.term),
            execution,
            build,
            committed_at,
            log_index,
            changed_partitions,
            applied_at,
            arrivals,
        });
        let mut elections = self.elections.lock();
        if elections.is_awaiting_block() {
            elections.measure_block_gap(&blocks);
        }
        drop(elections);
        evict_old_blocks(&mut blocks);
    }

    fn take_execution_record(&self, parent: B256) -> Option<BlockExecutionRecord> {
        let mut dispatches = self.execution_records.lock();
        let at = dispatches.iter().rposition(|(key, _)| *key == parent)?;
        dispatches.drain(..=at).next_back().map(|(_, dispatch)| dispatch)
    }

    /// Returns what the node with the number `node_id` recorded of the transaction at `index` of a
    /// block. The caller adds the fields that come from the store.
    pub(crate) fn transaction_timeline(
        &self,
        block: &B256,
        index: usize,
        partition: AccountPartitionId,
        node_id: u64,
    ) -> Option<TxTimeline> {
        let blocks = self.blocks.lock();
        let times = blocks.iter().rev().find(|times| times.hash == *block)?;
        let arrival = times.arrivals.get(index)?;
        let BlockBuildTimes {
            started_at, cut_at, executed_at, root_computed_at, proposed_at, ..
        } = times.build;
        let all = [
            arrival.received_at,
            arrival.admitted_at,
            started_at,
            cut_at,
            executed_at,
            root_computed_at,
            proposed_at,
            times.committed_at,
            times.applied_at,
        ];
        let start = all.into_iter().filter(|at| *at != 0).min()?;
        let after = |at: MonotonicTimestampMicros| (at != 0).then(|| at - start);
        let stages = TxStageTimes {
            received: after(arrival.received_at),
            admitted: after(arrival.admitted_at),
            begun: after(started_at),
            in_block: after(cut_at),
            executed: after(executed_at),
            rooted: after(root_computed_at),
            proposed: after(proposed_at),
            committed: after(times.committed_at),
            applied: after(times.applied_at),
        };
        let dispatch = times.execution.as_ref();
        let (executor, local_reason) = dispatch.and_then(|it| it.executor_of(index)).unzip();
        let group = dispatch.and_then(|it| it.group_of(index));
        let (block_remote_count, block_kept_count) =
            dispatch.and_then(BlockExecutionRecord::remote_counts).unzip();
        Some(TxTimeline {
            block_number: times.number,
            block_hash: times.hash,
            transaction_index: index as u64,
            node_id,
            builder_id: times.builder_id,
            executor_id: executor.map(node_number_from_raft_id),
            local_reason: local_reason.flatten(),
            partition: Some(partition.0),
            group_size: group.map(|group| group.tx_count.into()),
            anchor_partition: group.and_then(|group| group.anchor_partition).map(|anchor| anchor.0),
            block_remote_count,
            block_kept_count,
            recovered_by: stages.received.map(|_| node_number_from_raft_id(arrival.recovered_by)),
            admitted_by: arrival.is_admitted_here.then_some(node_id),
            admit_log_index: stages.admitted.map(|_| arrival.log_index),
            block_log_index: Some(times.log_index),
            start_unix_micros: self.clock.unix_micros(start),
            stages,
            ..TxTimeline::default()
        })
    }
}

/// Enforces the limits on retained block timelines after a block was added. Empty blocks are
/// retained only while reports show them, and displace no others.
fn evict_old_blocks(blocks: &mut VecDeque<BlockTimeline>) {
    if let Some(unreported) = blocks.len().checked_sub(TX_TIMELINE_BLOCK_COUNT_MAX + 1)
        && blocks[unreported].arrivals.is_empty()
    {
        blocks.remove(unreported);
    }
    let sizes = blocks.iter().map(|block| block.arrivals.len()).filter(|size| *size > 0);
    let mut block_count = sizes.clone().count();
    let mut tx_count = sizes.sum::<usize>();
    while block_count > TX_TIMELINE_BLOCK_COUNT_MAX || tx_count > TX_TIMELINE_TX_COUNT_MAX {
        let size = blocks.pop_front().map_or(0, |block| block.arrivals.len());
        block_count -= usize::from(size > 0);
        tx_count -= size;
    }
}

/// Records the duration of each stage of a block that this node built.
fn record_stage_metrics(build: &BlockBuildTimes, committed: MonotonicTimestampMicros) {
    let stages = [
        ("cut", build.started_at, build.cut_at),
        ("execute", build.cut_at, build.executed_at),
        ("root", build.executed_at, build.root_computed_at),
        ("encode", build.root_computed_at, build.encoded_at),
        ("propose", build.encoded_at, build.proposed_at),
        ("replicate", build.proposed_at, committed),
    ];
    for (stage, from, to) in stages {
        let seconds = to.saturating_sub(from) as f64 / 1e6;
        metrics::histogram!("blockraft_pipeline_stage_duration_seconds", "stage" => stage)
            .record(seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{Signed, TxEnvelope, TxLegacy, transaction::Recovered};
    use alloy_primitives::{Address, Signature};
    use std::sync::Arc;

    fn transaction(nonce: u64) -> Transaction {
        let tx = TxLegacy { nonce, ..TxLegacy::default() };
        let signed = Signed::new_unhashed(tx, Signature::test_signature());
        Arc::new(Recovered::new_unchecked(TxEnvelope::Legacy(signed), Address::ZERO))
    }

    /// Returns a block built by a member in `term`, or by a consensus client if that is `None`.
    pub(super) fn block(
        number: u64,
        term: Option<u64>,
        transactions: Vec<Transaction>,
    ) -> SealedBlock {
        let extra_data = term.map_or_else(Default::default, |term| {
            BlockProposer { term, member_number: 1 }.to_extra_data()
        });
        let header = alloy_consensus::Header { number, extra_data, ..Default::default() };
        SealedBlock {
            header: alloy_consensus::Sealable::seal_slow(header),
            transactions,
            receipts: Vec::new(),
            ommers: Vec::new(),
            withdrawals: None,
        }
    }

    /// Applies a block that changes no state, as log entry 43.
    pub(super) fn apply(timelines: &TxLifecycleRecorder, block: &SealedBlock) {
        timelines.record_applied(block, timelines.record_commit(43, &StateDiff::default()));
    }

    fn find(timelines: &TxLifecycleRecorder, block: &B256, index: usize) -> Option<TxTimeline> {
        timelines.transaction_timeline(block, index, AccountPartitionId(0), 1)
    }

    #[test]
    fn transaction_report_omits_execution_details_of_a_block_replaced_after_a_leader_change() {
        let timelines = TxLifecycleRecorder::new();
        let dispatch = BlockExecutionRecord::local(1, TxLocalExecutionReason::Light);
        timelines.record_execution(
            B256::ZERO,
            BlockExecutionRecord { included_candidates: vec![0], ..dispatch },
        );
        let successors = block(1, Some(2), vec![transaction(0)]);
        apply(&timelines, &successors);
        let timeline = find(&timelines, &successors.hash(), 0).unwrap();
        assert_eq!((timeline.executor_id, timeline.local_reason), (None, None));
    }

    #[test]
    fn transaction_latency_trace_lists_locally_observed_stages_in_order() {
        let timelines = TxLifecycleRecorder::new();
        let own = block(1, Some(1), vec![transaction(0)]);
        let foreign = block(2, None, vec![transaction(1)]);
        timelines.record_arrival(&own.transactions, timelines.now(), 3);
        timelines.record_admission(own.transactions.iter(), 41, true);
        let now = || timelines.now();
        let stages = BlockBuildTimes {
            started_at: now(),
            cut_at: now(),
            executed_at: now(),
            root_computed_at: now(),
            encoded_at: now(),
            proposed_at: 0,
        };
        // A proposal that was never applied is forgotten.
        timelines.record_proposal(B256::repeat_byte(1), stages);
        timelines.record_proposal(own.hash(), stages);
        apply(&timelines, &own);
        apply(&timelines, &foreign);

        let timeline = find(&timelines, &own.hash(), 0).unwrap();
        let members = (timeline.recovered_by, timeline.admitted_by);
        assert_eq!(members, (Some(3), Some(1)));
        assert_eq!((timeline.admit_log_index, timeline.block_log_index), (Some(41), Some(43)));
        let found = timeline.stages;
        let seen = [
            found.received,
            found.admitted,
            found.begun,
            found.in_block,
            found.executed,
            found.rooted,
            found.proposed,
            found.committed,
            found.applied,
        ];
        assert_eq!(found.received, Some(0));
        assert!(seen.iter().all(Option::is_some) && seen.is_sorted(), "{found:?}");
        assert!(timelines.proposed_blocks.lock().is_empty());

        let found = find(&timelines, &foreign.hash(), 0).unwrap().stages;
        let applied = found.applied;
        assert_eq!(found, TxStageTimes { committed: Some(0), applied, ..TxStageTimes::default() });
        assert_eq!(find(&timelines, &foreign.hash(), 1), None);
        assert_eq!(find(&timelines, &B256::ZERO, 0), None);
    }

    #[test]
    fn empty_blocks_do_not_evict_transaction_latency_traces() {
        let timelines = TxLifecycleRecorder::new();
        let first = block(0, None, vec![transaction(0)]);
        let limit = TX_TIMELINE_BLOCK_COUNT_MAX as u64;
        apply(&timelines, &first);
        (1..=3 * limit).for_each(|number| apply(&timelines, &block(number, None, Vec::new())));
        assert!(find(&timelines, &first.hash(), 0).is_some());
        assert_eq!(timelines.blocks.lock().len(), TX_TIMELINE_BLOCK_COUNT_MAX + 1);
        let reported = timelines.blocks_after(0).into_iter().map(|block| block.number);
        assert!(reported.eq(2 * limit + 1..=3 * limit));
    }

    #[test]
    fn number_of_retained_transaction_latency_traces_is_bounded() {
        let timelines = TxLifecycleRecorder::new();
        for number in 0..TX_TIMELINE_BLOCK_COUNT_MAX as u64 + 1 {
            apply(&timelines, &block(number, None, vec![transaction(number)]));
        }
        assert_eq!(find(&timelines, &block(0, None, Vec::new()).hash(), 0), None);
        assert!(find(&timelines, &block(1, None, Vec::new()).hash(), 0).is_some());
        let many: Vec<_> = (0..TX_TIMELINE_TX_COUNT_MAX as u64).map(transaction).collect();
        timelines.record_admission(many.iter(), 1, false);
        timelines.record_admission(many.iter(), 1, false);
        let arrivals = timelines.arrivals.lock();
        assert!(arrivals.current.len() + arrivals.previous.len() <= TX_TIMELINE_TX_COUNT_MAX);
    }
}
