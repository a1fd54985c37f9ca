//! Orders the writes of the commit hint, which come from Raft's core, the log writer and the state
//! machine's worker.

use super::{cache::RaftLogCache, storage_trait::RaftLogDevice};
use crate::CommittedEntry;
use parking_lot::Mutex;
use std::sync::Arc;

/// Writes a log's commit hint, and never replaces it with an earlier one.
pub(crate) struct CommitHintWriter {
    device: Arc<dyn RaftLogDevice>,
    cache: Arc<Mutex<RaftLogCache>>,
    /// The last index that the device records as committed. It is locked during a write.
    saved_index: Mutex<Option<u64>>,
}

impl CommitHintWriter {
    pub(super) fn new(device: Arc<dyn RaftLogDevice>, cache: Arc<Mutex<RaftLogCache>>) -> Self {
        let saved_index = Mutex::new(cache.lock().committed.map(|id| id.index));
        Self { device, cache, saved_index }
    }

    /// Records that the entry at `index`, which the device has, is committed.
    pub(super) fn save(&self, index: u64) {
        let mut saved_index = self.saved_index.lock();
        if *saved_index < Some(index) {
            self.device.save_commit_hint(index);
            *saved_index = Some(index);
        }
    }

    /// Records the commit of entries before clients can see them, because the log writer may be
    /// busy with a later flush. Entries that the device lacks are left to the log writer.
    pub(crate) fn save_before_apply(&self, entries: &[CommittedEntry]) {
        let end = self.cache.lock().next_durable_index();
        if let Some(last) = entries.iter().rfind(|entry| entry.position.index < end) {
            self.save(last.position.index);
        }
    }

    /// Forgets a hint whose entry a truncation from index `from` removes.
    pub(super) fn record_truncation(&self, from: u64) {
        let mut saved_index = self.saved_index.lock();
        *saved_index = saved_index.filter(|index| *index < from);
    }
}
