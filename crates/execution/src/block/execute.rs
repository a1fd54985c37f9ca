//! Executes or builds a block, using optimistic parallel execution when it is expected to be
//! faster.

use super::{
    build::{self, BuiltBlock, assemble, check_attributes},
    finish::{ReceiptRoots, finish},
    runner::{BlockOutput, RunnerOptions},
    serial::{self, ExecutedBlock},
};
use crate::{
    evm::{
        access_list::AccessListBuilder,
        database::ParentBlock,
        env::{evm_env, next_header},
        error::ExecutionError,
        input::{BlockInput, BuildInput, ExecutionOptions, PARALLEL_FORKS},
        system_calls::calls_before,
    },
    parallel::{ParentState, commit::Committer, run_transactions, worker_count},
    state::{commit_state::CommitState, selection::Selection},
};
use alloy_consensus::{Transaction as _, TxEnvelope};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{StateReader, Transaction};
use revm::primitives::hardfork::SpecId;

/// An executed or built block, with statistics of its parallel execution.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockResult<B> {
    /// The [`ExecutedBlock`] or [`BuiltBlock`]. It equals the result of serial execution.
    pub block: B,
    /// Number of the [remote outcomes](ExecutionOptions::remote_outcomes) that were valid.
    pub remote_outcomes_kept: usize,
    /// Ascending indices of the transactions whose remote outcomes were valid.
    pub kept_indices: Vec<usize>,
    /// Number of transactions that ran again because their speculative outcome was stale.
    pub executed_again: usize,
    /// Number of stale transactions that a worker thread executed again, instead of the committer.
    pub retried_by_workers: usize,
    /// The [written locations](crate::Outcome::writes) of the successful transactions, each with
    /// the transaction's index, in block order. Empty unless
    /// [requested](ExecutionOptions::record_writes), and for a block that can only run serially.
    pub writes: Vec<(usize, Address, Option<U256>)>,
}

impl<B> BlockResult<B> {
    fn new(block: B, stats: Counts) -> Self {
        let Counts { kept_indices, executed_again, retried_by_workers, writes } = stats;
        let remote_outcomes_kept = kept_indices.len();
        Self {
            block,
            remote_outcomes_kept,
            kept_indices,
            executed_again,
            retried_by_workers,
            writes,
        }
    }
}

/// Executes an existing block, in parallel if that is expected to be faster, and checks its header
/// as [`execute_block`](crate::execute_block) does.
pub fn execute(
    input: &BlockInput<'_>,
    state: &dyn StateReader,
    options: ExecutionOptions,
) -> Result<BlockResult<ExecutedBlock>, ExecutionError> {
    let runner_options = RunnerOptions::fast(input.transactions.len(), &options);
    match run(input, state, None, options)? {
        Some(Run { mut output, roots: receipt_roots, counts: stats, .. }) => {
            let receipt_roots = receipt_roots.expect("a given block has all its transactions");
            let bal = output.access_list.take().map(AccessListBuilder::seal);
            let block = serial::check_result(input.spec, input.header, output, receipt_roots, bal)?;
            Ok(BlockResult::new(block, stats))
        }
        None => {
            let block = serial::run(input, state, runner_options)?;
            Ok(BlockResult::new(block, Counts::default()))
        }
    }
}

/// Builds the same block as [`build_block`](crate::build_block), in parallel if that is expected to
/// be faster. The remote outcomes in `options` are indexed by candidate.
pub fn build(
    input: &BuildInput<'_>,
    state: &dyn StateReader,
    options: ExecutionOptions,
) -> Result<BlockResult<BuiltBlock>, ExecutionError> {
    let BuildInput { spec, parent, attributes, candidates } = *input;
    let runner_options = RunnerOptions::fast(candidates.len(), &options);
    check_attributes(spec, parent, attributes)?;
    let header = next_header(spec, parent, attributes);
    let block = BlockInput {
        spec,
        header: &header,
        transactions: candidates,
        ommers: &[],
        withdrawals: &attributes.withdrawals,
    };
    let deadline = options.deadline.clone();
    let selection = Selection::new(spec, &header, attributes, candidates.len(), deadline.clone());
    let committer_output = match run(&block, state, Some(selection), options) {
        // Building serially tries again with fewer candidates.
        Err(ExecutionError::AccessListSize { .. }) => None,
        result => result?,
    };
    match committer_output {
        Some(Run { output, selection, counts: stats, .. }) => {
            let selection = selection.expect("it was passed in above");
            let block = assemble(spec, header, &attributes.withdrawals, selection, output);
            Ok(BlockResult::new(block, stats))
        }
        None => {
            let block = build::run(input, state, runner_options, deadline.as_ref())?;
            Ok(BlockResult::new(block, Counts::default()))
        }
    }
}

/// The output of a block that was executed by speculative workers and a committer.
struct Run {
    output: BlockOutput,
    /// The receipts root and logs bloom. Set only when executing an existing block, not when
    /// building one.
    roots: Option<ReceiptRoots>,
    selection: Option<Selection>,
    counts: Counts,
}

/// Statistics of a block's parallel execution, which are reported in its [`BlockResult`].
#[derive(Default)]
struct Counts {
    kept_indices: Vec<usize>,
    executed_again: usize,
    retried_by_workers: usize,
    writes: Vec<(usize, Address, Option<U256>)>,
}

/// Runs a block with workers and a committer. Returns `None` if the block has to run serially, or
/// if serial execution is at least as fast.
fn run(
    input: &BlockInput<'_>,
    state: &dyn StateReader,
    selection: Option<Selection>,
    options: ExecutionOptions,
) -> Result<Option<Run>, ExecutionError> {
    let BlockInput { spec, header, transactions, .. } = *input;
    let env = evm_env(spec, header);
    if !PARALLEL_FORKS.contains(&env.cfg_env.spec) || is_faster_serially(transactions, &options) {
        return Ok(None);
    }
    let ExecutionOptions { threads, remote_outcomes, early_outcomes, watchdog, code_cache, .. } =
        options;
    let parent = ParentState { state, block: ParentBlock::of(header), code_cache };
    // A transaction writes two accounts on average, and the system calls a few.
    let account_count = 2 * transactions.len() + SYSTEM_ACCOUNTS;
    let mut state = CommitState::new(
        state,
        parent.block,
        parent.code_cache.clone(),
        env.block_env.beneficiary,
        account_count,
    );
    let has_bal = env.cfg_env.spec >= SpecId::AMSTERDAM;
    let mut access_list = has_bal.then(|| AccessListBuilder::with_capacity(transactions.len()));
    calls_before(input, &env, &state, &mut access_list)?;
    let mut committer =
        Committer::new(transactions, &env, watchdog, selection, remote_outcomes, access_list);
    committer.writes = options.record_writes.then(Vec::new);
    committer.planned_threads = &options.planned_threads;
    committer
        .add(early_outcomes.into_iter().map(|(index, outcome)| (index, Some(outcome))).collect());
    let is_executed = run_transactions(&parent, &mut committer, &mut state, threads)?;
    if !is_executed || state.needs_serial() {
        return Ok(None);
    }
    let writes = committer.writes.take().unwrap_or_default();
    let Committer { executed_again, retried_by_workers, .. } = committer;
    let Committer { mut progress, access_list, remote_kept: kept_indices, .. } = committer;
    let stats = Counts { kept_indices, executed_again, retried_by_workers, writes };
    if let Some(error) = progress.failure {
        return Err(error);
    }
    let output = finish(input, &env, state, &mut progress, access_list, threads)?;
    Ok(output.map(|(output, receipt_roots)| Run {
        output,
        roots: receipt_roots,
        selection: progress.selection,
        counts: stats,
    }))
}

/// Estimated number of accounts that a block's system calls write.
const SYSTEM_ACCOUNTS: usize = 8;

/// Workers are used only if at least one transaction in this many runs code: value transfers
/// execute on one thread faster than they can be distributed.
const CALLS_EVERY: usize = 8;

/// Returns whether serial execution of the transactions is at least as fast as parallel execution.
fn is_faster_serially(transactions: &[Transaction], options: &ExecutionOptions) -> bool {
    let has_outcomes = !options.remote_outcomes.is_empty() || !options.early_outcomes.is_empty();
    if has_outcomes || options.record_writes || !options.planned_threads.is_empty() {
        return false;
    }
    worker_count(transactions.len(), options.threads) < 2
        || !has_enough_calls(transactions.iter().map(|tx| tx.inner()))
}

/// Returns whether enough of a block's transactions run code to gain from a second thread.
pub fn has_enough_calls<'a>(transactions: impl ExactSizeIterator<Item = &'a TxEnvelope>) -> bool {
    let call_count_min = transactions.len().div_ceil(CALLS_EVERY);
    let calls = transactions.filter(|&tx| !tx.input().is_empty() || tx.is_create());
    calls.take(call_count_min).count() == call_count_min
}
