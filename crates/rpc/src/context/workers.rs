//! The threads on which methods read MDBX and run the EVM. Only reads of microseconds stay on the
//! async threads.

mod job_queue;
mod semaphore;
mod thread_pool;

pub use thread_pool::CancelToken;
pub(crate) use thread_pool::read_timeout_error;

use crate::error::{RpcError, RpcResult};
use blockraft_primitives::limits::{
    RPC_EVM_TIMEOUT_MS, RPC_READ_TIMEOUT_MS, RPC_WORKER_QUEUE_TIMEOUT_MS,
};
use semaphore::TrackedSemaphore;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};
use thread_pool::{WorkerPool, panic_error, started_job_count_max};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// The number of attempts to run a short read inline before it moves to a worker thread.
const INLINE_READ_ATTEMPTS_MAX: usize = 4;

/// The cost class of an RPC read, which selects its worker pool. A read never waits for a thread
/// behind one of another class.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadCostClass {
    /// A read of microseconds for which [`RpcWorkers::try_read_inline`] had no thread.
    Lookup,
    /// A read of one stored transaction or receipt.
    SingleTransaction,
    /// A read that is short, or that regularly yields its thread to other reads.
    General,
    /// A search with few results, while the pool of general reads is busy.
    SmallSearch,
    /// A search of about the cost of one receipt, while the pool of general reads is busy.
    QuickSearch,
    /// A read of a whole block or the whole mempool, whose encoding cannot yield.
    Bulk,
}

/// Bounded thread pools, so that no kind of work can starve a cheaper one. Jobs within a pool are
/// time-sliced.
#[derive(Clone, Debug)]
pub struct RpcWorkers {
    pub(crate) runtime: Handle,
    /// Limits the reads that run on async threads. It has one permit fewer than the runtime has
    /// threads, so that reads that wait for the disk cannot occupy all of them.
    inline_read_permits: Arc<Semaphore>,
    /// One pool for each [`ReadCostClass`].
    read_pools: [Arc<WorkerPool>; 6],
    call_pool: Arc<WorkerPool>,
    /// Limits the calls that may run as long as a trace, so that others can always start.
    trace_permits: Arc<TrackedSemaphore>,
    /// Limits the processes that run JavaScript tracers, because they keep running while their job
    /// yields.
    script_host_permits: Arc<TrackedSemaphore>,
    /// Whether EVM calls have the longer time limit of reads, as on a node for tests.
    pub(crate) has_extended_call_timeout: bool,
}

impl RpcWorkers {
    pub(crate) fn new(
        runtime: Handle,
        read_count: usize,
        call_count: usize,
        script_host_count: usize,
    ) -> Self {
        let short_read_count = runtime.metrics().num_workers() - 1;
        Self {
            inline_read_permits: Arc::new(Semaphore::new(short_read_count)),
            read_pools: std::array::from_fn(|_| WorkerPool::new(&runtime, read_count)),
            call_pool: WorkerPool::new(&runtime, call_count),
            runtime,
            trace_permits: Arc::new(TrackedSemaphore::new(started_job_count_max(call_count) / 2)),
            script_host_permits: Arc::new(TrackedSemaphore::new(script_host_count)),
            has_extended_call_timeout: false,
        }
    }

    /// Returns whether any job waits for a thread or for another permit.
    pub(crate) fn is_contended(&self) -> bool {
        let pools = self.read_pools.iter().chain([&self.call_pool]);
        let permits = pools.flat_map(|pool| [&pool.thread_permits, &pool.start_permits]);
        permits
            .chain([&*self.trace_permits, &*self.script_host_permits])
            .any(TrackedSemaphore::is_contended)
    }

    /// Returns whether a new read of this class would wait for a thread.
    pub(crate) fn is_busy(&self, class: ReadCostClass) -> bool {
        let pool = &self.read_pools[class as usize];
        pool.thread_permits.available_permits() == 0 || pool.start_permits.available_permits() == 0
    }

    /// Runs a read of microseconds on the caller's thread, because moving it to a worker would take
    /// longer. Returns `None` if `work` returns `None`, or if the threads stay busy with other
    /// short reads.
    pub(crate) async fn try_read_inline<T>(
        &self,
        work: impl FnOnce() -> RpcResult<Option<T>>,
    ) -> RpcResult<Option<T>> {
        for _ in 0..INLINE_READ_ATTEMPTS_MAX {
            if let Ok(_permit) = self.inline_read_permits.try_acquire() {
                return catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(panic_error()));
            }
            tokio::task::yield_now().await;
        }
        Ok(None)
    }

    /// Runs a read that is short whatever its arguments, on a worker thread.
    pub async fn run_read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.run_read_in_class(ReadCostClass::General, |_| work()).await
    }

    /// Runs a read in the worker pool of its cost class. A read of many blocks must check its
    /// [`CancelToken`], and take a new database snapshot for each block so that none stays open for
    /// long.
    pub(crate) async fn run_read_in_class<T: Send + 'static>(
        &self,
        class: ReadCostClass,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.read_pools[class as usize]
            .run(RPC_READ_TIMEOUT_MS, Box::new(work), read_timeout_error)
            .await
    }

    /// Runs EVM or trie work, which must check its [`CancelToken`]. Returns geth's error when the
    /// time limit of a call is over.
    pub async fn run_call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let (timeout_ms, error): (_, fn() -> RpcError) = if self.has_extended_call_timeout {
            (RPC_READ_TIMEOUT_MS, read_timeout_error)
        } else {
            (RPC_EVM_TIMEOUT_MS, evm_timeout_error)
        };
        self.call_pool.run(timeout_ms, Box::new(work), error).await
    }

    /// Runs an EVM call that may extend its time limit to that of a trace request.
    pub(crate) async fn run_trace<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let queue_timeout = Duration::from_millis(RPC_WORKER_QUEUE_TIMEOUT_MS);
        let _permit = timeout(queue_timeout, self.trace_permits.acquire())
            .await
            .map_err(|_| read_timeout_error())?;
        self.run_call(work).await
    }

    /// Blocks a running call until it may start a process for JavaScript tracers.
    pub(crate) fn acquire_script_host_permit(
        &self,
        cancel: &CancelToken,
    ) -> RpcResult<OwnedSemaphorePermit> {
        let hosts = &self.script_host_permits;
        hosts.try_acquire().map_or_else(|| cancel.block_on(hosts.acquire()), Ok)
    }
}

/// Returns geth's error for an EVM call that exceeded its timeout.
pub(crate) fn evm_timeout_error() -> RpcError {
    let seconds = RPC_EVM_TIMEOUT_MS / 1000;
    RpcError::server(format!("execution aborted (timeout = {seconds}s)"))
}

#[cfg(test)]
mod tests;
