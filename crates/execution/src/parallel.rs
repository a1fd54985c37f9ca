//! Optimistic parallel execution in the style of Block-STM: workers execute transactions
//! speculatively, and one thread at a time validates and commits them in block order.
//!
//! Each worker has a [state of its own](crate::state::cached_state) over the parent state, so that
//! workers share no locks and no memory. Transactions that will probably conflict are
//! [assigned](tx_assignment) to the same worker. A worker that has finished a batch
//! [commits](committer) the available outcomes, unless another one is committing. Independent stale
//! transactions become [tasks](stale_read_prediction) that any worker runs; the others run again on
//! the committed state. Outcomes of other members are committed in the same way. No worker ever
//! waits: one without work returns its thread to the pool, and is started again for new tasks.
//!
//! **Invariant**: receipts, gas, logs and state diff are those of
//! [`execute_block`](crate::execute_block), whatever the number of workers and their speed.

pub(crate) mod commit_progress;
pub(crate) mod committer;
pub(crate) mod receipt_hashing;
pub(crate) mod second_round;
mod stale_read_prediction;
mod sync_primitives;
pub(crate) mod tx_assignment;
pub(crate) mod worker;

use crate::{
    evm::{
        block_inputs::estimate_account_count,
        code_cache::CodeCache,
        database::{DatabaseError, ParentBlock},
        execution_timeout::TxTimeoutWatchdog,
        tx_executor::{TxExecutor, TxExecutorMode},
    },
    rwset::TxWriteSet,
    state::{cached_state::CachedBlockState, commit_state::CommittedBlockState},
};
use alloy_consensus::Transaction as _;
use alloy_evm::EvmEnv;
use alloy_primitives::map::AddressMap;
use blockraft_primitives::{StateReader, Transaction};
use committer::{TxOutcomeCommitter, UnexecutedTxPolicy};
use receipt_hashing::ReceiptChunk;
use stale_read_prediction::WorkerTxTask;
use std::{cell::RefCell, collections::VecDeque, mem::take};
use sync_primitives::{
    Mutex, MutexGuard,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use tx_assignment::{TxWorkerAssigner, take_long_transactions};
use worker::{IndexedTxOutcomes, SpeculativeWorker};

/// Minimum number of transactions per worker that justifies setting up the worker's state.
const TXS_PER_WORKER_MIN: usize = 16;

/// Sampling interval, in transactions, for estimating how many accounts they touch.
const ACCOUNT_SAMPLE_INTERVAL_TXS: usize = 8;

/// Minimum gas used by the transactions whose receipts are hashed together as one chunk.
const RECEIPT_CHUNK_GAS: u64 = 4_000_000;

/// Returns the number of workers worth starting for `tx_count` transactions.
pub(crate) fn worker_count(tx_count: usize, threads: usize) -> usize {
    threads.min(tx_count / TXS_PER_WORKER_MIN).max(1)
}

/// Number of transactions run serially after workers first detect a dependency chain.
const SERIAL_RUN_LEN_MIN: usize = 64;
/// Factor by which the number of transactions that are run serially grows each time that workers
/// detect another dependency chain.
const SERIAL_RUN_GROWTH_FACTOR: usize = 4;

/// Execution may restart serially only within the first `1 / SERIAL_RESTART_WINDOW_DIVISOR` of a
/// block.
const SERIAL_RESTART_WINDOW_DIVISOR: usize = 8;

/// The parent block and state on which a block's transactions execute.
pub(crate) struct ParentBlockState<'a> {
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
pub(crate) fn run_transactions_in_parallel<'s>(
    parent: &ParentBlockState<'s>,
    committer: &mut TxOutcomeCommitter<'_>,
    state: &mut CommittedBlockState<'s>,
    threads: usize,
) -> Result<bool, DatabaseError> {
    let mut serial_run_len = SERIAL_RUN_LEN_MIN;
    while threads > 1 && !committer.is_finished() && !state.requires_serial_execution() {
        let mut tasks = committer.commit(state, UnexecutedTxPolicy::WaitForWorker);
        let mut unexecuted = committer.unexecuted_indices();
        let workers = worker_count(unexecuted.len(), threads);
        if workers < 2 {
            // Too few transactions remain for workers, so the committer runs them.
            committer.add_outcomes(unexecuted.drain(..).map(|index| (index, None)).collect());
            if tasks.is_empty() {
                tasks = committer.commit(state, UnexecutedTxPolicy::WaitForWorker);
            }
        }
        if committer.is_finished() || state.requires_serial_execution() {
            break;
        }
        // A candidate of a block being built may never be reached, so it is not started early.
        if committer.progress.selection.is_none() {
            let long_txs = take_long_transactions(committer.transactions, &mut unexecuted);
            tasks.extend(long_txs.into_iter().map(WorkerTxTask::on_parent_state));
        }
        committer.start_round();
        let committed_writes =
            if unexecuted.is_empty() { TxWriteSet::default() } else { state.writes_so_far()? };
        let started_count = workers.max(tasks.len()).min(threads);
        let tasks = WorkerTaskQueue { tasks: tasks.into(), idle_threads: threads - started_count };
        let round = ParallelExecutionRound::new(
            parent,
            committer,
            state,
            &committed_writes,
            unexecuted,
            started_count,
            tasks,
        );
        rayon::scope(|scope| {
            (1..started_count).for_each(|worker| round.spawn_worker(scope, Some(worker)));
            round.run_worker(Some(0), &|| round.spawn_worker(scope, None));
        });
        round.finish();
        if !committer.is_dependency_chain() {
            break;
        }
        let TxOutcomeCommitter {
            transactions,
            progress,
            valid_remote_indices,
            written_locations,
            ..
        } = &*committer;
        let is_early = progress.next_index < transactions.len() / SERIAL_RESTART_WINDOW_DIVISOR;
        let may_restart =
            is_early && valid_remote_indices.is_empty() && written_locations.is_none();
        if may_restart && mostly_call_one_account(&transactions[progress.next_index..]) {
            return Ok(false);
        }
        committer.commit(
            state,
            UnexecutedTxPolicy::ExecuteBelowIndex(committer.progress.next_index + serial_run_len),
        );
        serial_run_len *= SERIAL_RUN_GROWTH_FACTOR;
    }
    committer.commit(state, UnexecutedTxPolicy::ExecuteBelowIndex(usize::MAX));
    Ok(true)
}

/// Returns whether at least three quarters of the gas is for calls of the same account.
fn mostly_call_one_account(transactions: &[Transaction]) -> bool {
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
struct ParallelExecutionRound<'a, 'b, 's> {
    parent: &'a ParentBlockState<'s>,
    transactions: &'b [Transaction],
    env: &'b EvmEnv,
    watchdog: Option<TxTimeoutWatchdog>,
    /// The block's committed writes at the time the workers started.
    committed_writes: &'a TxWriteSet,
    /// An estimate of how many accounts a worker reads.
    accounts_per_worker: usize,
    assigner: Mutex<TxWorkerAssigner<'b>>,
    /// The outcomes of speculatively executed transactions that await validation.
    finished_outcomes: Mutex<IndexedTxOutcomes>,
    task_queue: Mutex<WorkerTaskQueue>,
    commit_stage: Mutex<TxCommitterWithState<'a, 'b, 's>>,
    hashed_chunks: Mutex<Vec<ReceiptChunk>>,
    should_stop: AtomicBool,
}

/// Re-execution tasks for conflicting transactions that wait for a worker. They take priority over
/// the assigned transactions, because the committer needs them sooner.
struct WorkerTaskQueue {
    tasks: VecDeque<WorkerTxTask>,
    /// Number of threads that the block may use and that have no worker.
    idle_threads: usize,
}

/// The committer, which validates speculative outcomes in block order, and the committed state,
/// locked together by the committing thread.
struct TxCommitterWithState<'a, 'b, 's> {
    committer: &'a mut TxOutcomeCommitter<'b>,
    state: &'a mut CommittedBlockState<'s>,
}

impl<'a, 'b, 's> ParallelExecutionRound<'a, 'b, 's> {
    /// Creates a round of optimistic parallel execution that assigns the transactions at `indices`
    /// to `workers` workers.
    fn new(
        parent: &'a ParentBlockState<'s>,
        committer: &'a mut TxOutcomeCommitter<'b>,
        state: &'a mut CommittedBlockState<'s>,
        committed_writes: &'a TxWriteSet,
        indices: Vec<usize>,
        workers: usize,
        tasks: WorkerTaskQueue,
    ) -> Self {
        let TxOutcomeCommitter { transactions, env, planned_threads, .. } = *committer;
        let sampled =
            indices.iter().step_by(ACCOUNT_SAMPLE_INTERVAL_TXS).map(|index| &transactions[*index]);
        // Overestimate slightly: exceeding the capacity by one entry would reallocate the whole
        // list.
        let accounts_per_worker =
            estimate_account_count(sampled) * ACCOUNT_SAMPLE_INTERVAL_TXS * 9 / 8 / workers;
        let assigner =
            TxWorkerAssigner::new(transactions, indices, workers).with_plan(planned_threads);
        Self {
            parent,
            transactions,
            env,
            watchdog: committer.watchdog.clone(),
            committed_writes,
            accounts_per_worker,
            assigner: Mutex::new(assigner),
            finished_outcomes: Mutex::default(),
            task_queue: Mutex::new(tasks),
            commit_stage: Mutex::new(TxCommitterWithState { committer, state }),
            hashed_chunks: Mutex::default(),
            should_stop: AtomicBool::new(false),
        }
    }

    /// Starts a worker on the rayon pool.
    fn spawn_worker<'scope>(&'scope self, scope: &rayon::Scope<'scope>, worker: Option<usize>) {
        scope.spawn(move |scope| self.run_worker(worker, &|| self.spawn_worker(scope, None)));
    }

    /// Runs tasks and the transactions assigned to `worker`, and commits the outcomes that are
    /// ready. A worker without a number runs only tasks; `spawn` starts such a worker on another
    /// thread.
    fn run_worker(&self, worker: Option<usize>, spawn: &dyn Fn()) {
        // If the worker's state cannot be set up, its transactions run when they are committed, and
        // the error is reported there.
        let Ok(state) = self.worker_state(worker.is_some()) else { return };
        let state = RefCell::new(state);
        let executor = TxExecutor::new(
            &state,
            TxExecutorMode::Speculative,
            self.env.clone(),
            self.watchdog.clone(),
        );
        let mut runner = SpeculativeWorker::new(executor);
        let mut batch = Vec::new();
        let mut hot_calls = Vec::new();
        let mut outcomes = Vec::new();
        let should_stop = || self.should_stop.load(Relaxed);
        while !should_stop() {
            let task = lock(&self.task_queue).tasks.pop_front();
            if let Some(task) = task {
                self.run_task(&task, &mut runner, &mut outcomes);
            } else {
                batch.clear();
                if let Some(worker) = worker {
                    lock(&self.assigner).take_batch(worker, &mut batch, &mut hot_calls);
                }
                outcomes.extend(hot_calls.drain(..).map(|index| (index, None)));
                runner.run(self.transactions, &batch, &mut outcomes, should_stop);
            }
            if outcomes.is_empty() {
                self.hash_receipts(0);
                // Hashing held the commit lock for a moment, so another worker may have left its
                // outcomes.
                self.commit_finished_outcomes(spawn);
                let mut queue = lock(&self.task_queue);
                if queue.tasks.is_empty() {
                    queue.idle_threads += 1;
                    return;
                }
                continue;
            }
            lock(&self.finished_outcomes).append(&mut outcomes);
            self.commit_finished_outcomes(spawn);
            self.hash_receipts(RECEIPT_CHUNK_GAS);
        }
    }

    /// Creates a worker's state: for assigned transactions the committed state at the start of the
    /// round, else the parent state.
    fn worker_state(&self, is_assigned: bool) -> Result<CachedBlockState<'s>, DatabaseError> {
        let ParentBlockState { state, block, code_cache } = self.parent;
        let account_count = if is_assigned { self.accounts_per_worker } else { 0 };
        let mut state = CachedBlockState::new(*state, *block, code_cache.clone(), account_count);
        state.load_account(self.env.block_env.beneficiary)?;
        if is_assigned {
            state.load_and_write(self.committed_writes)?;
        }
        Ok(state)
    }

    /// Runs a re-execution task on a state of its own, because it is out of order among the
    /// worker's assigned transactions. A transaction whose state cannot be set up gets no outcome,
    /// and the committer reports the error.
    fn run_task(
        &self,
        task: &WorkerTxTask,
        runner: &mut SpeculativeWorker<'_, 's>,
        outcomes: &mut IndexedTxOutcomes,
    ) {
        let state = runner.state();
        let assigned = self.worker_state(false).map(|fresh| state.replace(fresh));
        for (index, inputs) in &task.steps {
            let is_wanted = assigned.is_ok() && !self.should_stop.load(Relaxed);
            if is_wanted && state.borrow_mut().load_and_write(inputs).is_ok() {
                runner.run(self.transactions, &[*index], outcomes, || false);
            } else {
                outcomes.push((*index, None));
            }
        }
        if let Ok(assigned) = assigned {
            state.replace(assigned);
        }
    }

    /// Validates and commits the finished speculative transaction outcomes. Returns at once if
    /// another worker is committing, because that worker checks for new outcomes after it releases
    /// the lock.
    fn commit_finished_outcomes(&self, spawn: &dyn Fn()) {
        while !lock(&self.finished_outcomes).is_empty() {
            let Ok(mut commit) = self.commit_stage.try_lock() else { return };
            let TxCommitterWithState { committer, state, .. } = &mut *commit;
            committer.add_outcomes(take(&mut *lock(&self.finished_outcomes)));
            while self
                .enqueue_tasks(committer.commit(state, UnexecutedTxPolicy::WaitForWorker), spawn)
            {
            }
            committer.limit_speculation(state);
            let hot_contracts = committer.take_hot_contracts();
            if !hot_contracts.is_empty() {
                lock(&self.assigner).add_hot_contracts(hot_contracts);
            }
            if committer.is_finished()
                || state.requires_serial_execution()
                || committer.is_dependency_chain()
            {
                self.should_stop.store(true, Relaxed);
            }
        }
    }

    /// Queues re-execution tasks for conflicting transactions and starts workers for them on idle
    /// threads. Returns whether there were any.
    fn enqueue_tasks(&self, tasks: Vec<WorkerTxTask>, spawn: &dyn Fn()) -> bool {
        if tasks.is_empty() {
            return false;
        }
        let mut queue = lock(&self.task_queue);
        let started_count = queue.idle_threads.min(tasks.len());
        queue.idle_threads -= started_count;
        queue.tasks.extend(tasks);
        drop(queue);
        (0..started_count).for_each(|_| spawn());
        true
    }

    /// Hashes committed receipts, if their transactions used at least `gas_min` gas.
    fn hash_receipts(&self, gas_min: u64) {
        let next_chunk = |mut commit: MutexGuard<'_, TxCommitterWithState<'_, '_, '_>>| {
            let TxOutcomeCommitter { transactions, progress, .. } = &mut *commit.committer;
            progress.take_receipt_chunk(transactions, gas_min)
        };
        if let Some(mut chunk) = self.commit_stage.try_lock().ok().and_then(next_chunk) {
            chunk.compute_hashes();
            lock(&self.hashed_chunks).push(chunk);
        }
    }

    /// Hands the remaining outcomes, tasks and hashed receipts to the committer, after the workers
    /// have stopped.
    fn finish(self) {
        let mut commit = lock(&self.commit_stage);
        let committer = &mut *commit.committer;
        committer.add_outcomes(take(&mut *lock(&self.finished_outcomes)));
        for task in &lock(&self.task_queue).tasks {
            committer.cancel_task(task);
        }
        committer.progress.hashed_chunks.append(&mut lock(&self.hashed_chunks));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under this lock")
}

#[cfg(test)]
mod tests;
