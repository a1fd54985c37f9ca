//! Test replacements for [`system`]: simulated on a simulator's thread, and the real runtime on any
//! other.

mod tcp;
mod time;

pub(crate) use tcp::{TcpListener, TcpStream, bind_listener, configure_peer_socket};
pub(crate) use time::{Instant, sleep, timeout, timeout_at};

use super::sim::{
    disk,
    executor::{self, is_simulated},
    rng,
};
use crate::runtime_abstraction::{WorkerThreadActivity, system};
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use openraft::{AsyncRuntime, OptionalSend, rt::deterministic_rng::DeterministicRng};
use std::{
    hash::{BuildHasher, RandomState},
    io,
    ops::ControlFlow,
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::TaskTracker;

pub(crate) fn spawn(tasks: &TaskTracker, task: impl Future<Output = ()> + Send + 'static) {
    if is_simulated() { executor::spawn(task) } else { system::spawn(tasks, task) }
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    tasks: &TaskTracker,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if !is_simulated() {
        return system::run_blocking(tasks, work).await;
    }
    // Like a thread, the work continues if its caller is dropped.
    Runtime::spawn(async move {
        sleep(disk::latency()).await;
        let result = work();
        sleep(disk::latency()).await;
        result
    })
    .await
}

pub(crate) fn spawn_worker<J: Send + 'static>(
    tasks: &TaskTracker,
    mut jobs: mpsc::Receiver<J>,
    mut step: impl FnMut(J, &mut mpsc::Receiver<J>) -> ControlFlow<()> + Send + 'static,
) -> WorkerThreadActivity {
    if !is_simulated() {
        return system::spawn_worker(tasks, jobs, step);
    }
    let activity = WorkerThreadActivity::default();
    let worker_activity = activity.clone();
    let worker = disk::next_worker();
    executor::spawn(async move {
        while let Some(job) = jobs.recv().await {
            worker_activity.toggle_busy();
            sleep(disk::latency().max(disk::remaining_hang(worker))).await;
            worker_activity.toggle_busy();
            if step(job, &mut jobs).is_break() {
                return;
            }
        }
    });
    activity
}

/// openraft's async runtime in tests, with simulated tasks, timers and randomness. It uses tokio's
/// channels, which need no runtime.
#[derive(Debug)]
pub(crate) struct Runtime(system::Runtime);

type SeededRuntime = DeterministicRng<system::Runtime>;

impl AsyncRuntime for Runtime {
    type JoinError = io::Error;
    type JoinHandle<T: OptionalSend + 'static> = BoxFuture<'static, io::Result<T>>;
    type Sleep = time::SleepFuture;
    type Instant = Instant;
    type TimeoutError = io::Error;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = time::TimeoutFuture<T>;
    type ThreadLocalRng = <SeededRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <system::Runtime as AsyncRuntime>::Mpsc;
    type Watch = <system::Runtime as AsyncRuntime>::Watch;
    type Oneshot = <system::Runtime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <system::Runtime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(task: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        if !is_simulated() {
            return system::Runtime::spawn(task).map_err(io::Error::other).boxed();
        }
        let (sender, output) = oneshot::channel();
        executor::spawn(task.map(|result| drop(sender.send(result))));
        output.map_err(io::Error::other).boxed()
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        sleep(deadline - Instant::now())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        timeout_at(deadline, future)
    }

    fn is_panic(error: &io::Error) -> bool {
        error
            .get_ref()
            .and_then(|error| error.downcast_ref())
            .is_some_and(system::Runtime::is_panic)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = if is_simulated() { rng::next() } else { RandomState::new().hash_one(0) };
        SeededRuntime::scope(seed, async { SeededRuntime::thread_rng() }).now_or_never().unwrap()
    }

    fn new(threads: usize) -> Self {
        Self(system::Runtime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
