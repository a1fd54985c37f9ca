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
/// included or dropped.
#[derive(Clone)]
pub struct ExecutionDeadline(Arc<dyn Fn() -> bool + Send + Sync>);

impl ExecutionDeadline {
    /// Creates a deadline that has passed once `has_passed` returns `true`.
    pub fn new(has_passed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(has_passed))
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.0()
    }
}

impl fmt::Debug for ExecutionDeadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecutionDeadline").finish_non_exhaustive()
    }
}

/// Aborts transactions that run for too long, on the caller's clock. Clones share the clock.
///
/// A transaction during which [`TxTimeoutWatchdog::tick`] is called more often than the limit is
/// aborted at its next jump or call. A block being built drops it as poison; an existing block
/// fails.
#[derive(Clone, Debug)]
pub struct TxTimeoutWatchdog {
    ticks: Arc<AtomicU32>,
    tick_count_max: u32,
    /// The last tick during which a transaction began.
    last_start_tick: Arc<AtomicU32>,
}

impl TxTimeoutWatchdog {
    /// Creates a watchdog that lets a transaction run for `tick_count_max` full ticks.
    pub fn new(tick_count_max: u32) -> Self {
        Self { ticks: Arc::default(), tick_count_max, last_start_tick: Arc::default() }
    }

    /// Returns a watchdog with the same clock and limit, whose transactions do not advance this
    /// one's [`Self::last_start_tick`].
    #[must_use]
    pub fn with_separate_progress(&self) -> Self {
        Self { last_start_tick: Arc::default(), ..self.clone() }
    }

    /// Returns the last tick during which a transaction began. It stands still while execution
    /// hangs.
    pub fn last_start_tick(&self) -> u32 {
        self.last_start_tick.load(Ordering::Relaxed)
    }

    /// Advances the transaction timeout clock by one tick. Call it at regular intervals while
    /// blocks run.
    pub fn tick(&self) {
        self.ticks.fetch_add(1, Ordering::Relaxed);
    }
}

/// The timer of one thread's current transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct TxExecutionTimer {
    watchdog: Option<TxTimeoutWatchdog>,
    started_at_tick: u32,
}

impl TxExecutionTimer {
    /// Creates and starts the timer that enforces a transaction's execution time limit.
    pub(crate) fn new(watchdog: Option<TxTimeoutWatchdog>) -> Self {
        let mut timer = Self { watchdog, started_at_tick: 0 };
        timer.restart();
        timer
    }

    /// Returns whether transactions have a time limit.
    pub(crate) fn has_timeout(&self) -> bool {
        self.watchdog.is_some()
    }

    /// Restarts the timer for a new transaction.
    pub(crate) fn restart(&mut self) {
        let Some(watchdog) = &self.watchdog else { return };
        let tick = watchdog.ticks.load(Ordering::Relaxed);
        // Each thread writes the shared value at most once in a tick.
        if tick != self.started_at_tick {
            self.started_at_tick = tick;
            watchdog.last_start_tick.fetch_max(tick, Ordering::Relaxed);
        }
    }

    /// Returns whether the current transaction has exceeded its time limit.
    #[inline]
    pub(crate) fn has_expired(&self) -> bool {
        self.watchdog.as_ref().is_some_and(|watchdog| {
            watchdog.ticks.load(Ordering::Relaxed).wrapping_sub(self.started_at_tick)
                > watchdog.tick_count_max
        })
    }
}
