//! The block builder's use of other members: it distributes a block's transactions, repeats stale
//! ones in a second round, and reports the results to the planner.

use super::BlockBuilder;
use crate::{
    observe::execution_attribution::BlockExecutionRecord,
    sharing::execution_distributor::{ExecutionCostSamples, ExecutionDistributor},
};
use alloy_consensus::Header;
use blockraft_api::TxLocalExecutionReason;
use blockraft_execution::{
    BlockExecutionInput, ExecutionOptions, SpeculativeTxOutcome, execute_on_predicted_slots,
    execute_tx_subset, predict_stale_outcomes,
};
use blockraft_primitives::{StateReader, Transaction};
use blockraft_scheduler::{
    BlockExecutionFeedback, BlockToExecute, ExecutionJobBlockSource, LocalExecutionPlan,
    PoolBlockBuildParams,
};

/// A callback that describes a block to the members that help to execute it. Its argument is the
/// number of leading candidates that are distributed.
pub(super) type DescribeDistributedBlockFn<'a> = &'a dyn Fn(usize) -> ExecutionJobBlockSource;

/// The results of a block's speculative execution on the members, before the block is committed.
#[derive(Debug, Default)]
pub(super) struct DistributedExecution {
    /// The speculative outcomes, by index in the block.
    pub(super) outcomes: Vec<(usize, SpeculativeTxOutcome)>,
    pub(super) samples: ExecutionCostSamples,
    pub(super) record: BlockExecutionRecord,
}

/// Returns `source` if other members have the block's state, and otherwise the reason to run the
/// block here.
pub(super) fn source_if_state_is_shared(
    has_state: bool,
    source: DescribeDistributedBlockFn<'_>,
) -> Result<DescribeDistributedBlockFn<'_>, TxLocalExecutionReason> {
    if has_state { Ok(source) } else { Err(TxLocalExecutionReason::LocalState) }
}

impl BlockBuilder {
    /// Executes transactions speculatively on this node and other members before the block is
    /// built, if that is expected to be faster.
    pub(super) fn distribute_execution(
        &self,
        input: &BlockExecutionInput<'_>,
        source: Result<DescribeDistributedBlockFn<'_>, TxLocalExecutionReason>,
        state: &impl StateReader,
    ) -> DistributedExecution {
        let (Some(distributor), Ok(source)) = (self.distributor.get(), source) else {
            let reason = source.err().unwrap_or(TxLocalExecutionReason::Off);
            let record = BlockExecutionRecord::local(self.chain.store.identity().node_id, reason);
            return DistributedExecution { record, ..DistributedExecution::default() };
        };

        let work = || BlockToExecute {
            height: input.header.number,
            parent_hash: input.header.parent_hash,
            source: source(input.transactions.len()),
            transactions: input.transactions.to_vec(),
        };
        let run_local = |indices: &[usize]| {
            self.trials.prefetch_slots(input, indices.iter().copied());
            execute_tx_subset(input, state, indices, self.base_execution_options())
        };
        let workers = self.workers.for_block(input.transactions.len());
        let (outcomes, record) = distributor.distribute_block(work, workers, &run_local);
        let (outcomes, samples) = self.workers.install(|| outcomes.decode());
        let mut execution = DistributedExecution { outcomes, samples, record };

        if execution.record.local_reason.is_none()
            && distributor.expects_second_round()
            && let ExecutionJobBlockSource::Pool(params) = source(input.transactions.len())
        {
            self.run_second_round(distributor, input, params, state, &mut execution);
        }
        execution
    }

    /// Has members run the transactions with stale outcomes again, on their predicted inputs, and
    /// replaces those outcomes.
    fn run_second_round(
        &self,
        distributor: &ExecutionDistributor,
        input: &BlockExecutionInput<'_>,
        params: PoolBlockBuildParams,
        state: &impl StateReader,
        execution: &mut DistributedExecution,
    ) {
        let (stale, predicted_slots): (Vec<_>, Vec<_>) =
            predict_stale_outcomes(&execution.outcomes).into_iter().unzip();
        let transactions: Vec<_> = stale.iter().map(|it| input.transactions[*it].clone()).collect();
        let params = PoolBlockBuildParams {
            admission_ids: stale.iter().map(|index| params.admission_ids[*index]).collect(),
            predicted_slots: predicted_slots.clone(),
            ..params
        };
        let work = BlockToExecute {
            height: input.header.number,
            parent_hash: input.header.parent_hash,
            source: ExecutionJobBlockSource::Pool(params),
            transactions: transactions.clone(),
        };

        let input = BlockExecutionInput { transactions: &transactions, ..*input };
        let run_local = |indices: &[usize]| {
            let options = self.base_execution_options();
            execute_on_predicted_slots(&input, state, indices, &predicted_slots, options)
        };
        let round = distributor.distribute_second_round(work, &self.workers, &run_local);
        let Some((outcomes, mut shares)) = round else { return };
        let (outcomes, samples) = self.workers.install(|| outcomes.decode());

        // The round has numbered its transactions from zero.
        let mut replaced = Vec::new();
        for index in shares.iter_mut().flat_map(|(_, indices)| indices) {
            *index = stale[*index];
            replaced.push(*index);
        }
        replaced.sort_unstable();
        execution.outcomes.retain(|(index, _)| replaced.binary_search(index).is_err());
        execution.outcomes.extend(outcomes.into_iter().map(|(at, outcome)| (stale[at], outcome)));
        execution.samples.add_second_round(samples, &stale);
        execution.record.second_round = shares;
    }

    /// Records which members executed a block, and counts the transactions that ran again.
    pub(super) fn record_execution(
        &self,
        header: &Header,
        record: BlockExecutionRecord,
        executed_again: usize,
    ) {
        let second_round_count: usize = record.second_round.iter().map(|(_, it)| it.len()).sum();
        self.chain.timelines.record_execution(header.parent_hash, record);
        if let Some(distributor) = self.distributor.get() {
            distributor.publish_metrics();
        }

        metrics::counter!("blockraft_execution_executed_again_txs_total")
            .increment((executed_again + second_round_count) as u64);
        // A released metric must exist before the first block is applied.
        metrics::counter!("blockraft_execution_seeds_kept_total").increment(0);
    }

    pub(super) fn update_planner(
        &self,
        transactions: &[Transaction],
        feedback: &BlockExecutionFeedback,
    ) {
        if let Some(distributor) = self.distributor.get() {
            distributor.update_planner(transactions, feedback);
        }
    }

    /// Updates the execution planner with the measurements of the last distributed block. Call it
    /// once that block is on its way to the other members, which are idle until it arrives.
    pub(crate) fn apply_deferred_feedback(&self) {
        if let Some(distributor) = self.distributor.get() {
            distributor.apply_deferred_feedback();
        }
    }

    /// Returns the options for running or committing a block on this node's threads, with the
    /// planner's instructions.
    pub(super) fn planned_execution_options(
        &self,
        input: &BlockExecutionInput<'_>,
        record: &BlockExecutionRecord,
    ) -> ExecutionOptions {
        let plan = match (self.distributor.get(), record.local_reason) {
            (distributor, None) => LocalExecutionPlan {
                record_writes: distributor.is_none_or(ExecutionDistributor::needs_writes),
                ..LocalExecutionPlan::default()
            },
            (Some(distributor), _) => distributor.plan_local_execution(input.transactions),
            (None, _) => LocalExecutionPlan::default(),
        };
        ExecutionOptions {
            threads: if plan.is_serial { 1 } else { self.thread_count() },
            thread_by_tx: plan.thread_by_tx,
            record_writes: plan.record_writes,
            ..self.base_execution_options()
        }
    }
}
