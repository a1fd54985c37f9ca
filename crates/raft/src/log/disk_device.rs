//! The production [`LogDevice`]: the storage crate's [`RaftLog`] on disk.

use super::{device::LogDevice, discarded::logged_entries};
use blockraft_storage::{LogBounds, LogRecord, RaftLog, StorageError};
use std::ops::Range;

impl LogDevice for RaftLog {
    fn append(&self, records: &[LogRecord]) -> Result<(), StorageError> {
        self.append(records)
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.read(range, bytes_max)
    }

    fn bounds(&self) -> Result<LogBounds, StorageError> {
        self.bounds()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let entries = logged_entries(self, index..=u64::MAX);
        self.keep_discarded(entries.flat_map(|entry| entry.1.into_transactions()))?;
        self.truncate_from(index)
    }

    fn purge_to(&self, index: u64, mark: &[u8]) -> Result<(), StorageError> {
        self.purge_to(index, mark)
    }

    fn remove_purged(&self) -> Result<(), StorageError> {
        self.remove_purged()
    }

    fn is_durable(&self) -> bool {
        self.is_durable()
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes()
    }

    fn start_of_last(&self, bytes: u64) -> Option<u64> {
        self.start_of_last(bytes)
    }

    fn purged(&self) -> Option<Vec<u8>> {
        self.purged()
    }

    fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError> {
        self.save_vote(vote)
    }

    fn read_vote(&self) -> Option<Vec<u8>> {
        self.read_vote()
    }

    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        self.save_committed(committed)
    }

    fn read_committed(&self) -> Option<Vec<u8>> {
        self.read_committed()
    }

    fn save_needed(&self, index: u64) -> Result<(), StorageError> {
        self.save_needed(index)
    }

    fn read_needed(&self) -> Option<u64> {
        self.read_needed()
    }

    fn announce_append(&self, last: u64) {
        self.announce_append(last);
    }

    fn abandon_appends(&self) {
        self.abandon_appends();
    }

    fn begin_install(&self, index: u64) -> Result<(), StorageError> {
        self.begin_install(index)
    }

    fn installing(&self) -> Option<u64> {
        self.installing()
    }

    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError> {
        self.set_quarantined(is_quarantined)
    }

    fn is_quarantined(&self) -> bool {
        self.is_quarantined()
    }
}
