//! Ends transactions and blocks that run for too long.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// Ends a block that is built, by the caller's clock: once it has passed, the remaining candidates are skipped. It is checked
/// between transactions, and never before the block has one.
#[derive(Clone)]
pub struct Deadline(Arc<dyn Fn() -> bool + Send + Sync>);

impl Deadline {
    /// Creates one that has passed when `has_passed` returns `true`.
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

/// Ends transactions that run for too long, by the caller's clock. Clones share the clock.
///
/// A transaction during which [`Watchdog::tick`] was called more often than the limit ends at its next jump or call. A block
/// that is built drops it as poison, a given block fails.
#[derive(Clone, Debug)]
pub struct Watchdog {
    ticks: Arc<AtomicU32>,
    tick_count_max: u32,
}

impl Watchdog {
    /// Lets a transaction run for `tick_count_max` full ticks.
    pub fn new(tick_count_max: u32) -> Self {
        Self { ticks: Arc::default(), tick_count_max }
    }

    /// Time passes. To be called at even intervals while blocks run.
    pub fn tick(&self) {
        self.ticks.fetch_add(1, Ordering::Relaxed);
    }
}

/// The time of one thread's present transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    dog: Option<Watchdog>,
    started: u32,
}

impl Watch {
    /// Starts the time.
    pub(crate) fn new(dog: Option<Watchdog>) -> Self {
        let mut watch = Self { dog, started: 0 };
        watch.restart();
        watch
    }

    /// Whether there is a limit.
    pub(crate) fn is_set(&self) -> bool {
        self.dog.is_some()
    }

    /// Starts a transaction.
    pub(crate) fn restart(&mut self) {
        if let Some(dog) = &self.dog {
            self.started = dog.ticks.load(Ordering::Relaxed);
        }
    }

    /// Whether the transaction's time is up.
    #[inline]
    pub(crate) fn is_over(&self) -> bool {
        self.dog.as_ref().is_some_and(|dog| {
            dog.ticks.load(Ordering::Relaxed).wrapping_sub(self.started) > dog.tick_count_max
        })
    }
}
