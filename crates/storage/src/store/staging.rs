//! A temporary data directory that is filled first, and then replaces the contents of the real one.

use crate::{
    Identity, StorageError, StoreOptions,
    datadir::{self, DataDir, DirLock},
    store::{init, retirement},
};
use blockraft_primitives::ClusterGenesis;
use std::path::{Path, PathBuf};

/// A complete data directory that is built inside the one whose contents it will replace. It is
/// deleted if it is dropped without [`Self::adopt`].
#[derive(Debug)]
pub struct Staging {
    dir: DataDir,
    path: PathBuf,
    /// Whether the outer data directory did not exist before.
    is_new: bool,
    _lock: DirLock,
}

impl Staging {
    /// Creates a staging data directory with block 0 and its state. The existing contents of
    /// `datadir` are not changed.
    pub fn begin(
        datadir: &Path,
        genesis: &ClusterGenesis,
        identity: &Identity,
    ) -> Result<Self, StorageError> {
        let is_new = !datadir.exists();
        let lock = DirLock::take(datadir)?;
        let dir = DataDir::new(datadir);
        retirement::resume(&dir, StoreOptions::default())?;
        dir.check_replaceable()?;
        let path = dir.init().root().to_owned();
        let staging = Self { dir, path, is_new, _lock: lock };
        staging.discard()?;
        init(&staging.path, genesis, identity)?;
        Ok(staging)
    }

    /// Returns the path of the staging directory, which can be opened like any data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the staged data into the data directory, replacing its contents.
    pub fn adopt(self) -> Result<(), StorageError> {
        self.dir.forget_genesis()?;
        self.dir.remove_chain_records()?;
        datadir::remove_file(&self.path.join(datadir::LOCK))?;
        self.dir.adopt_init()?;
        retirement::update_fence(&self.dir, StoreOptions::default())
    }

    /// Deletes the staged data. After an interrupted [`Self::adopt`] the empty folder stays,
    /// because it shows that the parts of a chain beside it may be replaced.
    fn discard(&self) -> Result<(), StorageError> {
        if self.dir.is_partial() {
            return datadir::clear_folder(&self.path, datadir::Layout::Directory);
        }
        datadir::remove_folder(&self.path, datadir::Layout::Directory)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let is_adopted = self.dir.has_genesis();
        // Anything that cannot be removed now is removed when the directory is next opened or
        // initialised.
        let _ = self.discard();
        if self.is_new && !is_adopted {
            let _ = datadir::remove_file(&self.dir.root().join(datadir::LOCK));
            datadir::remove_if_empty(self.dir.root());
        }
    }
}
