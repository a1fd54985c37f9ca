//! Executes or builds a block, using optimistic parallel execution when it is expected to be
//! faster.

use super::{
    build::{self, BuiltBlock, assemble_block, validate_block_attributes},
    post_execution::{ReceiptsRootAndBloom, finalize_block},
    serial_execution::{self, ExecutedBlock},
    serial_runner::{BlockExecutionOutput, SerialRunnerOptions},
};
use crate::{
    evm::{
        bal_builder::BlockAccessListBuilder,
        block_inputs::{
            BlockBuildInput, BlockExecutionInput, ExecutionOptions, PARALLEL_EXECUTION_HARDFORKS,
        },
        database::ParentBlock,
        env::{evm_env, next_block_header},
        error::ExecutionError,
        system_calls::run_pre_execution_calls,
    },
    parallel::{
        ParentBlockState, committer::TxOutcomeCommitter, run_transactions_in_parallel, worker_count,
    },
    state::{commit_state::CommittedBlockState, tx_selection::BlockTxSelection},
};
use alloy_consensus::{Transaction as _, TxEnvelope};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{StateReader, Transaction};
use revm::primitives::hardfork::SpecId;

/// An executed or built block, with statistics of its parallel execution.
#[derive(Clone, Debug, PartialEq)]
pub struct ParallelExecutionResult<B> {
    /// The [`ExecutedBlock`] or [`BuiltBlock`]. It equals the result of serial execution.
    pub block: B,
    /// Number of the [remote outcomes](ExecutionOptions::remote_tx_outcomes) that were valid.
    pub valid_remote_outcome_count: usize,
    /// Ascending indices of the transactions whose speculative outcomes from other members passed
    /// validation.
    pub valid_remote_indices: Vec<usize>,
    /// Number of transactions that ran again because their speculative reads failed validation.
    pub reexecuted_tx_count: usize,
    /// Number of conflicting transactions that a worker thread re-executed, instead of the
    /// committing thread.
    pub worker_reexecution_count: usize,
    /// The [written locations](crate::SpeculativeTxOutcome::written_locations) of the successful
    /// transactions, each with the transaction's index, in block order. Empty unless
    /// [requested](ExecutionOptions::record_writes), and for a block that can only run serially.
    pub written_locations: Vec<(usize, Address, Option<U256>)>,
}

impl<B> ParallelExecutionResult<B> {
    fn new(block: B, stats: ParallelExecutionStats) -> Self {
        let ParallelExecutionStats {
            valid_remote_indices,
            executed_again: reexecuted_tx_count,
            retried_by_workers: worker_reexecution_count,
            written_locations,
        } = stats;
        let valid_remote_outcome_count = valid_remote_indices.len();
        Self {
            block,
            valid_remote_outcome_count,
            valid_remote_indices,
            reexecuted_tx_count,
            worker_reexecution_count,
            written_locations,
        }
    }
}

/// Executes an existing block, in parallel if that is expected to be faster, and checks its header
/// as [`execute_block`](crate::execute_block) does.
pub fn execute_block_parallel(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    options: ExecutionOptions,
) -> Result<ParallelExecutionResult<ExecutedBlock>, ExecutionError> {
    let runner_options = SerialRunnerOptions::with_fast_paths(input.transactions.len(), &options);
    match run_with_committer(input, state, None, options)? {
        Some(ParallelExecutionOutput { mut output, receipt_roots, stats, .. }) => {
            let receipt_roots = receipt_roots.expect("a given block has all its transactions");
            let bal = output.access_list.take().map(BlockAccessListBuilder::seal);
            let block = serial_execution::verify_block_output(
                input.spec,
                input.header,
                output,
                receipt_roots,
                bal,
            )?;
            Ok(ParallelExecutionResult::new(block, stats))
        }
        None => {
            let block = serial_execution::execute_serially(input, state, runner_options)?;
            Ok(ParallelExecutionResult::new(block, ParallelExecutionStats::default()))
        }
    }
}

/// Builds the same block as [`build_block`](crate::build_block), in parallel if that is expected to
/// be faster. The remote outcomes in `options` are indexed by candidate.
pub fn build_block_parallel(
    input: &BlockBuildInput<'_>,
    state: &dyn StateReader,
    options: ExecutionOptions,
) -> Result<ParallelExecutionResult<BuiltBlock>, ExecutionError> {
    let BlockBuildInput { spec, parent, attributes, candidate_transactions } = *input;
    let runner_options =
        SerialRunnerOptions::with_fast_paths(candidate_transactions.len(), &options);
    validate_block_attributes(spec, parent, attributes)?;

    let header = next_block_header(spec, parent, attributes);
    let execution_input = BlockExecutionInput {
        spec,
        header: &header,
        transactions: candidate_transactions,
        ommers: &[],
        withdrawals: &attributes.withdrawals,
    };
    let deadline = options.deadline.clone();
    let selection = BlockTxSelection::new(
        spec,
        &header,
        attributes,
        candidate_transactions.len(),
        deadline.clone(),
    );

    let parallel_output =
        match run_with_committer(&execution_input, state, Some(selection), options) {
            // Building serially tries again with fewer candidates.
            Err(ExecutionError::AccessListTooLarge { .. }) => None,
            result => result?,
        };

    match parallel_output {
        Some(ParallelExecutionOutput { output, selection, stats, .. }) => {
            let selection = selection.expect("it was passed in above");
            let block = assemble_block(spec, header, &attributes.withdrawals, selection, output);
            Ok(ParallelExecutionResult::new(block, stats))
        }
        None => {
            let block = build::build_serially(input, state, runner_options, deadline.as_ref())?;
            Ok(ParallelExecutionResult::new(block, ParallelExecutionStats::default()))
        }
    }
}

/// The output of a block that was executed by speculative workers and a committer.
struct ParallelExecutionOutput {
    output: BlockExecutionOutput,
    /// The receipts root and logs bloom. Set only when executing an existing block, not when
    /// building one.
    receipt_roots: Option<ReceiptsRootAndBloom>,
    selection: Option<BlockTxSelection>,
    stats: ParallelExecutionStats,
}

/// Statistics of a block's parallel execution, which are reported in its
/// [`ParallelExecutionResult`].
#[derive(Default)]
struct ParallelExecutionStats {
    valid_remote_indices: Vec<usize>,
    executed_again: usize,
    retried_by_workers: usize,
    written_locations: Vec<(usize, Address, Option<U256>)>,
}

/// Executes a block optimistically: workers run transactions in parallel, and a committer validates
/// them in block order. Returns `None` if the block has to run serially, or if serial execution is
/// at least as fast.
fn run_with_committer(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    selection: Option<BlockTxSelection>,
    options: ExecutionOptions,
) -> Result<Option<ParallelExecutionOutput>, ExecutionError> {
    let BlockExecutionInput { spec, header, transactions, .. } = *input;
    let env = evm_env(spec, header);
    if !PARALLEL_EXECUTION_HARDFORKS.contains(&env.cfg_env.spec)
        || is_faster_serially(transactions, &options)
    {
        return Ok(None);
    }

    let ExecutionOptions {
        threads,
        remote_tx_outcomes,
        pre_executed_tx_outcomes,
        watchdog,
        code_cache,
        ..
    } = options;
    let parent_state =
        ParentBlockState { state, block: ParentBlock::from_child_header(header), code_cache };
    // A transaction writes two accounts on average, and the system calls a few.
    let account_count = 2 * transactions.len() + SYSTEM_CALL_ACCOUNT_COUNT;
    let mut committed_state = CommittedBlockState::new(
        state,
        parent_state.block,
        parent_state.code_cache.clone(),
        env.block_env.beneficiary,
        account_count,
    );

    let mut access_list = if env.cfg_env.spec >= SpecId::AMSTERDAM {
        Some(BlockAccessListBuilder::with_capacity(transactions.len()))
    } else {
        None
    };
    run_pre_execution_calls(input, &env, &committed_state, &mut access_list)?;

    let mut committer = TxOutcomeCommitter::new(
        transactions,
        &env,
        watchdog,
        selection,
        remote_tx_outcomes,
        access_list,
    );
    committer.written_locations = if options.record_writes { Some(Vec::new()) } else { None };
    committer.planned_threads = &options.thread_by_tx;
    committer.add_outcomes(
        pre_executed_tx_outcomes
            .into_iter()
            .map(|(index, outcome)| (index, Some(outcome)))
            .collect(),
    );

    let is_executed =
        run_transactions_in_parallel(&parent_state, &mut committer, &mut committed_state, threads)?;
    if !is_executed || committed_state.requires_serial_execution() {
        return Ok(None);
    }

    let written_locations = committer.written_locations.take().unwrap_or_default();
    let TxOutcomeCommitter { executed_again, retried_by_workers, .. } = committer;
    let TxOutcomeCommitter { mut progress, access_list, valid_remote_indices, .. } = committer;
    let stats = ParallelExecutionStats {
        valid_remote_indices,
        executed_again,
        retried_by_workers,
        written_locations,
    };
    if let Some(error) = progress.error {
        return Err(error);
    }

    let output = finalize_block(input, &env, committed_state, &mut progress, access_list, threads)?;
    Ok(output.map(|(output, receipt_roots)| ParallelExecutionOutput {
        output,
        receipt_roots,
        selection: progress.selection,
        stats,
    }))
}

/// Estimated number of accounts that a block's system calls write.
const SYSTEM_CALL_ACCOUNT_COUNT: usize = 8;

/// Workers are used only if at least one transaction in this many runs code: value transfers
/// execute on one thread faster than they can be distributed.
const TXS_PER_CONTRACT_CALL_MAX: usize = 8;

/// Returns whether serial execution of the transactions is at least as fast as parallel execution.
fn is_faster_serially(transactions: &[Transaction], options: &ExecutionOptions) -> bool {
    let has_outcomes =
        !options.remote_tx_outcomes.is_empty() || !options.pre_executed_tx_outcomes.is_empty();
    if has_outcomes || options.record_writes || !options.thread_by_tx.is_empty() {
        return false;
    }
    worker_count(transactions.len(), options.threads) < 2
        || !benefits_from_parallel_execution(transactions.iter().map(|tx| tx.inner()))
}

/// Returns whether enough of a block's transactions run code to gain from a second thread.
pub fn benefits_from_parallel_execution<'a>(
    transactions: impl ExactSizeIterator<Item = &'a TxEnvelope>,
) -> bool {
    let call_count_min = transactions.len().div_ceil(TXS_PER_CONTRACT_CALL_MAX);
    let calls = transactions.filter(|&tx| !tx.input().is_empty() || tx.is_create());
    calls.take(call_count_min).count() == call_count_min
}
