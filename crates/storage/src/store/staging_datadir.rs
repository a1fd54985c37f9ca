//! A temporary data directory that is filled first, and then replaces the contents of the real one.

use crate::{
    NodeIdentity, StorageError, StoreOptions,
    datadir::{self, DataDir, DataDirLock},
    store::{generation_retirement, init_datadir},
};
use blockraft_primitives::ClusterGenesis;
use std::path::{Path, PathBuf};

/// A complete data directory that is built inside the one whose contents it will replace. It is
/// deleted if it is dropped without [`Self::install`].
#[derive(Debug)]
pub struct StagingDataDir {
    dir: DataDir,
    path: PathBuf,
    /// Whether the outer data directory did not exist before.
    is_datadir_new: bool,
    _lock: DataDirLock,
}

impl StagingDataDir {
    /// Creates a staging data directory with block 0 and its state. The existing contents of
    /// `datadir` are not changed.
    pub fn create(
        datadir: &Path,
        genesis: &ClusterGenesis,
        identity: &NodeIdentity,
    ) -> Result<Self, StorageError> {
        let is_datadir_new = !datadir.exists();
        let lock = DataDirLock::acquire(datadir)?;
        let dir = DataDir::new(datadir);
        generation_retirement::resume_retirement(&dir, StoreOptions::default())?;
        dir.ensure_replaceable()?;
        let path = dir.init_dir().root().to_owned();
        let staging = Self { dir, path, is_datadir_new, _lock: lock };
        staging.discard()?;
        init_datadir(&staging.path, genesis, identity)?;
        Ok(staging)
    }

    /// Fails if `datadir` only seems to be empty, because its chain has lost its genesis file.
    pub fn ensure_no_hidden_chain(datadir: &Path) -> Result<(), StorageError> {
        DataDir::new(datadir).ensure_replaceable()
    }

    /// Returns the path of the staging directory, which can be opened like any data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the staged data into the data directory, replacing its contents.
    pub fn install(self) -> Result<(), StorageError> {
        self.dir.remove_genesis()?;
        self.dir.remove_chain_records()?;
        datadir::remove_file_if_exists(&self.path.join(datadir::LOCK_FILE))?;
        self.dir.finish_init()?;
        generation_retirement::update_downgrade_fence(&self.dir, StoreOptions::default())
    }

    /// Deletes the chain that [`Self::install`] has moved into `datadir`, wholly or in part. The
    /// caller must have proven that no member has used it.
    pub fn uninstall(datadir: &Path) -> Result<(), StorageError> {
        let _lock = DataDirLock::acquire(datadir)?;
        let dir = DataDir::new(datadir);
        dir.start_init()?;
        dir.remove_genesis()?;
        dir.remove_chain_records()?;
        dir.generation(0).remove()?;
        datadir::clear_folder(&dir.log_folder(), datadir::DataFolderKind::RaftLog)
    }

    /// Deletes the staged data. After an interrupted [`Self::install`] the empty folder stays,
    /// because it shows that the parts of a chain beside it may be replaced.
    fn discard(&self) -> Result<(), StorageError> {
        if self.dir.has_chain_without_genesis() {
            return datadir::clear_folder(&self.path, datadir::DataFolderKind::DataDir);
        }
        datadir::remove_folder(&self.path, datadir::DataFolderKind::DataDir)
    }
}

impl Drop for StagingDataDir {
    fn drop(&mut self) {
        let is_adopted = self.dir.has_genesis();
        // Anything that cannot be removed now is removed when the directory is next opened or
        // initialised.
        let _ = self.discard();
        if self.is_datadir_new && !is_adopted {
            let _ = datadir::remove_file_if_exists(&self.dir.root().join(datadir::LOCK_FILE));
            datadir::remove_folder_if_empty(self.dir.root());
        }
    }
}
