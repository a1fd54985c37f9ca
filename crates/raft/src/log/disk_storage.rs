//! The production [`RaftLogDevice`]: the storage crate's [`RaftLog`] on disk.

use super::{discarded_entries::read_application_entries, storage_trait::RaftLogDevice};
use blockraft_storage::{RaftLog, RaftLogBounds, RaftLogRecord, StorageError};
use std::ops::Range;

impl RaftLogDevice for RaftLog {
    fn append(&self, records: &[RaftLogRecord]) -> Result<(), StorageError> {
        self.append(records)
    }

    fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<RaftLogRecord>, StorageError> {
        self.read(range, bytes_max)
    }

    fn bounds(&self) -> Result<RaftLogBounds, StorageError> {
        self.bounds()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let entries = read_application_entries(self, index..=u64::MAX);
        self.save_discarded_transactions(entries.flat_map(|entry| entry.1.into_transactions()))?;
        self.truncate_from(index)
    }

    fn purge_to(&self, index: u64, mark: &[u8]) -> Result<(), StorageError> {
        self.purge_to(index, mark)
    }

    fn remove_purged_files(&self) -> Result<(), StorageError> {
        self.remove_purged_files()
    }

    fn is_durable(&self) -> bool {
        self.is_durable()
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes()
    }

    fn first_index_within_bytes(&self, bytes: u64) -> Option<u64> {
        self.first_index_within_bytes(bytes)
    }

    fn last_purged_id(&self) -> Option<Vec<u8>> {
        self.last_purged_id()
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

    fn keeps_commit_hint(&self) -> bool {
        true
    }

    fn save_commit_hint(&self, index: u64) {
        self.save_commit_hint(index);
    }

    fn read_commit_hint(&self) -> Option<u64> {
        self.read_commit_hint()
    }

    fn save_catch_up_index(&self, index: u64) -> Result<(), StorageError> {
        self.save_catch_up_index(index)
    }

    fn read_catch_up_index(&self) -> Option<u64> {
        self.read_catch_up_index()
    }

    fn announce_append(&self, last: u64) {
        self.announce_append(last);
    }

    fn abandon_appends(&self) {
        self.abandon_appends();
    }

    fn start_snapshot_install(&self, index: u64) -> Result<(), StorageError> {
        self.start_snapshot_install(index)
    }

    fn installing_snapshot_index(&self) -> Option<u64> {
        self.installing_snapshot_index()
    }

    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError> {
        self.set_quarantined(is_quarantined)
    }

    fn is_quarantined(&self) -> bool {
        self.is_quarantined()
    }
}
