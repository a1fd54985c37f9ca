//! Runs jobs on a runtime's blocking threads, and uses no more threads than there are jobs.
//!
//! `spawn_blocking` wakes or starts a thread for each job, even if another thread has just finished
//! its work and only waits for a processor. On a busy machine, short jobs would thus accumulate
//! hundreds of threads, which compete with Raft's threads for CPU time.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
};
use tokio::runtime::Handle;

/// Jobs that are about to start. Each has a spare thread, so none waits for the work of another.
#[derive(Default)]
pub(super) struct JobQueue(Mutex<JobQueueState>);

#[derive(Default)]
struct JobQueueState {
    jobs: VecDeque<QueuedJob>,
    /// The threads that will check `jobs` next, because they are starting or have finished their
    /// work.
    spare_thread_count: usize,
}

type QueuedJob = Box<dyn FnOnce(&JobQueue) + Send>;

impl JobQueue {
    /// Runs `work` on a blocking thread, and passes its result or its panic to `finish`. If the
    /// runtime is shutting down, both may be dropped instead.
    ///
    /// The thread is already spare during `finish`, so a job that `finish` causes needs no further
    /// thread. Therefore `finish` must neither block nor panic.
    pub(super) fn submit<T>(
        self: &Arc<Self>,
        runtime: &Handle,
        work: impl FnOnce() -> T + Send + 'static,
        finish: impl FnOnce(thread::Result<T>) + Send + 'static,
    ) {
        let job: QueuedJob = Box::new(move |queue| {
            let result = catch_unwind(AssertUnwindSafe(work));
            queue.0.lock().spare_thread_count += 1;
            finish(result);
        });

        let mut state = self.0.lock();
        state.jobs.push_back(job);
        if state.jobs.len() > state.spare_thread_count {
            state.spare_thread_count += 1;
            drop(state);
            let runner = JobRunner { queue: self.clone(), has_started: false };
            runtime.spawn_blocking(move || runner.run());
        }
    }

    /// Returns the next job of a spare thread, which then is no longer spare.
    fn take_job(&self) -> Option<QueuedJob> {
        let mut state = self.0.lock();
        state.spare_thread_count -= 1;
        state.jobs.pop_front()
    }
}

impl fmt::Debug for JobQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobQueue").finish_non_exhaustive()
    }
}

/// The blocking task that runs jobs until the queue is empty.
struct JobRunner {
    queue: Arc<JobQueue>,
    has_started: bool,
}

impl JobRunner {
    fn run(mut self) {
        self.has_started = true;
        while let Some(job) = self.queue.take_job() {
            job(&self.queue);
        }
    }
}

impl Drop for JobRunner {
    /// Drops a job if the runtime has shut down before this task started, so that its caller does
    /// not wait for it.
    fn drop(&mut self) {
        if !self.has_started {
            drop(self.queue.take_job());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{runtime::Builder, sync::oneshot};

    /// Submits a job, and returns the receiver of the id of its thread.
    fn submit_probe(
        queue: &Arc<JobQueue>,
        runtime: &Handle,
    ) -> oneshot::Receiver<thread::ThreadId> {
        let (sender, receiver) = oneshot::channel();
        queue.submit(runtime, move || sender.send(thread::current().id()), drop);
        receiver
    }

    #[tokio::test]
    async fn thread_that_has_finished_its_work_takes_the_next_job() {
        let queue = Arc::new(JobQueue::default());
        let runtime = Handle::current();
        let (sender, first_thread) = oneshot::channel();
        let (resume, resumed) = oneshot::channel::<()>();
        // The wait stands for a thread that loses its processor when it reports its result.
        let finish = move |thread_id: thread::Result<thread::ThreadId>| {
            sender.send(thread_id.unwrap()).unwrap();
            let _closed = resumed.blocking_recv();
        };
        queue.submit(&runtime, || thread::current().id(), finish);
        let first_thread = first_thread.await.unwrap();

        let second_thread = submit_probe(&queue, &runtime);
        assert_eq!(queue.0.lock().spare_thread_count, 1);
        drop(resume);
        assert_eq!(second_thread.await.unwrap(), first_thread);
    }

    #[tokio::test]
    async fn job_does_not_wait_for_the_work_of_another() {
        let queue = Arc::new(JobQueue::default());
        let runtime = Handle::current();
        let (_release, released) = oneshot::channel::<()>();
        queue.submit(&runtime, move || released.blocking_recv(), drop);
        assert!(submit_probe(&queue, &runtime).await.is_ok());
    }

    #[test]
    fn jobs_are_dropped_after_the_runtime_has_shut_down() {
        let queue = Arc::new(JobQueue::default());
        let stopped_runtime = Builder::new_current_thread().build().unwrap().handle().clone();
        for _ in 0..2 {
            let result = submit_probe(&queue, &stopped_runtime).try_recv();
            assert_eq!(result, Err(oneshot::error::TryRecvError::Closed));
        }
    }
}
