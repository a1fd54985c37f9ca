//! The storage interface for the Raft log.

use blockraft_storage::{RaftLogBounds, RaftLogRecord, StorageError};
use std::ops::Range;

/// Storage for the Raft log: [`blockraft_storage::RaftLog`] in production, or a test device that
/// injects faults. All calls are synchronous, and every write but the commit mark and hint is
/// durable when it returns. Indices are contiguous.
pub trait RaftLogDevice: Send + Sync + 'static {
    /// Appends records after the last record, or after the purged index if the log is empty.
    fn append(&self, records: &[RaftLogRecord]) -> Result<(), StorageError>;

    /// Reads the records of `range` in order, as many as fit into `bytes_max`. The first one is
    /// always returned if it exists.
    fn read(&self, range: Range<u64>, bytes_max: usize)
    -> Result<Vec<RaftLogRecord>, StorageError>;

    /// Returns the indexes of the first and the last record.
    fn bounds(&self) -> Result<RaftLogBounds, StorageError>;

    /// Drops the record at `index` and all after it. [`blockraft_storage::RaftLog`] first saves
    /// their transactions as evidence.
    fn truncate_from(&self, index: u64) -> Result<(), StorageError>;

    /// Drops the record at `index` and all before it, and stores `mark` for
    /// [`Self::last_purged_id`]. An index beyond the last record empties the log, which then
    /// continues after that index.
    fn purge_to(&self, index: u64, mark: &[u8]) -> Result<(), StorageError>;

    /// Frees the space of purged records. It may run concurrently with other calls, and may be
    /// slow.
    fn remove_purged_files(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns whether writes wait for a disk. If not, they are performed on the caller's thread.
    fn is_durable(&self) -> bool {
        true
    }

    /// Returns the total size of all records, in bytes.
    fn size_bytes(&self) -> u64;

    /// Returns the first index of the longest log suffix that fits into `bytes`, or `None` for an
    /// empty log. If even the last record is larger, that is the index after it.
    fn first_index_within_bytes(&self, bytes: u64) -> Option<u64>;

    /// Returns the encoded id of the last purged entry, as passed to [`Self::purge_to`].
    fn last_purged_id(&self) -> Option<Vec<u8>>;

    /// Replaces the stored vote.
    fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError>;

    /// Returns the encoded vote that was saved last.
    fn read_vote(&self) -> Option<Vec<u8>>;

    /// Replaces the commit mark, the encoded id of the last committed entry. It reaches the disk
    /// with the next append or vote.
    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError>;

    /// Returns the encoded id of the last entry known to be committed.
    fn read_committed(&self) -> Option<Vec<u8>>;

    /// Returns whether [`Self::save_commit_hint`] has any effect.
    fn keeps_commit_hint(&self) -> bool {
        false
    }

    /// Records that the stored entry at `index` is committed, without a flush. The hint survives a
    /// crash of the process.
    fn save_commit_hint(&self, _index: u64) {}

    /// Returns the index of the last commit hint, if it has survived together with its entry.
    fn read_commit_hint(&self) -> Option<u64> {
        None
    }

    /// Stores the index up to which this member must catch up before it takes part in elections.
    fn save_catch_up_index(&self, index: u64) -> Result<(), StorageError>;

    /// Returns the catch-up index that [`Self::save_catch_up_index`] has stored, if any.
    fn read_catch_up_index(&self) -> Option<u64>;

    /// Announces that the entries up to `last` will be appended. They may be applied earlier, but
    /// must not be persisted.
    fn announce_append(&self, _last: u64) {}

    /// Reports that announced entries will not be appended any more.
    fn abandon_appends(&self) {}

    /// Records that a snapshot at `index` is about to be installed, which may put the application
    /// ahead of the log.
    fn start_snapshot_install(&self, index: u64) -> Result<(), StorageError>;

    /// Returns the index of the snapshot whose installation [`Self::start_snapshot_install`] has
    /// recorded. It is retained at least until the log has been purged up to it.
    fn installing_snapshot_index(&self) -> Option<u64>;

    /// Stores whether the member is in quarantine, in which it neither votes nor acknowledges
    /// entries.
    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError>;

    /// Returns whether the member is recorded as quarantined (barred from voting and acknowledging
    /// entries).
    fn is_quarantined(&self) -> bool;
}
