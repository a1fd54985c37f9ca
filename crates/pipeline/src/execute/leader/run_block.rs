//! The one way to run a block: share it among the members, commit the outcomes in block order, and
//! give the measurements to the planner.
//!
//! An outcome from another member is only a proposal. It lists the transaction's reads, and the
//! committer accepts it only if they still hold at the transaction's place in the block. Otherwise
//! the transaction runs again here. So a stale, late or missing outcome costs time, but cannot
//! change the block.
//!
//! Members are trusted to read the parent's state and to run the EVM correctly: Raft tolerates
//! crashes, not lies. Only the execution audit finds a miscomputed outcome, after its Raft commit.

use super::sharing::{DistributedExecution, Sharing};
use crate::{
    clock::Stopwatch, execute::BlockExecutor, observe::execution_attribution::BlockExecutionRecord,
};
use alloy_consensus::Header;
use blockraft_execution::{
    BlockExecutionInput, BuiltBlock, ExecutedBlock, ExecutionError, ExecutionOptions,
    ParallelExecutionResult, SpeculativeTxOutcome,
};
use blockraft_primitives::{Receipt, StateReader, Transaction};
use blockraft_scheduler::LocalExecutionPlan;
use std::time::Duration;

/// A block that is about to run.
#[derive(Debug)]
pub struct BlockRun<'a> {
    /// The block, with the transactions that are offered to the members.
    pub block: BlockExecutionInput<'a>,
    /// All transactions that may enter the block. They begin with those of `block`.
    pub candidates: &'a [Transaction],
    /// Whether the further candidates were held back for lack of time, rather than of gas.
    pub is_limited_by_time: bool,
    /// The outcomes of the first transactions, if they have run already.
    pub early_outcomes: Vec<(usize, SpeculativeTxOutcome)>,
}

/// A block that has run, with the record of which member ran what.
#[derive(Debug)]
pub struct BlockRunResult<B> {
    /// The block. It equals the result of serial execution.
    pub block: B,
    /// The members' shares, and the outcomes that the committer accepted.
    pub record: BlockExecutionRecord,
    /// The number of outcomes that the committer did not accept.
    pub conflict_count: usize,
    /// The number of transactions that the committer ran again.
    pub reexecuted_tx_count: usize,
    /// The time for which the members executed their shares.
    pub sharing_time: Duration,
    /// The time for which the committer ran.
    pub commit_time: Duration,
}

/// The committer's result: a block that was built from candidates, or a given one.
pub trait CommitterOutput: Send {
    /// Returns the receipts, in block order.
    fn receipts(&self) -> &[Receipt];
    /// Returns the index among the candidates of each transaction in the block.
    fn included_indices(&self) -> Vec<usize>;
}

impl<'a> BlockRun<'a> {
    /// Returns the run of a block whose transactions are given.
    pub fn whole(block: BlockExecutionInput<'a>) -> Self {
        let candidates = block.transactions;
        Self { block, candidates, is_limited_by_time: false, early_outcomes: Vec::new() }
    }

    /// Returns the transactions that the committer gets. `is_prepared` says that members have
    /// executed the offered ones, or that their slots were prefetched. The others then wait for the
    /// next block: here they would run while the members are idle, or read their slots one by one.
    pub fn transactions_to_commit(&self, is_prepared: bool) -> &'a [Transaction] {
        if is_prepared && self.is_limited_by_time {
            self.block.transactions
        } else {
            self.candidates
        }
    }
}

impl BlockExecutor {
    /// Runs a block on its parent's state. `commit` passes the transactions and the options to the
    /// committer of `blockraft_execution`, which validates the outcomes in those options.
    ///
    /// The planner learns from the block in [`Self::update_planner`], or before its next plan.
    pub fn run_block<B: CommitterOutput>(
        &self,
        run: BlockRun<'_>,
        sharing: Sharing,
        state: &dyn StateReader,
        commit: impl FnOnce(
            &[Transaction],
            ExecutionOptions,
        ) -> Result<ParallelExecutionResult<B>, ExecutionError>
        + Send,
    ) -> Result<BlockRunResult<B>, ExecutionError> {
        // The members execute their shares speculatively, on the parent's state.
        let stopwatch = Stopwatch::start();
        let DistributedExecution { outcomes, samples, mut record } =
            self.distribute(&run.block, sharing, state);
        let sharing_time = stopwatch.elapsed();
        let is_distributed = record.local_reason.is_none();

        // A block that runs only here would read a cold state page by page.
        let early_count = run.early_outcomes.len();
        let stopwatch = Stopwatch::start();
        let is_cold = !is_distributed
            && self.prefetch_slots(&run.block, early_count..run.block.transactions.len());
        let prefetch_ns = if is_cold { stopwatch.elapsed_ns() } else { 0 };

        // The committer validates the outcomes in block order, and executes what remains.
        let transactions = run.transactions_to_commit(is_distributed || is_cold);
        let outcome_count = outcomes.len();
        let options = ExecutionOptions {
            remote_tx_outcomes: outcomes,
            pre_executed_tx_outcomes: run.early_outcomes,
            ..self.planned_options(run.block.transactions, is_distributed)
        };
        let stopwatch = Stopwatch::start();
        let (result, mut time) =
            self.run_timed(transactions.len(), || commit(transactions, options))?;
        let commit_time = stopwatch.elapsed();
        record.used_outcomes = result.valid_remote_indices;
        record.included_candidates = result.block.included_indices();

        // The planner needs the time of the whole block, so that of the early transactions is
        // extrapolated.
        time.wall_ns += prefetch_ns;
        if early_count > 0 {
            let per_tx_ns = time.wall_ns / (transactions.len() - early_count).max(1) as u64;
            time.wall_ns = per_tx_ns * transactions.len() as u64;
        }
        if let Some(distributor) = self.distributor() {
            let receipts = result.block.receipts();
            let feedback = samples.into_feedback(&record, receipts, result.written_locations, time);
            distributor.defer_feedback(transactions, feedback);
        }

        Ok(BlockRunResult {
            block: result.block,
            record,
            conflict_count: outcome_count - result.valid_remote_outcome_count,
            reexecuted_tx_count: result.reexecuted_tx_count,
            sharing_time,
            commit_time,
        })
    }

    /// Lets the planner learn from the last block. A leader calls it once that block is on its way
    /// to the other members, which are idle until it arrives.
    pub fn update_planner(&self) {
        if let Some(distributor) = self.distributor() {
            distributor.apply_deferred_feedback();
        }
    }

    /// Records which members executed a block of this chain, and returns the block.
    pub fn record_execution<B>(&self, header: &Header, run: BlockRunResult<B>) -> B {
        let second_round = run.record.second_round.iter();
        let second_round_count: usize = second_round.map(|(_, indices)| indices.len()).sum();
        self.chain.timelines.record_execution(header.parent_hash, run.record);
        if let Some(distributor) = self.distributor() {
            distributor.publish_metrics();
        }

        metrics::counter!("blockraft_execution_executed_again_txs_total")
            .increment((run.reexecuted_tx_count + second_round_count) as u64);
        // A released metric must exist before the first block is applied.
        metrics::counter!("blockraft_execution_seeds_kept_total").increment(0);
        run.block
    }

    /// Returns the committer's options, with the planner's instructions for this member's threads.
    fn planned_options(
        &self,
        transactions: &[Transaction],
        is_distributed: bool,
    ) -> ExecutionOptions {
        let plan = match self.distributor() {
            None => LocalExecutionPlan::default(),
            Some(distributor) if is_distributed => LocalExecutionPlan {
                record_writes: distributor.needs_writes(),
                ..LocalExecutionPlan::default()
            },
            Some(distributor) => distributor.plan_local_execution(transactions),
        };
        ExecutionOptions {
            threads: if plan.is_serial { 1 } else { self.thread_count() },
            thread_by_tx: plan.thread_by_tx,
            record_writes: plan.record_writes,
            ..self.base_options()
        }
    }
}

impl CommitterOutput for BuiltBlock {
    fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    fn included_indices(&self) -> Vec<usize> {
        self.included_indices.clone()
    }
}

impl CommitterOutput for ExecutedBlock {
    fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    fn included_indices(&self) -> Vec<usize> {
        (0..self.receipts.len()).collect()
    }
}
