//! Entries that Raft has submitted to the log and that are not durable yet.
//!
//! Raft may apply an entry that a majority has flushed before this member has. The database waits
//! for the local flush before it persists that entry, so a log that ends before the database has
//! lost entries.

use super::RaftLog;
use crate::StorageError;
use parking_lot::{Condvar, Mutex};
use std::io;

/// The progress of the log's writer, for threads that wait for a flush.
#[derive(Debug, Default)]
pub(super) struct PendingLogAppends {
    state: Mutex<PendingLogAppendsState>,
    changed: Condvar,
}

/// The end of the entries submitted to the Raft log's writer, and whether that writer has stopped
/// or found the disk full.
#[derive(Debug, Default)]
struct PendingLogAppendsState {
    /// The index after the last submitted entry.
    submitted_end: u64,
    /// Whether the last write failed because the disk was full.
    is_disk_full: bool,
    /// Whether the log's writer has stopped.
    is_abandoned: bool,
}

impl PendingLogAppends {
    /// Records the result of a write to the Raft log, and wakes the waiting threads.
    pub(super) fn record_write(&self, is_full: bool) {
        self.update(|state| state.is_disk_full = is_full);
    }

    /// Forgets the entries submitted to the Raft log's writer from `index` on.
    pub(super) fn truncate_from(&self, index: u64) {
        self.update(|state| state.submitted_end = state.submitted_end.min(index));
    }

    fn update(&self, change: impl FnOnce(&mut PendingLogAppendsState)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }
}

impl RaftLog {
    /// Announces that the entries up to `last` will be appended. The store persists none of them
    /// before that.
    pub fn announce_append(&self, last: u64) {
        self.inner.pending_appends.state.lock().submitted_end = last + 1;
    }

    /// Reports that announced entries will not be appended any more. Persisting them fails from now
    /// on.
    pub fn abandon_appends(&self) {
        self.inner.pending_appends.update(|state| state.is_abandoned = true);
    }

    /// Blocks until all announced entries up to `index` are durable.
    ///
    /// # Errors
    /// The log's disk is full, or its writer has stopped.
    pub(crate) fn wait_until_durable(&self, index: u64) -> Result<(), StorageError> {
        let pending = &self.inner.pending_appends;
        let path = &self.inner.folder.path;
        let mut state = pending.state.lock();
        while self.inner.index.read().next_index().unwrap_or(0) < state.submitted_end.min(index + 1)
        {
            if state.is_disk_full {
                return Err(StorageError::DiskFull { path: path.clone() });
            }
            if state.is_abandoned {
                let problem = format!("the Raft log was closed before entry {index} was written");
                return Err(StorageError::io(path, io::Error::other(problem)));
            }
            pending.changed.wait(&mut state);
        }
        Ok(())
    }
}
