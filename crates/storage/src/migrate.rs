//! Reads the data of disk format 3 and converts it, so that the rest of this crate knows only the
//! current format.
//!
//! Opening a directory runs these steps in order. Each does nothing on current data, and each may
//! be interrupted.
//!
//! 1. [`blocks::register_legacy_blocks`] makes the genesis block readable, so that a wrong genesis
//!    is refused before any irreversible change.
//! 2. [`log::open_or_migrate_log`] copies the log into files and writes the new format number.
//!    Releases of format 3 refuse the directory from here on.
//! 3. [`blocks::convert_legacy_blocks`] moves the blocks into segments.
//! 4. [`remove_obsolete_files`] deletes the files that no longer have a use.
//!
//! State shards have the same format in every release. [`snapshot`] reads the backups of format 3.

pub(crate) mod blocks;
pub(crate) mod log;
pub(crate) mod snapshot;

use crate::{
    StorageError,
    datadir::{self, DataDir},
};

/// Maximum number of progress lines that a migration step logs after its first.
const PROGRESS_LINES_MAX: u64 = 50;

/// Deletes the trie checkpoint and the unfinished snapshot files of earlier releases.
pub(crate) fn remove_obsolete_files(dir: &DataDir) -> Result<(), StorageError> {
    let mut paths = snapshot::list_snapshot_files(dir, "tmp")?;
    paths.extend(["trie.checkpoint", "fetched.snapshot.tmp"].map(|name| dir.root().join(name)));
    paths.iter().try_for_each(|path| datadir::remove_file_if_exists(path))
}

/// Adds the space that a step needs, and the operator's next step, to the error of a full disk.
fn explain_full_disk(error: StorageError, needed: u64) -> StorageError {
    if error.is_out_of_space() {
        StorageError::MigrationOutOfSpace { cause: Box::new(error), needed }
    } else {
        error
    }
}

/// Logs the progress of one migration step.
struct MigrationProgress {
    label: &'static str,
    total: u64,
    /// The fraction of `total` that was last logged, in units of one line.
    last_logged_line: Option<u64>,
}

impl MigrationProgress {
    fn start(label: &'static str, total: u64) -> Self {
        let mut progress = Self { label, total, last_logged_line: None };
        progress.report(0);
        progress
    }

    fn report(&mut self, done: u64) {
        let line = done * PROGRESS_LINES_MAX / self.total.max(1);
        if self.last_logged_line.replace(line) != Some(line) {
            tracing::info!("migrating the data directory: {done} of {} {}", self.total, self.label);
        }
    }
}

#[cfg(test)]
mod tests;
