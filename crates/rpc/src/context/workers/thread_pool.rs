//! A bounded pool of threads, whose jobs are time-sliced and can be cancelled.

use super::{job_queue::JobQueue, semaphore::TrackedSemaphore};
use crate::error::{RpcError, RpcResult, UNAVAILABLE_CODE};
use blockraft_primitives::limits::{RPC_CONCURRENT_CALL_COUNT_MAX, RPC_WORKER_QUEUE_TIMEOUT_MS};
use futures::{FutureExt, future::Shared};
use parking_lot::{Mutex, MutexGuard};
use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, Sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// How long a job may keep its thread while other jobs wait.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(25);

/// Runs jobs on blocking threads, and limits how many run at the same time.
#[derive(Debug)]
pub(super) struct WorkerPool {
    runtime: Handle,
    job_queue: Arc<JobQueue>,
    /// One permit for each job that may run at the same time.
    pub(super) thread_permits: TrackedSemaphore,
    /// Limits the jobs that are started but unfinished, including cancelled ones. Each keeps its
    /// memory and one of the runtime's blocking threads; if those ran out, queued jobs would hold
    /// the permits that the others need to finish.
    pub(super) start_permits: TrackedSemaphore,
    /// Lets only one yielded job at a time queue for a thread, so that a new job waits behind at
    /// most one of them.
    resume_permit: Semaphore,
    /// The timer that new jobs share, and its deadline. See [`Self::next_tick`].
    tick: Mutex<Option<(Instant, Shared<Sleep>)>>,
}

/// Signals running work to stop, or to yield its thread.
#[derive(Clone, Debug)]
pub struct CancelToken(Option<Arc<RpcCancellationState>>);

#[derive(Debug)]
struct RpcCancellationState {
    signal: AtomicU8,
    /// Interrupts the job's blocking waits when `signal` becomes [`SIGNAL_STOP`].
    stopped: CancellationToken,
    pool: Arc<WorkerPool>,
    /// The job's permit to run; `None` while it waits for its next time slice.
    thread_permit: Mutex<Option<OwnedSemaphorePermit>>,
    clock: Mutex<RpcJobTimer>,
}

/// The running time of a job, counted in time slices.
#[derive(Debug, Default)]
struct RpcJobTimer {
    running_time: Duration,
    /// The running time at which the job fails, and its error, if the job has replaced its default
    /// limit.
    deadline: Option<(Duration, RpcError)>,
}

impl RpcJobTimer {
    /// Counts a time slice, and fails if the job's time is over.
    fn tick(&mut self, default_ms: u64, default_error: fn() -> RpcError) -> RpcResult<()> {
        self.running_time += TIME_SLICE;
        if self.deadline.is_none() && self.running_time >= Duration::from_millis(default_ms) {
            return Err(default_error());
        }
        self.deadline
            .take_if(|(deadline, _)| self.running_time >= *deadline)
            .map_or(Ok(()), |(_, error)| Err(error))
    }
}

/// The signal that a worker job may continue.
const SIGNAL_CONTINUE: u8 = 0;
/// The signal that a worker job must yield its thread, because other jobs are waiting.
const SIGNAL_YIELD: u8 = 1;
/// The signal that a worker job must stop, because it has timed out or its client has disconnected.
const SIGNAL_STOP: u8 = 2;

impl CancelToken {
    /// The token that is never cancelled, for work that runs on the caller's thread.
    pub(crate) const NEVER: Self = Self(None);

    /// Returns whether the work runs on a worker thread, where it may take long.
    pub(crate) fn is_on_worker(&self) -> bool {
        self.0.is_some()
    }

    /// Fails if the work runs on the caller's thread. The caller then repeats it on a worker.
    pub(crate) fn ensure_on_worker(&self) -> RpcResult<()> {
        if self.is_on_worker() {
            Ok(())
        } else {
            Err(RpcError::internal("the call needs a worker thread"))
        }
    }

    /// Returns how long the job has run, without the time that it has waited for a thread.
    pub(crate) fn running_time(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |job| job.clock.lock().running_time)
    }

    /// Returns a running time that is at least `duration` ahead, even if the current time slice is
    /// nearly over.
    pub(crate) fn deadline_after(&self, duration: Duration) -> Duration {
        (self.running_time() + TIME_SLICE).saturating_add(duration)
    }

    /// Replaces the job's time limit: it fails with `error` when its running time reaches
    /// `deadline`.
    pub(crate) fn set_deadline(&self, deadline: Duration, error: RpcError) {
        if let Some(job) = &self.0 {
            job.clock.lock().deadline = Some((deadline, error));
        }
    }

    /// Returns whether the work must stop. If other jobs wait, it first yields its thread and
    /// blocks until its next time slice.
    #[inline]
    pub(crate) fn should_stop(&self) -> bool {
        // The EVM calls this at every jump.
        self.0.as_ref().is_some_and(|job| job.signal.load(Relaxed) != SIGNAL_CONTINUE)
            && self.obey_signal()
    }

    #[cold]
    fn obey_signal(&self) -> bool {
        let Some(job) = &self.0 else { return false };
        match job.signal.load(Relaxed) {
            SIGNAL_CONTINUE => false,
            SIGNAL_YIELD => {
                job.yield_during(|| ());
                job.signal.load(Relaxed) == SIGNAL_STOP
            }
            _ => true,
        }
    }

    /// Lets waiting jobs go first, before a long step that cannot yield.
    pub(crate) fn yield_now(&self) {
        if self.0.as_ref().is_some_and(|job| job.pool.is_contended()) {
            self.yield_during(|| ());
        }
    }

    /// Locks a mutex that another job may hold while it yields. Waiting with a thread permit could
    /// keep that job from resuming. Fails if this job is cancelled first.
    pub(crate) fn lock<'a, T>(&self, mutex: &'a Mutex<T>) -> RpcResult<MutexGuard<'a, T>> {
        let is_stopped = || self.0.as_ref().is_some_and(|job| job.stopped.is_cancelled());
        let wait = || loop {
            let guard = mutex.try_lock_for(TIME_SLICE);
            if guard.is_some() || is_stopped() {
                return guard;
            }
        };
        mutex.try_lock().or_else(|| self.yield_during(wait)).ok_or_else(read_timeout_error)
    }

    /// Blocks until `future` completes, while other jobs may use this job's thread permit. Fails if
    /// this job is cancelled first.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> RpcResult<T> {
        let stopped = self.0.as_ref().map(|job| job.stopped.clone()).unwrap_or_default();
        let wait = || futures::executor::block_on(stopped.run_until_cancelled(future));
        self.yield_during(wait).ok_or_else(read_timeout_error)
    }

    /// Runs a blocking wait, during which other jobs may use this job's thread permit. The wait
    /// does not count as the job's running time.
    pub(crate) fn yield_during<T>(&self, wait: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(job) => job.yield_during(wait),
            None => wait(),
        }
    }
}

impl RpcCancellationState {
    /// Yields to other jobs, and returns when `wait` has ended and this job has a thread permit
    /// again.
    fn yield_during<T>(&self, wait: impl FnOnce() -> T) -> T {
        drop(self.thread_permit.lock().take());
        let result = wait();
        let thread = self.pool.runtime.block_on(self.pool.wait_for_time_slice());
        *self.thread_permit.lock() = Some(thread);
        let _stopped =
            self.signal.compare_exchange(SIGNAL_YIELD, SIGNAL_CONTINUE, Relaxed, Relaxed);
        result
    }

    fn is_running(&self) -> bool {
        self.thread_permit.lock().is_some()
    }
}

impl WorkerPool {
    pub(super) fn new(runtime: &Handle, count: usize) -> Arc<Self> {
        Arc::new(Self {
            runtime: runtime.clone(),
            job_queue: Arc::default(),
            thread_permits: TrackedSemaphore::new(count),
            start_permits: TrackedSemaphore::new(started_job_count_max(count)),
            resume_permit: Semaphore::new(1),
            tick: Mutex::default(),
        })
    }

    /// Returns a timer that fires within one time slice. Most jobs end before it and so need none
    /// of their own, which would cost a system call to wake the runtime's driver.
    fn next_tick(&self, now: Instant) -> Shared<Sleep> {
        let mut tick = self.tick.lock();
        tick.take_if(|(deadline, _)| *deadline <= now);
        let deadline = now + TIME_SLICE;
        tick.get_or_insert_with(|| (deadline, sleep_until(deadline).shared())).1.clone()
    }

    /// Waits for the next time slice of a job that has yielded.
    async fn wait_for_time_slice(&self) -> OwnedSemaphorePermit {
        let _first = self.resume_permit.acquire().await;
        self.thread_permits.acquire().await
    }

    /// Returns whether a job waits for a thread.
    fn is_contended(&self) -> bool {
        self.thread_permits.is_contended()
    }

    /// Runs `work` for at most `timeout_ms`. Time spent waiting for a thread does not count, but
    /// has a limit of its own.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        timeout_ms: u64,
        work: BoxedJob<T>,
        timeout_error: fn() -> RpcError,
    ) -> RpcResult<T> {
        let work: BoxedJob<Box<dyn Any + Send>> = Box::new(|cancel| Ok(Box::new(work(cancel)?)));
        let result = self.run_erased(timeout_ms, work, timeout_error).await?;
        Ok(*result.downcast().expect("the work returns a T"))
    }

    /// Implements [`Self::run`] with a type-erased result, so that the task and its timers are
    /// compiled only once.
    async fn run_erased(
        self: &Arc<Self>,
        timeout_ms: u64,
        work: BoxedJob<Box<dyn Any + Send>>,
        timeout_error: fn() -> RpcError,
    ) -> RpcResult<Box<dyn Any + Send>> {
        let queue_timeout = Duration::from_millis(RPC_WORKER_QUEUE_TIMEOUT_MS);
        let acquire_permits =
            async { (self.start_permits.acquire().await, self.thread_permits.acquire().await) };
        let (start_permit, thread_permit) =
            timeout(queue_timeout, acquire_permits).await.map_err(|_| read_timeout_error())?;
        let job = Arc::new(RpcCancellationState {
            signal: AtomicU8::new(SIGNAL_CONTINUE),
            stopped: CancellationToken::new(),
            pool: self.clone(),
            thread_permit: Mutex::new(Some(thread_permit)),
            clock: Mutex::default(),
        });
        let _guard = CancelOnDropGuard(job.clone());
        let mut receiver = self.start_job(job.clone(), start_permit, work);

        let mut waited = Duration::ZERO;
        loop {
            let time_slice = async {
                let now = Instant::now();
                self.next_tick(now).await;
                sleep_until(now + TIME_SLICE).await;
            };
            tokio::select! {
                biased;
                result = &mut receiver => return result.unwrap_or_else(|_| Err(shutdown_error())),
                () = time_slice => {}
            }
            if !job.is_running() {
                waited += TIME_SLICE;
                if waited >= queue_timeout {
                    return Err(read_timeout_error());
                }
                continue;
            }
            job.clock.lock().tick(timeout_ms, timeout_error)?;
            if self.is_contended() {
                job.signal.store(SIGNAL_YIELD, Relaxed);
            }
        }
    }

    /// Starts a job that has both permits, and returns the receiver of its result. The permits are
    /// released when the work has ended, not when its caller stops waiting.
    fn start_job<T: Send + 'static>(
        &self,
        job: Arc<RpcCancellationState>,
        start_permit: OwnedSemaphorePermit,
        work: BoxedJob<T>,
    ) -> oneshot::Receiver<RpcResult<T>> {
        let cancel = CancelToken(Some(job.clone()));
        let (sender, receiver) = oneshot::channel();
        let finish = move |result: std::thread::Result<RpcResult<T>>| {
            drop(start_permit);
            drop(job.thread_permit.lock().take());
            let result = result.unwrap_or_else(|_| {
                tracing::error!("an RPC method panicked; please report this as a bug");
                Err(panic_error())
            });
            let _cancelled = sender.send(result);
        };
        self.job_queue.submit(&self.runtime, move || work(&cancel), finish);
        receiver
    }
}

/// Returns the number of jobs that may take turns on a pool of `thread_count` threads.
pub(super) fn started_job_count_max(thread_count: usize) -> usize {
    RPC_CONCURRENT_CALL_COUNT_MAX.max(2 * thread_count)
}

/// Cancels a worker job when the future that waits for its result is dropped.
struct CancelOnDropGuard(Arc<RpcCancellationState>);

impl Drop for CancelOnDropGuard {
    fn drop(&mut self) {
        self.0.signal.store(SIGNAL_STOP, Relaxed);
        self.0.stopped.cancel();
    }
}

/// The closure that a job runs. It is boxed, so that the runtime's code for a task is not compiled
/// again for each method.
type BoxedJob<T> = Box<dyn FnOnce(&CancelToken) -> RpcResult<T> + Send>;

fn shutdown_error() -> RpcError {
    RpcError::internal("the node is shutting down")
}

/// Returns the error for a method that panicked. The panic message goes to standard error only.
pub(super) fn panic_error() -> RpcError {
    RpcError::internal("method handler crashed")
}

/// Returns geth's error for a request that timed out.
pub(crate) fn read_timeout_error() -> RpcError {
    RpcError::new(UNAVAILABLE_CODE, "request timed out")
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;

    #[tokio::test]
    async fn new_job_waits_behind_at_most_one_job_that_has_yielded() {
        let pool = WorkerPool::new(&Handle::current(), 1);
        let running = pool.thread_permits.acquire().await;
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(pool.wait_for_time_slice()));
        let mut new = Box::pin(pool.thread_permits.acquire());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(poll!(&mut new).is_pending());
        drop(running);
        drop(first.await);
        assert!(poll!(&mut second).is_pending());
        assert!(poll!(&mut new).is_ready());
        assert!(poll!(&mut second).is_ready());
    }

    #[test]
    fn explicit_deadline_overrides_the_default_timeout() {
        for slices in [1, 9] {
            let deadline = Some((TIME_SLICE * slices, RpcError::server("late")));
            let mut clock = RpcJobTimer { deadline, ..RpcJobTimer::default() };
            let error = (0..99).find_map(|_| clock.tick(100, read_timeout_error).err()).unwrap();
            assert_eq!(
                (clock.running_time, error.code_and_message().1),
                (TIME_SLICE * slices, "late")
            );
        }
    }
}
