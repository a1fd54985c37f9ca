//! Lets background writes wait while this member works on a block that other members wait for.
//!
//! Members execute a block's shares together and are then idle during its commit. A member that
//! persists during its share delays all others, so it persists in the idle time instead. Thread
//! priorities cannot do this under a CPU quota, which all threads of a process draw from.

use crate::clock::Stopwatch;
use parking_lot::{Condvar, Mutex};
use std::{cell::Cell, time::Duration};

/// How long the block path must stay idle before a background write resumes. It bridges the moment
/// between two steps of one block.
const IDLE_GRACE: Duration = Duration::from_millis(2);

/// Counts the work in progress that delays a block: a share, a commit or a state root.
#[derive(Debug, Default)]
pub(crate) struct BlockPath {
    active_count: Mutex<usize>,
    became_idle: Condvar,
}

/// Marks work on the block path until it is dropped.
#[derive(Debug)]
pub(crate) struct BlockPathGuard<'a>(&'a BlockPath);

/// The pauses of one background write. It pauses no more once its allowance has passed.
#[derive(Debug)]
pub(crate) struct BackgroundWritePauses<'a> {
    path: &'a BlockPath,
    started: Stopwatch,
    allowance: Duration,
    total: Cell<Duration>,
}

impl BlockPath {
    /// Marks the start of work on the block path. That work must not wait for a background write.
    pub(crate) fn enter(&self) -> BlockPathGuard<'_> {
        *self.active_count.lock() += 1;
        BlockPathGuard(self)
    }

    /// Starts a background write, which may pause during the next `allowance`.
    pub(crate) fn start_background_write(&self, allowance: Duration) -> BackgroundWritePauses<'_> {
        let started = Stopwatch::start();
        BackgroundWritePauses { path: self, started, allowance, total: Cell::default() }
    }
}

impl Drop for BlockPathGuard<'_> {
    fn drop(&mut self) {
        let mut active_count = self.0.active_count.lock();
        *active_count -= 1;
        if *active_count == 0 {
            self.0.became_idle.notify_all();
        }
    }
}

impl BackgroundWritePauses<'_> {
    /// Blocks until the block path is idle, or the allowance has passed.
    pub(crate) fn pause(&self) {
        let BlockPath { active_count, became_idle } = self.path;
        let mut active_count = active_count.lock();
        while *active_count > 0
            && let Some(remaining) = self.allowance.checked_sub(self.started.elapsed())
        {
            let waiting = Stopwatch::start();
            if !became_idle.wait_for(&mut active_count, remaining).timed_out() {
                became_idle.wait_for(&mut active_count, IDLE_GRACE);
            }
            self.total.set(self.total.get() + waiting.elapsed());
        }
    }

    /// Returns the total time of the pauses so far.
    pub(crate) fn total(&self) -> Duration {
        self.total.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn background_write_pauses_only_while_the_block_path_is_active() {
        let path = BlockPath::default();
        let pauses = path.start_background_write(Duration::from_secs(3600));
        pauses.pause();
        assert_eq!(pauses.total(), Duration::ZERO);

        let [first, second] = [path.enter(), path.enter()];
        let is_finished = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                drop(first);
                is_finished.store(true, Ordering::SeqCst);
                drop(second);
            });
            pauses.pause();
            assert!(is_finished.load(Ordering::SeqCst));
        });
    }

    #[test]
    fn background_write_continues_after_its_allowance() {
        let path = BlockPath::default();
        let _busy = path.enter();
        let pauses = path.start_background_write(Duration::from_millis(20));
        pauses.pause();
        assert!(pauses.started.elapsed() >= Duration::from_millis(20));

        let total = pauses.total();
        pauses.pause();
        assert_eq!(pauses.total(), total);
    }
}
