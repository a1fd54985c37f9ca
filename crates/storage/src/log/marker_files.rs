//! Marker files in the log's folder, and the comparison of the log with the database.
//!
//! The markers are files because the frames' format is shared with earlier releases, which ignore
//! them.

use super::RaftLog;
use crate::{StorageError, datadir};
use std::{fs, path::PathBuf};

/// The marker file that exists while the member is in quarantine: its history contradicts the
/// leader's, so it does not acknowledge entries.
const QUARANTINE_FILE: &str = "QUARANTINE";
/// The marker file that holds the index of a snapshot from the start of its installation until the
/// log is purged up to it.
const INSTALLING_FILE: &str = "INSTALLING";

impl RaftLog {
    /// Stores durably whether the member is in quarantine, in which it neither acknowledges entries
    /// nor votes.
    pub fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError> {
        if is_quarantined {
            return datadir::write_file_durably(&self.marker_path(QUARANTINE_FILE), &[]);
        }
        datadir::remove_file_if_exists(&self.marker_path(QUARANTINE_FILE))?;
        datadir::sync_dir(&self.inner.folder.path)
    }

    /// Returns whether the member is in quarantine (its history contradicts the leader's), as last
    /// stored by [`Self::set_quarantined`].
    pub fn is_quarantined(&self) -> bool {
        self.marker_path(QUARANTINE_FILE).exists()
    }

    /// Records durably that the database is about to be replaced by a snapshot at `index`, which
    /// may be beyond the log's end.
    pub fn start_snapshot_install(&self, index: u64) -> Result<(), StorageError> {
        datadir::write_file_durably(
            &self.marker_path(INSTALLING_FILE),
            format!("{index}\n").as_bytes(),
        )
    }

    /// Returns the index given to [`Self::start_snapshot_install`], until the log has been purged
    /// up to it.
    pub fn installing_snapshot_index(&self) -> Option<u64> {
        fs::read_to_string(self.marker_path(INSTALLING_FILE)).ok()?.trim().parse().ok()
    }

    /// Removes the marker file of a snapshot installation that a purge up to `purged` has
    /// completed.
    pub(super) fn finish_snapshot_install(&self, purged: u64) -> Result<(), StorageError> {
        match self.installing_snapshot_index() {
            Some(index) if index <= purged => {
                datadir::remove_file_if_exists(&self.marker_path(INSTALLING_FILE))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the log reaches `applied`, the index of the last entry in the database.
    ///
    /// # Errors
    /// [`StorageError::LogBehindDatabase`] if it does not, unless an interrupted installation
    /// explains that.
    pub fn ensure_covers_applied_index(&self, applied: u64) -> Result<(), StorageError> {
        let next = self.inner.index.read().next_index().unwrap_or(0);
        if next > applied || self.installing_snapshot_index() == Some(applied) {
            return Ok(());
        }
        let file = self.inner.folder.file_path(self.inner.writer.lock().appender.file_number());
        let path =
            if self.inner.created_path.is_some() { self.inner.folder.path.clone() } else { file };
        Err(StorageError::LogBehindDatabase { path, next, applied })
    }

    fn marker_path(&self, name: &str) -> PathBuf {
        self.inner.folder.path.join(name)
    }
}
