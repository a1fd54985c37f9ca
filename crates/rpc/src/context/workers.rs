//! The threads on which methods read MDBX and run the EVM. Only reads of microseconds stay on the async threads.

use crate::error::{RpcError, RpcResult, UNAVAILABLE};
use blockraft_primitives::limits::{
    RPC_EVM_TIMEOUT_MS, RPC_READ_TIMEOUT_MS, RPC_STARTED_COUNT_MAX, RPC_THREAD_WAIT_MS,
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinError,
    time::{sleep, timeout},
};

/// How long a job may keep its thread while other jobs wait.
const TIME_SLICE: Duration = Duration::from_millis(25);

/// How often a short read yields and retries before it moves to a worker thread.
const SHORT_READ_TRIES: usize = 4;

/// Bounded thread pools, so that no kind of work can starve a cheaper one. Jobs within a pool are time-sliced.
#[derive(Clone, Debug)]
pub(crate) struct Workers {
    pub(crate) runtime: Handle,
    /// Has one permit less than the runtime has threads, so that reads that wait for the disk cannot occupy all of them.
    short_reads: Arc<Semaphore>,
    /// Runs the short reads that cannot stay on their thread.
    lookups: Arc<Threads>,
    /// Runs the reads of one stored transaction or receipt.
    excerpts: Arc<Threads>,
    reads: Arc<Threads>,
    calls: Arc<Threads>,
    /// Limits the calls that may run as long as a trace, so that others can always start.
    traces: Arc<Semaphore>,
    /// Limits the processes that run scripts, because they keep running while their job yields.
    script_hosts: Arc<Semaphore>,
    /// Whether calls have the longer time limit of reads, as on a node for tests.
    pub(crate) has_long_calls: bool,
}

/// Limits the number of jobs that run at the same time.
#[derive(Debug)]
struct Threads {
    free: Arc<Semaphore>,
    /// Work that waits for a thread.
    waiting_count: AtomicUsize,
    /// Limits the jobs that are started but unfinished, because a job that waits for its next time slice keeps its memory.
    may_start: Semaphore,
}

/// Signals running work to stop, or to yield its thread.
#[derive(Clone, Debug)]
pub(crate) struct CancelToken(Option<Arc<JobControl>>);

#[derive(Debug)]
struct JobControl {
    signal: AtomicU8,
    threads: Arc<Threads>,
    runtime: Handle,
    /// The job's permit to run; `None` while it waits for its next time slice.
    thread: Mutex<Option<OwnedSemaphorePermit>>,
    clock: Mutex<JobClock>,
}

/// The running time of a job, counted in time slices.
#[derive(Debug, Default)]
struct JobClock {
    ran: Duration,
    /// The running time at which the job fails, and its error, if the job has replaced its default limit.
    deadline: Option<(Duration, RpcError)>,
}

impl JobClock {
    /// Counts a time slice, and fails if the job's time is over.
    fn tick(&mut self, default_ms: u64, default_error: fn() -> RpcError) -> RpcResult<()> {
        self.ran += TIME_SLICE;
        if self.deadline.is_none() && self.ran >= Duration::from_millis(default_ms) {
            return Err(default_error());
        }
        self.deadline.take_if(|(at, _)| self.ran >= *at).map_or(Ok(()), |(_, error)| Err(error))
    }
}

/// The job may continue.
const CONTINUE: u8 = 0;
/// Others wait for the thread.
const YIELD: u8 = 1;
/// The time is up, or the client is gone.
const STOP: u8 = 2;

impl CancelToken {
    /// The token of work that runs on the caller's thread, which nothing interrupts.
    pub(crate) const NEVER: Self = Self(None);

    /// Returns how long the job has run, without the time that it has waited for a thread.
    pub(crate) fn running_time(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |job| job.clock.lock().ran)
    }

    /// Returns a running time that is at least `time` ahead, even if the current time slice is nearly over.
    pub(crate) fn deadline_after(&self, time: Duration) -> Duration {
        (self.running_time() + TIME_SLICE).saturating_add(time)
    }

    /// Replaces the job's time limit: it fails with `error` when its running time reaches `deadline`.
    pub(crate) fn set_deadline(&self, deadline: Duration, error: RpcError) {
        if let Some(job) = &self.0 {
            job.clock.lock().deadline = Some((deadline, error));
        }
    }

    /// Returns whether the work must stop. If other jobs wait, it first yields its thread and blocks until its next time slice.
    pub(crate) fn is_set(&self) -> bool {
        let Some(job) = &self.0 else { return false };
        match job.signal.load(Relaxed) {
            CONTINUE => false,
            YIELD => {
                job.without_thread(|| ());
                job.signal.load(Relaxed) == STOP
            }
            _ => true,
        }
    }

    /// Locks a mutex that another job may hold while it yields. Waiting with a thread permit could keep that job from resuming.
    pub(crate) fn lock<'a, T>(&self, mutex: &'a Mutex<T>) -> MutexGuard<'a, T> {
        mutex.try_lock().unwrap_or_else(|| self.without_thread(|| mutex.lock()))
    }

    /// Runs a blocking wait, during which other jobs may use this job's thread permit.
    fn without_thread<T>(&self, wait: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(job) => job.without_thread(wait),
            None => wait(),
        }
    }
}

impl JobControl {
    /// Yields to other jobs, and returns when `wait` has ended and this job has a thread permit again.
    fn without_thread<T>(&self, wait: impl FnOnce() -> T) -> T {
        drop(self.thread.lock().take());
        let result = wait();
        let thread = self.runtime.block_on(self.threads.wait());
        // A closed semaphore grants no permit, which means that the node is stopping.
        *self.thread.lock() = thread;
        let _stopped = self.signal.compare_exchange(YIELD, CONTINUE, Relaxed, Relaxed);
        result
    }

    fn is_running(&self) -> bool {
        self.thread.lock().is_some()
    }
}

impl Threads {
    fn new(count: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Arc::new(Semaphore::new(count.max(1))),
            waiting_count: AtomicUsize::new(0),
            may_start: Semaphore::new(RPC_STARTED_COUNT_MAX.max(count)),
        })
    }

    /// Waits for a thread, behind those that wait already.
    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(thread) = self.free.clone().try_acquire_owned() {
            return Some(thread);
        }
        let _waiting = WaiterGuard::new(&self.waiting_count);
        self.free.clone().acquire_owned().await.ok()
    }
}

/// Increments a counter until it is dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Stops the work when the waiting side is dropped.
struct CancelGuard(Arc<JobControl>);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.signal.store(STOP, Relaxed);
    }
}

/// Boxed, so that the runtime's code for a task is not compiled again for each method.
type Work<T> = Box<dyn FnOnce(&CancelToken) -> RpcResult<T> + Send>;

impl Workers {
    pub(crate) fn new(runtime: Handle, read_count: usize, call_count: usize) -> Self {
        let short_read_count = runtime.metrics().num_workers() - 1;
        Self {
            runtime,
            short_reads: Arc::new(Semaphore::new(short_read_count)),
            lookups: Threads::new(read_count),
            excerpts: Threads::new(read_count),
            reads: Threads::new(read_count),
            calls: Threads::new(call_count),
            traces: Arc::new(Semaphore::new(RPC_STARTED_COUNT_MAX / 2)),
            script_hosts: Arc::new(Semaphore::new(call_count.max(1))),
            has_long_calls: false,
        }
    }

    /// Returns whether a read or a call waits for a thread.
    pub(crate) fn is_contended(&self) -> bool {
        [&self.excerpts, &self.reads, &self.calls]
            .iter()
            .any(|threads| threads.waiting_count.load(Relaxed) > 0)
    }

    /// Runs a read of microseconds on the caller's thread, because moving it to a worker would take longer.
    /// Returns `None` if the read does, or if the threads stay busy with other short reads.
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

    /// Runs a read that [`Self::short_read`] had no thread for. It never waits behind longer reads.
    pub(crate) async fn lookup<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.run_with_timeout(
            RPC_READ_TIMEOUT_MS,
            &self.lookups,
            Box::new(work),
            read_timeout_error,
        )
        .await
    }

    /// Runs a read of one stored transaction or receipt. It never waits behind reads of whole blocks.
    pub(crate) async fn excerpt<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.run_with_timeout(
            RPC_READ_TIMEOUT_MS,
            &self.excerpts,
            Box::new(work),
            read_timeout_error,
        )
        .await
    }

    /// Runs a read that is short for any arguments.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.long_read(|_| work()).await
    }

    /// Runs a read that may take long. `work` must check its [`CancelToken`], and take a new database snapshot for each block so
    /// that none stays open for long.
    pub(crate) async fn long_read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        self.run_with_timeout(RPC_READ_TIMEOUT_MS, &self.reads, Box::new(work), read_timeout_error)
            .await
    }

    /// Runs EVM or trie work, which must check its [`CancelToken`]. Returns geth's error when the time limit of a call is over.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let (running_ms, error): (_, fn() -> RpcError) = match self.has_long_calls {
            true => (RPC_READ_TIMEOUT_MS, read_timeout_error),
            false => (RPC_EVM_TIMEOUT_MS, timeout_error),
        };
        self.run_with_timeout(running_ms, &self.calls, Box::new(work), error).await
    }

    /// Runs a call that may extend its time limit to that of a trace request.
    pub(crate) async fn trace<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancelToken) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let wait = Duration::from_millis(RPC_THREAD_WAIT_MS);
        let _permit =
            timeout(wait, self.traces.acquire()).await.map_err(|_| read_timeout_error())?;
        self.call(work).await
    }

    /// Blocks a running call until it may start a process for scripts.
    pub(crate) fn script_host_permit(
        &self,
        cancel: &CancelToken,
    ) -> RpcResult<OwnedSemaphorePermit> {
        let wait = || self.runtime.block_on(self.script_hosts.clone().acquire_owned());
        let permit = self.script_hosts.clone().try_acquire_owned();
        permit.or_else(|_| cancel.without_thread(wait)).map_err(|_| shutdown_error())
    }

    /// Runs `work` for at most `running_ms`. Time spent waiting for a thread does not count, but has a limit of its own.
    async fn run_with_timeout<T: Send + 'static>(
        &self,
        running_ms: u64,
        threads: &Arc<Threads>,
        work: Work<T>,
        timeout_error: fn() -> RpcError,
    ) -> RpcResult<T> {
        let work: Work<Box<dyn Any + Send>> = Box::new(|cancel| Ok(Box::new(work(cancel)?)));
        let result = self.run_erased(running_ms, threads, work, timeout_error).await?;
        Ok(*result.downcast().expect("the work returns a T"))
    }

    /// [`Self::run_with_timeout`] without the result's type, so that the task and its timers are compiled only once.
    async fn run_erased(
        &self,
        running_ms: u64,
        threads: &Arc<Threads>,
        work: Work<Box<dyn Any + Send>>,
        timeout_error: fn() -> RpcError,
    ) -> RpcResult<Box<dyn Any + Send>> {
        let wait = Duration::from_millis(RPC_THREAD_WAIT_MS);
        let begin = async { (threads.may_start.acquire().await.ok(), threads.wait().await) };
        let (_started, thread) = timeout(wait, begin).await.map_err(|_| read_timeout_error())?;
        let job = Arc::new(JobControl {
            signal: AtomicU8::new(CONTINUE),
            threads: threads.clone(),
            runtime: self.runtime.clone(),
            thread: Mutex::new(Some(thread.ok_or_else(shutdown_error)?)),
            clock: Mutex::default(),
        });
        let _guard = CancelGuard(job.clone());
        let current = job.clone();
        // The thread is free when the work has ended, not when its caller stops waiting.
        let mut task = self.runtime.spawn_blocking(move || {
            let _free = ThreadGuard(&job);
            work(&CancelToken(Some(job.clone())))
        });
        let mut waited = Duration::ZERO;
        loop {
            tokio::select! {
                ended = &mut task => return ended.unwrap_or_else(|error| Err(join_error(error))),
                () = sleep(TIME_SLICE) => {}
            }
            if !current.is_running() {
                waited += TIME_SLICE;
                if waited >= wait {
                    return Err(read_timeout_error());
                }
                continue;
            }
            current.clock.lock().tick(running_ms, timeout_error)?;
            if threads.waiting_count.load(Relaxed) > 0 {
                current.signal.store(YIELD, Relaxed);
            }
        }
    }
}

/// Frees the thread, also where the work panics.
struct ThreadGuard<'a>(&'a JobControl);

impl Drop for ThreadGuard<'_> {
    fn drop(&mut self) {
        drop(self.0.thread.lock().take());
    }
}

fn join_error(error: JoinError) -> RpcError {
    if error.is_panic() {
        tracing::error!(%error, "an RPC method panicked; please report this as a bug");
        return panic_error();
    }
    shutdown_error()
}

/// The panic itself is on standard error.
fn panic_error() -> RpcError {
    RpcError::internal("method handler crashed")
}

fn shutdown_error() -> RpcError {
    RpcError::internal("the node is shutting down")
}

/// geth's code and text for a request that took too long.
pub(crate) fn read_timeout_error() -> RpcError {
    RpcError::new(UNAVAILABLE, "request timed out")
}

/// geth's text.
pub(crate) fn timeout_error() -> RpcError {
    let seconds = RPC_EVM_TIMEOUT_MS / 1000;
    RpcError::server(format!("execution aborted (timeout = {seconds}s)"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::INTERNAL;
    use std::task::Poll;
    use tokio::sync::oneshot;

    /// Works until it is to stop.
    fn spin(cancel: &CancelToken) -> RpcResult<()> {
        while !cancel.is_set() {
            std::hint::spin_loop();
        }
        Ok(())
    }

    #[tokio::test]
    async fn call_is_cancelled_when_its_caller_is_dropped() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let (stopped, heard) = oneshot::channel();
        let mut call = Box::pin(workers.call(move |cancel| {
            spin(cancel)?;
            let _nobody_listens = stopped.send(());
            Ok(())
        }));
        assert!(futures::poll!(&mut call).is_pending());
        drop(call);
        heard.await.expect("the work ends");
        // And its thread is free again.
        assert!(workers.call(|_| Ok(7)).await.is_ok_and(|answer| answer == 7));
    }

    #[tokio::test]
    async fn lookups_are_not_blocked_by_busy_read_or_call_workers() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let _busy = (workers.reads.wait().await, workers.calls.wait().await);
        assert_eq!(workers.excerpt(|_| Ok(7)).await.ok(), Some(7));
        let _busy_too = workers.excerpts.wait().await;
        assert_eq!(workers.lookup(|_| Ok(7)).await.ok(), Some(7));
    }

    #[tokio::test]
    async fn queued_traces_leave_room_for_a_call_to_start() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let _busy = workers.calls.wait().await;
        let traces = (0..2 * RPC_STARTED_COUNT_MAX).map(|_| Box::pin(workers.trace(spin)));
        let mut traces: Vec<_> = traces.collect();
        for trace in &mut traces {
            assert!(futures::poll!(tokio::task::unconstrained(trace)).is_pending());
        }
        assert_eq!(workers.calls.may_start.available_permits(), RPC_STARTED_COUNT_MAX / 2);
    }

    #[tokio::test]
    async fn call_that_waits_for_a_script_host_frees_its_thread() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let only_permit = workers.script_host_permit(&CancelToken::NEVER).expect("none is taken");
        let same = workers.clone();
        let script = workers.call(move |cancel| same.script_host_permit(cancel).map(drop));
        let release = workers.call(move |_| {
            drop(only_permit);
            Ok(())
        });
        tokio::try_join!(biased; script, release).expect("no call times out");
    }

    #[tokio::test]
    async fn job_that_waits_for_a_lock_lets_the_yielding_holder_resume() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let (mutex, started) = (Arc::new(Mutex::new(())), Arc::new(AtomicUsize::new(0)));
        let read = || {
            let (mutex, started) = (mutex.clone(), started.clone());
            workers.long_read(move |cancel| {
                started.fetch_add(1, Relaxed);
                let _guard = cancel.lock(&mutex);
                // With one thread, the other jobs can start only while the holder has yielded.
                while started.load(Relaxed) < 3 && !cancel.is_set() {
                    std::hint::spin_loop();
                }
                Ok(())
            })
        };
        tokio::try_join!(read(), read(), read()).expect("no job times out");
    }

    #[tokio::test]
    async fn slow_read_times_out_and_is_cancelled() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let (stopped, heard) = oneshot::channel();
        let work = move |cancel: &CancelToken| {
            spin(cancel)?;
            let _nobody_listens = stopped.send(());
            Ok(())
        };
        let read =
            workers.run_with_timeout(5, &workers.reads, Box::new(work), read_timeout_error).await;
        assert_eq!(read.expect_err("timed out").parts(), (-32002, "request timed out"));
        heard.await.expect("the work ends");
    }

    #[tokio::test]
    async fn long_calls_yield_to_short_calls_without_losing_their_time_budget() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let long = || workers.run_with_timeout(400, &workers.calls, Box::new(spin), timeout_error);
        let short = async {
            // The long ones have the thread, and each would keep it for its whole time.
            for _ in 0..3 {
                sleep(TIME_SLICE).await;
                workers.call(|_| Ok(())).await.expect("its turn comes");
            }
            "short ones first"
        };
        let all_long = async {
            let ended = tokio::join!(long(), long(), long());
            for ended in [ended.0, ended.1, ended.2] {
                let error = ended.expect_err("it never ends by itself");
                assert_eq!(error.parts(), (-32000, "execution aborted (timeout = 5s)"));
            }
            "long ones first"
        };
        let first = futures::future::select(Box::pin(short), Box::pin(all_long)).await;
        let futures::future::Either::Left((first, long)) = first else { panic!("long ones first") };
        assert_eq!((first, long.await), ("short ones first", "long ones first"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn short_reads_run_inline_and_leave_one_thread_free() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let here = std::thread::current().id();
        let thread = || Ok(Some(std::thread::current().id()));
        // Run as a task, the future may move at an await, but there is none before the read.
        let mut read = Box::pin(workers.short_read(thread));
        assert!(
            matches!(futures::poll!(&mut read), Poll::Ready(Ok(Some(thread))) if thread == here)
        );
        let _all = workers.short_reads.try_acquire().expect("one of two threads may read");
        assert!(workers.short_read(thread).await.is_ok_and(|thread| thread.is_none()));
        drop(_all);
        let broken =
            workers.short_read(|| -> RpcResult<Option<()>> { panic!("as asked for") }).await;
        let error = broken.expect_err("panicked");
        assert_eq!(error.parts(), (INTERNAL, "method handler crashed"));
        assert_eq!(workers.short_reads.available_permits(), 1);
    }

    #[test]
    fn explicit_deadline_overrides_the_default_timeout() {
        for slices in [1, 9] {
            let deadline = Some((TIME_SLICE * slices, RpcError::server("late")));
            let mut clock = JobClock { deadline, ..JobClock::default() };
            let error = (0..99).find_map(|_| clock.tick(100, timeout_error).err()).unwrap();
            assert_eq!((clock.ran, error.parts().1), (TIME_SLICE * slices, "late"));
        }
    }

    #[tokio::test]
    async fn handler_panic_becomes_an_error_response() {
        let workers = Workers::new(Handle::current(), 1, 1);
        let broken = workers.read(|| -> RpcResult<()> { panic!("as asked for by the test") }).await;
        let error = broken.expect_err("panicked");
        assert_eq!(error.parts(), (INTERNAL, "method handler crashed"));
        assert!(workers.read(|| Ok(())).await.is_ok());
    }
}
