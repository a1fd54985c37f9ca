//! The threads on which methods read MDBX and run the EVM. Only reads of microseconds stay on the
//! async threads.

mod permits;
mod pool;

pub(crate) use pool::{CancelToken, read_timeout_error};

use crate::error::{RpcError, RpcResult};
use blockraft_primitives::limits::{
    RPC_EVM_TIMEOUT_MS, RPC_READ_TIMEOUT_MS, RPC_STARTED_COUNT_MAX, RPC_THREAD_WAIT_MS,
};
use permits::Permits;
use pool::{Pool, panic_error};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// The number of attempts to run a short read inline before it moves to a worker thread.
const SHORT_READ_TRIES: usize = 4;

/// The cost class of a read. A read never waits for a thread behind one of another class.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadClass {
    /// A read of microseconds for which [`Workers::short_read`] had no thread.
    Lookup,
    /// A read of one stored transaction or receipt.
    Excerpt,
    /// A read that is short, or that yields.
    General,
    /// A search with few results, while the pool of general reads is busy.
    SmallSearch,
    /// A read of a whole block or the whole mempool, whose encoding cannot yield.
    Bulk,
}

/// Bounded thread pools, so that no kind of work can starve a cheaper one. Jobs within a pool are
/// time-sliced.
#[derive(Clone, Debug)]
pub(crate) struct Workers {
    pub(crate) runtime: Handle,
    /// Limits the reads that run on async threads. It has one permit fewer than the runtime has
    /// threads, so that reads that wait for the disk cannot occupy all of them.
    short_reads: Arc<Semaphore>,
    /// One pool for each [`ReadClass`].
    reads: [Arc<Pool>; 5],
    calls: Arc<Pool>,
    /// Limits the calls that may run as long as a trace, so that others can always start.
    traces: Arc<Permits>,
    /// Limits the processes that run scripts, because they keep running while their job yields.
    script_hosts: Arc<Permits>,
    /// Whether calls have the longer time limit of reads, as on a node for tests.
    pub(crate) has_long_calls: bool,
}

impl Workers {
    pub(crate) fn new(runtime: Handle, read_count: usize, call_count: usize) -> Self {
        let short_read_count = runtime.metrics().num_workers() - 1;
        Self {
            short_reads: Arc::new(Semaphore::new(short_read_count)),
            reads: std::array::from_fn(|_| Pool::new(&runtime, read_count)),
            calls: Pool::new(&runtime, call_count),
            runtime,
            traces: Arc::new(Permits::new(RPC_STARTED_COUNT_MAX / 2)),
            script_hosts: Arc::new(Permits::new(call_count)),
            has_long_calls: false,
        }
    }

    /// Returns whether any job waits for a thread or for another permit.
    pub(crate) fn is_contended(&self) -> bool {
        let pools = self.reads.iter().chain([&self.calls]);
        let permits = pools.flat_map(|pool| [&pool.threads, &pool.may_start]);
        permits.chain([&*self.traces, &*self.script_hosts]).any(Permits::is_contended)
    }

    /// Returns whether a new read of this class would wait for a thread.
    pub(crate) fn is_busy(&self, class: ReadClass) -> bool {
        let pool = &self.reads[class as usize];
        pool.threads.free_count() == 0 || pool.may_start.free_count() == 0
    }

    /// Runs a read of microseconds on the caller's thread, because moving it to a worker would take
    /// longer. Returns `None` if `work` returns `None`, or if the threads stay busy with other
    /// short reads.
    pub(crate) async fn short_read<T>(
        &self,
        work: impl FnOnce() -> RpcResult<Option<T>>,
    ) -> RpcResult<Option<T>> {
        for _ in 0..SHORT_READ_TRIES {
            if let Ok(_permit) = self.short_reads.try_acquire() {
                return catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(panic_error()));
            }
            tokio::task::yield_now().await;
        }
        Ok(None)
    }

    /// Runs a read that is short for any arguments.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.read_as(ReadClass::General, |_| work()).await
    }

    /// Runs a read in the pool of its class. A read of many blocks must check its [`CancelToken`],
    /// and take a new database snapshot for each block so that none stays open for long.
    pub(crate) async fn read_as<T: Send + 'static>(
        &self,
        class: ReadClass,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.reads[class as usize]
            .run(RPC_READ_TIMEOUT_MS, Box::new(work), read_timeout_error)
            .await
    }

    /// Runs EVM or trie work, which must check its [`CancelToken`]. Returns geth's error when the
    /// time limit of a call is over.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let (timeout_ms, error): (_, fn() -> RpcError) = if self.has_long_calls {
            (RPC_READ_TIMEOUT_MS, read_timeout_error)
        } else {
            (RPC_EVM_TIMEOUT_MS, timeout_error)
        };
        self.calls.run(timeout_ms, Box::new(work), error).await
    }

    /// Runs a call that may extend its time limit to that of a trace request.
    pub(crate) async fn trace<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let queue_timeout = Duration::from_millis(RPC_THREAD_WAIT_MS);
        let _permit = timeout(queue_timeout, self.traces.acquire())
            .await
            .map_err(|_| read_timeout_error())?;
        self.call(work).await
    }

    /// Blocks a running call until it may start a process for scripts.
    pub(crate) fn script_host_permit(
        &self,
        cancel: &CancelToken,
    ) -> RpcResult<OwnedSemaphorePermit> {
        let hosts = &self.script_hosts;
        hosts.try_acquire().map_or_else(|| cancel.block_on(hosts.acquire()), Ok)
    }
}

/// Returns geth's error for an EVM call that exceeded its timeout.
pub(crate) fn timeout_error() -> RpcError {
    let seconds = RPC_EVM_TIMEOUT_MS / 1000;
    RpcError::server(format!("execution aborted (timeout = {seconds}s)"))
}

#[cfg(test)]
mod tests;
