//! The validation and commit phase of optimistic execution: commits transactions in block order.
//!
//! An outcome is valid if each of its reads would return the same value on the committed state. Then its writes are applied.
//! If it is stale, or if there is none, the committer runs the transaction again on the committed state and continues.

use super::progress::Progress;
use crate::{
    evm::{
        access_list::AccessListBuilder, database::DatabaseError, error::ExecutionError,
        executor::TxExecutor, refusal::Refusal, watchdog::Watchdog,
    },
    rules::gas::BlockGas,
    rwset::{
        outcome::{Outcome, TxOutput},
        packed::{GasReservation, Packer, ReadWriteSet},
    },
    state::{commit_state::CommitState, selection::Selection},
};
use alloy_consensus::Transaction as _;
use alloy_evm::EvmEnv;
use alloy_primitives::{Address, map::AddressMap};
use blockraft_primitives::Transaction;
use prefetch_index::prefetch_index;
use std::{iter::repeat_with, mem::take, slice};

/// Prefetch distance, in outcomes: a memory access takes about as long as committing this many.
const PREFETCHED: usize = 8;

/// Minimum number of stale transactions for [detecting a dependency chain](Committer::is_chain).
const CHAIN_STALE_MIN: usize = 4;

/// Minimum number of stale calls for [marking a contract as hot](Committer::take_hot_contracts).
const HOT_STALE_MIN: usize = 4;

/// The committer of one block.
pub(crate) struct Committer<'a> {
    pub(crate) transactions: &'a [Transaction],
    pub(super) env: &'a EvmEnv,
    pub(super) watchdog: Option<Watchdog>,
    pub(crate) progress: Progress,
    /// `None` before Amsterdam.
    pub(crate) access_list: Option<AccessListBuilder>,
    /// Outcomes by transaction index.
    outcomes: Vec<Option<Outcome>>,
    attempts: Vec<Attempt>,
    /// Ascending indices of the transactions whose remote outcomes were valid.
    pub(crate) remote_kept: Vec<usize>,
    /// Transactions whose outcome was stale.
    pub(crate) executed_again: usize,
    /// `progress.index` and `executed_again` when the present workers started.
    start: (usize, usize),
    /// Stale calls by contract, since the present workers started.
    stale_calls: AddressMap<usize>,
    hot_contracts: Vec<Address>,
}

/// Where a transaction has run so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    None,
    Local,
    Remote,
}

/// The committer's policy for a transaction that has not been executed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingOutcome {
    /// Stop committing: a worker will execute the transaction.
    Wait,
    /// Execute the transaction on the committing thread if its index is below this bound.
    RunBelow(usize),
}

impl<'a> Committer<'a> {
    /// Creates a committer. `remote_outcomes` come with the index of their transaction. An index beyond the block and a second
    /// outcome for the same transaction are ignored.
    pub(crate) fn new(
        transactions: &'a [Transaction],
        env: &'a EvmEnv,
        watchdog: Option<Watchdog>,
        selection: Option<Selection>,
        remote_outcomes: Vec<(usize, Outcome)>,
        access_list: Option<AccessListBuilder>,
    ) -> Self {
        let (count, remote_count) = (transactions.len(), remote_outcomes.len());
        let mut outcomes: Vec<Option<Outcome>> = repeat_with(|| None).take(count).collect();
        let mut attempts = vec![Attempt::None; count];
        for (index, outcome) in remote_outcomes {
            if let Some(entry @ None) = outcomes.get_mut(index) {
                *entry = Some(outcome);
                attempts[index] = Attempt::Remote;
            }
        }
        Self {
            transactions,
            env,
            watchdog,
            progress: Progress::new(BlockGas::new(env), count, selection),
            access_list,
            outcomes,
            attempts,
            remote_kept: Vec::with_capacity(remote_count),
            executed_again: 0,
            start: (0, 0),
            stale_calls: AddressMap::default(),
            hot_contracts: Vec::new(),
        }
    }

    /// Takes outcomes of this node's workers; a refused transaction has none.
    pub(crate) fn add(&mut self, outcomes: Vec<(usize, Option<Outcome>)>) {
        for (index, outcome) in outcomes {
            self.outcomes[index] = outcome;
            self.attempts[index] = Attempt::Local;
        }
    }

    /// Indices of the transactions that have not run, ascending.
    pub(crate) fn missing(&self) -> Vec<usize> {
        let is_missing = |index: &usize| self.attempts[*index] == Attempt::None;
        (self.progress.index..self.transactions.len()).filter(is_missing).collect()
    }

    /// Whether no transaction is left.
    pub(crate) fn is_finished(&self) -> bool {
        self.progress.failure.is_some() || self.progress.index == self.transactions.len()
    }

    /// Records that a new round of workers starts from the current committed state.
    pub(super) fn start_workers(&mut self) {
        self.start = (self.progress.index, self.executed_again);
        self.stale_calls.clear();
    }

    /// Contracts that turned out to be hot since the last call: most of their calls since the workers started were stale.
    pub(super) fn take_hot_contracts(&mut self) -> Vec<Address> {
        take(&mut self.hot_contracts)
    }

    /// Counts the next transaction as stale.
    fn note_stale(&mut self) {
        self.executed_again += 1;
        let (start, index) = (self.start.0, self.progress.index);
        let Some(contract) = self.transactions[index].to() else { return };
        let stale = self.stale_calls.entry(contract).or_default();
        *stale += 1;
        // Check only at powers of two, because each scan is longer than the last.
        if *stale >= HOT_STALE_MIN && stale.is_power_of_two() {
            let so_far = self.transactions[start..=index].iter();
            let calls = so_far.filter(|tx| tx.to() == Some(contract)).count();
            if 2 * *stale > calls {
                self.hot_contracts.push(contract);
            }
        }
    }

    /// Whether most transactions since the workers started depend on one another, so that parallel execution is of no use.
    pub(super) fn is_chain(&self) -> bool {
        let (index, executed_again) = self.start;
        let stale = self.executed_again - executed_again;
        stale >= CHAIN_STALE_MIN && 2 * stale > self.progress.index - index
    }

    /// Commits up to the end of the block, or as far as `missing` says.
    pub(crate) fn commit(&mut self, state: &CommitState<'_>, missing: MissingOutcome) {
        let mut rerun = None;
        loop {
            if let Err(error) = self.commit_valid(state) {
                self.progress.failure = Some(ExecutionError::State(error));
            }
            if self.is_finished() || state.needs_serial() {
                return;
            }
            let index = self.progress.index;
            let is_end = match missing {
                MissingOutcome::Wait => self.attempts[index] == Attempt::None,
                MissingOutcome::RunBelow(end) => index >= end,
            };
            if is_end {
                return;
            }
            if self.outcomes[index].take().is_some() {
                self.note_stale();
            }
            let rerun = rerun.get_or_insert_with(|| Rerun::new(state, self));
            if let Err(refusal) = self.run(rerun) {
                self.progress.refuse(&self.transactions[index], refusal);
            }
        }
    }

    /// Commits outcomes up to the first that is stale or missing.
    fn commit_valid(&mut self, state: &CommitState<'_>) -> Result<(), DatabaseError> {
        let Self { transactions, progress, outcomes, .. } = self;
        // The transactions of a given block are not read here: each is in its own allocation, and the outcome has its gas
        // reservation.
        let is_given = progress.selection.is_none();
        for (index, tx) in transactions.iter().enumerate().skip(progress.index) {
            if let Some(Some(later)) = outcomes.get(index + PREFETCHED) {
                later.rwset.prefetch();
                if !is_given {
                    prefetch_index(slice::from_ref(&**transactions[index + PREFETCHED]), 0);
                }
            }
            if let Some(Some(next)) = outcomes.get(index + 1) {
                next.rwset.prefetch_rest();
            }
            if progress.skip_unfit(tx) {
                outcomes[index] = None;
                continue;
            }
            let Some(outcome) = &outcomes[index] else { return Ok(()) };
            let GasReservation { gas_limit, blob_gas } =
                if is_given { outcome.rwset.reservation() } else { GasReservation::of(tx) };
            let fits = progress.gas.admits(gas_limit, &outcome.result.gas_used);
            if !fits || !state.commit(&outcome.rwset)? {
                return Ok(());
            }
            let outcome = outcomes[index].take().expect("it was there above");
            let Outcome { result, rwset, codes } = outcome;
            state.add_codes(codes);
            progress.include(tx, blob_gas, result);
            if self.attempts[index] == Attempt::Remote {
                self.remote_kept.push(index);
            }
            if let Some(list) = &mut self.access_list {
                list_accesses(list, progress.tx_count, &rwset, self.env, state)?;
            }
        }
        Ok(())
    }

    /// Runs the next transaction on the committed state and commits it.
    fn run(&mut self, rerun: &mut Rerun<'_>) -> Result<(), Refusal> {
        let tx = &self.transactions[self.progress.index];
        let room = self.progress.gas.check_room(tx.gas_limit());
        room.map_err(|available| Refusal::Gas { available })?;
        rerun.executor.run(tx, &mut rerun.output)?;
        self.commit_run(rerun).map_err(Refusal::State)
    }

    /// Commits a transaction that ran on the committed state.
    fn commit_run(&mut self, rerun: &mut Rerun<'_>) -> Result<(), DatabaseError> {
        let Rerun { executor, output, packer } = rerun;
        let (state, blob_gas) = (executor.state(), output.reservation.blob_gas);
        state.apply(&output.writes)?;
        let tx = &self.transactions[self.progress.index];
        let Some(list) = &mut self.access_list else {
            let result = output.result.take().expect("it was not refused");
            self.progress.include(tx, blob_gas, result);
            return Ok(());
        };
        let Outcome { result, rwset, .. } = output.pack(packer).expect("it was not refused");
        self.progress.include(tx, blob_gas, result);
        list_accesses(list, self.progress.tx_count, &rwset, self.env, state)
    }
}

/// Adds the accounts and slots of a committed transaction to the block access list.
fn list_accesses(
    list: &mut AccessListBuilder,
    step: usize,
    rwset: &ReadWriteSet,
    env: &EvmEnv,
    state: &CommitState<'_>,
) -> Result<(), DatabaseError> {
    list.begin_step(step as u64);
    list.add_committed(rwset, env.block_env.beneficiary, state.parent(), state)
}

/// Runs transactions on the committed state.
struct Rerun<'a> {
    executor: TxExecutor<'a, CommitState<'a>>,
    output: TxOutput,
    packer: Packer,
}

impl<'a> Rerun<'a> {
    fn new(state: &'a CommitState<'a>, committer: &Committer<'_>) -> Self {
        let (env, watchdog) = (committer.env.clone(), committer.watchdog.clone());
        let executor = TxExecutor::new(state, env, watchdog);
        let packer = Packer::new(executor.fee_recipient());
        Self { executor, output: TxOutput::default(), packer }
    }
}
