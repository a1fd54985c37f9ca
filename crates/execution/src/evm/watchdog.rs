//! Time limits for transactions and blocks.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// The time limit for building a block, on the caller's clock. Once it has passed, the remaining
/// candidates are skipped. It is checked between transactions, and only after the first one is
/// included.
#[derive(Clone)]
pub struct Deadline(Arc<dyn Fn() -> bool + Send + Sync>);

impl Deadline {
    /// Creates a deadline that has passed once `has_passed` returns `true`.
    pub fn new(has_passed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(has_passed))
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.0()
    }
}

impl fmt::Debug for Deadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deadline").finish_non_exhaustive()
    }
}

/// Aborts transactions that run for too long, on the caller's clock. Clones share the clock.
///
/// A transaction during which [`Watchdog::tick`] is called more often than the limit is aborted at
/// its next jump or call. A block being built drops it as poison; an existing block fails.
#[derive(Clone, Debug)]
pub struct Watchdog {
    ticks: Arc<AtomicU32>,
    tick_count_max: u32,
}

impl Watchdog {
    /// Creates a watchdog that lets a transaction run for `tick_count_max` full ticks.
    pub fn new(tick_count_max: u32) -> Self {
        Self { ticks: Arc::default(), tick_count_max }
    }

    /// Advances the clock by one tick. Call it at regular intervals while blocks run.
    pub fn tick(&self) {
        self.ticks.fetch_add(1, Ordering::Relaxed);
    }
}

/// The timer of one thread's current transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    dog: Option<Watchdog>,
    started: u32,
}

impl Watch {
    /// Creates and starts the timer.
    pub(crate) fn new(watchdog: Option<Watchdog>) -> Self {
        let mut timer = Self { dog: watchdog, started: 0 };
        timer.restart();
        timer
    }

    /// Returns whether transactions have a time limit.
    pub(crate) fn is_set(&self) -> bool {
        self.dog.is_some()
    }

    /// Restarts the timer for a new transaction.
    pub(crate) fn restart(&mut self) {
        if let Some(watchdog) = &self.dog {
            self.started = watchdog.ticks.load(Ordering::Relaxed);
        }
    }

    /// Returns whether the current transaction has exceeded its time limit.
    #[inline]
    pub(crate) fn is_over(&self) -> bool {
        self.dog.as_ref().is_some_and(|watchdog| {
            watchdog.ticks.load(Ordering::Relaxed).wrapping_sub(self.started)
                > watchdog.tick_count_max
        })
    }
}
