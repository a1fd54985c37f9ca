//! The storage interface for the Raft log.

use super::logged_entries;
use blockraft_storage::{LogBounds, LogRecord, RaftLog, StorageError};
use std::ops::Range;

/// The log on disk: [`RaftLog`], or one that fails on purpose. Synchronous; every write but
/// [`Self::save_committed`] is durable when it returns. Indices are contiguous.
pub trait LogDevice: Send + Sync + 'static {
    /// Appends records after the last record, or after the purged index if the log is empty.
    fn append(&self, records: &[LogRecord]) -> Result<(), StorageError>;

    /// Records of `range` in order: at least one when the first is there, then as many as fit into
    /// `bytes_max`.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError>;

    /// Index of the first and the last record.
    fn bounds(&self) -> Result<LogBounds, StorageError>;

    /// Drops the record at `index` and all after it. [`RaftLog`] first saves their transactions as
    /// evidence.
    fn truncate_from(&self, index: u64) -> Result<(), StorageError>;

    /// Drops the record at `index` and all before it, and stores `mark` for [`Self::purged`]. An
    /// index beyond the last record empties the log, which then continues after that index.
    fn purge_to(&self, index: u64, mark: &[u8]) -> Result<(), StorageError>;

    /// Frees the space of purged records. It runs beside the other calls, and may take long.
    fn remove_purged(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns whether writes wait for a disk. If not, they are performed on the caller's thread.
    fn is_durable(&self) -> bool {
        true
    }

    /// Bytes of all records.
    fn size_bytes(&self) -> u64;

    /// The lowest index from which the records to the end take at most `bytes`: the one behind the
    /// last record if that alone takes more. `None` for an empty log.
    fn start_of_last(&self, bytes: u64) -> Option<u64>;

    /// The mark of the last purge.
    fn purged(&self) -> Option<Vec<u8>>;

    /// Replaces the vote.
    fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError>;

    /// The vote.
    fn read_vote(&self) -> Option<Vec<u8>>;

    /// Replaces the commit mark, which reaches the disk with the next append or vote.
    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError>;

    /// The commit mark.
    fn read_committed(&self) -> Option<Vec<u8>>;

    /// Keeps the index of the last entry that this member needs before it takes part in elections.
    fn save_needed(&self, index: u64) -> Result<(), StorageError>;

    /// The index of [`Self::save_needed`], if one was stored.
    fn read_needed(&self) -> Option<u64>;

    /// Announces that the entries up to `last` will be appended. They may be applied earlier, but
    /// must not be persisted.
    fn announce_append(&self, _last: u64) {}

    /// Reports that announced entries will not be appended any more.
    fn abandon_appends(&self) {}

    /// Records that a snapshot at `index` is about to be installed, which may put the application
    /// ahead of the log.
    fn begin_install(&self, index: u64) -> Result<(), StorageError>;

    /// The index of [`Self::begin_install`], at least until the log has been purged up to it.
    fn installing(&self) -> Option<u64>;

    /// Stores whether the member is in quarantine.
    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError>;

    /// The value of [`Self::set_quarantined`].
    fn is_quarantined(&self) -> bool;
}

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
