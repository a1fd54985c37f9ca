//! Tracks the committed entries that a member skips because it has pruned the block to which one of
//! them unwinds, or because its genesis may not be the one on which the log began.
//!
//! The member keeps storing the log, so the cluster keeps its majority. Its state stays at the
//! entry before the gap until a state transfer brings a later one. The entries after that state are
//! then applied from the log.

use crate::error::ChainError;
use blockraft_primitives::StateReadError;
use blockraft_storage::{StorageError, Store, state_transfer::HistoryRetentionGuard};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// The log indexes of the first and the last committed entry that this member has skipped instead
/// of applying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedLogEntryRange {
    pub first: u64,
    pub last: u64,
}

/// Tracks the committed entries that this member cannot apply and has skipped. They form a gap
/// between the store's applied index and Raft's.
#[derive(Debug)]
pub struct SkippedLogEntryTracker {
    skipped_range: watch::Sender<Option<SkippedLogEntryRange>>,
    /// Locked while entries are applied or state is installed. The state transfer task does both
    /// when it closes the gap.
    apply_lock: Mutex<()>,
    /// The last log index at startup, and a guard that retains the state history until that entry
    /// is applied. The entries up to it were proposed under the `--history` of the previous run,
    /// which may have been longer.
    startup_history_guard: Mutex<Option<(u64, HistoryRetentionGuard)>>,
}

impl SkippedLogEntryTracker {
    /// Creates the tracker of skipped log entries at startup, with none skipped.
    pub fn new(store: &Store) -> Result<Self, StorageError> {
        let applied = store.applied_position().position.map(|position| position.index);
        let last = store.raft_log().bounds()?.last.filter(|last| Some(*last) > applied);
        Ok(Self {
            skipped_range: watch::Sender::new(None),
            apply_lock: Mutex::default(),
            startup_history_guard: Mutex::new(last.map(|last| (last, store.suspend_pruning()))),
        })
    }

    /// Returns the range of committed log entries that were skipped instead of applied, if there
    /// are any.
    pub fn skipped_range(&self) -> Option<SkippedLogEntryRange> {
        *self.skipped_range.borrow()
    }

    /// Completes when a committed log entry has been skipped instead of applied.
    pub async fn wait_until_skipping(&self) {
        let mut skipped = self.skipped_range.subscribe();
        skipped.wait_for(Option::is_some).await.map(drop).expect("the sender is part of self");
    }

    /// Acquires the lock for applying entries and installing state.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ()> {
        self.apply_lock.lock()
    }

    /// Returns whether the next entry can be applied without waiting for [`Self::lock`].
    pub(crate) fn is_idle(&self) -> bool {
        self.skipped_range().is_none() && !self.apply_lock.is_locked()
    }

    /// Records that the committed entry at `index` was skipped instead of applied.
    pub(crate) fn skip(&self, index: u64) {
        let first = self.skipped_range().map_or(index, |skipped| skipped.first);
        self.skipped_range.send_replace(Some(SkippedLogEntryRange { first, last: index }));
    }

    /// Forgets the skipped entries, after another member's state has been installed.
    pub(crate) fn clear(&self) {
        self.skipped_range.send_replace(None);
        *self.startup_history_guard.lock() = None;
    }

    /// Records that the entry at `index` is applied.
    pub(crate) fn record_applied(&self, index: u64) {
        self.startup_history_guard.lock().take_if(|(last, _)| *last <= index);
    }
}

/// Returns whether an error means that this member has pruned a block or a state.
pub(crate) fn is_pruned_error(error: &ChainError) -> bool {
    matches!(error, ChainError::State(StateReadError::Pruned { .. }))
}
