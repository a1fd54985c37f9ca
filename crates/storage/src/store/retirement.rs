//! Sets a chain aside as a retired generation, and returns its data directory to the genesis.
//!
//! Writing the file `RETIRING` commits the retirement. Every later step can be repeated, and a process that opens the directory
//! finishes them first.
//!
//! **Invariant:** only [`remove_retired`] deletes a retired generation.

use crate::{
    Retired, RetiredChain, RetiredKind, StorageError, Store, StoreOptions,
    datadir::{
        self, DataDir, DirLock, Generation, Layout, disk,
        layout::{CHAIN_MARKERS, MDBX_FILES, OwnEntry},
        retired::{DESCRIPTION, move_into},
    },
    log::format,
    store::database::Database,
};
use alloy_primitives::B256;
use blockraft_primitives::{
    ClusterGenesis,
    limits::{LEADER_DISK_BYTES_MIN, RETIRED_GENERATION_COUNT_MAX},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const RETIRING: &str = "RETIRING";

/// A retirement in progress: the content of the file [`RETIRING`], as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Retirement {
    /// The number of the generation that was in use.
    generation: u64,
    /// The number that it gets in `retired/`.
    number: u64,
    genesis_hash: B256,
    chain: RetiredChain,
}

impl Store {
    /// Returns whether this directory is itself a retired generation.
    pub fn is_retired(&self) -> bool {
        self.dir().root().join(DESCRIPTION).exists()
    }

    /// Returns the names of the directory's retired generations, oldest first. An unreadable folder has none.
    pub fn retired_generations(&self) -> Vec<String> {
        let retired = self.dir().retired().into_iter().flatten();
        retired.filter(|it| it.kind == RetiredKind::Generation).map(|it| it.name).collect()
    }

    /// Checks that the chain can be retired, and that every volume has room for another chain of its size.
    ///
    /// # Errors
    /// [`StorageError::RetiredLimit`] or [`StorageError::NoRoom`].
    pub fn check_retirement(&self) -> Result<(), StorageError> {
        self.check_retired_count()?;
        let mut volumes = BTreeMap::new();
        for folder in folders(self.dir(), &self.database().generation)? {
            let path = &folder.path;
            let device = path.metadata().map_err(|error| StorageError::io(path, error))?.dev();
            // A transfer leaves this much space free for the log.
            let reserve = || (path.clone(), 2 * LEADER_DISK_BYTES_MIN);
            volumes.entry(device).or_insert_with(reserve).1 += folder.disk_bytes();
        }
        volumes.values().try_for_each(|(path, bytes)| disk::require(path, *bytes))
    }

    /// Moves the database and the log into a retired generation, and returns its path. The directory then holds only the genesis
    /// block. This must be the only handle of the store.
    pub fn retire_chain(self, reason: &str) -> Result<PathBuf, StorageError> {
        self.check_retired_count()?;
        let (dir, options, _lock) =
            (self.dir().clone(), self.inner.options, self.inner.lock.clone());
        let (block, block_hash) = self.database().durable.read().head;
        let retirement = Retirement {
            generation: self.database().generation.number,
            number: dir.issue_retired_number()?,
            genesis_hash: self.genesis().hash(),
            chain: RetiredChain { block, block_hash, reason: reason.to_owned() },
        };
        drop(self);
        let genesis = dir.read_checked_genesis(retirement.genesis_hash)?;
        format::set_fenced(&dir.log(), options, true)?;
        write_json(&dir.root().join(RETIRING), &retirement)?;
        retirement.finish(&dir, &genesis, options)?;
        Ok(dir.retired_generation(retirement.number).root().to_owned())
    }

    fn check_retired_count(&self) -> Result<(), StorageError> {
        let count = self.retired_generations().len();
        if count >= RETIRED_GENERATION_COUNT_MAX {
            return Err(StorageError::RetiredLimit { count });
        }
        Ok(())
    }
}

/// Returns the retired generations and backups of a directory, in which a node may be running.
///
/// # Errors
/// [`StorageError::Locked`] while that node is retiring its chain.
pub fn list_retired(datadir: &Path) -> Result<Vec<Retired>, StorageError> {
    let dir = DataDir::new(datadir);
    if !dir.has_genesis() && !dir.retired_folder().exists() {
        return Err(dir.not_initialised());
    }
    // The marker is checked after the listing, so that no listed generation is still being filled.
    let retired = dir.retired()?;
    if !datadir.join(RETIRING).exists() {
        return Ok(retired);
    }
    let _lock = DirLock::take(datadir)?;
    resume(&dir, StoreOptions::default())?;
    dir.retired()
}

/// Deletes the entry of [`list_retired`] with this name. Returns `false` if there is none, unless it was a generation that an
/// earlier call has removed.
pub fn remove_retired(datadir: &Path, name: &str) -> Result<bool, StorageError> {
    let dir = DataDir::new(datadir);
    match list_retired(datadir)?.iter().find(|entry| entry.name == name) {
        Some(entry) => dir.remove_retired(entry)?,
        None if dir.has_issued(name)? => {}
        None => return Ok(false),
    }
    match DirLock::take(datadir) {
        Ok(_lock) => update_fence(&dir, StoreOptions::default())?,
        // The node updates the fence at its next start.
        Err(StorageError::Locked { .. }) => {}
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Finishes an interrupted retirement, if there is one. The caller holds the lock.
pub(super) fn resume(dir: &DataDir, options: StoreOptions) -> Result<(), StorageError> {
    let path = dir.root().join(RETIRING);
    let Some(text) = datadir::read_if_there(&path)? else { return Ok(()) };
    let retirement: Retirement = serde_json::from_str(&text).map_err(|error| {
        StorageError::beyond_repair(path.display().to_string(), error.to_string())
    })?;
    retirement.finish(dir, &dir.read_checked_genesis(retirement.genesis_hash)?, options)
}

/// Makes earlier releases refuse the directory exactly while they could delete retired data: they empty linked volumes.
pub(super) fn update_fence(dir: &DataDir, options: StoreOptions) -> Result<(), StorageError> {
    let retired = dir.retired();
    // Entries that cannot be read may be linked.
    let is_safe = retired.is_ok_and(|all| all.iter().all(|it| matches!(it.is_linked(), Ok(false))));
    format::set_fenced(&dir.log(), options, !is_safe)
}

impl Retirement {
    fn finish(
        &self,
        dir: &DataDir,
        genesis: &ClusterGenesis,
        options: StoreOptions,
    ) -> Result<(), StorageError> {
        let target = dir.retired_generation(self.number);
        let description = target.root().join(DESCRIPTION);
        if !description.exists() {
            self.move_chain(dir, &target, genesis)?;
            write_json(&description, &self.chain)?;
        }
        fail::fail_point!("retire-step", |_| Err(StorageError::Injected { point: "retire-step" }));
        dir.remove_chain_records()?;
        let first = dir.generation(0);
        first.remove()?;
        Database::create(&first, genesis, options)?;
        folders(dir, &first)?.iter().try_for_each(|folder| datadir::sync_dir(&folder.path))?;
        datadir::sync_dir(dir.root())?;
        fail::fail_point!("retire-step", |_| Err(StorageError::Injected { point: "retire-step" }));
        datadir::remove_file(&dir.root().join(RETIRING))?;
        datadir::sync_dir(dir.root())?;
        update_fence(dir, options)
    }

    fn move_chain(
        &self,
        dir: &DataDir,
        target: &DataDir,
        genesis: &ClusterGenesis,
    ) -> Result<(), StorageError> {
        let root = target.root();
        fs::create_dir_all(root).map_err(|error| StorageError::io(root, error))?;
        datadir::sync_dir(&dir.retired_folder())?;
        datadir::sync_dir(dir.root())?;
        // The environment in the log's folder holds only the directory's format.
        let kept = MDBX_FILES.map(|name| dir.log().join(name));
        let first_number = dir.first_volume_number(self.number)?;
        for folder in folders(dir, &dir.generation(self.generation))? {
            move_into(&folder, root, &kept, first_number)?;
        }
        for name in CHAIN_MARKERS {
            if let Some(text) = datadir::read_if_there(&dir.root().join(name))? {
                datadir::write_file(&root.join(name), text.as_bytes())?;
            }
        }
        target.bind(&dir.read_identity()?, genesis)?;
        target.write_genesis(genesis)
    }
}

/// Returns the folders of a generation's chain and shards, and that of the log.
fn folders(dir: &DataDir, generation: &Generation) -> Result<Vec<OwnEntry>, StorageError> {
    let mut folders = Layout::Directory.entries(&generation.root)?;
    folders.retain(|entry| entry.layout == Some(Layout::Environment));
    folders.push(OwnEntry { path: dir.log(), layout: Some(Layout::Log) });
    Ok(folders)
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), StorageError> {
    datadir::write_file(path, &serde_json::to_vec_pretty(value).expect("it is plain data"))
}
