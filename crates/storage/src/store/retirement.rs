//! Sets a chain aside as a retired generation. Its data directory returns to the genesis, or
//! switches to a transferred state.
//!
//! Writing the file `RETIRING` commits a return to the genesis; a switch is committed by `CURRENT`.
//! Every later step can be repeated, and a process that opens the directory finishes them first.
//!
//! **Invariant:** only [`remove_retired`] deletes a retired generation.

use crate::{
    RaftLog, Retired, RetiredChain, RetiredKind, StorageError, Store, StoreOptions,
    datadir::{
        self, DESCRIPTION, DataDir, DirLock, Generation, Layout, disk,
        layout::{MDBX_FILES, OwnEntry},
        retired::move_into,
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
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Name of the file that records a retirement in progress.
const RETIRING: &str = "RETIRING";
/// Bytes of log entries that are copied at once.
const COPY_BYTES_MAX: usize = 4 << 20;

/// A retirement in progress: the content of the file [`RETIRING`], as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Retirement {
    /// The number of the generation that was in use.
    generation: u64,
    /// The number that the generation gets in `retired/`.
    number: u64,
    genesis_hash: B256,
    chain: RetiredChain,
    /// The transferred generation that replaces it, if there is one. The log then stays in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    successor: Option<u64>,
}

impl Store {
    /// Returns whether this directory is itself a retired generation.
    pub fn is_retired(&self) -> bool {
        self.dir().root().join(DESCRIPTION).exists()
    }

    /// Returns the names of the retired generations and files, as in [`list_retired`]. The result
    /// is empty if their folder cannot be read.
    pub fn retired_generations(&self) -> Vec<String> {
        self.dir().retired().into_iter().flatten().map(|entry| entry.name).collect()
    }

    /// Checks that the chain can be retired, and that every volume has room for another chain of
    /// its size.
    ///
    /// # Errors
    /// [`StorageError::RetiredLimit`] or [`StorageError::NoRoom`].
    pub fn check_retirement(&self) -> Result<(), StorageError> {
        self.check_retired_count()?;
        let mut volumes = BTreeMap::new();
        for folder in folders(self.dir(), &self.database().generation)? {
            let path = &folder.path;
            let device = path.metadata().map_err(|error| StorageError::io(path, error))?.dev();
            // A state transfer leaves this much space free for the log.
            let reserve = || (path.clone(), 2 * LEADER_DISK_BYTES_MIN);
            volumes.entry(device).or_insert_with(reserve).1 += folder.disk_bytes();
        }
        volumes.values().try_for_each(|(path, bytes)| disk::require(path, *bytes))
    }

    /// Moves the database and the log into a retired generation, and returns its path. The
    /// directory then holds only the genesis block. This must be the only handle of the store.
    pub fn retire_chain(self, reason: &str) -> Result<PathBuf, StorageError> {
        self.check_retired_count()?;
        let dir = self.dir().clone();
        let options = self.inner.options;
        let _lock = self.inner.lock.clone();
        let retirement = self.plan_retirement(reason, None)?;
        drop(self);
        let genesis = dir.read_checked_genesis(retirement.genesis_hash)?;
        retirement.begin(&dir, options)?;
        retirement.finish(&dir, &genesis, options)?;
        Ok(dir.retired_generation(retirement.number).root().to_owned())
    }

    /// Checks that the directory may have another retired generation. The files of earlier releases
    /// do not count.
    ///
    /// # Errors
    /// [`StorageError::RetiredLimit`].
    pub fn check_retired_count(&self) -> Result<(), StorageError> {
        let retired = self.dir().retired().into_iter().flatten();
        let count = retired.filter(|entry| entry.kind == RetiredKind::Generation).count();
        if count >= RETIRED_GENERATION_COUNT_MAX {
            return Err(StorageError::RetiredLimit { count });
        }
        Ok(())
    }

    /// Prepares the retirement of the generation in use, before the switch to `successor`. The
    /// caller holds its writer lock.
    pub(super) fn begin_retirement_for(
        &self,
        successor: &Generation,
        reason: &str,
    ) -> Result<Retirement, StorageError> {
        let database = self.database();
        while !database.live.read().queue.is_empty() {
            database.persist_locked()?;
        }
        database.chain.blocks.freeze();
        let retirement = self.plan_retirement(reason, Some(successor.number))?;
        retirement.begin(self.dir(), self.inner.options)?;
        let target = self.dir().create_retired_generation(retirement.number)?;
        self.copy_log_tail(&target)?;
        datadir::sync_dir(target.root())?;
        Ok(retirement)
    }

    fn plan_retirement(
        &self,
        reason: &str,
        successor: Option<u64>,
    ) -> Result<Retirement, StorageError> {
        let (block, block_hash) = self.database().durable.read().head;
        Ok(Retirement {
            generation: self.database().generation.number,
            number: self.dir().issue_retired_number()?,
            genesis_hash: self.genesis().hash(),
            chain: RetiredChain { block, block_hash, reason: reason.to_owned() },
            successor,
        })
    }

    /// Copies the log from the applied entry on. The copy ends early at a damaged entry, or if the
    /// disk is nearly full.
    fn copy_log_tail(&self, target: &DataDir) -> Result<(), StorageError> {
        let log = self.raft_log();
        let applied = self.applied_index().unwrap_or(0);
        let copy = RaftLog::open(&target.log(), self.inner.options, self.inner.lock.clone())?;
        if let Some(committed) = log.read_committed() {
            copy.save_committed(&committed)?;
        }
        if let Some(mark) = log.purged().filter(|_| log.purged_index() == Some(applied)) {
            copy.purge_to(applied, &mark)?;
        }
        let mut next = applied;
        loop {
            let read = disk::require(target.root(), LEADER_DISK_BYTES_MIN)
                .and_then(|()| log.read(next..u64::MAX, COPY_BYTES_MAX));
            let records = read.unwrap_or_else(|error| {
                tracing::warn!(%error, "the retired generation lacks the log from entry {next} on");
                Vec::new()
            });
            let Some(last) = records.last() else { return Ok(()) };
            next = last.index + 1;
            copy.append(&records)?;
        }
    }
}

/// Returns the retired generations and files of a directory, in which a node may be running.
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

/// Deletes the entry of [`list_retired`] with this name. Returns `false` if there is none, unless
/// it was a generation that an earlier call has removed.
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
    let Some(successor) = retirement.successor else {
        let genesis = dir.read_checked_genesis(retirement.genesis_hash)?;
        return retirement.finish(dir, &genesis, options);
    };
    if dir.current()?.number == successor {
        return retirement.finish_switch(dir, options);
    }
    // The generation is still in use, and the folder holds only copies.
    datadir::remove_folder(dir.retired_generation(retirement.number).root(), Layout::Directory)?;
    if dir.retired_folder().exists() {
        datadir::sync_dir(&dir.retired_folder())?;
    }
    end(dir, options)
}

/// Fences the directory against earlier releases for as long as it has retired data on linked
/// volumes, which those releases would delete.
pub(super) fn update_fence(dir: &DataDir, options: StoreOptions) -> Result<(), StorageError> {
    let retired = dir.retired();
    // Entries that cannot be read may be linked.
    let is_safe = retired
        .is_ok_and(|entries| entries.iter().all(|entry| matches!(entry.is_linked(), Ok(false))));
    format::set_fenced(&dir.log(), options, !is_safe)
}

impl Retirement {
    fn begin(&self, dir: &DataDir, options: StoreOptions) -> Result<(), StorageError> {
        format::set_fenced(&dir.log(), options, true)?;
        write_json(&dir.root().join(RETIRING), self)
    }

    /// Moves the database and the log, and creates the genesis state in their place.
    fn finish(
        &self,
        dir: &DataDir,
        genesis: &ClusterGenesis,
        options: StoreOptions,
    ) -> Result<(), StorageError> {
        if !self.is_moved(dir) {
            dir.create_retired_generation(self.number)?;
            self.move_folders(dir, &folders(dir, &dir.generation(self.generation))?)?;
        }
        fail::fail_point!("retire-step", |_| Err(StorageError::Injected { point: "retire-step" }));
        dir.remove_chain_records()?;
        let first = dir.generation(0);
        first.remove()?;
        Database::create(&first, genesis, options)?;
        folders(dir, &first)?.iter().try_for_each(|folder| datadir::sync_dir(&folder.path))?;
        datadir::sync_dir(dir.root())?;
        end(dir, options)
    }

    /// Moves the old database into its retired folder, after the switch to its successor.
    pub(super) fn finish_switch(
        &self,
        dir: &DataDir,
        options: StoreOptions,
    ) -> Result<(), StorageError> {
        if !self.is_moved(dir) {
            self.move_folders(dir, &database_folders(&dir.generation(self.generation))?)?;
        }
        end(dir, options)?;
        tracing::warn!(
            "a state transfer has replaced this member's database, which is kept in {} because {}. Back it up or remove \
             it with `blockraft db retired`",
            dir.retired_generation(self.number).root().display(),
            self.chain.reason
        );
        Ok(())
    }

    fn is_moved(&self, dir: &DataDir) -> bool {
        dir.retired_generation(self.number).root().join(DESCRIPTION).exists()
    }

    /// Moves folders into the retired generation, and then writes its description.
    fn move_folders(&self, dir: &DataDir, folders: &[OwnEntry]) -> Result<(), StorageError> {
        let target = dir.retired_generation(self.number);
        // The environment in the log's folder holds only the directory's format.
        let excluded = MDBX_FILES.map(|name| dir.log().join(name));
        let first_number = dir.first_volume_number(self.number)?;
        for folder in folders {
            move_into(folder, target.root(), &excluded, first_number)?;
        }
        write_json(&target.root().join(DESCRIPTION), &self.chain)
    }
}

/// Completes a retirement: removes its marker file and updates the fence against earlier releases.
fn end(dir: &DataDir, options: StoreOptions) -> Result<(), StorageError> {
    fail::fail_point!("retire-step", |_| Err(StorageError::Injected { point: "retire-step" }));
    datadir::remove_file(&dir.root().join(RETIRING))?;
    datadir::sync_dir(dir.root())?;
    update_fence(dir, options)
}

/// Returns the folders of a generation's chain and shards.
fn database_folders(generation: &Generation) -> Result<Vec<OwnEntry>, StorageError> {
    let mut folders = Layout::Directory.entries(&generation.root)?;
    folders.retain(|entry| entry.layout == Some(Layout::Environment));
    Ok(folders)
}

/// Returns the folders of a generation's database, and that of the log.
fn folders(dir: &DataDir, generation: &Generation) -> Result<Vec<OwnEntry>, StorageError> {
    let mut folders = database_folders(generation)?;
    folders.push(OwnEntry { path: dir.log(), layout: Some(Layout::Log) });
    Ok(folders)
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), StorageError> {
    datadir::write_file(path, &serde_json::to_vec_pretty(value).expect("it is plain data"))
}
