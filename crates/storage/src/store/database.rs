//! One generation of chain and state: the persisted data, and the in-memory changes applied on top
//! of it.

use crate::{
    PagePrefetcher, PersistBacklog, RaftLog, StateMachineUpdate, StorageError, StoreOptions,
    TransactionLocation,
    chain::{ChainDatabase, ChainMeta, recent_blocks::RecentBlocks},
    datadir::{DataDirLock, DatabaseGenerationPaths, MDBX_DATA_FILE, describe_missing_or_empty},
    state::{
        overlay::StateOverlay,
        shard::{
            SlotValueSpan, StateShard,
            block_diffs::{BlockStateDiff, StateDiffDirection, read_block_diffs},
            hash_address, shard_index_of,
        },
    },
    store::{
        genesis, head_value_cache::HeadValueCache, trie_table::TrieTableState,
        unwind_tracker::ChainUnwindTracker,
    },
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockNumHash;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, map::U256Set};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AppliedLogPosition, CommittedBlock, SealedBlock, StateDiff, StateReadError,
    StateReader,
};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::VecDeque,
    fmt,
    ops::{RangeBounds, RangeInclusive},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

/// The blocks and state of one database generation, on disk and in memory. Installing a state
/// transfer or a backup creates a new one, while existing readers continue on the old one.
#[derive(Debug)]
pub(crate) struct GenerationDatabase {
    pub(crate) generation: DatabaseGenerationPaths,
    pub(crate) genesis: Arc<ClusterGenesis>,
    pub(crate) options: StoreOptions,
    pub(crate) chain: ChainDatabase,
    pub(crate) shards: Vec<StateShard>,
    pub(crate) overlay: StateOverlay,
    pub(crate) trie_table: TrieTableState,
    pub(crate) live_state: RwLock<LiveChainState>,
    pub(crate) recent_blocks: RwLock<RecentBlocks>,
    /// The chain metadata as last persisted.
    pub(crate) persisted_meta: RwLock<ChainMeta>,
    /// The oldest block whose state every shard has.
    pub(crate) oldest_state_block: AtomicU64,
    /// The lock that is held while the MDBX environments are written, and while they must all stay
    /// at the same block. It guards the block to which an unwind has yet to bring the disk.
    pub(crate) write_lock: Mutex<Option<BlockNumHash>>,
    /// Records past unwinds, so that views can detect that their block was removed.
    pub(crate) unwind_tracker: ChainUnwindTracker,
    pub(super) head_values: HeadValueCache,
    /// The number of state transfers and backups that are reading this database. No history is
    /// pruned unless it is zero.
    pub(crate) history_hold_count: AtomicU64,
    /// The number of written batches that were large enough to be buffered.
    pub(crate) large_batch_count: AtomicU64,
    /// The state of the chain that a fork continues.
    pub(crate) fork_base: OnceLock<ForkBaseReader>,
    /// The Raft log whose entries are applied to this database. No step is persisted before its
    /// entry is durable there.
    pub(crate) raft_log: OnceLock<RaftLog>,
    /// Locks the data directory against other processes while an MDBX environment is open.
    pub(super) dir_lock: Arc<DataDirLock>,
}

/// The state machine's head block and applied position, with the steps that are not yet persisted.
#[derive(Debug)]
pub(crate) struct LiveChainState {
    pub(crate) head: Arc<Sealed<Header>>,
    pub(crate) applied: AppliedLogPosition,
    /// Applied state machine steps that are not on disk yet, oldest first.
    pub(crate) unpersisted_steps: VecDeque<Arc<StateMachineUpdate>>,
    /// The estimated memory of each of those steps, in bytes.
    step_bytes: VecDeque<usize>,
    pub(crate) backlog: PersistBacklog,
}

impl LiveChainState {
    /// Advances the applied position. An unwind is an entry of the log too, and a state transfer or
    /// a restore installs another database.
    pub(crate) fn set_applied(&mut self, applied: AppliedLogPosition) {
        let index = |applied: &AppliedLogPosition| applied.position.map(|position| position.index);
        assert!(index(&applied) >= index(&self.applied), "the applied position never decreases");
        self.applied = applied;
    }

    /// Queues a step for persisting, and adds it to the backlog.
    pub(crate) fn push_step(&mut self, step: Arc<StateMachineUpdate>, memory_bytes: usize) {
        if let Some(committed) = &step.block {
            self.backlog.block_count += 1;
            self.backlog.key_count += committed.diff.key_count();
        }
        self.backlog.memory_bytes += memory_bytes;
        self.step_bytes.push_back(memory_bytes);
        self.unpersisted_steps.push_back(step);
    }

    /// Removes the steps at these positions from the queue and from the backlog, and returns them.
    pub(crate) fn remove_steps(
        &mut self,
        positions: impl RangeBounds<usize> + Clone,
    ) -> Vec<Arc<StateMachineUpdate>> {
        self.backlog.memory_bytes -= self.step_bytes.drain(positions.clone()).sum::<usize>();
        let steps: Vec<_> = self.unpersisted_steps.drain(positions).collect();
        for committed in steps.iter().filter_map(|step| step.block.as_ref()) {
            self.backlog.block_count -= 1;
            self.backlog.key_count -= committed.diff.key_count();
        }
        steps
    }
}

/// The state of the chain that a fork continues.
#[derive(Clone)]
pub(crate) struct ForkBaseReader(pub(crate) Arc<dyn StateReader>);

impl fmt::Debug for ForkBaseReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ForkBase")
    }
}

impl GenerationDatabase {
    /// Creates a new chain and state database with the genesis block and its state.
    pub(crate) fn create(
        generation: &DatabaseGenerationPaths,
        genesis: &ClusterGenesis,
        options: StoreOptions,
    ) -> Result<(), StorageError> {
        genesis::write_genesis_state(
            generation,
            genesis,
            0..genesis.options.shards.into(),
            options,
        )?;
        let block = SealedBlock {
            header: genesis.header.clone(),
            transactions: Vec::new(),
            receipts: Vec::new(),
            ommers: Vec::new(),
            withdrawals: genesis.header.withdrawals_root.map(|_| Default::default()),
        };
        let meta = ChainMeta {
            genesis: genesis.hash(),
            shards: genesis.options.shards,
            head: (genesis.header.number, genesis.hash()),
            applied: AppliedLogPosition::default(),
        };
        let chain = ChainDatabase::open(&generation.chain_folder(), options)?;
        let block =
            CommittedBlock { block: Arc::new(block), diff: Arc::default(), access_list: None };
        chain.write(&[&block], &[], None, None, &meta)
    }

    /// Opens a chain and state database and unwinds any shard that is ahead of the chain.
    pub(crate) fn open(
        generation: DatabaseGenerationPaths,
        genesis: Arc<ClusterGenesis>,
        options: StoreOptions,
        lock: Arc<DataDirLock>,
    ) -> Result<Self, StorageError> {
        let chain = ChainDatabase::open(&generation.chain_folder(), options)?;
        let location = || generation.chain_file().display().to_string();
        let meta = chain
            .read_meta()?
            .ok_or_else(|| StorageError::unrepairable(location(), "the chain is empty"))?;
        if meta.genesis != genesis.hash() {
            return Err(StorageError::GenesisMismatch {
                datadir: generation.root,
                got: meta.genesis,
                expected: genesis.hash(),
            });
        }
        if meta.shards != genesis.options.shards {
            let problem =
                format!("it has {} state shards, expected {}", meta.shards, genesis.options.shards);
            return Err(StorageError::corrupt(location(), problem));
        }
        let count = usize::from(meta.shards);
        let mut shards = Vec::with_capacity(count);
        let mut oldest = 0;
        for index in 0..count {
            let (shard, shard_oldest) = open_shard(&generation, index, &meta, options, &shards)?;
            oldest = oldest.max(shard_oldest);
            shards.push(shard);
        }
        let header = chain.header(meta.head.0)?;
        let head = header.filter(|header| header.hash() == meta.head.1);
        let head = head
            .ok_or_else(|| StorageError::unrepairable(location(), "the head block is missing"))?;
        // Most requests are for the head. If its body cannot be read, they report that.
        let mut recent = RecentBlocks::default();
        if let Ok(Some(block)) = chain.blocks.block(head.number) {
            recent.insert(block);
        }
        let live = LiveChainState {
            head: Arc::new(head),
            applied: meta.applied.clone(),
            unpersisted_steps: VecDeque::new(),
            step_bytes: VecDeque::new(),
            backlog: PersistBacklog::default(),
        };
        Ok(Self {
            generation,
            genesis,
            options,
            chain,
            shards,
            overlay: StateOverlay::default(),
            trie_table: TrieTableState::default(),
            live_state: RwLock::new(live),
            recent_blocks: RwLock::new(recent),
            persisted_meta: RwLock::new(meta),
            oldest_state_block: AtomicU64::new(oldest),
            write_lock: Mutex::default(),
            unwind_tracker: ChainUnwindTracker::default(),
            head_values: HeadValueCache::default(),
            history_hold_count: AtomicU64::new(0),
            large_batch_count: AtomicU64::new(0),
            fork_base: OnceLock::new(),
            raft_log: OnceLock::new(),
            dir_lock: lock,
        })
    }

    /// Applies a state machine step in memory and queues it for persisting. See
    /// [`crate::Store::apply`].
    pub(crate) fn apply(&self, step: StateMachineUpdate, memory_bytes: usize) {
        let step = Arc::new(step);
        if let Some(committed) = &step.block {
            let header = &committed.block.header;
            let head = self.live_state.read().head.clone();
            assert_eq!(header.number, head.number + 1, "a block joins the chain at its head");
            assert_eq!(header.parent_hash, head.hash(), "a block names the head as its parent");
            committed.diff.assert_sorted();
            // Readers cannot see these until the head moves.
            self.overlay.insert(header.number, &committed.diff);
            self.recent_blocks.write().insert(committed.block.clone());
        }
        let mut live = self.live_state.write();
        if let Some(committed) = &step.block {
            live.head = Arc::new(committed.block.header.clone());
        }
        live.set_applied(step.applied_position.clone());
        // Each step holds the complete development state, so of consecutive commands only the last
        // is queued. This is skipped during a write, which relies on its steps staying queued.
        let is_command = |step: &StateMachineUpdate| {
            step.dev_chain_state.is_some() && step.block.is_none() && step.settings.is_none()
        };
        if is_command(&step)
            && let Some(_writer) = self.write_lock.try_lock()
            && let Some(last) = live.unpersisted_steps.back()
            && is_command(last)
            && last.pool_changes.is_empty()
        {
            let last = live.unpersisted_steps.len() - 1;
            live.remove_steps(last..);
        }
        live.push_step(step, memory_bytes);
    }

    /// Returns the diff that reverts a persisted block. See [`crate::Store::reverse_diff`].
    pub(crate) fn reverse_diff(&self, number: u64) -> Result<StateDiff, StateReadError> {
        Ok(self
            .block_diffs(number..=number, 0, StateDiffDirection::Reverse, None)?
            .swap_remove(0)
            .diff)
    }

    /// Returns the state diffs of a prefix of `blocks`: at least one diff, and about `key_count`
    /// keys in total.
    pub(crate) fn block_diffs(
        &self,
        blocks: RangeInclusive<u64>,
        key_count: usize,
        direction: StateDiffDirection,
        prefetcher: Option<&PagePrefetcher>,
    ) -> Result<Vec<BlockStateDiff>, StateReadError> {
        let oldest = self.oldest_state_block();
        for number in [*blocks.start(), *blocks.end()] {
            self.ensure_state_available(number)?;
            if number <= oldest || number > self.persisted_meta.read().head.0 {
                return Err(StateReadError::Pruned { requested: number, oldest });
            }
        }
        read_block_diffs(&self.shards, blocks, key_count, direction, prefetcher)
    }

    /// Returns the first proof-of-stake block, or `None` if there is none yet.
    pub(crate) fn find_merge_block(&self) -> Result<Option<u64>, StorageError> {
        let missing = || StorageError::corrupt("headers", "a block is missing");
        let is_merged = |number| {
            let header = self.chain.header(number)?.ok_or_else(missing)?;
            Ok::<_, StorageError>(header.difficulty.is_zero())
        };
        // Block 0 may have any difficulty. After it, a difficulty of zero stays zero.
        let mut first = self.chain.blocks.stored_range()?.start;
        let mut end = self.persisted_meta.read().head.0 + 1;
        let head = end - 1;
        while first < end {
            let middle = first + (end - first) / 2;
            if is_merged(middle)? {
                end = middle;
            } else {
                first = middle + 1;
            }
        }
        Ok((first <= head).then_some(first))
    }

    pub(crate) fn oldest_state_block(&self) -> u64 {
        self.oldest_state_block.load(Ordering::Acquire)
    }

    /// Returns whether a block is at or below the head. A block is stored before the head moves to
    /// it and removed after the head has left it, so every read for clients checks this.
    pub(crate) fn is_visible(&self, number: u64) -> bool {
        number <= self.live_state.read().head.number
    }

    /// Fails unless the state at this block is available.
    pub(crate) fn ensure_state_available(&self, number: u64) -> Result<(), StateReadError> {
        if number > self.live_state.read().head.number {
            return Err(StateReadError::UnknownBlock(number));
        }
        let oldest = self.oldest_state_block();
        if number < oldest {
            return Err(StateReadError::Pruned { requested: number, oldest });
        }
        Ok(())
    }

    pub(crate) fn account(
        &self,
        address: &Address,
        number: u64,
    ) -> Result<Option<Account>, StateReadError> {
        if let Some(account) = self.overlay.account(address, number) {
            return Ok(account);
        }
        let hashed = hash_address(address);
        self.shard_of_key(&hashed).account_at(&hashed, number)
    }

    pub(crate) fn storage(
        &self,
        address: &Address,
        slot: U256,
        number: u64,
    ) -> Result<SlotValueSpan, StateReadError> {
        if let Some(value) = self.overlay.storage(address, &slot, number) {
            return Ok(SlotValueSpan { value, first: number, last: number });
        }
        let hashed = crate::state::shard::hash_contract_address(address);
        self.shard_of_key(&hashed).slot_at(&hashed, &crate::state::shard::hash_slot(slot), number)
    }

    /// Returns [`StateReader::has_storage_except`] at a block.
    pub(crate) fn has_storage_except(
        &self,
        address: &Address,
        mut cleared: U256Set,
        number: u64,
    ) -> Result<bool, StateReadError> {
        if let Some(has_storage) = self.overlay.has_storage_except(address, &mut cleared, number) {
            return Ok(has_storage);
        }
        let hashed = hash_address(address);
        self.shard_of_key(&hashed).has_storage_at(&hashed, &cleared, number)
    }

    pub(crate) fn code(&self, hash: &B256) -> Result<Bytes, StateReadError> {
        if hash.is_zero() {
            return Ok(Bytes::new());
        }
        self.find_code(hash)?.ok_or_else(|| StateReadError::Corrupt {
            location: format!("code {hash}"),
            problem: "missing".to_owned(),
        })
    }

    /// Returns the bytecode with this hash, or `None` if it is unknown.
    pub(crate) fn find_code(&self, hash: &B256) -> Result<Option<Bytes>, StateReadError> {
        if *hash == KECCAK256_EMPTY {
            return Ok(Some(Bytes::new()));
        }
        match self.overlay.code(hash) {
            Some(code) => Ok(Some(code)),
            None => Ok(self.shard_of_key(hash).code(hash)?),
        }
    }

    pub(crate) fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StorageError> {
        if let Some(block) = self.recent_blocks.read().block(number) {
            return Ok(Some(block.header.clone()));
        }
        self.chain.header(number)
    }

    pub(crate) fn block_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        if let Some(block) = self.recent_blocks.read().block(number) {
            return Ok(Some(block.hash()));
        }
        self.chain.block_hash(number)
    }

    pub(crate) fn block_number_by_hash(&self, hash: &B256) -> Result<Option<u64>, StorageError> {
        if let Some(number) = self.recent_blocks.read().block_number(hash) {
            return Ok(Some(number));
        }
        self.chain.blocks.block_number(hash)
    }

    pub(crate) fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StorageError> {
        self.ensure_block_retained(number)?;
        if let Some(block) = self.recent_blocks.read().block(number) {
            return Ok(Some(block.clone()));
        }
        self.chain.blocks.block(number)
    }

    /// Returns a block's RLP-encoded BAL, as [`crate::Store::block_access_list`] describes. Checks
    /// memory first, because a list is evicted only after it is persisted.
    pub(crate) fn block_access_list(&self, number: u64) -> Result<Option<Bytes>, StorageError> {
        {
            let live = self.live_state.read();
            let queued = live.unpersisted_steps.iter().filter_map(|step| step.block.as_ref());
            if let Some(block) = queued.rev().find(|block| block.block.number() == number) {
                return Ok(block.access_list.clone());
            }
        }
        self.chain.blocks.access_list(number)
    }

    pub(crate) fn transaction_location(
        &self,
        hash: &B256,
    ) -> Result<Option<TransactionLocation>, StorageError> {
        if let Some(location) = self.recent_blocks.read().transaction_location(hash) {
            return Ok(Some(location));
        }
        match self.chain.blocks.transaction_location(hash)? {
            // The transaction may be in an older block that has not been fetched yet.
            None if self.is_backfill_pending() => Err(StorageError::IndexIncomplete),
            found => Ok(found),
        }
    }

    pub(crate) fn shard_of_key(&self, hashed: &B256) -> &StateShard {
        &self.shards[shard_index_of(hashed, self.shards.len())]
    }
}

/// Opens an existing shard beside the `others`, and brings it to the chain's head. Also returns the
/// oldest block whose state it has.
pub(crate) fn open_shard<'a>(
    generation: &DatabaseGenerationPaths,
    index: usize,
    meta: &ChainMeta,
    options: StoreOptions,
    others: impl IntoIterator<Item = &'a StateShard>,
) -> Result<(StateShard, u64), StorageError> {
    let folder = generation.shard_folder(index);
    let file = folder.join(MDBX_DATA_FILE);
    let damaged = |problem: String| {
        let problem = format!("{}: {problem}", file.display());
        StorageError::ShardDamaged { shard: index, problem }
    };
    // MDBX would create the file.
    if let Some(problem) = describe_missing_or_empty(&file)? {
        return Err(damaged(problem.to_owned()));
    }
    let others = others.into_iter().map(StateShard::buffer_usage).sum();
    let opened = StateShard::open_beside(&folder, index, meta.shards.into(), options, others);
    let opened = opened.and_then(|shard| {
        unwind_shard_to_head(&shard, index, meta.head).map(|oldest| (shard, oldest))
    });
    opened.map_err(|error| match error {
        StorageError::Corrupt { problem, .. } => damaged(problem),
        StorageError::Mdbx { source, .. } => damaged(source.to_string()),
        error => error.into_inaccessible(),
    })
}

/// Unwinds a shard to the chain's head if it is ahead, and returns the oldest block whose state it
/// has.
fn unwind_shard_to_head(
    shard: &StateShard,
    index: usize,
    head: (u64, B256),
) -> Result<u64, StorageError> {
    let location = || format!("state shard {index}");
    let (number, hash) = head;
    let marker = shard.marker()?.ok_or_else(|| {
        StorageError::corrupt(location(), "it has no record of which block it is at")
    })?;
    if marker.number < number {
        return Err(StorageError::ShardBehindChain {
            path: shard.env().path().join(MDBX_DATA_FILE),
            shard: index,
            got: marker.number,
            expected: number,
        });
    }
    if marker.number > number {
        tracing::info!(
            shard = index,
            from = marker.number,
            to = number,
            "unwinding a state shard that is ahead of the last stored block"
        );
        shard.unwind(number, hash)?;
    } else if marker.hash != hash {
        let problem = format!("it is at block {number} with hash {}, expected {hash}", marker.hash);
        return Err(StorageError::corrupt(location(), problem));
    }
    Ok(marker.oldest_block)
}
