//! Optimistic execution: a worker runs transactions in order on a private state and returns their
//! outcomes. It is either a thread of the member that builds the block, or another member.

use crate::{
    evm::{
        block_inputs::{
            BlockExecutionInput, ExecutionOptions, PARALLEL_EXECUTION_HARDFORKS,
            estimate_account_count,
        },
        database::ParentBlock,
        env::evm_env,
        error::ExecutionError,
        execution_timeout::ExecutionDeadline,
        keccak_precomputation::{PREFETCH_GROUP_LEN, TxPrefetcher},
        system_calls::run_pre_execution_calls,
        tx_executor::{TxExecutor, TxExecutorMode},
        tx_rejection::TxRejection,
    },
    rwset::{
        packed::ReadWriteSetPacker,
        tx_outcome::{SpeculativeTxOutcome, UnpackedTxOutcome},
    },
    state::cached_state::CachedBlockState,
};
use alloy_consensus::Transaction as _;
use blockraft_primitives::{StateReader, Transaction};
use std::{
    cell::RefCell,
    iter,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Runs the transactions at `indices` (ascending) of a block on the parent state, and returns their
/// outcomes for the member that builds the block: see [`ExecutionOptions::remote_tx_outcomes`]. A
/// rejected transaction has no outcome, but one with a nonce gap or too little funds may: only the
/// committer knows the sender's account.
///
/// Of `options`, the watchdog, the code cache and the deadline are used. Once the deadline
/// has passed, the outcomes so far are returned.
pub fn execute_tx_subset(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    indices: &[usize],
    options: ExecutionOptions,
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, ExecutionError> {
    let account_count =
        estimate_account_count(indices.iter().map(|index| &input.transactions[*index]));
    let deadline = options.deadline.clone();
    let should_stop = || deadline.as_ref().is_some_and(ExecutionDeadline::has_passed);
    with_worker(input, state, options, account_count, &mut |worker, outcomes| {
        outcomes.reserve(indices.len());
        worker.run(input.transactions, indices, outcomes, should_stop);
    })
}

/// Runs the first transactions of a block as `groups` yields them, so that execution can begin
/// while later senders are recovered. Returns the [`ExecutionOptions::pre_executed_tx_outcomes`].
/// The transactions of `input` are not used.
pub fn execute_block_prefix(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    groups: &mut dyn Iterator<Item = &[Transaction]>,
    options: ExecutionOptions,
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, ExecutionError> {
    with_worker(input, state, options, 0, &mut |worker, outcomes| {
        for group in &mut *groups {
            let first_index = outcomes.len();
            let indices = Vec::from_iter(0..group.len());
            worker.run(group, &indices, outcomes, || false);
            outcomes[first_index..].iter_mut().for_each(|(index, _)| *index += first_index);
        }
    })
}

/// Speculative outcomes, each with its transaction's index; `None` for a rejected transaction.
pub(super) type IndexedTxOutcomes = Vec<(usize, Option<SpeculativeTxOutcome>)>;

/// Calls `run` with a worker on the state before the block's first transaction, and returns the
/// outcomes that it adds.
pub(super) fn with_worker(
    input: &BlockExecutionInput<'_>,
    state: &dyn StateReader,
    options: ExecutionOptions,
    account_count: usize,
    run: &mut dyn FnMut(&mut SpeculativeWorker<'_, '_>, &mut IndexedTxOutcomes),
) -> Result<Vec<(usize, SpeculativeTxOutcome)>, ExecutionError> {
    let env = evm_env(input.spec, input.header);
    if !PARALLEL_EXECUTION_HARDFORKS.contains(&env.cfg_env.spec) {
        return Ok(Vec::new());
    }
    let parent = ParentBlock::from_child_header(input.header);
    let state = CachedBlockState::new(state, parent, options.code_cache, account_count);
    let state = RefCell::new(state);
    run_pre_execution_calls(input, &env, &state, &mut None)?;
    let executor = TxExecutor::new(&state, TxExecutorMode::Speculative, env, options.watchdog);
    let mut outcomes = Vec::new();
    run(&mut SpeculativeWorker::new(executor), &mut outcomes);
    let with_outcome =
        |(index, outcome): (usize, Option<SpeculativeTxOutcome>)| Some((index, outcome?));
    Ok(outcomes.into_iter().filter_map(with_outcome).collect())
}

/// Runs transactions optimistically on a private state.
///
/// Transactions run in groups, and a group's outcomes are packed afterwards, because the code for
/// execution and for packing does not fit into the L1 instruction cache together.
pub(crate) struct SpeculativeWorker<'a, 's> {
    executor: TxExecutor<'a, RefCell<CachedBlockState<'s>>>,
    outputs: [UnpackedTxOutcome; PREFETCH_GROUP_LEN],
    packer: ReadWriteSetPacker,
}

impl<'a, 's> SpeculativeWorker<'a, 's> {
    pub(crate) fn new(executor: TxExecutor<'a, RefCell<CachedBlockState<'s>>>) -> Self {
        let packer = ReadWriteSetPacker::new(executor.fee_recipient());
        Self { executor, outputs: Default::default(), packer }
    }

    /// Returns the worker's private state.
    pub(super) fn state(&self) -> &'a RefCell<CachedBlockState<'s>> {
        self.executor.state()
    }

    /// Runs the transactions at `indices` in this order and adds their outcomes, `None` for a
    /// rejected one. Stops early if `should_stop` returns `true`. After a timeout, the remaining
    /// transactions get no outcome, because the block has probably no time left for them.
    pub(crate) fn run(
        &mut self,
        transactions: &[Transaction],
        indices: &[usize],
        outcomes: &mut IndexedTxOutcomes,
        should_stop: impl Fn() -> bool,
    ) {
        let Self { executor, outputs, packer } = self;
        let prefetch = TxPrefetcher::new(indices.iter().map(|index| &transactions[*index]));
        for (first_index, group) in
            (0..).step_by(PREFETCH_GROUP_LEN).zip(indices.chunks(PREFETCH_GROUP_LEN))
        {
            if should_stop() {
                return;
            }
            let accounts = group.iter().flat_map(|index| {
                let tx = &transactions[*index];
                iter::once(tx.signer()).chain(tx.to())
            });
            let slots = prefetch.predicted_slots(first_index);
            // Ignore a panic of the state's reader: the transaction that needs the value panics
            // again and is reported.
            let state = executor.state();
            let prefetch_state = || state.borrow_mut().prefetch(accounts, slots);
            let _ = catch_unwind(AssertUnwindSafe(prefetch_state));

            let mut run_count = 0;
            for ((number, index), output) in (first_index..).zip(group).zip(&mut *outputs) {
                prefetch.prepare(number);
                // A rejected transaction writes nothing. The committer runs it again.
                let result = executor.run(&transactions[*index], output);
                if matches!(result, Err(TxRejection::TimedOut)) {
                    break;
                }
                executor.state().borrow_mut().write(&output.writes);
                run_count += 1;
            }

            outcomes.extend(
                group[..run_count]
                    .iter()
                    .zip(&mut *outputs)
                    .map(|(index, output)| (*index, output.pack(packer))),
            );
            if run_count < group.len() {
                let remaining = &indices[first_index + run_count..];
                outcomes.extend(remaining.iter().map(|index| (*index, None)));
                return;
            }
        }
    }
}
