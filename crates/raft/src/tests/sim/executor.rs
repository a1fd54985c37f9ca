//! The simulator's executor. It runs the tasks of all machines on one thread, with a clock that
//! jumps to the next timer.
//!
//! The seed picks the next task among the ready ones, whatever order they were woken in: tokio's
//! `watch` wakes in a random one.

use super::{SimHostId, rng};
use futures::{FutureExt, future::LocalBoxFuture};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

/// The time that a poll takes, so that a task that spins does not stop the clock.
const POLL_TIME: Duration = Duration::from_micros(5);

thread_local! {
    /// The time since the start; `None` on a thread without a simulation.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The host of the running task; 0 for the schedule itself.
    static HOST: Cell<SimHostId> = const { Cell::new(0) };
    static EXECUTOR: RefCell<SimExecutor> = RefCell::default();
}

/// A timer's deadline and its sequence number.
type TimerKey = (Duration, u64);

#[derive(Default)]
struct SimExecutor {
    /// The tasks by id; `None` while a task is polled, and after its end.
    tasks: Vec<Option<SimTask>>,
    /// The ids of the runnable tasks, sorted.
    ready: Vec<usize>,
    timers: BTreeMap<TimerKey, Waker>,
    timer_count: u64,
    pause_ends: BTreeMap<SimHostId, Duration>,
}

struct SimTask {
    host: SimHostId,
    future: LocalBoxFuture<'static, ()>,
    waker: Waker,
}

struct TaskWaker(usize);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // Channels that are dropped with the thread may outlive the executor.
        let _ = EXECUTOR.try_with(|executor| {
            let ready = &mut executor.borrow_mut().ready;
            if let Err(place) = ready.binary_search(&self.0) {
                ready.insert(place, self.0);
            }
        });
    }
}

/// Starts the simulated clock, which marks this thread as a simulator's.
pub(super) fn start() {
    NOW.set(Some(Duration::ZERO));
}

pub(crate) fn is_simulated() -> bool {
    NOW.get().is_some()
}

pub(crate) fn now() -> Duration {
    NOW.get().expect("this is a simulator's thread")
}

pub(super) fn host() -> SimHostId {
    HOST.get()
}

pub(crate) fn spawn(future: impl Future<Output = ()> + 'static) {
    spawn_on(host(), future);
}

pub(super) fn spawn_on(host: SimHostId, future: impl Future<Output = ()> + 'static) {
    EXECUTOR.with_borrow_mut(|executor| {
        let id = executor.tasks.len();
        let waker = Arc::new(TaskWaker(id)).into();
        executor.tasks.push(Some(SimTask { host, future: future.boxed_local(), waker }));
        executor.ready.push(id);
    });
}

/// Runs no task of `host` for at least this long.
pub(super) fn pause(host: SimHostId, duration: Duration) {
    EXECUTOR.with_borrow_mut(|executor| {
        let end = executor.pause_ends.entry(host).or_default();
        *end = (now() + duration).max(*end);
    });
}

/// Drops the tasks of `host`, and those that their destructors spawn.
pub(super) fn kill(host: SimHostId) {
    let caller = HOST.replace(host);
    loop {
        let tasks: Vec<SimTask> = EXECUTOR.with_borrow_mut(|executor| {
            executor.pause_ends.remove(&host);
            executor
                .tasks
                .iter_mut()
                .filter_map(|slot| slot.take_if(|task| task.host == host))
                .collect()
        });
        if tasks.is_empty() {
            return HOST.set(caller);
        }
    }
}

/// Fires one timer or polls one task.
pub(super) fn step() {
    if let Some(waker) = EXECUTOR.with_borrow_mut(SimExecutor::next_timer) {
        return waker.wake();
    }
    let Some((id, mut task)) = EXECUTOR.with_borrow_mut(SimExecutor::next_task) else { return };
    HOST.set(task.host);
    NOW.set(Some(now() + POLL_TIME));
    if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
        EXECUTOR.with_borrow_mut(|executor| executor.tasks[id] = Some(task));
    }
}

pub(super) fn wake_at(at: Duration, waker: Waker) {
    EXECUTOR.with_borrow_mut(|executor| executor.add_timer(at, waker));
}

impl SimExecutor {
    fn next_timer(&mut self) -> Option<Waker> {
        let timer = self.timers.first_entry()?;
        let at = timer.key().0;
        if at > now() {
            if !self.ready.is_empty() {
                return None;
            }
            NOW.set(Some(at));
        }
        Some(timer.remove())
    }

    fn next_task(&mut self) -> Option<(usize, SimTask)> {
        let id = self.ready.remove(rng::index(self.ready.len()));
        let task = self.tasks[id].as_ref()?;
        let pause_end = self.pause_ends.get(&task.host).copied().filter(|end| *end > now());
        // Simulates an occasional preemption of the thread.
        if let Some(end) = pause_end.or_else(|| rng::chance(2).then(|| now() + rng::millis(0..=10)))
        {
            self.add_timer(end, task.waker.clone());
            return None;
        }
        Some((id, self.tasks[id].take()?))
    }

    fn add_timer(&mut self, at: Duration, waker: Waker) -> TimerKey {
        self.timer_count += 1;
        self.timers.insert((at, self.timer_count), waker);
        (at, self.timer_count)
    }
}

/// A future that completes at a simulated time.
pub(crate) struct SimTimer {
    at: Duration,
    key: Option<TimerKey>,
}

impl SimTimer {
    pub(crate) fn at(at: Duration) -> Self {
        Self { at, key: None }
    }
}

impl Future for SimTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if now() >= self.at {
            return Poll::Ready(());
        }
        let waker = cx.waker().clone();
        EXECUTOR.with_borrow_mut(|executor| match self.key {
            Some(key) => drop(executor.timers.insert(key, waker)),
            None => self.key = Some(executor.add_timer(self.at, waker)),
        });
        Poll::Pending
    }
}

impl Drop for SimTimer {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            EXECUTOR.with_borrow_mut(|executor| executor.timers.remove(&key));
        }
    }
}
