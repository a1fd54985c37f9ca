//! Marks a data directory whose chain was imported from a file after another cluster had taken it
//! over. The marker is local: state transfers and backups do not include it.

use crate::{
    StorageError, Store,
    datadir::{removal::remove_file_if_exists, sync_dir, write_file_durably},
};
use std::{fs, path::PathBuf};

/// The marker file. It is empty until a node starts on the directory, and then holds the height of
/// the last imported block.
const INHERITED_TAKE_OVER_FILE_NAME: &str = "INHERITED";

impl Store {
    /// Durably records that the imported chain was taken over by another cluster, not by this one.
    pub fn set_take_over_inherited(&self) -> Result<(), StorageError> {
        write_file_durably(&self.inherited_take_over_path(), &[])
    }

    /// Records the current head in the marker, so that the take-over stops counting as inherited
    /// with the next block.
    pub fn claim_inherited_take_over(&self) -> Result<(), StorageError> {
        write_file_durably(
            &self.inherited_take_over_path(),
            self.head_number().to_string().as_bytes(),
        )
    }

    /// Removes the marker of an inherited take-over, if there is one.
    pub fn clear_inherited_take_over(&self) -> Result<(), StorageError> {
        if !self.inherited_take_over_path().exists() {
            return Ok(());
        }
        remove_file_if_exists(&self.inherited_take_over_path())?;
        sync_dir(self.dir().root())
    }

    /// Returns whether the chain was taken over by another cluster, and no block has been built
    /// here since.
    pub fn is_take_over_inherited(&self) -> bool {
        let path = self.inherited_take_over_path();
        let imported = fs::read_to_string(&path).ok().and_then(|text| text.parse::<u64>().ok());
        path.exists() && imported.is_none_or(|imported| self.head_number() <= imported)
    }

    fn inherited_take_over_path(&self) -> PathBuf {
        self.dir().root().join(INHERITED_TAKE_OVER_FILE_NAME)
    }
}
