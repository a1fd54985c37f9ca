//! The validation and commit phase of optimistic execution: commits transactions in block order.
//!
//! An outcome is valid if each of its reads would return the same value on the committed state.
//! Then its writes are applied. If it is stale, the committer [looks ahead](super::lookahead) for
//! further stale outcomes, and hands independent ones to the workers. Otherwise, or if there is no
//! outcome, it runs the transaction on the committed state and continues.

use super::{
    lookahead::{Lookahead, Task},
    progress::Progress,
};
use crate::{
    evm::{
        access_list::AccessListBuilder,
        database::DatabaseError,
        error::ExecutionError,
        executor::{ExecutorMode, TxExecutor},
        refusal::Refusal,
        transfer::TRANSFER_GAS,
        watchdog::Watchdog,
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
use alloy_primitives::{Address, U256, map::AddressMap};
use blockraft_primitives::Transaction;
use prefetch_index::prefetch_index;
use std::{iter::repeat_with, mem::take, slice};

/// Prefetch distance, in outcomes: a memory access takes about as long as committing this many.
const PREFETCHED: usize = 8;

/// Minimum number of stale transactions for [detecting a dependency chain](Committer::is_chain).
const CHAIN_STALE_MIN: usize = 4;

/// Minimum number of stale calls for [marking a contract as hot](Committer::take_hot_contracts).
const HOT_STALE_MIN: usize = 4;

/// Number of uncommitted outcomes at which the committer
/// [checks the speculation](Committer::limit_speculation).
const UNCHECKED_MAX: usize = 64;

/// Maximum number of outcomes that one search for stale transactions visits.
const LOOKAHEAD_LEN_MAX: usize = 256;

/// Validates the speculative outcomes of one block's transactions, and commits them in block order.
pub(crate) struct Committer<'a> {
    pub(crate) transactions: &'a [Transaction],
    pub(super) env: &'a EvmEnv,
    pub(super) watchdog: Option<Watchdog>,
    pub(crate) progress: Progress,
    /// The block access list being built; `None` before Amsterdam.
    pub(crate) access_list: Option<AccessListBuilder>,
    /// Uncommitted speculative outcomes, by transaction index.
    outcomes: Vec<Option<Outcome>>,
    attempts: Vec<Attempt>,
    /// Ascending indices of the transactions whose remote outcomes were valid.
    pub(crate) remote_kept: Vec<usize>,
    /// Number of transactions that ran again because their outcome was stale.
    pub(crate) executed_again: usize,
    /// Number of transactions that a worker ran again, and whose new outcome was committed.
    pub(crate) retried_by_workers: usize,
    /// The thread that should run each transaction, if one was planned.
    pub(crate) planned_threads: &'a [Option<usize>],
    /// The locations that the successful transactions wrote, each with the transaction's index;
    /// `None` unless they are recorded.
    pub(crate) writes: Option<Vec<(usize, Address, Option<U256>)>>,
    round: Round,
    /// The index before which no further search for stale transactions starts.
    lookahead_from: usize,
    /// Number of outcomes to skip after the next search that finds no tasks.
    lookahead_backoff: usize,
    hot_contracts: Vec<Address>,
}

/// Statistics of the current round of workers, counted since they started.
#[derive(Debug, Default)]
struct Round {
    /// Index of the first transaction that was uncommitted when the round started.
    start: usize,
    /// Number of stale transactions that the committer ran again.
    stale: usize,
    /// The number of stale transactions by called contract.
    stale_calls: AddressMap<usize>,
    /// Number of transactions that workers have returned to the committer.
    added: usize,
    /// Number of uncommitted outcomes at the last check of the speculation.
    checked: usize,
}

/// Whether and where a transaction has been executed speculatively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    None,
    Local,
    Remote,
    /// The transaction's outcome is predicted to be stale, and a [`Task`] will replace it.
    Queued,
    /// A worker has run the transaction again in a task. If it is still stale, the committer runs
    /// it.
    Retried,
}

/// The committer's policy for a transaction that has not been executed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingOutcome {
    /// Stop committing: a worker will execute the transaction. Workers also get stale transactions.
    Wait,
    /// Execute the transaction on the committing thread if its index is below this bound.
    RunBelow(usize),
}

impl<'a> Committer<'a> {
    /// Creates a committer. `remote_outcomes` come with the index of their transaction. An index
    /// beyond the block and a second outcome for the same transaction are ignored.
    pub(crate) fn new(
        transactions: &'a [Transaction],
        env: &'a EvmEnv,
        watchdog: Option<Watchdog>,
        selection: Option<Selection>,
        remote_outcomes: Vec<(usize, Outcome)>,
        access_list: Option<AccessListBuilder>,
    ) -> Self {
        let count = transactions.len();
        let remote_count = remote_outcomes.len();
        let mut outcomes: Vec<Option<Outcome>> = repeat_with(|| None).take(count).collect();
        let mut statuses = vec![Attempt::None; count];
        for (index, outcome) in remote_outcomes {
            if let Some(entry @ None) = outcomes.get_mut(index) {
                *entry = Some(outcome);
                statuses[index] = Attempt::Remote;
            }
        }
        Self {
            transactions,
            env,
            watchdog,
            progress: Progress::new(BlockGas::new(env), count, selection),
            access_list,
            outcomes,
            attempts: statuses,
            remote_kept: Vec::with_capacity(remote_count),
            executed_again: 0,
            retried_by_workers: 0,
            planned_threads: &[],
            writes: None,
            round: Round::default(),
            lookahead_from: 0,
            lookahead_backoff: 0,
            hot_contracts: Vec::new(),
        }
    }

    /// Adds outcomes from local workers. A rejected transaction has none.
    pub(crate) fn add(&mut self, outcomes: Vec<(usize, Option<Outcome>)>) {
        for (index, outcome) in outcomes {
            self.outcomes[index] = outcome;
            if self.attempts[index] == Attempt::Queued {
                self.attempts[index] = Attempt::Retried;
                self.executed_again += 1;
            } else {
                self.attempts[index] = Attempt::Local;
                self.round.added += 1;
            }
        }
    }

    /// Cancels a task that no worker will run, so that the committer runs its transactions.
    pub(super) fn cancel(&mut self, task: &Task) {
        for (index, _) in &task.steps {
            if self.attempts[*index] == Attempt::Queued {
                self.attempts[*index] = Attempt::Local;
            }
        }
    }

    /// Returns the indices of the transactions that have not been executed, ascending.
    pub(crate) fn missing(&self) -> Vec<usize> {
        let is_missing = |index: &usize| self.attempts[*index] == Attempt::None;
        (self.progress.index..self.transactions.len()).filter(is_missing).collect()
    }

    /// Returns whether all transactions have been processed, or the block has failed.
    pub(crate) fn is_finished(&self) -> bool {
        self.progress.failure.is_some() || self.progress.index == self.transactions.len()
    }

    /// Records that a new round of workers starts from the current committed state.
    pub(super) fn start_workers(&mut self) {
        self.round = Round { start: self.progress.index, ..Round::default() };
    }

    /// Takes the contracts that have become hot since the last call. A contract is hot if most of
    /// its calls since the workers started were stale.
    pub(super) fn take_hot_contracts(&mut self) -> Vec<Address> {
        take(&mut self.hot_contracts)
    }

    /// Bounds the speculation. Once workers are [`UNCHECKED_MAX`] outcomes ahead of the committer,
    /// and whenever that number has doubled, the outcomes are checked in advance. If most are
    /// stale, the contracts that they call become hot.
    ///
    /// Workers with valid outcomes continue: a fixed bound would leave them idle during every long
    /// transaction.
    pub(super) fn limit_speculation(&mut self, state: &CommitState<'_>) {
        let first_index = self.progress.index;
        let pending = self.round.added.saturating_sub(first_index - self.round.start);
        if pending < UNCHECKED_MAX.max(2 * self.round.checked) {
            return;
        }
        self.round.checked = pending;
        let mut lookahead = Lookahead::new(state, self.env.block_env.beneficiary, pending);
        let mut visited = 0;
        let mut stale = Vec::new();
        for (index, outcome) in self.outcomes.iter().enumerate().skip(first_index) {
            let Some(outcome) = outcome else { continue };
            visited += 1;
            if lookahead.visit(index, outcome, false) {
                stale.extend(self.transactions[index].to());
            }
        }
        if 2 * stale.len() > visited.max(UNCHECKED_MAX / 2) {
            self.hot_contracts.append(&mut stale);
        }
    }

    /// Returns tasks that run stale transactions again, or none if they cannot run in parallel. The
    /// search starts at the next outcome, which is stale, and ends at the first one that is not
    /// available yet.
    fn find_tasks(&mut self, state: &CommitState<'_>) -> Vec<Task> {
        let first_index = self.progress.index;
        let is_call = |outcome: &Outcome| outcome.result.gas_used.paid > TRANSFER_GAS;
        if first_index < self.lookahead_from
            || !self.outcomes[first_index].as_ref().is_some_and(is_call)
        {
            return Vec::new();
        }
        let statuses = self.attempts[first_index..].iter().take(LOOKAHEAD_LEN_MAX);
        let len = statuses
            .take_while(|status| !matches!(status, Attempt::None | Attempt::Queued))
            .count();
        let mut lookahead = Lookahead::new(state, self.env.block_env.beneficiary, len);
        for index in first_index..first_index + len {
            if let Some(outcome) = &self.outcomes[index] {
                lookahead.visit(index, outcome, self.attempts[index] != Attempt::Retried);
            }
        }
        let tasks = lookahead.into_tasks();
        self.lookahead_from = first_index + len;
        if tasks.len() < 2 {
            self.lookahead_from += self.lookahead_backoff;
            self.lookahead_backoff = 2 * self.lookahead_backoff + len;
            return Vec::new();
        }
        self.lookahead_backoff = 0;
        for (index, _) in tasks.iter().flat_map(|task| &task.steps) {
            self.attempts[*index] = Attempt::Queued;
        }
        tasks
    }

    /// Counts the next transaction as stale.
    fn note_stale(&mut self) {
        let start = self.round.start;
        let index = self.progress.index;
        self.executed_again += usize::from(self.attempts[index] != Attempt::Retried);
        self.round.stale += 1;
        let Some(contract) = self.transactions[index].to() else { return };
        let stale = self.round.stale_calls.entry(contract).or_default();
        *stale += 1;
        // Check only at powers of two, because each scan is longer than the last.
        if *stale >= HOT_STALE_MIN && stale.is_power_of_two() {
            let round_txs = self.transactions[start..=index].iter();
            let calls = round_txs.filter(|tx| tx.to() == Some(contract)).count();
            if 2 * *stale > calls {
                self.hot_contracts.push(contract);
            }
        }
    }

    /// Returns whether most transactions since the workers started depend on one another, so that
    /// parallel execution is of no use.
    pub(super) fn is_chain(&self) -> bool {
        let Round { start, stale, .. } = self.round;
        stale >= CHAIN_STALE_MIN && 2 * stale > self.progress.index - start
    }

    /// Commits transactions up to the end of the block, or as far as `policy` allows. With
    /// [`MissingOutcome::Wait`] it may stop earlier and return tasks, each of which the caller must
    /// run or [cancel](Self::cancel).
    pub(crate) fn commit(&mut self, state: &CommitState<'_>, policy: MissingOutcome) -> Vec<Task> {
        let mut committed_executor = None;
        loop {
            if let Err(error) = self.commit_valid(state) {
                self.progress.failure = Some(ExecutionError::State(error));
            }
            if self.is_finished() || state.needs_serial() {
                return Vec::new();
            }
            let index = self.progress.index;
            let should_stop = match policy {
                MissingOutcome::Wait => {
                    matches!(self.attempts[index], Attempt::None | Attempt::Queued)
                }
                MissingOutcome::RunBelow(end) => index >= end,
            };
            if should_stop {
                return Vec::new();
            }
            if policy == MissingOutcome::Wait {
                let tasks = self.find_tasks(state);
                if !tasks.is_empty() {
                    return tasks;
                }
            }
            if self.outcomes[index].take().is_some() {
                self.note_stale();
            }
            let committed_executor =
                committed_executor.get_or_insert_with(|| Rerun::new(state, self));
            if let Err(rejection) = self.run(committed_executor) {
                self.progress.refuse(&self.transactions[index], rejection);
            }
        }
    }

    /// Commits outcomes up to the first that is stale or missing.
    fn commit_valid(&mut self, state: &CommitState<'_>) -> Result<(), DatabaseError> {
        let Self { transactions, progress, outcomes, .. } = self;
        // The transactions of an existing block are not read here: each is in its own allocation,
        // and the outcome has its gas reservation.
        let is_existing_block = progress.selection.is_none();
        for (index, tx) in transactions.iter().enumerate().skip(progress.index) {
            if let Some(Some(later)) = outcomes.get(index + PREFETCHED) {
                later.rwset.prefetch();
                if !is_existing_block {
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
            let GasReservation { gas_limit, blob_gas } = if is_existing_block {
                outcome.rwset.reservation()
            } else {
                GasReservation::of(tx)
            };
            let fits = progress.gas.admits(gas_limit, &outcome.result.gas_used);
            if !fits || !state.commit(&outcome.rwset)? {
                return Ok(());
            }
            if let Some(writes) = &mut self.writes {
                record_writes(writes, index, outcome);
            }
            let outcome = outcomes[index].take().expect("it was there above");
            let Outcome { result, rwset, codes } = outcome;
            state.add_codes(codes);
            progress.include(tx, blob_gas, result);
            match self.attempts[index] {
                Attempt::Remote => self.remote_kept.push(index),
                Attempt::Retried => self.retried_by_workers += 1,
                _ => {}
            }
            if let Some(bal) = &mut self.access_list {
                list_accesses(bal, progress.tx_count, &rwset, self.env, state)?;
            }
        }
        Ok(())
    }

    /// Runs the next transaction on the committed state and commits it.
    fn run(&mut self, committed_executor: &mut Rerun<'_>) -> Result<(), Refusal> {
        let tx = &self.transactions[self.progress.index];
        let gas_check = self.progress.gas.check_room(tx.gas_limit());
        gas_check.map_err(|available| Refusal::Gas { available })?;
        committed_executor.executor.run(tx, &mut committed_executor.output)?;
        self.commit_run(committed_executor).map_err(Refusal::State)
    }

    /// Commits a transaction that ran on the committed state.
    fn commit_run(&mut self, committed_executor: &mut Rerun<'_>) -> Result<(), DatabaseError> {
        let Rerun { executor, output, packer } = committed_executor;
        let state = executor.state();
        let blob_gas = output.reservation.blob_gas;
        state.apply(&output.writes)?;
        let tx = &self.transactions[self.progress.index];
        if self.access_list.is_none() && self.writes.is_none() {
            let result = output.result.take().expect("it was not refused");
            self.progress.include(tx, blob_gas, result);
            return Ok(());
        }
        let outcome = output.pack(packer).expect("it was not refused");
        if let Some(writes) = &mut self.writes {
            record_writes(writes, self.progress.index, &outcome);
        }
        self.progress.include(tx, blob_gas, outcome.result);
        let Some(bal) = &mut self.access_list else { return Ok(()) };
        list_accesses(bal, self.progress.tx_count, &outcome.rwset, self.env, state)
    }
}

/// Appends the written locations of a committed transaction, if it succeeded.
fn record_writes(
    writes: &mut Vec<(usize, Address, Option<U256>)>,
    index: usize,
    outcome: &Outcome,
) {
    if outcome.result.success {
        writes.extend(outcome.writes().map(|(address, slot)| (index, address, slot)));
    }
}

/// Adds the accounts and slots of a committed transaction to the block access list.
fn list_accesses(
    bal: &mut AccessListBuilder,
    step: usize,
    rwset: &ReadWriteSet,
    env: &EvmEnv,
    state: &CommitState<'_>,
) -> Result<(), DatabaseError> {
    bal.begin_step(step as u64);
    bal.add_committed(rwset, env.block_env.beneficiary, state.parent(), state)
}

/// Runs transactions on the committed state.
struct Rerun<'a> {
    executor: TxExecutor<'a, CommitState<'a>>,
    output: TxOutput,
    packer: Packer,
}

impl<'a> Rerun<'a> {
    fn new(state: &'a CommitState<'a>, committer: &Committer<'_>) -> Self {
        let env = committer.env.clone();
        let watchdog = committer.watchdog.clone();
        let executor = TxExecutor::new(state, ExecutorMode::Committed, env, watchdog);
        let packer = Packer::new(executor.fee_recipient());
        Self { executor, output: TxOutput::default(), packer }
    }
}
