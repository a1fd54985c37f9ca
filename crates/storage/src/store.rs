//! An open data directory, the main entry point of this crate.

mod block_reexecution;
pub(crate) mod blocks;
pub(crate) mod compact;
pub(crate) mod database;
mod datadir_presence;
pub(crate) mod divergence_evidence;
pub(crate) mod fork_base;
pub(crate) mod generation_retirement;
pub(crate) mod genesis;
pub(crate) mod hashed_state_diffs;
pub(crate) mod head_change_lock;
mod head_value_cache;
mod imported_chain_marker;
pub(crate) mod maintenance;
pub(crate) mod persist;
pub(crate) mod read_ahead;
pub(crate) mod reverse_diff;
pub(crate) mod staging_datadir;
mod startup_checks;
pub(crate) mod state_retention;
pub mod state_transfer;
pub(crate) mod state_view;
pub(crate) mod trie_store;
mod trie_table;
pub(crate) mod unwind;
mod unwind_tracker;

use crate::{
    AccountWithPreimage, BufferUsage, DataCorruptionReport, NodeIdentity, PersistBacklog,
    PersistReport, RaftLog, SlotWithPreimage, StateMachineUpdate, StateView, StorageError,
    StoreOptions, TransactionLocation,
    datadir::{
        DataDir, DataDirLock,
        disk_space::{DiskSpace, disk_space, require_free_space},
        system_resources::free_disk_bytes,
    },
    migrate,
    state::shard::{hash_address, shard_index_of},
    store::{
        database::GenerationDatabase,
        head_change_lock::{HeadChangeGuard, HeadChangeSeqLock},
        startup_checks::{ensure_chain_not_outdated, load_genesis_rules, open_current_chain},
    },
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    AppliedLogPosition, DevelopmentChainState, FinalityHashes, MemoryState, NodeId,
    PoolTransactionRecord, ReplicatedSettings, SealedBlock, StateDiff, StateDiffIndex,
    StateReadError, StoredClusterSettings, node_number_from_raft_id,
};
use parking_lot::RwLock;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, atomic::Ordering},
};

/// Creates a data directory with block 0 and its state. Does nothing if one exists with the same
/// genesis and node id.
///
/// # Errors
/// [`StorageError::GenesisMismatch`] when the directory holds another chain,
/// [`StorageError::NodeIdMismatch`] when it belongs to another member,
/// [`StorageError::DataDirLocked`] when a process has it open.
pub fn init_datadir(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &NodeIdentity,
) -> Result<(), StorageError> {
    let _lock = DataDirLock::acquire(datadir)?;
    let dir = DataDir::new(datadir);
    generation_retirement::resume_retirement(&dir, StoreOptions::default())?;
    if dir.has_genesis() {
        let stored = load_genesis_rules(
            &dir,
            &open_current_chain(&dir, &dir.current_generation()?, StoreOptions::default())?,
        )?;
        if stored.hash() != genesis.hash() {
            return Err(dir.genesis_mismatch_error(stored.hash(), genesis.hash()));
        }
        let stored = dir.read_identity()?;
        let datadir = datadir.to_owned();
        let got = node_number_from_raft_id(stored.node_id);
        let expected = node_number_from_raft_id(identity.node_id);
        if got != expected {
            return Err(StorageError::NodeIdMismatch { datadir, got, expected });
        }
        if stored.cluster_id != identity.cluster_id {
            return Err(StorageError::ClusterMismatch { datadir });
        }
        return Ok(());
    }
    staging_datadir::create_chain(&dir, genesis, identity, &mut |init_dir| {
        init_dir.write_genesis(genesis)
    })
}

/// Reads a data directory's genesis without parsing its accounts, whose root the caller passes as
/// `state_root`. Does not lock the directory.
pub fn read_genesis_without_accounts(
    datadir: &Path,
    state_root: B256,
) -> Result<ClusterGenesis, StorageError> {
    DataDir::new(datadir).read_genesis_rules(state_root)
}

/// Reads the identity of a directory without locking it.
pub fn read_datadir_identity(datadir: &Path) -> Result<NodeIdentity, StorageError> {
    DataDir::new(datadir).read_identity()
}

/// Returns whether a data directory holds a chain. Does not lock the directory.
pub fn datadir_has_chain(datadir: &Path) -> bool {
    DataDir::new(datadir).has_genesis()
}

/// Reads a data directory's genesis without its accounts, or returns `None` if it holds no chain.
/// Does not lock the directory.
pub fn read_stored_rules(datadir: &Path) -> Result<Option<ClusterGenesis>, StorageError> {
    DataDir::new(datadir).read_rules()
}

/// Returns the first balances of those `addresses` that a data directory's genesis has. Reads the
/// file once, and needs no temporary space. Does not lock the directory.
pub fn read_stored_balances(
    datadir: &Path,
    addresses: &BTreeSet<Address>,
) -> Result<BTreeMap<Address, U256>, StorageError> {
    DataDir::new(datadir).read_genesis_balances(addresses)
}

/// Like [`read_stored_rules`], but also parses and sorts all accounts.
pub fn read_stored_genesis(datadir: &Path) -> Result<Option<ClusterGenesis>, StorageError> {
    DataDir::new(datadir).read_genesis()
}

/// A handle to an open data directory, with its Raft log, blocks and state. Clones share one store.
/// Methods may be called from any thread, except that only the state machine's thread may call
/// [`Self::apply`] and [`Self::install_generation`].
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<StoreInner>,
}

/// The state that all clones of a [`Store`] share.
#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) dir: DataDir,
    /// The chain's genesis, without its accounts. [`Store::install_generation`] replaces it.
    genesis: RwLock<Arc<ClusterGenesis>>,
    identity: NodeIdentity,
    options: StoreOptions,
    log: RaftLog,
    /// The cluster's replicated settings, as of the last applied log entry.
    settings: RwLock<Arc<ReplicatedSettings>>,
    development: RwLock<Arc<DevelopmentChainState>>,
    /// The chain and state database in use. [`Store::install_generation`] replaces it.
    database: RwLock<Arc<GenerationDatabase>>,
    dir_lock: Arc<DataDirLock>,
    head_change_lock: HeadChangeSeqLock,
}

impl Store {
    /// Opens a data directory with the default options.
    pub fn open(datadir: &Path) -> Result<Self, StorageError> {
        Self::open_with_options(datadir, StoreOptions::default())
    }

    /// Locks and opens a data directory, and recovers from any interrupted write.
    ///
    /// # Errors
    /// [`StorageError::DataDirLocked`] while another process (or another store of this one) has it
    /// open.
    pub fn open_with_options(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        Self::open_and_recover(datadir, options).map_err(StorageError::into_inaccessible)
    }

    fn open_and_recover(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        let dir = DataDir::new(datadir);
        if !datadir.exists() {
            return Err(dir.not_initialised_error());
        }
        let dir_lock = Arc::new(DataDirLock::acquire(datadir)?);
        if !dir.has_genesis() {
            return Err(dir.not_initialised_error());
        }
        let identity = dir.read_identity()?;
        generation_retirement::resume_retirement(&dir, options)?;
        let current = dir.current_generation()?;
        let chain = open_current_chain(&dir, &current, options)?;
        let genesis = Arc::new(load_genesis_rules(&dir, &chain)?);
        let log = migrate::log::open_or_migrate_log(&dir.log_folder(), options, &dir_lock)?;
        ensure_chain_not_outdated(&dir, &current, &chain, &log, options)?;
        migrate::blocks::convert_legacy_blocks(&chain)?;
        drop(chain);
        let database =
            GenerationDatabase::open(current, genesis.clone(), options, dir_lock.clone())?;
        if options.is_durable {
            dir.verify_accounts_or_record_rules(&genesis, true)?;
        }
        let genesis = with_merge_block(genesis, &database)?;
        let settings = RwLock::new(load_settings(&genesis, &database)?);
        let development = RwLock::new(load_development_state(&database)?);
        // Remove leftovers only after the current generation has opened successfully.
        dir.remove_leftovers(&database.generation)?;
        migrate::remove_obsolete_files(&dir)?;
        database.update_journal_fence()?;
        if options.is_durable {
            generation_retirement::update_downgrade_fence(&dir, options)?;
        }
        let database = RwLock::new(Arc::new(database));
        let inner = StoreInner {
            dir,
            genesis: RwLock::new(genesis),
            identity,
            options,
            log,
            settings,
            development,
            database,
            dir_lock,
            head_change_lock: HeadChangeSeqLock::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the chain's genesis, without its accounts. Its chain spec includes the merge block
    /// if that block existed when the store was opened.
    pub fn genesis(&self) -> Arc<ClusterGenesis> {
        self.inner.genesis.read().clone()
    }

    /// Returns the cluster's replicated settings as of [`Self::applied_position`].
    pub fn settings(&self) -> Arc<ReplicatedSettings> {
        self.inner.settings.read().clone()
    }

    /// Returns the state that test RPC methods (such as `anvil_*`) have set on a development chain,
    /// as of [`Self::applied_position`]. It is empty on a production chain.
    pub fn development_state(&self) -> Arc<DevelopmentChainState> {
        self.inner.development.read().clone()
    }

    /// Returns the cluster id and node id that the data directory belongs to.
    pub fn identity(&self) -> &NodeIdentity {
        &self.inner.identity
    }

    /// Changes the node id, so that the directory belongs to a new member.
    ///
    /// # Panics
    /// If the store has been cloned, because other handles may have read the old id.
    pub fn set_node_id(&mut self, node_id: NodeId) -> Result<(), StorageError> {
        let inner =
            Arc::get_mut(&mut self.inner).expect("the id is set before the store is shared");
        let identity = NodeIdentity { node_id, ..inner.identity };
        inner.dir.write_identity(&identity)?;
        inner.identity = identity;
        Ok(())
    }

    /// Returns the free bytes on the Raft log's disk and on the state's disk, each with a label.
    /// Both may be the same disk.
    pub fn free_disk_bytes(&self) -> Result<[(&'static str, u64); 2], StorageError> {
        let state = free_disk_bytes(&self.database().generation.root)?;
        Ok([("log", free_disk_bytes(&self.inner.dir.log_folder())?), ("state", state)])
    }

    /// Returns a handle to the Raft log.
    pub fn raft_log(&self) -> RaftLog {
        self.inner.log.clone()
    }

    /// Deletes the snapshot files that an earlier release left in the directory, once the log no
    /// longer continues them.
    pub fn remove_outdated_snapshots(&self) -> Result<(), StorageError> {
        migrate::snapshot::remove_outdated_snapshots(
            self.dir(),
            self.inner.log.bounds()?.first.unwrap_or(0),
        )
    }

    /// Returns the position of the last applied log entry, which may not be persisted yet.
    pub fn applied_position(&self) -> AppliedLogPosition {
        self.database().live_state.read().applied.clone()
    }

    /// Returns the log index of [`Self::applied_position`].
    pub fn applied_index(&self) -> Option<u64> {
        self.database().live_state.read().applied.position.map(|position| position.index)
    }

    /// Returns the stored transaction pool as of [`Self::persisted_position`], sorted by id. It is
    /// used to load the pool at startup.
    pub fn pool_records(&self) -> Result<Vec<PoolTransactionRecord>, StorageError> {
        self.database().chain.read_pool()
    }

    /// Applies one step of the state machine. It is visible to readers immediately, and is written
    /// to disk by a later [`Self::persist`].
    ///
    /// # Panics
    /// If the block does not follow the head, its diff is not sorted, the applied position
    /// decreases, or the settings are invalid.
    pub fn apply(&self, step: StateMachineUpdate) {
        let settings = step.settings.clone();
        let development = step.dev_chain_state.clone();
        let memory_bytes = step.memory_bytes(&self.development_state());
        self.database_with_log().apply(step, memory_bytes);
        self.set_development_state(development);
        if let Some(record) = settings {
            let settings = self.genesis().settings(StoredClusterSettings::clone(&record));
            let settings = settings.expect("settings are checked before they are applied");
            *self.inner.settings.write() = Arc::new(settings);
        }
    }

    fn set_development_state(&self, development: Option<Arc<DevelopmentChainState>>) {
        if let Some(development) = development {
            *self.inner.development.write() = development;
        }
    }

    /// Returns how much is applied but not yet persisted. The caller must stop applying when this
    /// exceeds [`blockraft_primitives::limits::UNPERSISTED_BLOCK_COUNT_MAX`].
    pub fn unpersisted_backlog(&self) -> PersistBacklog {
        self.database().live_state.read().backlog
    }

    /// Writes a bounded batch of applied state machine steps to disk. Call it again while
    /// [`Self::unpersisted_backlog`] is not empty. After an error the steps stay queued, and the
    /// call may be retried if [`StorageError::is_out_of_space`] is true.
    pub fn persist(&self) -> Result<PersistReport, StorageError> {
        self.database().persist()
    }

    /// Like [`Self::persist`], but stops at the last queued block. Transactions admitted after it
    /// are mostly included in the next block, so they would be written only to be deleted again.
    /// Does nothing if no block is queued.
    pub fn persist_blocks(&self) -> Result<PersistReport, StorageError> {
        self.database().persist_blocks()
    }

    /// Returns the memory and the disk space of the rows that large tables of the state have
    /// buffered. These rows are persisted, but in a journal.
    pub fn buffer_usage(&self) -> BufferUsage {
        self.database().buffer_usage()
    }

    /// Returns the number of persisted batches that were large enough to be buffered.
    pub fn large_batch_count(&self) -> u64 {
        self.database().large_batch_count.load(Ordering::Relaxed)
    }

    /// Writes a bounded range of the buffered rows to their tables, durably. Repeated calls empty
    /// the buffers, which frees their memory and shortens the next start.
    pub fn sweep_buffers(&self) -> Result<(), StorageError> {
        self.database().sweep_buffers()
    }

    /// Blocks until a running call of [`Self::persist`] or [`Self::persist_blocks`] has ended.
    pub fn wait_for_running_write(&self) {
        drop(self.database().write_lock.lock());
    }

    /// Returns the last applied position that is synced to disk. The Raft log may be purged up to
    /// it.
    pub fn persisted_position(&self) -> AppliedLogPosition {
        self.database().persisted_meta.read().applied.clone()
    }

    /// Returns the safe and finalized blocks that a consensus client last set.
    pub fn finality(&self) -> FinalityHashes {
        *self.database().chain.finality.lock()
    }

    /// Sets the safe and finalized blocks. Only the thread that calls [`Self::apply`] may call
    /// this, before it applies the corresponding step.
    pub fn set_finality(&self, finality: FinalityHashes) {
        *self.database().chain.finality.lock() = finality;
    }

    /// Begins a multi-step change of the head, which ends when the guard is dropped.
    /// [`Self::read_with_stable_head`] never observes the intermediate states.
    pub fn begin_head_change(&self) -> HeadChangeGuard<'_> {
        self.inner.head_change_lock.begin_change(self.head_number())
    }

    /// Runs `read` so that it does not observe a multi-step change of the head, such as a reorg. It
    /// waits for a change in progress, and retries if one overlapped the read, so `read` must have
    /// no side effects.
    pub fn read_with_stable_head<T>(&self, read: impl Fn() -> T) -> T {
        self.inner.head_change_lock.read_with_stable_head(read)
    }

    /// Runs `read` without blocking. Returns `None` if [`Self::read_with_stable_head`] would wait
    /// or retry.
    pub fn try_read_with_stable_head<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        self.inner.head_change_lock.try_read_with_stable_head(read)
    }

    /// Returns the head block number to report to clients, without waiting. During a multi-step
    /// change of the head, it is the number from before the change.
    pub fn stable_head_number(&self) -> u64 {
        self.inner.head_change_lock.head_before_change().unwrap_or_else(|| self.head_number())
    }

    /// Returns the header of the head block.
    pub fn head(&self) -> Sealed<Header> {
        Sealed::clone(&self.head_arc())
    }

    /// Returns [`Self::head`] without copying it.
    pub fn head_arc(&self) -> Arc<Sealed<Header>> {
        self.database().live_state.read().head.clone()
    }

    /// Returns the number of the head block.
    pub fn head_number(&self) -> u64 {
        self.database().live_state.read().head.number
    }

    /// Returns the number of the oldest block whose state can be read.
    pub fn oldest_state_block(&self) -> u64 {
        self.database().oldest_state_block()
    }

    /// Returns the configured number of blocks below the head whose state is retained.
    pub fn state_retention_blocks(&self) -> u64 {
        self.database().options.state_history_blocks
    }

    /// Returns the state at a block, including the edits that clients made on a development chain.
    ///
    /// # Errors
    /// [`StateReadError::UnknownBlock`] above the head, [`StateReadError::Pruned`] below the
    /// history and for a block that was loaded without its state.
    pub fn state_view(&self, number: u64) -> Result<StateView, StateReadError> {
        let development = self.development_state();
        let loaded = development.loaded_blocks.lacking_state_of(number);
        // While a load runs, the head is within its range.
        if let Some(loaded) = loaded.filter(|_| number < self.head_number()) {
            return Err(StateReadError::Pruned { requested: number, oldest: loaded.last });
        }
        let edits = development.account_edits_at_block(number)?;
        self.state_view_with_edits(number, edits.map(|edits| edits.diff_index.clone()))
    }

    /// Returns the state that a block's header commits to, with `edits` applied on top if given.
    ///
    /// # Errors
    /// Returns the errors of [`Self::state_view`].
    pub fn state_view_with_edits(
        &self,
        number: u64,
        edits: Option<Arc<StateDiffIndex>>,
    ) -> Result<StateView, StateReadError> {
        StateView::new(self.database(), number, edits)
    }

    /// Returns the header of a block, or `None` above the head.
    pub fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        let database = self.database();
        if database.is_visible(number) { database.header(number) } else { Ok(None) }
    }

    /// Returns the number of the block with this hash.
    pub fn block_number_by_hash(&self, hash: &B256) -> Result<Option<u64>, StorageError> {
        let database = self.database();
        Ok(database.block_number_by_hash(hash)?.filter(|number| database.is_visible(*number)))
    }

    /// Returns a block with its transactions and receipts, or `None` above the head.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] below [`Self::first_available_block`].
    pub fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StorageError> {
        let database = self.database();
        if database.is_visible(number) { database.block(number) } else { Ok(None) }
    }

    /// Returns the RLP-encoded block access list (EIP-7928) of a block. Returns `None` before
    /// Amsterdam, for a block that was imported without one, and for a block more than
    /// [`blockraft_primitives::limits::BAL_RETENTION_BLOCK_COUNT`] blocks below the head.
    pub fn block_access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        let database = self.database();
        if database.is_visible(number) { database.block_access_list(number) } else { Ok(None) }
    }

    /// Returns the block number and index of the transaction with this hash.
    pub fn transaction_location(
        &self,
        hash: &B256,
    ) -> Result<Option<TransactionLocation>, StorageError> {
        let database = self.database();
        Ok(database.transaction_location(hash)?.filter(|found| database.is_visible(found.block)))
    }

    /// Returns the values at block `number` of all keys that changed after it. Applied to the
    /// head's state, they give the state at `number`. If more than `key_limit` keys changed, the
    /// block is reported as pruned.
    pub fn reverse_diff_since(
        &self,
        number: u64,
        key_limit: usize,
    ) -> Result<StateDiff, StateReadError> {
        self.database().reverse_diff_since(number, key_limit)
    }

    /// Returns the diff that reverts a persisted block: the previous values of the keys that it
    /// changed.
    ///
    /// # Errors
    /// [`StateReadError::Pruned`] if the block is older than the retained history or is not yet
    /// persisted.
    pub fn reverse_diff(&self, number: u64) -> Result<StateDiff, StateReadError> {
        self.database().reverse_diff(number)
    }

    /// Returns the head and its whole state, including the edits that clients made. The state is
    /// loaded into memory, so this is only for development chains.
    pub fn dump_state(&self) -> Result<(Arc<Sealed<Header>>, MemoryState), StorageError> {
        let database = self.database();
        let mut state = MemoryState::default();
        let _writer = database.lock_for_write()?;
        let head = loop {
            let (head, is_persisted) = {
                let live = database.live_state.read();
                (live.head.clone(), live.unpersisted_steps.is_empty())
            };
            if is_persisted {
                break head;
            }
            database.persist_locked()?;
        };
        database.shards.iter().try_for_each(|shard| shard.dump_state(&mut state))?;
        let edits = self.development_state().account_edits_at_block(head.number);
        if let Some(edits) = edits.map_err(unreadable_development_error)? {
            state.apply(&edits.merged_diff());
        }
        Ok((head, state))
    }

    /// Returns up to `count_max` slots of an account after a persisted block, in hash order
    /// starting at `from`.
    ///
    /// # Errors
    /// [`StateReadError::Pruned`] below the history.
    pub fn slots_at(
        &self,
        address: &Address,
        from: &B256,
        number: u64,
        count_max: usize,
    ) -> Result<Vec<SlotWithPreimage>, StateReadError> {
        let account = hash_address(address);
        self.database().shard_of_key(&account).slots_at(&account, from, number, count_max)
    }

    /// Like [`Self::slots_at`], but returns accounts in the order of their hashed addresses.
    pub fn accounts_at(
        &self,
        from: &B256,
        number: u64,
        count_max: usize,
    ) -> Result<Vec<AccountWithPreimage>, StateReadError> {
        let database = self.database();
        let mut found = Vec::new();
        for shard in &database.shards[shard_index_of(from, database.shards.len())..] {
            shard.accounts_at(from, number, count_max, &mut found)?;
        }
        Ok(found)
    }

    /// Returns the bytecode with this hash, or `None` if no contract has ever had it.
    pub fn code_by_hash(&self, hash: &B256) -> Result<Option<Bytes>, StateReadError> {
        self.database().find_code(hash)
    }

    /// Returns the corrupt records in one partition of the flat state. Each record is checked in
    /// isolation.
    pub fn find_damaged_records(&self, partition: u8) -> Vec<DataCorruptionReport> {
        let database = self.database();
        let mut damage = Vec::new();
        let shard = &database.shards[self.shard_of_partition(partition)];
        shard.scan_partition(
            partition,
            &crate::PagePrefetcher::for_background_scan(),
            &mut |_, _, _| {},
            &mut damage,
        );
        damage
    }

    /// Returns the index of the shard that holds a partition.
    pub fn shard_of_partition(&self, partition: u8) -> usize {
        let mut hashed = B256::ZERO;
        hashed[0] = partition;
        shard_index_of(&hashed, self.database().shards.len())
    }

    pub(crate) fn dir(&self) -> &DataDir {
        &self.inner.dir
    }

    /// Returns the space of the fullest disk that the store uses. The log, the chain and the state
    /// may each be on their own disk.
    pub fn disk_space(&self) -> Result<DiskSpace, StorageError> {
        let generation = &self.database().generation;
        let mut fullest = disk_space(&self.inner.dir.log_folder())?;
        for path in [generation.chain_folder(), generation.shard_folder(0)] {
            let space = disk_space(&path)?;
            if space.free_bytes < fullest.free_bytes {
                fullest = space;
            }
        }
        Ok(fullest)
    }

    /// Fails with an error that [is out of space](StorageError::is_out_of_space) unless the log,
    /// the chain and each shard have `bytes` free on their disks.
    pub fn require_free_space(&self, bytes: u64) -> Result<(), StorageError> {
        let database = self.database();
        let shards =
            (0..database.shards.len()).map(|index| database.generation.shard_folder(index));
        let mut folders =
            shards.chain([self.dir().log_folder(), database.generation.chain_folder()]);
        folders.try_for_each(|folder| require_free_space(&folder, bytes))
    }

    /// Returns the number of the last persisted block.
    pub fn persisted_head_number(&self) -> u64 {
        self.database().persisted_meta.read().head.0
    }

    fn database(&self) -> Arc<GenerationDatabase> {
        self.inner.database.read().clone()
    }

    /// Returns the current database, linked to the Raft log so that no applied entry is persisted
    /// before it is durable in the log.
    fn database_with_log(&self) -> Arc<GenerationDatabase> {
        let database = self.database();
        database.raft_log.get_or_init(|| self.raft_log());
        database
    }
}

fn load_settings(
    genesis: &ClusterGenesis,
    database: &GenerationDatabase,
) -> Result<Arc<ReplicatedSettings>, StorageError> {
    let settings = genesis.settings(database.chain.read_settings()?);
    let settings = settings.map_err(|error| StorageError::corrupt("settings", error.to_string()));
    Ok(Arc::new(settings?))
}

fn load_development_state(
    database: &GenerationDatabase,
) -> Result<Arc<DevelopmentChainState>, StorageError> {
    let mut stored = database.chain.read_development()?;
    let head = database.persisted_meta.read().head.0;
    stored.load_head_edits(head).map_err(unreadable_development_error)?;
    let stored = Some(stored).filter(|stored| *stored != DevelopmentChainState::default());
    let ClusterGenesis { options, header, .. } = &*database.genesis;
    Ok(Arc::new(stored.unwrap_or_else(|| DevelopmentChainState::from_genesis(options, header))))
}

fn unreadable_development_error(error: StateReadError) -> StorageError {
    match error {
        StateReadError::Corrupt { location, problem } => StorageError::corrupt(location, problem),
        error => StorageError::corrupt("development", error.to_string()),
    }
}

/// Adds the merge block number to the genesis, for chains on which proof of work ends at a total
/// difficulty.
fn with_merge_block(
    genesis: Arc<ClusterGenesis>,
    database: &GenerationDatabase,
) -> Result<Arc<ClusterGenesis>, StorageError> {
    if genesis.spec.terminal_total_difficulty().is_none() {
        return Ok(genesis);
    }
    let Some(block) = database.find_merge_block()? else { return Ok(genesis) };
    let spec = genesis.spec.with_merge_block(Some(block));
    let spec = spec.map_err(|error| StorageError::corrupt("genesis.json", error.to_string()))?;
    Ok(Arc::new(ClusterGenesis { spec, ..ClusterGenesis::clone(&genesis) }))
}
