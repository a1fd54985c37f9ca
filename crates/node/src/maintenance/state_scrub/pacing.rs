//! Pauses the scrub within a partition, which may hold one contract of any size.
//!
//! The pauses must not let the checked block leave the history, so pruning waits for them.

use crate::clock::Stopwatch;
use blockraft_primitives::StateReadError;
use blockraft_storage::{StateView, Store, state_transfer::HistoryRetentionGuard};
use parking_lot::Mutex;
use std::time::Duration;

/// The most blocks by which pauses may extend the history. The partition is then finished without
/// further pauses.
const EXTRA_HISTORY_BLOCK_COUNT_MAX: u64 = 100_000;
/// How close to the end of the history the checked block must be for pruning to be suspended.
const HOLD_MARGIN_BLOCK_COUNT: u64 = 10_000;

/// A function that pauses in proportion to a time of work. It returns `false` at shutdown.
pub(super) type PauseAfterWork = Box<dyn Fn(Duration) -> bool + Send + Sync>;

/// Divides one step of the scrub into slices, with a pause after each.
pub(super) struct ScrubPacer {
    store: Store,
    /// The state that is being checked.
    view: StateView,
    slice_time: Duration,
    pause: PauseAfterWork,
    slice: Mutex<Stopwatch>,
    history_hold: Mutex<Option<HistoryRetentionGuard>>,
}

impl ScrubPacer {
    /// Starts the first slice of a step that checks the state at `block`.
    pub(super) fn start(
        store: &Store,
        block: u64,
        slice_time: Duration,
        pause: PauseAfterWork,
    ) -> Result<Self, StateReadError> {
        Ok(Self {
            store: store.clone(),
            view: store.state_view(block)?,
            slice_time,
            pause,
            slice: Mutex::new(Stopwatch::start()),
            history_hold: Mutex::default(),
        })
    }

    /// Returns the time of work since the last pause.
    pub(super) fn slice_elapsed(&self) -> Duration {
        self.slice.lock().elapsed()
    }

    /// Returns whether the checked block is in the history only because pruning has waited.
    pub(super) fn has_delayed_pruning(&self) -> bool {
        self.history_hold.lock().is_some() && self.block_age() > self.store.state_retention_blocks()
    }

    fn block_age(&self) -> u64 {
        self.store.head_number().saturating_sub(self.view.block_number())
    }

    /// Pauses if the slice is over. Fails if the node stops or its database has been replaced.
    pub(super) fn pause_if_due(&self) -> Result<(), StateReadError> {
        let elapsed = self.slice_elapsed();
        if elapsed < self.slice_time {
            return Ok(());
        }

        let age = self.block_age();
        let retention = self.store.state_retention_blocks();
        if age.saturating_add(HOLD_MARGIN_BLOCK_COUNT) >= retention {
            self.history_hold.lock().get_or_insert_with(|| self.store.suspend_pruning());
        }

        let is_overdue = age.saturating_sub(retention) > EXTRA_HISTORY_BLOCK_COUNT_MAX;
        let is_running = (self.pause)(if is_overdue { Duration::ZERO } else { elapsed });
        if !is_running || self.view.is_database_replaced(&self.store) {
            return Err(StateReadError::UnknownBlock(self.view.block_number()));
        }
        *self.slice.lock() = Stopwatch::start();
        Ok(())
    }
}
