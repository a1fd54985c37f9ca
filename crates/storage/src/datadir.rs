//! The files of a data directory: its lock, its identity, and its layout.
//!
//! ```text
//! LOCK            a kernel lock, held by the process that has the directory open
//! genesis.json    the chain; `init` writes it last, so a directory that has it is complete
//! genesis.source  the checksum, rules and state root of a large file that `--genesis` has named
//! identity        cluster, node, and the rules that `genesis.json` must keep; JSON
//! CURRENT         number of the generation in use; absent for 0. `linked` follows it
//!                 if the generation has folders on volumes
//! log/            Raft log, and the directory's format
//! chain/ state-NN/                 generation 0: chain and state shards
//! generation-G/chain/ ../state-NN/ generation G, created by a state transfer or a restore
//! generation-G/download            the progress of the state transfer into it
//! generation-G/genesis.json        the genesis after a fork's reset, until it has replaced
//!                                  the one above
//! HOLD            exists while a peer pulls the state, so that a restart retains the history
//! UNLOGGED        marks a state that a replay of the log would not give: new members pull it
//! retired/        databases that the cluster is not proven to continue, or whose history a
//!                 state transfer could not retain
//! RETIRING        exists while the chain is being moved into `retired/`
//! LAST_RETIRED    the highest number that a retired generation has had
//! evidence/       transactions of discarded log entries, of other chains and of the blocks that a
//!                 restore has dropped, and reports of a wrong state
//! FOUNDED         when a restore or a recovery founded the cluster; JSON
//! INTENT          what an unfinished `recover` or `snapshot restore` is doing; JSON
//! RESTORED        the backup that the chain was restored from, until a client has used the
//!                 chain; JSON
//! ADDRESSES       the addresses that a cluster of several members has had; JSON
//! backup-status.json  the newest scheduled backup that this member has seen
//! RETENTION       the number of blocks whose state the last run retained, or `full`
//! init.tmp/       an `init` that has not finished
//! operator.sock   where a running node takes commands; not a file of this crate
//! ```

mod database_generation;
pub(crate) mod disk_space;
pub(crate) mod durable_write;
pub(crate) mod file_digest;
pub(crate) mod file_removal;
pub(crate) mod fingerprint;
mod genesis_config_reader;
pub(crate) mod genesis_summary;
pub(crate) mod genesis_workspace;
pub(crate) mod layout;
pub(crate) mod marker_file;
pub(crate) mod mounted_volumes;
mod node_identity;
pub(crate) mod open_file_limit;
pub(crate) mod resource_budget;
pub(crate) mod retired_generations;
mod scratch_space;
pub(crate) mod system_resources;
pub(crate) mod unflushed_directory;

pub(crate) use database_generation::DatabaseGenerationPaths;
pub(crate) use durable_write::{create_dirs_durably, rename_durably, sync_dir, write_file_durably};
pub(crate) use file_removal::{
    clear_folder, remove_file_if_exists, remove_folder, remove_folder_if_empty,
};
pub(crate) use layout::DataFolderKind;
pub(crate) use unflushed_directory::is_unflushed;

use crate::{AtomicFileWriter, StorageError, error::GENESIS_ADVICE};
use alloy_primitives::{Address, B256, U256};
use blockraft_genesis::{ClusterGenesis, GenesisError, GenesisWorkspace};
use file_digest::{COPY_BUFFER_BYTES, DigestingStream, FileDigest};
use genesis_config_reader::{read_text_around_allocation, read_text_without_allocation};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io::{self, BufWriter, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The name of the lock file.
pub(crate) const LOCK_FILE: &str = "LOCK";
const GENESIS_FILE: &str = "genesis.json";
/// The size above which a genesis file is not read again while it is unchanged.
pub(crate) const LARGE_GENESIS_BYTES: u64 = 256 << 10;
const IDENTITY_FILE: &str = "identity";
/// The file that holds the number of the database generation in use. Each state transfer or restore
/// creates a new generation.
const CURRENT_GENERATION_FILE: &str = "CURRENT";
/// The file of a retired generation (a database that was set aside) that holds its
/// [`RetiredGenerationInfo`](crate::RetiredGenerationInfo). It is written after all data has been
/// moved.
pub(crate) const RETIRED_INFO_FILE: &str = "retired.json";
/// The data file of an MDBX environment.
pub(crate) const MDBX_DATA_FILE: &str = "mdbx.dat";
const INIT_FOLDER: &str = "init.tmp";
/// The file that records the progress of a state transfer, in the folder of the database that is
/// being downloaded.
pub(crate) const DOWNLOAD_CURSOR_FILE: &str = "download";
/// The suffix of the names of unfinished files.
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";

/// Writes the content of a file. The path names that file in errors.
type FileContentWriter<'a> = dyn FnMut(&mut dyn Write, &Path) -> Result<(), StorageError> + 'a;

/// The lock of a data directory, held until dropped or until the process ends.
#[derive(Debug)]
pub(crate) struct DataDirLock {
    file: File,
    path: PathBuf,
}

/// The paths of a data directory.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    root: PathBuf,
}

impl DataDirLock {
    /// Acquires the lock, and creates the data directory if it is missing.
    #[expect(clippy::disallowed_methods, reason = "the lock file has no content")]
    pub(crate) fn acquire(datadir: &Path) -> Result<Self, StorageError> {
        create_dirs_durably(datadir)?;
        let path = datadir.join(LOCK_FILE);
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let file = file.map_err(|error| StorageError::io(&path, error).into_inaccessible())?;
        match file.try_lock() {
            Ok(()) => DataDir::new(datadir).install_staged_genesis().map(|()| Self { file, path }),
            Err(TryLockError::WouldBlock) => {
                Err(StorageError::DataDirLocked { datadir: datadir.to_owned() })
            }
            Err(TryLockError::Error(error)) => Err(StorageError::io(&path, error)),
        }
    }

    /// Returns the locked directory.
    pub(crate) fn datadir(&self) -> DataDir {
        DataDir::new(self.path.parent().expect("the lock file is in the directory"))
    }

    /// Returns whether the locked file is no longer the one at its path.
    pub(crate) fn is_detached(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(found) => self.file.metadata().is_ok_and(|locked| locked.ino() != found.ino()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

impl Drop for DataDirLock {
    /// Unlocks explicitly. Closing the file is not enough: a child process that another thread is
    /// spawning holds a copy of the descriptor until it calls `exec`, and the lock lasts as long as
    /// any copy.
    fn drop(&mut self) {
        if let Err(error) = self.file.unlock() {
            tracing::warn!(
                %error,
                "failed to unlock the data directory; the lock will be released when its file is closed"
            );
        }
    }
}

impl DataDir {
    pub(crate) fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn log_folder(&self) -> PathBuf {
        self.root.join("log")
    }

    pub(crate) fn snapshots_folder(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    pub(crate) fn evidence_folder(&self) -> PathBuf {
        self.root.join("evidence")
    }

    /// Returns the temporary data directory in which `init` builds a new chain.
    pub(crate) fn init_dir(&self) -> Self {
        Self { root: self.root.join(INIT_FOLDER) }
    }

    /// Whether the directory was initialised.
    pub(crate) fn has_genesis(&self) -> bool {
        self.root.join(GENESIS_FILE).exists()
    }

    /// Reads the genesis with its accounts, or returns `None` if the directory was never
    /// initialised.
    pub(crate) fn read_genesis(&self) -> Result<Option<ClusterGenesis>, StorageError> {
        Ok(self.read_genesis_and_digest(self.workspace())?.0)
    }

    /// Reads the whole genesis, which must have the recorded rules and the hash of the stored
    /// chain's genesis block. Also returns the digest of the bytes that were read.
    pub(crate) fn read_verified_genesis(
        &self,
        hash: B256,
    ) -> Result<(ClusterGenesis, FileDigest), StorageError> {
        let (genesis, digest) = self.read_genesis_and_digest(self.workspace())?;
        let genesis = genesis.ok_or_else(|| self.not_initialised_error())?;
        self.verify_genesis(&genesis, hash)?;
        Ok((genesis, digest))
    }

    /// Returns the first balances of those `addresses` that the genesis has.
    pub(crate) fn read_genesis_balances(
        &self,
        addresses: &BTreeSet<Address>,
    ) -> Result<BTreeMap<Address, U256>, StorageError> {
        let path = self.genesis_path();
        let mut file = File::open(&path).map_err(|error| StorageError::io(&path, error))?;
        ClusterGenesis::read_stored_balances(&mut file, addresses)
            .map_err(|source| StorageError::InvalidGenesis { path, source })
    }

    fn workspace(&self) -> Arc<dyn GenesisWorkspace> {
        crate::genesis_workspace(&self.root)
    }

    fn read_genesis_and_digest(
        &self,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<(Option<ClusterGenesis>, FileDigest), StorageError> {
        let mut digest = FileDigest::default();
        let genesis = self.read_genesis_with(|file| {
            let mut input = DigestingStream::new(file);
            let genesis = ClusterGenesis::from_stored_json_in(&mut input, workspace);
            digest = input.digest;
            genesis
        })?;
        Ok((genesis, digest))
    }

    /// Reads the genesis without its accounts, for callers that have them in the state.
    /// `state_root` is the state root of block 0.
    pub(crate) fn read_genesis_rules(
        &self,
        state_root: B256,
    ) -> Result<ClusterGenesis, StorageError> {
        self.read_genesis_with(|file| {
            if let Some(text) =
                read_text_without_allocation(&file).or_else(|| self.rules_of_unchanged_file())
                && let Ok(rules) =
                    ClusterGenesis::from_stored_json_without_accounts(text.as_bytes(), state_root)
            {
                return Ok(rules);
            }
            ClusterGenesis::from_stored_json_without_accounts(&file, state_root).or_else(|error| {
                // Damage among the accounts leaves the rules readable. Otherwise their copy serves.
                // The check of the accounts reports the damage in both cases.
                let texts =
                    [read_text_around_allocation(&file), self.recorded_rules_text(state_root)];
                let rules = texts.into_iter().flatten().find_map(|text| {
                    ClusterGenesis::from_stored_json_without_accounts(text.as_bytes(), state_root)
                        .ok()
                });
                rules.ok_or(error)
            })
        })?
        .ok_or_else(|| self.not_initialised_error())
    }

    fn read_genesis_with(
        &self,
        read: impl FnOnce(File) -> Result<ClusterGenesis, GenesisError>,
    ) -> Result<Option<ClusterGenesis>, StorageError> {
        let path = self.genesis_path();
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| StorageError::io(&path, error).into_inaccessible())?,
        };
        let genesis = read(file).map_err(|source| match source {
            GenesisError::Workspace(error) => StorageError::TemporaryFile(error),
            source => StorageError::InvalidGenesis { path, source },
        })?;
        Ok(Some(self.without_neutral_edits(genesis)))
    }

    /// Returns the path of the genesis file of the chain in use.
    pub(crate) fn genesis_path(&self) -> PathBuf {
        self.staged_genesis_path().unwrap_or_else(|| self.root.join(GENESIS_FILE))
    }

    /// Returns the path of a new genesis file that is staged in the current database's folder. It
    /// exists only while a reset replaces the chain.
    fn staged_genesis_path(&self) -> Option<PathBuf> {
        let current = self.current_generation().ok().filter(|current| current.number > 0)?;
        Some(current.root.join(GENESIS_FILE)).filter(|path| path.exists())
    }

    /// Finishes the reset of a development chain by moving the new chain's genesis file into its
    /// place. The caller holds the lock.
    pub(crate) fn install_staged_genesis(&self) -> Result<(), StorageError> {
        let Some(path) = self.staged_genesis_path() else { return Ok(()) };
        let (genesis, digest) = self.read_genesis_and_digest(self.workspace())?;
        let genesis = genesis.ok_or_else(|| self.not_initialised_error())?;
        self.write_identity_and_rules(&self.read_identity()?, &genesis, digest)?;
        rename_durably(&path, &self.root.join(GENESIS_FILE))
    }

    /// Writes the genesis file, and returns its digest.
    pub(crate) fn write_genesis(
        &self,
        genesis: &ClusterGenesis,
    ) -> Result<FileDigest, StorageError> {
        assert!(genesis.has_accounts(), "a chain is created from a genesis with its accounts");
        self.write_genesis_with(&mut |out, path| {
            genesis.write_json(out).map_err(|error| StorageError::io(path, error))
        })
    }

    /// Like [`Self::write_genesis`], for the bytes that `write` produces.
    pub(crate) fn write_genesis_with(
        &self,
        write: &mut FileContentWriter<'_>,
    ) -> Result<FileDigest, StorageError> {
        let path = self.root.join(GENESIS_FILE);
        let mut file = AtomicFileWriter::create_exclusive(&path)?;
        let mut out = BufWriter::with_capacity(COPY_BUFFER_BYTES, DigestingStream::new(&mut file));
        write(&mut out, &path)?;
        out.flush().map_err(|error| StorageError::io(&path, error))?;
        let digest = out.get_ref().digest;
        drop(out);
        file.publish().map(|()| digest)
    }

    /// Deletes what an unfinished `init` has built. After an interrupted [`Self::finish_init`] the
    /// empty folder stays, because it shows that the parts of a chain beside it may be replaced.
    pub(crate) fn discard_init(&self) -> Result<(), StorageError> {
        if self.has_chain_without_genesis() {
            return clear_folder(&self.init_dir().root, DataFolderKind::DataDir);
        }
        remove_folder(&self.init_dir().root, DataFolderKind::DataDir)
    }

    /// Creates an empty folder for `init` to build in, and removes the leftovers of a killed
    /// `init`, including parts that it had already moved. Chain data without such a folder belongs
    /// to another program and is not touched.
    pub(crate) fn start_init(&self) -> Result<Self, StorageError> {
        let init_dir = self.init_dir();
        self.ensure_replaceable()?;
        fs::create_dir_all(&init_dir.root)
            .map_err(|error| StorageError::io(&init_dir.root, error))?;
        clear_folder(&init_dir.root, DataFolderKind::DataDir)?;
        sync_dir(&self.root)?;
        Ok(init_dir)
    }

    /// Fails if the directory looks uninitialised but holds a chain.
    pub(crate) fn ensure_replaceable(&self) -> Result<(), StorageError> {
        if self.has_lost_genesis() { Err(self.not_initialised_error()) } else { Ok(()) }
    }

    /// Returns whether the directory has a chain without a genesis file, and no interrupted `init`
    /// explains that.
    fn has_lost_genesis(&self) -> bool {
        // Foreign files keep the folder of a finished `init` in place.
        let init_dir = self.init_dir().root;
        let is_interrupted = list_dir(&init_dir).is_ok_and(|paths| {
            paths.is_empty() || DataFolderKind::DataDir.has_managed_files(&init_dir)
        });
        self.has_chain_without_genesis() && !is_interrupted
    }

    /// Returns whether the directory holds parts of a chain, but no genesis file.
    pub(crate) fn has_chain_without_genesis(&self) -> bool {
        !self.has_genesis() && self.has_chain_data()
    }

    /// Marks the directory as uninitialised by removing its genesis, until [`Self::finish_init`]
    /// has replaced its contents.
    pub(crate) fn remove_genesis(&self) -> Result<(), StorageError> {
        remove_file_if_exists(&self.root.join(GENESIS_FILE))?;
        sync_dir(&self.root)
    }

    /// Moves the files that `init` has built into the data directory. The genesis file is moved
    /// last.
    pub(crate) fn finish_init(&self) -> Result<(), StorageError> {
        let init_dir = self.init_dir();
        let mut entries = DataFolderKind::DataDir.managed_entries(&init_dir.root)?;
        entries.retain(|entry| !entry.path.ends_with(INIT_FOLDER));
        entries.sort_by_key(|entry| entry.path.ends_with(GENESIS_FILE));
        for entry in entries {
            // A run of `init` that was killed may have moved some of it already.
            match layout::parse_generation_number(&entry.path) {
                Some(number) if init_dir.generation(number).is_complete() => {
                    self.generation(number).replace_with(&entry.path)?;
                    self.set_current_generation(number)?;
                }
                Some(_) => {}
                None => mounted_volumes::move_and_replace(&entry, &self.root)?,
            }
            fail::fail_point!("init-moved", |_| Err(StorageError::Injected {
                point: "init-moved"
            }));
        }
        sync_dir(&self.root)?;
        remove_folder(&init_dir.root, DataFolderKind::DataDir)
    }

    /// Returns the error for a data directory without a genesis file.
    pub(crate) fn not_initialised_error(&self) -> StorageError {
        if self.has_lost_genesis() {
            let problem =
                format!("it is missing, and the directory holds a chain. {GENESIS_ADVICE}");
            return StorageError::corrupt(
                self.root.join(GENESIS_FILE).display().to_string(),
                problem,
            );
        }
        StorageError::NotInitialised { datadir: self.root.clone(), missing: GENESIS_FILE }
    }

    /// Returns the error for a `genesis.json` that is not the one of the stored chain.
    fn wrong_genesis_file_error(
        &self,
        got: B256,
        expected: B256,
        changes: &[String],
    ) -> StorageError {
        let mut problem =
            format!("its genesis hash is {got}, but the chain's is {expected}. {GENESIS_ADVICE}");
        if !changes.is_empty() {
            problem += &format!(
                ". It has {}. `blockraft settings set` changes the rules of a running chain",
                changes.join("; ")
            );
        }
        StorageError::corrupt(self.root.join(GENESIS_FILE).display().to_string(), problem)
    }

    /// Returns the error for a data directory that belongs to another chain.
    pub(crate) fn genesis_mismatch_error(&self, got: B256, expected: B256) -> StorageError {
        StorageError::GenesisMismatch { datadir: self.root.clone(), got, expected }
    }
}

/// Returns the sorted paths of a directory's entries.
pub(crate) fn list_dir(path: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let read = || fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>();
    let mut paths: Vec<PathBuf> = read().map_err(|error| StorageError::io(path, error))?;
    paths.sort();
    Ok(paths)
}

/// Returns a description of the problem if a file is missing or empty, and `None` if it has
/// content.
pub(crate) fn describe_missing_or_empty(path: &Path) -> Result<Option<&'static str>, StorageError> {
    match fs::metadata(path) {
        Ok(metadata) => Ok((metadata.len() == 0).then_some("it is empty")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some("it is missing")),
        Err(error) => Err(StorageError::io(path, error).into_inaccessible()),
    }
}

/// Returns the text of a file, or `None` if it is missing.
pub(crate) fn read_text_if_exists(path: &Path) -> Result<Option<String>, StorageError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io(path, error).into_inaccessible()),
    }
}
