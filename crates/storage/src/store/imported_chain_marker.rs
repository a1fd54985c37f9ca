//! Marks a data directory whose chain was imported from a file after another cluster had taken it
//! over. The marker is local: state transfers and backups do not include it.

use crate::{
    StorageError, Store,
    datadir::{file_removal::remove_file_if_exists, sync_dir, write_file_durably},
};
use std::{fs, path::PathBuf};

/// The file that marks an imported chain whose block production another cluster had taken over. It
/// is empty until a node starts on the directory, and then holds the height of the last imported
/// block.
const INHERITED_TAKE_OVER_FILE_NAME: &str = "INHERITED";

impl Store {
    /// Durably records that block production of the imported chain was taken over by another
    /// cluster, not by this one.
    pub fn set_take_over_inherited(&self) -> Result<(), StorageError> {
        write_file_durably(&self.inherited_take_over_path(), &[])
    }

    /// Records the current head in the marker file of an imported chain, so that block production
    /// counts as taken over by this cluster from the next block on.
    pub fn claim_inherited_take_over(&self) -> Result<(), StorageError> {
        write_file_durably(
            &self.inherited_take_over_path(),
            self.head_number().to_string().as_bytes(),
        )
    }

    /// Removes the file which records that another cluster had taken over block production of the
    /// imported chain, if there is one.
    pub fn clear_inherited_take_over(&self) -> Result<(), StorageError> {
        if !self.inherited_take_over_path().exists() {
            return Ok(());
        }
        remove_file_if_exists(&self.inherited_take_over_path())?;
        sync_dir(self.dir().root())
    }

    /// Returns whether block production of the imported chain was taken over by another cluster,
    /// and no block has been built here since.
    pub fn is_take_over_inherited(&self) -> bool {
        let path = self.inherited_take_over_path();
        let imported = fs::read_to_string(&path).ok().and_then(|text| text.parse::<u64>().ok());
        path.exists() && imported.is_none_or(|imported| self.head_number() <= imported)
    }

    fn inherited_take_over_path(&self) -> PathBuf {
        self.dir().root().join(INHERITED_TAKE_OVER_FILE_NAME)
    }
}
