//! Detects a data directory that was deleted, moved or replaced while its store is open. Writes to
//! the open files still succeed then, but no later start would find them.

use super::Store;
use crate::datadir::{MDBX_DATA_FILE, unflushed_directory::is_unflushed};
use std::sync::Arc;

impl Store {
    /// Returns whether the data directory, its log or a database is no longer at its path. A
    /// directory that is deleted at the exit anyway is never reported.
    pub fn is_datadir_missing(&self) -> bool {
        let log = self.inner.dir.log_folder();
        if is_unflushed(&log) {
            return false;
        }
        if self.inner.dir_lock.is_detached()
            || matches!(log.try_exists(), Ok(false))
            || self.inner.log.has_no_files()
        {
            return true;
        }

        let database = self.database();
        let shards =
            (0..database.shards.len()).map(|index| database.generation.shard_folder(index));
        let mut folders = shards.chain([database.generation.chain_folder()]);
        folders.any(|folder| matches!(folder.join(MDBX_DATA_FILE).try_exists(), Ok(false)))
            // A state transfer deletes the generation that it has replaced.
            && Arc::ptr_eq(&database, &self.database())
    }
}
