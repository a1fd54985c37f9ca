//! Offline access to a possibly corrupt data directory, for `blockraft db`.
//!
//! Unlike [`crate::Store`], which fails at the first corruption, this module continues and reports
//! each problem with its location. It rebuilds shards next to the old ones, from another member, a
//! backup or the genesis plus the later blocks, and then swaps them in.

mod rebuild_by_execution;
mod rebuild_from_parts;

use crate::{
    DataCorruptionReport, NodeIdentity, PagePrefetcher, RaftLog, StateRecordCounts, StorageError,
    StoreOptions,
    chain::{ChainDatabase, ChainMeta},
    datadir::{
        self, DataDir, DataDirLock, DatabaseGenerationPaths, MDBX_DATA_FILE,
        layout::ManagedDirEntry, mounted_volumes,
    },
    mdbx::env::MdbxEnv,
    migrate::{self, snapshot},
    state::shard::{StateShard, shard_index_of},
    store::{
        database::open_shard,
        genesis,
        startup_checks::ensure_chain_not_outdated,
        state_transfer::{backup::BackupPartSequence, download::write_block_diffs},
    },
    tables::{ALL_SHARD_TABLES, CHAIN_TABLES, LOG_ENTRIES, TableDefinition, TableStats},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{B256, U256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{Account, AppliedLogPosition, StateDiff, StoredClusterSettings};
use serde::Serialize;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The folder of the data directory in which shards are rebuilt.
const REBUILD_FOLDER_NAME: &str = "repair.tmp";

/// Bytes of log entries that the log check reads at a time.
const LOG_CHECK_BATCH_BYTES: usize = 4 << 20;

/// A data directory that is open for checks and repairs.
#[derive(Debug)]
pub struct MaintenanceStore {
    dir: DataDir,
    genesis: Arc<ClusterGenesis>,
    identity: NodeIdentity,
    options: StoreOptions,
    log: RaftLog,
    pub(super) chain: ChainDatabase,
    meta: ChainMeta,
    head: Sealed<Header>,
    generation: DatabaseGenerationPaths,
    /// The shards. A shard that cannot be opened is represented by its error, which is reported as
    /// damage.
    shards: Vec<Result<StateShard, String>>,
    /// The shards that [`Self::rebuild_shards`] has created, by shard index.
    rebuilt_shards: Vec<Option<StateShard>>,
    _lock: Arc<DataDirLock>,
}

/// The file size and table sizes of one MDBX environment, or of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MdbxEnvironmentSize {
    /// The environment's name: `log`, `chain` or `state-NN`.
    pub name: String,
    /// Size of the file on disk, in bytes.
    pub file_bytes: u64,
    /// The last block written to the environment. `None` for the log and for an unreadable
    /// environment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block: Option<u64>,
    /// The oldest block whose state the shard has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_state: Option<u64>,
    /// The size of each table, in the order of `tables.rs`.
    pub tables: Vec<TableStats>,
    /// The error that prevented reading the table sizes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl MaintenanceStore {
    /// Locks the directory and opens every environment that can be opened.
    ///
    /// # Errors
    /// [`StorageError::DataDirLocked`] while a node runs over it; any error of the log or the
    /// chain, without which the shards cannot be checked; any damage of the genesis file.
    pub fn open(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        match Self::open_for_recovery(datadir, options)? {
            (maintenance, None) => Ok(maintenance),
            (_, Some(damage)) => Err(damage),
        }
    }

    /// Like [`Self::open`], but needs only the rules of the genesis file to be intact. Also returns
    /// the damage of its accounts, if there is any.
    pub fn open_for_recovery(
        datadir: &Path,
        options: StoreOptions,
    ) -> Result<(Self, Option<StorageError>), StorageError> {
        let maintenance =
            Self::open_environments(datadir, options).map_err(StorageError::into_inaccessible)?;
        let Self { dir, genesis, .. } = &maintenance;
        match dir.verify_accounts_or_record_rules(genesis, false) {
            Ok(()) => Ok((maintenance, None)),
            Err(error) if matches!(&error, StorageError::Io { path, .. } if *path != dir.genesis_path()) => {
                Err(error.into_inaccessible())
            }
            Err(error) if error.is_out_of_space() => Err(error),
            Err(damage) => Ok((maintenance, Some(damage.into_inaccessible()))),
        }
    }

    /// Lets the member start although the accounts in its genesis file are damaged. Its backups
    /// fail until that file is replaced.
    pub fn accept_damaged_first_state(&self) -> Result<(), StorageError> {
        self.dir.accept_damaged_accounts(&self.genesis)
    }

    /// Returns a warning if the member starts with wrong accounts in its genesis file.
    pub fn first_state_warning(&self) -> Option<String> {
        self.dir.wrong_accounts_warning()
    }

    fn open_environments(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        let dir = DataDir::new(datadir);
        if !datadir.exists() {
            return Err(dir.not_initialised_error());
        }
        let lock = Arc::new(DataDirLock::acquire(datadir)?);
        let genesis = Arc::new(dir.read_rules()?.ok_or_else(|| dir.not_initialised_error())?);
        let identity = dir.read_identity()?;
        super::generation_retirement::resume_retirement(&dir, options)?;
        let generation = dir.current_generation()?;
        datadir::remove_folder(
            &dir.root().join(REBUILD_FOLDER_NAME),
            datadir::DataFolderKind::DataDir,
        )?;
        let log = migrate::log::open_or_migrate_log(&dir.log_folder(), options, &lock)?;
        let chain = ChainDatabase::open(&generation.chain_folder(), options)?;
        let place = || generation.chain_file().display().to_string();
        let meta = chain
            .read_meta()?
            .ok_or_else(|| StorageError::unrepairable(place(), "the chain is empty"))?;
        dir.verify_genesis(&genesis, meta.genesis)?;
        ensure_chain_not_outdated(&dir, &generation, &chain, &log, options)?;
        migrate::blocks::register_legacy_blocks(&chain)?;
        migrate::blocks::convert_legacy_blocks(&chain)?;
        let head = chain.header(meta.head.0)?.filter(|header| header.hash() == meta.head.1);
        let head =
            head.ok_or_else(|| StorageError::unrepairable(place(), "the head block is missing"))?;
        let mut shards: Vec<Result<StateShard, String>> = Vec::new();
        for index in 0..usize::from(meta.shards) {
            let opened = open_shard(&generation, index, &meta, options, shards.iter().flatten());
            shards.push(match opened {
                Ok((shard, _)) => Ok(shard),
                Err(error) if error.is_out_of_space() => return Err(error),
                Err(StorageError::ShardDamaged { problem, .. }) => Err(problem),
                Err(error) => Err(error.to_string()),
            });
        }
        let rebuilt_shards = shards.iter().map(|_| None).collect();
        Ok(Self {
            dir,
            genesis,
            identity,
            options,
            log,
            chain,
            meta,
            head,
            generation,
            shards,
            rebuilt_shards,
            _lock: lock,
        })
    }

    /// The chain's genesis, without its accounts.
    pub fn genesis(&self) -> &ClusterGenesis {
        &self.genesis
    }

    /// Returns the cluster id and node id that the data directory belongs to.
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Changes the directory's cluster id and node id, so that it can found another cluster with
    /// the same chain.
    pub fn set_identity(&mut self, identity: NodeIdentity) -> Result<(), StorageError> {
        self.dir.write_identity(&identity)?;
        self.identity = identity;
        Ok(())
    }

    /// The Raft log.
    pub fn raft_log(&self) -> &RaftLog {
        &self.log
    }

    /// Returns the last persisted block, which all shards have reached.
    pub fn head(&self) -> &Sealed<Header> {
        &self.head
    }

    /// Returns the position of the last log entry whose effects are persisted.
    pub fn applied_position(&self) -> &AppliedLogPosition {
        &self.meta.applied
    }

    /// Reads the replicated settings as of [`Self::applied_position`].
    pub fn stored_settings(&self) -> Result<StoredClusterSettings, StorageError> {
        self.chain.read_settings()
    }

    /// Returns the hash of a stored block.
    pub fn block_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        self.chain.block_hash(number)
    }

    /// Returns the number of state shards.
    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// Returns the index of the shard that holds a partition.
    pub fn shard_of_partition(&self, partition: u8) -> usize {
        let mut hashed = B256::ZERO;
        hashed[0] = partition;
        shard_index_of(&hashed, self.shards.len())
    }

    /// Returns the sizes of the Raft log, the chain and each state shard.
    pub fn environment_sizes(&self) -> Vec<MdbxEnvironmentSize> {
        let (entries, log_bytes) = self.log.entry_count_and_file_bytes();
        let log = MdbxEnvironmentSize {
            name: "log".to_owned(),
            file_bytes: log_bytes,
            block: None,
            oldest_state: None,
            tables: vec![TableStats {
                name: LOG_ENTRIES.name,
                entries,
                bytes: self.log.size_bytes(),
            }],
            problem: None,
        };
        let chain = self.generation.chain_folder();
        let mut chain =
            measure_environment("chain".to_owned(), &chain, self.chain.env(), CHAIN_TABLES);
        chain.block = Some(self.meta.head.0);
        chain.tables.extend(self.chain.blocks.file_sizes().unwrap_or_default());
        let shards = self.shards.iter().enumerate().map(|(index, shard)| {
            let name = format!("state-{index:02}");
            let path = self.generation.shard_folder(index);
            match shard {
                Ok(shard) => {
                    let marker = shard.marker().ok().flatten();
                    let size = measure_environment(name, &path, shard.env(), ALL_SHARD_TABLES);
                    let block = marker.map(|marker| marker.number);
                    let oldest_state = marker.map(|marker| marker.oldest_block);
                    MdbxEnvironmentSize { block, oldest_state, ..size }
                }
                Err(problem) => MdbxEnvironmentSize {
                    name,
                    file_bytes: data_file_bytes(&path),
                    block: None,
                    oldest_state: None,
                    tables: Vec::new(),
                    problem: Some(problem.clone()),
                },
            }
        });
        [log, chain].into_iter().chain(shards).collect()
    }

    /// Checks quickly for damage: shards that cannot be opened or are at another block than the
    /// chain, the newest blocks, block files that are missing or truncated, and log entries
    /// with a wrong checksum.
    pub fn quick_damage_check(&self) -> Vec<DataCorruptionReport> {
        let mut damage: Vec<DataCorruptionReport> = self
            .shards
            .iter()
            .enumerate()
            .filter(|(index, _)| self.rebuilt_shards[*index].is_none())
            .filter_map(|(index, shard)| Some((index, shard.as_ref().err()?)))
            .map(|(index, problem)| DataCorruptionReport::in_shard(index, problem))
            .collect();
        let blocks = self.chain.blocks.quick_check();
        damage.extend(
            blocks.unwrap_or_else(|error| vec![DataCorruptionReport::in_chain(error.to_string())]),
        );
        damage.extend(self.check_log().err().map(|error| DataCorruptionReport {
            table: Some(LOG_ENTRIES.name),
            ..DataCorruptionReport::in_chain(error.to_string())
        }));
        damage
    }

    /// Checks that the log extends to the database's applied index, and reads its entries up to the
    /// first damaged one.
    fn check_log(&self) -> Result<(), StorageError> {
        if let Some(applied) = self.meta.applied.position {
            self.log.ensure_covers_applied_index(applied.index)?;
        }
        let bounds = self.log.bounds()?;
        let Some((mut next, last)) = bounds.first.zip(bounds.last) else { return Ok(()) };
        while next <= last {
            let records = self.log.read(next..last + 1, LOG_CHECK_BATCH_BYTES)?;
            let missing = || StorageError::corrupt(format!("log entry {next}"), "missing");
            next = records.last().ok_or_else(missing)?.index + 1;
        }
        Ok(())
    }

    /// Scans one partition of the state, which may be damaged. `visit` receives each intact account
    /// with its slots, in key order; a large storage is split over several calls.
    /// [`Self::quick_damage_check`] reports a shard that cannot be opened.
    pub fn scan_partition(
        &self,
        partition: u8,
        prefetcher: &PagePrefetcher,
        visit: &mut dyn FnMut(B256, Account, Vec<(B256, U256)>),
        damage: &mut Vec<DataCorruptionReport>,
    ) -> StateRecordCounts {
        match self.readable_shard(self.shard_of_partition(partition)) {
            Some(shard) => shard.scan_partition(partition, prefetcher, visit, damage),
            None => StateRecordCounts::default(),
        }
    }

    /// Checks the codes and the history of a shard.
    pub fn scan_codes_and_history(&self, shard: usize) -> Vec<DataCorruptionReport> {
        self.readable_shard(shard).map(StateShard::scan_codes_and_history).unwrap_or_default()
    }

    /// Checks that the scans of a shard's partitions, whose sum is `scanned`, have seen all of its
    /// flat records.
    pub fn check_record_counts(
        &self,
        shard: usize,
        scanned: StateRecordCounts,
    ) -> Vec<DataCorruptionReport> {
        self.readable_shard(shard)
            .map(|shard| shard.verify_record_counts(scanned))
            .unwrap_or_default()
    }

    /// Returns the snapshot files that an earlier release left in this directory, newest first.
    pub fn legacy_snapshot_paths(&self) -> Result<Vec<PathBuf>, StorageError> {
        let mut paths = snapshot::list_legacy_snapshots(&self.dir)?;
        paths.reverse();
        Ok(paths)
    }

    /// Rebuilds `shards` next to the old ones, from the backup `from` or, without one, from the
    /// genesis. Returns a position from which the log can be replayed onto them. Later scans read
    /// the rebuilt shards.
    ///
    /// # Errors
    /// The snapshot is damaged or of another chain; nothing has changed then.
    pub fn rebuild_shards(
        &mut self,
        shards: &[usize],
        from: Option<&Path>,
    ) -> Result<AppliedLogPosition, StorageError> {
        if let Some(backup) = from.map(BackupPartSequence::open).transpose()?.flatten() {
            return self
                .rebuild_from_backup(shards, backup)
                .map(|()| AppliedLogPosition::default());
        }
        self.discard_rebuilt_shards()?;
        let folder = self.rebuild_generation();
        let position = match from {
            Some(file) => {
                let expected = (self.genesis.hash(), self.meta.shards);
                let meta = snapshot::load_legacy_snapshot(
                    file,
                    None,
                    &folder,
                    expected,
                    shards,
                    self.options,
                )?;
                let stored_hash = self.chain.block_hash(meta.head.0)?;
                if stored_hash.is_some_and(|stored_hash| stored_hash != meta.head.1) {
                    let problem = format!(
                        "its block {} differs from the chain's block with that number",
                        meta.head.0
                    );
                    let place = format!("snapshot {}", file.display());
                    return Err(StorageError::corrupt(place, problem));
                }
                meta.applied
            }
            None => {
                let (genesis, _) = self.dir.read_verified_genesis(self.genesis.hash())?;
                genesis::write_genesis_state(
                    &folder,
                    &genesis,
                    shards.iter().copied(),
                    self.options,
                )?;
                AppliedLogPosition::default()
            }
        };
        self.open_rebuilt_shards(shards)?;
        Ok(position)
    }

    fn rebuild_generation(&self) -> DatabaseGenerationPaths {
        DatabaseGenerationPaths { number: 0, root: self.dir.root().join(REBUILD_FOLDER_NAME) }
    }

    /// Opens or creates `shards` in the rebuild directory, and unwinds any that are ahead of the
    /// chain's head.
    fn open_rebuilt_shards(&mut self, shards: &[usize]) -> Result<(), StorageError> {
        for &index in shards {
            let count = self.shards.len();
            let path = self.rebuild_generation().shard_folder(index);
            let shard = StateShard::open(&path, index, count, self.options)?;
            if shard.marker()?.is_some_and(|marker| marker.number > self.head.number) {
                shard.unwind(self.head.number, self.head.hash())?;
            }
            self.rebuilt_shards[index] = Some(shard);
        }
        Ok(())
    }

    /// Returns the highest block that all rebuilt shards have reached, or `None` if no shard was
    /// rebuilt.
    pub fn rebuilt_head_number(&self) -> Result<Option<u64>, StorageError> {
        let mut reached = None;
        for shard in self.rebuilt_shards.iter().flatten() {
            let number = shard.marker()?.map_or(0, |marker| marker.number);
            reached = Some(reached.map_or(number, |reached: u64| reached.min(number)));
        }
        Ok(reached)
    }

    /// Applies the diffs of later blocks to the rebuilt shards. `blocks` holds the number, hash and
    /// diff of each block, in order.
    pub fn apply_diffs_to_rebuilt_shards(
        &self,
        blocks: &[(u64, B256, StateDiff)],
    ) -> Result<(), StorageError> {
        write_block_diffs(&self.rebuilt_shards, blocks)
    }

    /// Returns the differences between the flat state of a damaged shard and the rebuilt one.
    pub fn compare_with_rebuilt_shard(&self, shard: usize) -> Vec<DataCorruptionReport> {
        match (&self.shards[shard], &self.rebuilt_shards[shard]) {
            (Ok(damaged), Some(rebuilt)) => damaged.compare_flat_state(rebuilt),
            _ => Vec::new(),
        }
    }

    /// Replaces the old shards with the rebuilt ones. After a crash, each shard is either complete
    /// or missing, and [`Self::quick_damage_check`] reports a missing one.
    pub fn install_rebuilt_shards(&mut self) -> Result<(), StorageError> {
        for index in 0..self.shards.len() {
            let Some(shard) = self.rebuilt_shards[index].take() else { continue };
            shard.env().sync()?;
            let built = shard.env().path().to_owned();
            // Both must be closed before they are moved.
            drop(shard);
            self.shards[index] = Err("it is being replaced".to_owned());
            let destination = self.generation.shard_folder(index);
            // Remove the data file first and move it last, so that an interruption leaves no
            // partial file under its name.
            datadir::remove_file_if_exists(&destination.join(MDBX_DATA_FILE))?;
            let built =
                ManagedDirEntry { path: built, layout: Some(datadir::DataFolderKind::MdbxEnv) };
            mounted_volumes::move_and_replace(&built, &self.generation.root)?;
            datadir::sync_dir(&self.generation.root)?;
            let others = self.shards.iter().flatten();
            let (opened, _) =
                open_shard(&self.generation, index, &self.meta, self.options, others)?;
            self.shards[index] = Ok(opened);
        }
        self.discard_rebuilt_shards()
    }

    /// Deletes the shards that [`Self::rebuild_shards`] created. Later scans read the live shards
    /// again.
    pub fn discard_rebuilt_shards(&mut self) -> Result<(), StorageError> {
        self.rebuilt_shards.fill_with(|| None);
        datadir::remove_folder(
            &self.dir.root().join(REBUILD_FOLDER_NAME),
            datadir::DataFolderKind::DataDir,
        )
    }

    /// Returns the rebuilt shard if there is one, and otherwise the original shard if it can be
    /// read.
    fn readable_shard(&self, index: usize) -> Option<&StateShard> {
        self.rebuilt_shards[index].as_ref().or_else(|| self.shards[index].as_ref().ok())
    }
}

fn data_file_bytes(path: &Path) -> u64 {
    fs::metadata(path.join(MDBX_DATA_FILE)).map_or(0, |data| data.len())
}

fn measure_environment(
    name: String,
    path: &Path,
    env: &MdbxEnv,
    tables: &[TableDefinition],
) -> MdbxEnvironmentSize {
    let sizes = || {
        let tx = env.begin_read()?;
        let size = |table: &TableDefinition| {
            let size = tx.table_size(*table)?;
            Ok(TableStats { name: table.name, entries: size.entries, bytes: size.bytes })
        };
        tables.iter().map(size).collect::<Result<Vec<_>, StorageError>>()
    };
    let (tables, problem) = match sizes() {
        Ok(tables) => (tables, None),
        Err(error) => (Vec::new(), Some(error.to_string())),
    };
    let file_bytes = data_file_bytes(path);
    MdbxEnvironmentSize { name, file_bytes, block: None, oldest_state: None, tables, problem }
}
