//! An open data directory, the main entry point of this crate.

pub(crate) mod blocks;
pub(crate) mod changes;
pub(crate) mod compact;
pub(crate) mod database;
pub(crate) mod evidence;
pub(crate) mod fork;
pub(crate) mod genesis;
pub(crate) mod head_changes;
mod inherited;
pub(crate) mod maintenance;
mod opening;
pub(crate) mod persist;
pub(crate) mod retirement;
pub(crate) mod staging;
pub mod transfer;
pub(crate) mod trie;
pub(crate) mod unwind;
pub(crate) mod view;

use crate::{
    AppliedStep, Backlog, Damage, Identity, NamedAccount, NamedSlot, PersistReport, RaftLog,
    StateView, StorageError, StoreOptions, TransactionLocation,
    datadir::{
        DataDir, DirLock,
        disk::{DiskSpace, disk_space},
        machine::free_disk_bytes,
    },
    migrate,
    state::shard::{hash_address, shard_of},
    store::{
        database::Database,
        head_changes::{HeadChangeGuard, HeadChanges},
        opening::{check_is_newest, open_chain, stored_rules},
    },
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::{
    AppliedPosition, ClusterGenesis, Development, DiffIndex, Finality, MemoryState, NodeId,
    PoolRecord, SealedBlock, Settings, SettingsRecord, StateDiff, StateError, node_number,
};
use parking_lot::RwLock;
use std::{path::Path, sync::Arc};

/// Creates a data directory with block 0 and its state. Does nothing if one exists with the same
/// genesis and node id.
///
/// # Errors
/// [`StorageError::AnotherGenesis`] when the directory holds another chain,
/// [`StorageError::AnotherMember`] when it is another member's, [`StorageError::Locked`] when a
/// process has it open.
pub fn init(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &Identity,
) -> Result<(), StorageError> {
    let _lock = DirLock::take(datadir)?;
    let dir = DataDir::new(datadir);
    retirement::resume(&dir, StoreOptions::default())?;
    if dir.has_genesis() {
        let there =
            stored_rules(&dir, &open_chain(&dir, &dir.current()?, StoreOptions::default())?)?;
        if there.hash() != genesis.hash() {
            return Err(dir.another_genesis(there.hash(), genesis.hash()));
        }
        let there = dir.read_identity()?;
        let datadir = datadir.to_owned();
        let got = node_number(there.node_id);
        let expected = node_number(identity.node_id);
        if got != expected {
            return Err(StorageError::AnotherMember { datadir, got, expected });
        }
        if there.cluster_id != identity.cluster_id {
            return Err(StorageError::AnotherCluster { datadir });
        }
        return Ok(());
    }
    let built = dir.begin_init()?;
    Database::create(&built.generation(0), genesis, StoreOptions::default())?;
    built.write_genesis(genesis)?;
    built.bind(identity, genesis)?;
    // The genesis must read back unchanged, or the directory could never be opened.
    if built.read_rules(genesis.header.state_root)?.hash() != genesis.hash() {
        return Err(StorageError::corrupt(
            "genesis.json",
            "the stored genesis file does not reproduce the genesis hash",
        ));
    }
    let log = dir.log();
    let options = StoreOptions::default();
    migrate::log::with_migration(&log, options, || RaftLog::prepare(&log, options))?;
    fail::fail_point!("init-built", |_| Err(StorageError::Injected { point: "init-built" }));
    dir.adopt_init()
}

/// The genesis of a directory without its accounts, whose root is given. Takes no lock.
pub fn read_rules(datadir: &Path, state_root: B256) -> Result<ClusterGenesis, StorageError> {
    DataDir::new(datadir).read_rules(state_root)
}

/// Reads the identity of a directory without locking it.
pub fn read_identity(datadir: &Path) -> Result<Identity, StorageError> {
    DataDir::new(datadir).read_identity()
}

/// Whether a directory holds a chain. Takes no lock.
pub fn has_chain(datadir: &Path) -> bool {
    DataDir::new(datadir).has_genesis()
}

/// The genesis of the chain that a directory holds; `None` where there is no chain. Takes no lock.
pub fn read_genesis(datadir: &Path) -> Result<Option<ClusterGenesis>, StorageError> {
    DataDir::new(datadir).read_genesis()
}

/// An open data directory. A handle: clones share one store. All methods may be called from any
/// thread; [`Self::apply`] and [`Self::install`] only by the one that runs the state machine.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) dir: DataDir,
    /// Replaced by [`Store::restart`].
    genesis: RwLock<Arc<ClusterGenesis>>,
    identity: Identity,
    options: StoreOptions,
    log: RaftLog,
    /// The state machine's current settings.
    settings: RwLock<Arc<Settings>>,
    development: RwLock<Arc<Development>>,
    /// Replaced by [`Store::install`].
    database: RwLock<Arc<Database>>,
    lock: Arc<DirLock>,
    head_changes: HeadChanges,
}

impl Store {
    /// Opens with default options.
    pub fn open(datadir: &Path) -> Result<Self, StorageError> {
        Self::open_with(datadir, StoreOptions::default())
    }

    /// Locks the directory and recovers from an interrupted process.
    ///
    /// # Errors
    /// [`StorageError::Locked`] while another process (or another store of this one) has it open.
    pub fn open_with(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        Self::open_files(datadir, options).map_err(StorageError::at_opening)
    }

    fn open_files(datadir: &Path, options: StoreOptions) -> Result<Self, StorageError> {
        let dir = DataDir::new(datadir);
        if !datadir.exists() {
            return Err(dir.not_initialised());
        }
        let lock = Arc::new(DirLock::take(datadir)?);
        if !dir.has_genesis() {
            return Err(dir.not_initialised());
        }
        let identity = dir.read_identity()?;
        retirement::resume(&dir, options)?;
        let current = dir.current()?;
        let chain = open_chain(&dir, &current, options)?;
        let genesis = Arc::new(stored_rules(&dir, &chain)?);
        let log = migrate::log::open(&dir.log(), options, &lock)?;
        check_is_newest(&dir, &current, &chain, &log, options)?;
        migrate::blocks::convert(&chain)?;
        drop(chain);
        let database = Database::open(current, genesis.clone(), options, lock.clone())?;
        if options.is_durable {
            dir.check_accounts_or_bind(&genesis)?;
        }
        let genesis = with_merge_block(genesis, &database)?;
        let settings = RwLock::new(stored_settings(&genesis, &database)?);
        let development = RwLock::new(stored_development(&database)?);
        // Remove leftovers only after the current generation has opened successfully.
        dir.remove_leftovers(&database.generation)?;
        migrate::remove_obsolete_files(&dir)?;
        if options.is_durable {
            retirement::update_fence(&dir, options)?;
        }
        let database = RwLock::new(Arc::new(database));
        let inner = Inner {
            dir,
            genesis: RwLock::new(genesis),
            identity,
            options,
            log,
            settings,
            development,
            database,
            lock,
            head_changes: HeadChanges::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The chain's genesis, without its accounts. Its rules know the first block after proof of
    /// work, if it was there at the start.
    pub fn genesis(&self) -> Arc<ClusterGenesis> {
        self.inner.genesis.read().clone()
    }

    /// The settings that the members of the cluster agree on, as of [`Self::applied`].
    pub fn settings(&self) -> Arc<Settings> {
        self.inner.settings.read().clone()
    }

    /// Returns the development state as of [`Self::applied`]. It is empty on a production chain.
    pub fn development(&self) -> Arc<Development> {
        self.inner.development.read().clone()
    }

    /// The identity of the directory.
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Changes the node id, so that the directory belongs to a new member.
    ///
    /// # Panics
    /// When the store has been cloned: others may have read the old id.
    pub fn set_node_id(&mut self, node_id: NodeId) -> Result<(), StorageError> {
        let inner =
            Arc::get_mut(&mut self.inner).expect("the id is set before the store is shared");
        let identity = Identity { node_id, ..inner.identity };
        inner.dir.write_identity(&identity)?;
        inner.identity = identity;
        Ok(())
    }

    /// Bytes that can still be written to the disk of the Raft log and to that of the state; they
    /// may be one disk.
    pub fn free_disk_bytes(&self) -> Result<[(&'static str, u64); 2], StorageError> {
        let state = free_disk_bytes(&self.database().generation.root)?;
        Ok([("log", free_disk_bytes(&self.inner.dir.log())?), ("state", state)])
    }

    /// The Raft log.
    pub fn raft_log(&self) -> RaftLog {
        self.inner.log.clone()
    }

    /// Deletes the snapshot files that an earlier release left in the directory, once the log no
    /// longer continues them.
    pub fn remove_outdated_snapshots(&self) -> Result<(), StorageError> {
        migrate::snapshot::remove_outdated(self.dir(), self.inner.log.bounds()?.first.unwrap_or(0))
    }

    /// The position of the state machine in memory.
    pub fn applied(&self) -> AppliedPosition {
        self.database().live.read().applied.clone()
    }

    /// Returns the log index of [`Self::applied`].
    pub fn applied_index(&self) -> Option<u64> {
        self.database().live.read().applied.position.map(|position| position.index)
    }

    /// The stored pool as of [`Self::persisted`], sorted by id. For the start.
    pub fn pool_records(&self) -> Result<Vec<PoolRecord>, StorageError> {
        self.database().chain.pool()
    }

    /// Moves the state machine: visible at once, on disk with a later [`Self::persist`].
    ///
    /// # Panics
    /// When the block does not follow the head, its diff is not sorted, or the settings are none.
    pub fn apply(&self, step: AppliedStep) {
        let settings = step.settings.clone();
        let development = step.development.clone();
        self.database_with_log().apply(step);
        self.set_development(development);
        if let Some(record) = settings {
            let settings = Settings::new(&self.genesis(), SettingsRecord::clone(&record));
            let settings = settings.expect("settings are checked before they are applied");
            *self.inner.settings.write() = Arc::new(settings);
        }
    }

    fn set_development(&self, development: Option<Arc<Development>>) {
        if let Some(development) = development {
            *self.inner.development.write() = development;
        }
    }

    /// Unwinds to block `to`, deleting all data that refers to later blocks, and then applies
    /// `step`, which has no block. The result is visible immediately. If any unwound block was
    /// persisted, the result is also on disk when this returns. Only the thread that calls
    /// [`Self::apply`] may call this. Views of unwound blocks return [`StateError::UnknownBlock`]
    /// afterwards.
    ///
    /// # Errors
    /// [`StorageError::Unwind`] when the history does not reach so far, or there is no such block.
    pub fn unwind(&self, to: u64, step: AppliedStep) -> Result<(), StorageError> {
        let development = step.development.clone();
        self.database_with_log().unwind(to, step)?;
        self.set_development(development);
        Ok(())
    }

    /// Returns how much is applied but not yet persisted. The caller must stop applying when this
    /// exceeds [`blockraft_primitives::limits::OVERLAY_BLOCK_COUNT_MAX`].
    pub fn backlog(&self) -> Backlog {
        self.database().live.read().backlog
    }

    /// Persists a bounded batch of queued steps. Call it again while [`Self::backlog`] is not
    /// empty. After an error the steps stay queued, and the call may be retried if
    /// [`StorageError::is_full`] is true.
    pub fn persist(&self) -> Result<PersistReport, StorageError> {
        self.database().persist()
    }

    /// Like [`Self::persist`], but stops at the last queued block. Transactions admitted after it
    /// are mostly included in the next block, so they would be written only to be deleted again.
    /// Does nothing if no block is queued.
    pub fn persist_blocks(&self) -> Result<PersistReport, StorageError> {
        self.database().persist_blocks()
    }

    /// The position that is synced to disk. The Raft log may be purged up to here.
    pub fn persisted(&self) -> AppliedPosition {
        self.database().durable.read().applied.clone()
    }

    /// Returns the safe and finalized blocks that a consensus client last set.
    pub fn finality(&self) -> Finality {
        *self.database().chain.finality.lock()
    }

    /// Sets [`Self::finality`]. By the thread that calls [`Self::apply`] alone, before the step
    /// that belongs to it.
    pub fn set_finality(&self, finality: Finality) {
        *self.database().chain.finality.lock() = finality;
    }

    /// Begins a multi-step change of the head, which ends when the guard is dropped.
    /// [`Self::read_stable`] never observes the intermediate states.
    pub fn begin_head_change(&self) -> HeadChangeGuard<'_> {
        self.inner.head_changes.begin(self.head_number())
    }

    /// A read for clients: it waits while the head changes in several steps, and runs again if it
    /// began before that. It must have no effect of its own.
    pub fn read_stable<T>(&self, read: impl Fn() -> T) -> T {
        self.inner.head_changes.read_stable(read)
    }

    /// Runs `read` without blocking. Returns `None` if [`Self::read_stable`] would wait or retry.
    pub fn try_read_stable<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        self.inner.head_changes.try_read_stable(read)
    }

    /// Height of the last block for clients: while the head changes in several steps, of the one
    /// before. It never waits.
    pub fn settled_head_number(&self) -> u64 {
        self.inner.head_changes.head_before().unwrap_or_else(|| self.head_number())
    }

    /// The last block.
    pub fn head(&self) -> Sealed<Header> {
        Sealed::clone(&self.shared_head())
    }

    /// Returns [`Self::head`] without copying it.
    pub fn shared_head(&self) -> Arc<Sealed<Header>> {
        self.database().live.read().head.clone()
    }

    /// Returns the number of the head block.
    pub fn head_number(&self) -> u64 {
        self.database().live.read().head.number
    }

    /// The oldest block whose state can be read.
    pub fn oldest_state(&self) -> u64 {
        self.database().oldest_state()
    }

    /// Blocks behind the head whose state is kept.
    pub fn history_blocks(&self) -> u64 {
        self.database().options.history_blocks
    }

    /// Returns the state at a block, including the edits that clients made on a development chain.
    ///
    /// # Errors
    /// [`StateError::UnknownBlock`] above the head, [`StateError::Pruned`] below the history.
    pub fn view(&self, number: u64) -> Result<StateView, StateError> {
        let edits = self.inner.development.read().edits_on(number).map(|e| e.index.clone());
        self.view_with(number, edits)
    }

    /// The state whose root is in a block's header, with other changes on top of it, or none.
    /// Errors as of [`Self::view`].
    pub fn view_with(
        &self,
        number: u64,
        edits: Option<Arc<DiffIndex>>,
    ) -> Result<StateView, StateError> {
        StateView::new(self.database(), number, edits)
    }

    /// A block's header.
    pub fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        self.database().header(number)
    }

    /// The number of the block with a hash.
    pub fn number_of(&self, hash: &B256) -> Result<Option<u64>, StorageError> {
        self.database().number_of(hash)
    }

    /// A whole block; `None` above the head.
    ///
    /// # Errors
    /// [`StorageError::BlockPruned`] below [`Self::first_block`].
    pub fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StorageError> {
        self.database().block(number)
    }

    /// The block access list of a block, RLP (EIP-7928). `None` before Amsterdam, of a block that
    /// came without one, and of one more than
    /// [`blockraft_primitives::limits::ACCESS_LIST_BLOCK_COUNT`] blocks back.
    pub fn access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        self.database().access_list(number)
    }

    /// The block and index of a transaction.
    pub fn transaction(&self, hash: &B256) -> Result<Option<TransactionLocation>, StorageError> {
        self.database().transaction(hash)
    }

    /// Returns the values at block `number` of all keys that changed after it. Applied to the
    /// head's state, they give the state at `number`. If more than `key_limit` keys changed, the
    /// block is reported as pruned.
    pub fn changes_since(&self, number: u64, key_limit: usize) -> Result<StateDiff, StateError> {
        self.database().changes_since(number, key_limit)
    }

    /// Returns the diff that reverts a persisted block: the previous values of the keys that it
    /// changed.
    ///
    /// # Errors
    /// [`StateError::Pruned`] if the block is older than the retained history or is not yet
    /// persisted.
    pub fn reverse_diff(&self, number: u64) -> Result<StateDiff, StateError> {
        self.database().reverse_diff(number)
    }

    /// Returns the head's whole state, including the edits that clients made. It is loaded into
    /// memory, so this is only for development chains.
    pub fn dump(&self) -> Result<MemoryState, StorageError> {
        let database = self.database();
        let mut state = MemoryState::default();
        let _writer = database.writer.lock();
        let head = loop {
            let (head, is_persisted) = {
                let live = database.live.read();
                (live.head.number, live.queue.is_empty())
            };
            if is_persisted {
                break head;
            }
            database.persist_locked()?;
        };
        database.shards.iter().try_for_each(|shard| shard.dump(&mut state))?;
        if let Some(edits) = self.development().edits_on(head) {
            state.apply(&edits.diff());
        }
        Ok(state)
    }

    /// Returns up to `most` slots of an account after a persisted block, in hash order starting at
    /// `from`.
    ///
    /// # Errors
    /// [`StateError::Pruned`] below the history.
    pub fn slots_at(
        &self,
        address: &Address,
        from: &B256,
        number: u64,
        most: usize,
    ) -> Result<Vec<NamedSlot>, StateError> {
        let account = hash_address(address);
        self.database().shard(&account).slots_at(&account, from, number, most)
    }

    /// Like [`Self::slots_at`], but returns accounts in the order of their hashed addresses.
    pub fn accounts_at(
        &self,
        from: &B256,
        number: u64,
        most: usize,
    ) -> Result<Vec<NamedAccount>, StateError> {
        let database = self.database();
        let mut found = Vec::new();
        for shard in &database.shards[shard_of(from, database.shards.len())..] {
            shard.accounts_at(from, number, most, &mut found)?;
        }
        Ok(found)
    }

    /// A code by its keccak256; `None` where no contract has had it.
    pub fn code(&self, hash: &B256) -> Result<Option<Bytes>, StateError> {
        self.database().known_code(hash)
    }

    /// Returns the corrupt records in one partition of the flat state. Each record is checked in
    /// isolation.
    pub fn damaged_records(&self, partition: u8) -> Vec<Damage> {
        let database = self.database();
        let mut damage = Vec::new();
        let shard = &database.shards[self.shard_of(partition)];
        shard.scan_partition(
            partition,
            &crate::Prefetcher::background(),
            &mut |_, _, _| {},
            &mut damage,
        );
        damage
    }

    /// The shard that holds a partition.
    pub fn shard_of(&self, partition: u8) -> usize {
        let mut hashed = B256::ZERO;
        hashed[0] = partition;
        shard_of(&hashed, self.database().shards.len())
    }

    pub(crate) fn dir(&self) -> &DataDir {
        &self.inner.dir
    }

    /// Returns the space of the fullest disk that the store uses. The log, the chain and the state
    /// may each be on their own disk.
    pub fn disk_space(&self) -> Result<DiskSpace, StorageError> {
        let generation = &self.database().generation;
        let mut fullest = disk_space(&self.inner.dir.log())?;
        for place in [generation.chain(), generation.shard(0)] {
            let space = disk_space(&place)?;
            if space.free < fullest.free {
                fullest = space;
            }
        }
        Ok(fullest)
    }

    /// The last block that is on disk.
    pub fn persisted_head(&self) -> u64 {
        self.database().durable.read().head.0
    }

    fn database(&self) -> Arc<Database> {
        self.inner.database.read().clone()
    }

    /// Returns the database for a step of the state machine, tied to the log that the step comes
    /// from.
    fn database_with_log(&self) -> Arc<Database> {
        let database = self.database();
        database.log.get_or_init(|| self.raft_log());
        database
    }
}

fn stored_settings(
    genesis: &ClusterGenesis,
    database: &Database,
) -> Result<Arc<Settings>, StorageError> {
    let settings = Settings::new(genesis, database.chain.settings()?);
    let settings = settings.map_err(|error| StorageError::corrupt("settings", error.to_string()));
    Ok(Arc::new(settings?))
}

fn stored_development(database: &Database) -> Result<Arc<Development>, StorageError> {
    let stored =
        Some(database.chain.development()?).filter(|stored| *stored != Development::default());
    Ok(Arc::new(stored.unwrap_or_else(|| Development::of_genesis(&database.genesis))))
}

/// Adds the merge block number to the genesis, for chains on which proof of work ends at a total
/// difficulty.
fn with_merge_block(
    genesis: Arc<ClusterGenesis>,
    database: &Database,
) -> Result<Arc<ClusterGenesis>, StorageError> {
    if genesis.spec.terminal_total_difficulty().is_none() {
        return Ok(genesis);
    }
    let Some(block) = database.merge_block()? else { return Ok(genesis) };
    let spec = genesis.spec.merged_at(Some(block));
    let spec = spec.map_err(|error| StorageError::corrupt("genesis.json", error.to_string()))?;
    Ok(Arc::new(ClusterGenesis { spec, ..ClusterGenesis::clone(&genesis) }))
}
