//! Optimistic parallel execution in the style of Block-STM: workers execute transactions
//! speculatively, and one thread at a time validates and commits them in block order.
//!
//! Each worker has a [state of its own](crate::state::block_state) over the parent state, so that
//! workers share no locks and no memory. Transactions that will probably conflict are
//! [assigned](assign) to the same worker. A worker that has finished a batch [commits](commit) the
//! available outcomes, unless another one is committing. Independent stale transactions become
//! [tasks](lookahead) that any worker runs; the others run again on the committed state. Outcomes
//! of other members are committed in the same way. No worker ever waits: one without work returns
//! its thread to the pool, and is started again for new tasks.
//!
//! **Invariant**: receipts, gas, logs and state diff are those of
//! [`execute_block`](crate::execute_block), whatever the number of workers and their speed.

pub(crate) mod assign;
pub(crate) mod commit;
mod lookahead;
pub(crate) mod progress;
pub(crate) mod receipts;
mod sync;
pub(crate) mod worker;

use crate::{
    evm::{
        codes::CodeCache,
        database::{DatabaseError, ParentBlock},
        executor::{ExecutorMode, TxExecutor},
        input::account_count,
        watchdog::Watchdog,
    },
    rwset::Writes,
    state::{block_state::BlockState, commit_state::CommitState},
};
use alloy_consensus::Transaction as _;
use alloy_evm::EvmEnv;
use alloy_primitives::map::AddressMap;
use assign::{Assigner, take_long};
use blockraft_primitives::{StateReader, Transaction};
use commit::{Committer, MissingOutcome};
use lookahead::Task;
use receipts::ReceiptChunk;
use std::{cell::RefCell, collections::VecDeque, mem::take};
use sync::{
    Mutex, MutexGuard,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use worker::{Outcomes, Worker};

/// Minimum number of transactions per worker that justifies setting up the worker's state.
const TXS_PER_WORKER_MIN: usize = 16;

/// Sampling interval, in transactions, for estimating how many accounts they touch.
const SAMPLED_EVERY: usize = 8;

/// Minimum gas used by the transactions whose receipts are hashed together as one chunk.
const CHUNK_GAS: u64 = 4_000_000;

/// Returns the number of workers worth starting for `tx_count` transactions.
pub(crate) fn worker_count(tx_count: usize, threads: usize) -> usize {
    threads.min(tx_count / TXS_PER_WORKER_MIN).max(1)
}

/// Number of transactions run serially after workers first detect a dependency chain.
const CHAIN_LEN_MIN: usize = 64;
/// Factor by which the serial run grows each time that workers detect another dependency chain.
const CHAIN_LEN_GROWTH: usize = 4;

/// Execution may restart serially only within the first `1 / CHAIN_EARLY_PART` of a block.
const CHAIN_EARLY_PART: usize = 8;

/// The parent block and state on which a block's transactions execute.
pub(crate) struct ParentState<'a> {
    pub(crate) state: &'a dyn StateReader,
    pub(crate) block: ParentBlock,
    pub(crate) code_cache: Option<CodeCache>,
}

/// Runs and commits all transactions, on up to `threads` threads of the current rayon pool. Where
/// transactions depend on one another, one thread runs them for a while; then workers start again
/// from the committed state.
///
/// Returns `false` if the block should run serially from its start: nearly all of it calls one
/// account, and a committer is a little slower than serial execution.
pub(crate) fn run_transactions<'s>(
    parent: &ParentState<'s>,
    committer: &mut Committer<'_>,
    state: &mut CommitState<'s>,
    threads: usize,
) -> Result<bool, DatabaseError> {
    let mut serial_run_len = CHAIN_LEN_MIN;
    while threads > 1 && !committer.is_finished() && !state.needs_serial() {
        let mut tasks = committer.commit(state, MissingOutcome::Wait);
        let mut unexecuted = committer.missing();
        let workers = worker_count(unexecuted.len(), threads);
        if workers < 2 {
            // Too few transactions remain for workers, so the committer runs them.
            committer.add(unexecuted.drain(..).map(|index| (index, None)).collect());
            if tasks.is_empty() {
                tasks = committer.commit(state, MissingOutcome::Wait);
            }
        }
        if committer.is_finished() || state.needs_serial() {
            break;
        }
        // A candidate of a block being built may never be reached, so it is not started early.
        if committer.progress.selection.is_none() {
            let long_txs = take_long(committer.transactions, &mut unexecuted);
            tasks.extend(long_txs.into_iter().map(Task::on_parent));
        }
        committer.start_workers();
        let committed_writes =
            if unexecuted.is_empty() { Writes::default() } else { state.writes_so_far()? };
        let started_count = workers.max(tasks.len()).min(threads);
        let tasks = TaskQueue { tasks: tasks.into(), idle: threads - started_count };
        let round = ParallelRun::new(
            parent,
            committer,
            state,
            &committed_writes,
            unexecuted,
            started_count,
            tasks,
        );
        rayon::scope(|scope| {
            (1..started_count).for_each(|worker| round.spawn(scope, Some(worker)));
            round.work(Some(0), &|| round.spawn(scope, None));
        });
        round.finish();
        if !committer.is_chain() {
            break;
        }
        let Committer { transactions, progress, remote_kept, writes, .. } = &*committer;
        let is_early = progress.index < transactions.len() / CHAIN_EARLY_PART;
        let may_restart = is_early && remote_kept.is_empty() && writes.is_none();
        if may_restart && call_one_account(&transactions[progress.index..]) {
            return Ok(false);
        }
        committer
            .commit(state, MissingOutcome::RunBelow(committer.progress.index + serial_run_len));
        serial_run_len *= CHAIN_LEN_GROWTH;
    }
    committer.commit(state, MissingOutcome::RunBelow(usize::MAX));
    Ok(true)
}

/// Returns whether at least three quarters of the gas is for calls of the same account.
fn call_one_account(transactions: &[Transaction]) -> bool {
    let mut gas_by_recipient = AddressMap::<u64>::default();
    let mut total_gas = 0_u64;
    for tx in transactions {
        let gas_limit = tx.gas_limit();
        total_gas = total_gas.saturating_add(gas_limit);
        if let Some(to) = tx.to() {
            let gas = gas_by_recipient.entry(to).or_default();
            *gas = gas.saturating_add(gas_limit);
        }
    }
    gas_by_recipient.into_values().max().is_some_and(|gas_max| gas_max >= total_gas - total_gas / 4)
}

/// One round of optimistic parallel execution, shared by its workers.
struct ParallelRun<'a, 'b, 's> {
    parent: &'a ParentState<'s>,
    transactions: &'b [Transaction],
    env: &'b EvmEnv,
    watchdog: Option<Watchdog>,
    /// The block's committed writes at the time the workers started.
    written: &'a Writes,
    /// An estimate of how many accounts a worker reads.
    account_count: usize,
    assigner: Mutex<Assigner<'b>>,
    /// Finished outcomes that await validation.
    finished: Mutex<Outcomes>,
    tasks: Mutex<TaskQueue>,
    commit: Mutex<Commit<'a, 'b, 's>>,
    hashed: Mutex<Vec<ReceiptChunk>>,
    is_over: AtomicBool,
}

/// Tasks that wait for a worker. They take priority over the assigned transactions, because the
/// committer needs them sooner.
struct TaskQueue {
    tasks: VecDeque<Task>,
    /// Number of threads that the block may use and that have no worker.
    idle: usize,
}

/// The committer and its state, locked together by the committing thread.
struct Commit<'a, 'b, 's> {
    committer: &'a mut Committer<'b>,
    state: &'a mut CommitState<'s>,
}

impl<'a, 'b, 's> ParallelRun<'a, 'b, 's> {
    /// Creates a round that assigns the transactions at `indices` to `workers` workers.
    fn new(
        parent: &'a ParentState<'s>,
        committer: &'a mut Committer<'b>,
        state: &'a mut CommitState<'s>,
        committed_writes: &'a Writes,
        indices: Vec<usize>,
        workers: usize,
        tasks: TaskQueue,
    ) -> Self {
        let Committer { transactions, env, planned_threads, .. } = *committer;
        let sampled = indices.iter().step_by(SAMPLED_EVERY).map(|index| &transactions[*index]);
        // Overestimate slightly: exceeding the capacity by one entry would reallocate the whole
        // list.
        let account_count = account_count(sampled) * SAMPLED_EVERY * 9 / 8 / workers;
        let assigner = Assigner::new(transactions, indices, workers).with_plan(planned_threads);
        Self {
            parent,
            transactions,
            env,
            watchdog: committer.watchdog.clone(),
            written: committed_writes,
            account_count,
            assigner: Mutex::new(assigner),
            finished: Mutex::default(),
            tasks: Mutex::new(tasks),
            commit: Mutex::new(Commit { committer, state }),
            hashed: Mutex::default(),
            is_over: AtomicBool::new(false),
        }
    }

    /// Starts a worker on the rayon pool.
    fn spawn<'scope>(&'scope self, scope: &rayon::Scope<'scope>, worker: Option<usize>) {
        scope.spawn(move |scope| self.work(worker, &|| self.spawn(scope, None)));
    }

    /// Runs tasks and the transactions assigned to `worker`, and commits the outcomes that are
    /// ready. A worker without a number runs only tasks; `spawn` starts such a worker on another
    /// thread.
    fn work(&self, worker: Option<usize>, spawn: &dyn Fn()) {
        // If the worker's state cannot be set up, its transactions run when they are committed, and
        // the error is reported there.
        let Ok(state) = self.worker_state(worker.is_some()) else { return };
        let state = RefCell::new(state);
        let executor = TxExecutor::new(
            &state,
            ExecutorMode::Speculative,
            self.env.clone(),
            self.watchdog.clone(),
        );
        let mut runner = Worker::new(executor);
        let mut batch = Vec::new();
        let mut hot_calls = Vec::new();
        let mut outcomes = Vec::new();
        let should_stop = || self.is_over.load(Relaxed);
        while !should_stop() {
            let task = lock(&self.tasks).tasks.pop_front();
            if let Some(task) = task {
                self.run_task(&task, &mut runner, &mut outcomes);
            } else {
                batch.clear();
                if let Some(worker) = worker {
                    lock(&self.assigner).take(worker, &mut batch, &mut hot_calls);
                }
                outcomes.extend(hot_calls.drain(..).map(|index| (index, None)));
                runner.run(self.transactions, &batch, &mut outcomes, should_stop);
            }
            if outcomes.is_empty() {
                self.hash_receipts(0);
                // Hashing held the commit lock for a moment, so another worker may have left its
                // outcomes.
                self.commit(spawn);
                let mut queue = lock(&self.tasks);
                if queue.tasks.is_empty() {
                    queue.idle += 1;
                    return;
                }
                continue;
            }
            lock(&self.finished).append(&mut outcomes);
            self.commit(spawn);
            self.hash_receipts(CHUNK_GAS);
        }
    }

    /// Creates a worker's state: for assigned transactions the committed state at the start of the
    /// round, else the parent state.
    fn worker_state(&self, is_assigned: bool) -> Result<BlockState<'s>, DatabaseError> {
        let ParentState { state, block, code_cache } = self.parent;
        let account_count = if is_assigned { self.account_count } else { 0 };
        let mut state = BlockState::new(*state, *block, code_cache.clone(), account_count);
        state.load(self.env.block_env.beneficiary)?;
        if is_assigned {
            state.write_unread(self.written)?;
        }
        Ok(state)
    }

    /// Runs a task on a state of its own, because it is out of order among the worker's assigned
    /// transactions. A transaction whose state cannot be set up gets no outcome, and the committer
    /// reports the error.
    fn run_task(&self, task: &Task, runner: &mut Worker<'_, 's>, outcomes: &mut Outcomes) {
        let state = runner.state();
        let assigned = self.worker_state(false).map(|fresh| state.replace(fresh));
        for (index, inputs) in &task.steps {
            let is_wanted = assigned.is_ok() && !self.is_over.load(Relaxed);
            if is_wanted && state.borrow_mut().write_unread(inputs).is_ok() {
                runner.run(self.transactions, &[*index], outcomes, || false);
            } else {
                outcomes.push((*index, None));
            }
        }
        if let Ok(assigned) = assigned {
            state.replace(assigned);
        }
    }

    /// Commits the finished outcomes. Returns at once if another worker is committing, because that
    /// worker checks for new outcomes after it releases the lock.
    fn commit(&self, spawn: &dyn Fn()) {
        while !lock(&self.finished).is_empty() {
            let Ok(mut commit) = self.commit.try_lock() else { return };
            let Commit { committer, state, .. } = &mut *commit;
            committer.add(take(&mut *lock(&self.finished)));
            while self.publish(committer.commit(state, MissingOutcome::Wait), spawn) {}
            committer.limit_speculation(state);
            let hot_contracts = committer.take_hot_contracts();
            if !hot_contracts.is_empty() {
                lock(&self.assigner).add_hot_contracts(hot_contracts);
            }
            if committer.is_finished() || state.needs_serial() || committer.is_chain() {
                self.is_over.store(true, Relaxed);
            }
        }
    }

    /// Queues tasks and starts workers for them on idle threads. Returns whether there were any.
    fn publish(&self, tasks: Vec<Task>, spawn: &dyn Fn()) -> bool {
        if tasks.is_empty() {
            return false;
        }
        let mut queue = lock(&self.tasks);
        let started_count = queue.idle.min(tasks.len());
        queue.idle -= started_count;
        queue.tasks.extend(tasks);
        drop(queue);
        (0..started_count).for_each(|_| spawn());
        true
    }

    /// Hashes committed receipts, if their transactions used at least `gas_min` gas.
    fn hash_receipts(&self, gas_min: u64) {
        let next_chunk = |mut commit: MutexGuard<'_, Commit<'_, '_, '_>>| {
            let Committer { transactions, progress, .. } = &mut *commit.committer;
            progress.next_chunk(transactions, gas_min)
        };
        if let Some(mut chunk) = self.commit.try_lock().ok().and_then(next_chunk) {
            chunk.hash();
            lock(&self.hashed).push(chunk);
        }
    }

    /// Hands the remaining outcomes, tasks and hashed receipts to the committer, after the workers
    /// have stopped.
    fn finish(self) {
        let mut commit = lock(&self.commit);
        let committer = &mut *commit.committer;
        committer.add(take(&mut *lock(&self.finished)));
        for task in &lock(&self.tasks).tasks {
            committer.cancel(task);
        }
        committer.progress.hashed.append(&mut lock(&self.hashed));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under this lock")
}

#[cfg(test)]
mod tests;
