//! An open data directory: the door of this crate.

pub(crate) mod blocks;
pub(crate) mod changes;
pub(crate) mod compact;
pub(crate) mod database;
pub(crate) mod evidence;
pub(crate) mod fork;
pub(crate) mod genesis;
pub(crate) mod head_changes;
pub(crate) mod maintenance;
mod opening;
pub(crate) mod persist;
pub(crate) mod snapshot;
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

/// Makes a data directory: block 0 and its state. Does nothing when it is there already with the same
/// genesis and node number.
///
/// # Errors
/// [`StorageError::AnotherGenesis`] when the directory holds another chain, [`StorageError::AnotherMember`]
/// when it is another member's, [`StorageError::Locked`] when a process has it open.
pub fn init(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &Identity,
) -> Result<(), StorageError> {
    let _lock = DirLock::take(datadir)?;
    let dir = DataDir::new(datadir);
    if dir.has_genesis() {
        let there =
            stored_rules(&dir, &open_chain(&dir, &dir.current()?, StoreOptions::default())?)?;
        if there.hash() != genesis.hash() {
            return Err(dir.another_genesis(there.hash(), genesis.hash()));
        }
        let (there, datadir) = (dir.read_identity()?, datadir.to_owned());
        let (got, expected) = (node_number(there.node_id), node_number(identity.node_id));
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
    built.write_identity(identity)?;
    built.write_genesis(genesis)?;
    // What is stored must be what was given, or the directory could never be opened.
    if built.read_rules(genesis.header.state_root)?.hash() != genesis.hash() {
        return Err(StorageError::corrupt("genesis.json", "does not read back as it was given"));
    }
    RaftLog::prepare(&dir.log(), StoreOptions::default())?;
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
    /// Those of the state machine as it is now.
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
        let current = dir.current()?;
        let chain = open_chain(&dir, &current, options)?;
        let genesis = Arc::new(stored_rules(&dir, &chain)?);
        let log = RaftLog::open(&dir.log(), options, lock.clone())?;
        check_is_newest(&dir, &current, &chain, &log, options)?;
        drop(chain);
        let database = Database::open(current, genesis.clone(), options, lock.clone())?;
        let genesis = with_merge_block(genesis, &database)?;
        let settings = RwLock::new(stored_settings(&genesis, &database)?);
        let development = RwLock::new(stored_development(&database)?);
        // Only now is it certain that the generation which stays is whole.
        dir.remove_leftovers(&database.generation)?;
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

    /// The chain's genesis, without its accounts. Its rules know the first block after proof of work, if it was there at
    /// the start.
    pub fn genesis(&self) -> Arc<ClusterGenesis> {
        self.inner.genesis.read().clone()
    }

    /// The settings that the members of the cluster agree on, as of [`Self::applied`].
    pub fn settings(&self) -> Arc<Settings> {
        self.inner.settings.read().clone()
    }

    /// The development state as of [`Self::applied`]: nothing on a chain that is for use.
    pub fn development(&self) -> Arc<Development> {
        self.inner.development.read().clone()
    }

    /// The identity of the directory.
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// From now on the directory is that of a new member.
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

    /// Bytes that can still be written to the disk of the Raft log and to that of the state; they may be one disk.
    pub fn free_disk_bytes(&self) -> Result<[(&'static str, u64); 2], StorageError> {
        let state = free_disk_bytes(&self.database().generation.root)?;
        Ok([("log", free_disk_bytes(&self.inner.dir.log())?), ("state", state)])
    }

    /// The Raft log.
    pub fn raft_log(&self) -> RaftLog {
        self.inner.log.clone()
    }

    /// The position of the state machine in memory.
    pub fn applied(&self) -> AppliedPosition {
        self.database().live.read().applied.clone()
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
        let (settings, development) = (step.settings.clone(), step.development.clone());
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

    /// Takes back every block above `to`, with all that speaks of them, and makes a step that has no block: visible at
    /// once, and on disk when this returns if any of these blocks was. By the thread that calls [`Self::apply`] alone. Views of
    /// blocks that are no more answer [`StateError::UnknownBlock`] from then on.
    ///
    /// # Errors
    /// [`StorageError::Unwind`] when the history does not reach so far, or there is no such block.
    pub fn unwind(&self, to: u64, step: AppliedStep) -> Result<(), StorageError> {
        let development = step.development.clone();
        self.database_with_log().unwind(to, step)?;
        self.set_development(development);
        Ok(())
    }

    /// What is applied and not yet on disk. It is for the caller to stop applying when this grows
    /// beyond [`blockraft_primitives::limits::OVERLAY_BLOCK_COUNT_MAX`].
    pub fn backlog(&self) -> Backlog {
        self.database().live.read().backlog
    }

    /// Writes what is queued, up to a bound: call it again while [`Self::backlog`] is not empty.
    /// On an error nothing is lost: it stays queued, and where [`StorageError::is_full`] the call may
    /// be repeated.
    pub fn persist(&self) -> Result<PersistReport, StorageError> {
        self.database().persist()
    }

    /// As [`Self::persist`], but leaves what came behind the last block: what the pool took on there is mostly
    /// in the next block, and would be written only to be deleted again. Does nothing where no block waits.
    pub fn persist_blocks(&self) -> Result<PersistReport, StorageError> {
        self.database().persist_blocks()
    }

    /// The position that is synced to disk. The Raft log may be purged up to here.
    pub fn persisted(&self) -> AppliedPosition {
        self.database().durable.read().applied.clone()
    }

    /// What a consensus client last called safe and final.
    pub fn finality(&self) -> Finality {
        *self.database().chain.finality.lock()
    }

    /// Sets [`Self::finality`]. By the thread that calls [`Self::apply`] alone, before the step that belongs to it.
    pub fn set_finality(&self, finality: Finality) {
        *self.database().chain.finality.lock() = finality;
    }

    /// Begins a change of the head in several steps, which ends when the guard is dropped: [`Self::read_stable`] shows none of them.
    pub fn begin_head_change(&self) -> HeadChangeGuard<'_> {
        self.inner.head_changes.begin(self.head_number())
    }

    /// A read for clients: it waits while the head changes in several steps, and runs again if it began before that. It must
    /// have no effect of its own.
    pub fn read_stable<T>(&self, read: impl Fn() -> T) -> T {
        self.inner.head_changes.read_stable(read)
    }

    /// The same without waiting: `None` where [`Self::read_stable`] would wait or run again.
    pub fn try_read_stable<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        self.inner.head_changes.try_read_stable(read)
    }

    /// Height of the last block for clients: while the head changes in several steps, of the one before. It never waits.
    pub fn settled_head_number(&self) -> u64 {
        self.inner.head_changes.head_before().unwrap_or_else(|| self.head_number())
    }

    /// The last block.
    pub fn head(&self) -> Sealed<Header> {
        self.database().live.read().head.clone()
    }

    /// Its number.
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

    /// The state at a block, with what clients of a development chain have changed on top of it.
    ///
    /// # Errors
    /// [`StateError::UnknownBlock`] above the head, [`StateError::Pruned`] below the history.
    pub fn view(&self, number: u64) -> Result<StateView, StateError> {
        let edits = self.inner.development.read().edits_on(number).map(|e| e.index.clone());
        self.view_with(number, edits)
    }

    /// The state whose root is in a block's header, with other changes on top of it, or none. Errors as of [`Self::view`].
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

    /// The block access list of a block, RLP (EIP-7928). `None` before Amsterdam, of a block that came without one, and of one
    /// more than [`blockraft_primitives::limits::ACCESS_LIST_BLOCK_COUNT`] blocks back.
    pub fn access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        self.database().access_list(number)
    }

    /// The block and index of a transaction.
    pub fn transaction(&self, hash: &B256) -> Result<Option<TransactionLocation>, StorageError> {
        self.database().transaction(hash)
    }

    /// The values at `number` of all that changed after it: on top of the head's state they give the
    /// state at `number`. More than `key_limit` changed keys count as pruned.
    pub fn changes_since(&self, number: u64, key_limit: usize) -> Result<StateDiff, StateError> {
        self.database().changes_since(number, key_limit)
    }

    /// What undoes one block that is on disk: what it changed, as it was before.
    ///
    /// # Errors
    /// [`StateError::Pruned`] below the history, and above what is on disk.
    pub fn reverse_diff(&self, number: u64) -> Result<StateDiff, StateError> {
        self.database().reverse_diff(number)
    }

    /// The whole state of the head, with what clients of a development chain have changed on top of it. All of it is in memory then:
    /// for chains of that kind alone.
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

    /// Slots of an account after an earlier block, which must be on disk: in order of their hashes, from one on, no more than
    /// `most`.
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

    /// As [`Self::slots_at`], accounts in order of hashed addresses.
    pub fn accounts_at(
        &self,
        from: &B256,
        number: u64,
        most: usize,
    ) -> Result<Vec<NamedAccount>, StateError> {
        let (database, mut found) = (self.database(), Vec::new());
        for shard in &database.shards[shard_of(from, database.shards.len())..] {
            shard.accounts_at(from, number, most, &mut found)?;
        }
        Ok(found)
    }

    /// A code by its keccak256; `None` where no contract has had it.
    pub fn code(&self, hash: &B256) -> Result<Option<Bytes>, StateError> {
        self.database().known_code(hash)
    }

    /// Records of one partition of the flat state that cannot be what was written, as far as one record by
    /// itself tells.
    pub fn damaged_records(&self, partition: u8) -> Vec<Damage> {
        let database = self.database();
        let mut damage = Vec::new();
        let shard = &database.shards[self.shard_of(partition)];
        shard.scan_partition(partition, &mut |_, _, _| {}, &mut damage);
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

    /// Space of the fullest of the disks that it lies on: the log, the chain and the state may each have their own.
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

    /// Returns the database for a step of the state machine, tied to the log that the step comes from.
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

/// Where proof of work ends at a total difficulty, the chain knows at which height that was.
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
