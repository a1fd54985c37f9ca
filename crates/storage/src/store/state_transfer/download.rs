//! Builds the next generation of a data directory from parts, beside the one in use.
//!
//! A state range is synced before the cursor is advanced past it, and writing a range is
//! idempotent. Diffs are synced before their blocks, and the chain's last block is the cursor for
//! both. A download can therefore resume after any crash.

mod local_data_reuse;
mod state_by_execution;

pub use local_data_reuse::{StateDownloadPlan, StateTransferReuseLevel};

use super::{
    BLOCK_HASH_WINDOW, BLOCK_PROGRESS_WEIGHT, BlockNumberAndHash, EncodedBlockRange,
    EncodedStateRange, StateKeyCursor, StateMachineMetadata, StateTransferError, StateTransferPart,
    StateTransferPlan, StateTransferProgress, StateTransferRequest, StateTransferSource,
    TransferStore, for_each_base_value_range, for_each_development_part_range, for_each_part,
    unexpected_part_error,
};
use crate::{
    EncodedBlockRecord, StorageError, Store,
    chain::{ChainDatabase, ChainMeta},
    datadir::{
        self, DOWNLOAD_CURSOR_FILE, DataDir, DatabaseGenerationPaths, disk_space,
        write_file_durably,
    },
    state::shard::{StateShard, StateShardCheckpoint},
    store::{
        StoreInner, database::GenerationDatabase, hashed_state_diffs::HashedStateDiffs,
        load_development_state, load_settings,
    },
    types::TxPoolRecordUpdate,
};
use alloy_primitives::B256;
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    AppliedLogPosition, DevelopmentChainState, FinalityHashes, PoolTransactionRecord, StateDiff,
    StoredClusterSettings,
    limits::{ENGINE_REORG_BLOCK_COUNT_MAX, LEADER_FREE_DISK_BYTES_MIN},
};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt::Display, fs, sync::Arc};

/// A resumable download of another member's blocks and state into a new generation (a database
/// beside the one in use).
#[derive(Debug)]
pub struct StateDownload {
    store: Store,
    generation: DatabaseGenerationPaths,
    /// The source's genesis, if a reset of the fork has made it differ from the local one.
    new_genesis: Option<Arc<ClusterGenesis>>,
    chain: ChainDatabase,
    /// The new shards. All are `Some`; the `Option` lets a repair share the functions that write
    /// them.
    shards: Vec<Option<StateShard>>,
    checkpoint: StateDownloadCheckpoint,
}

/// The point at which a download resumes, stored as JSON in the file [`DOWNLOAD_CURSOR_FILE`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct StateDownloadCheckpoint {
    plan: StateTransferPlan,
    /// The start of the next state range, or `None` once the state at the base is complete.
    state: Option<StateKeyCursor>,
    /// Number of accounts and slots downloaded so far.
    keys: u64,
}

/// A complete new database of blocks and state that is not installed yet. Its state is not checked
/// against the header's root yet.
#[derive(Debug)]
pub struct StagedGeneration {
    store: Store,
    /// The reason for setting aside the database that this one replaces. Without a reason, that
    /// database is deleted.
    retirement_reason: Option<String>,
}

impl Store {
    /// Replaces the chain, state and pool with those of `staged`, atomically even across a crash.
    /// Existing views keep working. Only the thread that calls [`Self::apply`] may call this.
    pub fn install_generation(&self, staged: StagedGeneration) -> Result<(), StorageError> {
        let StagedGeneration { store: staged, retirement_reason } = staged;
        let inner = &self.inner;
        let old = self.database();
        let new = staged.database();
        // Block all further writes to the old generation.
        let _writer = old.write_lock.lock();
        let retirement = retirement_reason
            .map(|reason| self.retirement().begin_retirement_for(&new.generation, &reason))
            .transpose()?;
        datadir::sync_dir(&new.generation.root)?;
        datadir::sync_dir(inner.dir.root())?;
        fail::fail_point!("install-before-switch", |_| Err(StorageError::Injected {
            point: "install-before-switch"
        }));
        inner.dir.set_current_generation(new.generation.number)?;
        fail::fail_point!("install-switched", |_| Err(StorageError::Injected {
            point: "install-switched"
        }));
        let cursor = new.generation.root.join(DOWNLOAD_CURSOR_FILE);
        new.unwind_tracker.continue_from(&old.unwind_tracker);
        if let Some(base) = old.fork_base.get().filter(|_| new.genesis.options.fork.is_some()) {
            new.fork_base.get_or_init(|| base.clone());
        }
        *inner.database.write() = new;
        *inner.genesis.write() = staged.genesis();
        *inner.settings.write() = staged.settings();
        *inner.development.write() = staged.development_state();
        // A persist that waits for the lock above finds nothing to do.
        old.live_state.write().remove_steps(..);
        inner.dir.install_staged_genesis()?;
        if let Some(retirement) = retirement {
            retirement.finish_switch_to_successor(&inner.dir, inner.options)?;
        }
        // Removal is best effort, because opening the directory removes any leftovers.
        let removed = datadir::remove_file_if_exists(&cursor);
        if let Err(error) = removed.and_then(|()| old.generation.remove()) {
            tracing::warn!(
                %error,
                "failed to remove the old database after a state transfer; the next start will remove it"
            );
        }
        Ok(())
    }

    /// Opens a new database whose MDBX environments are complete and closed, ready for
    /// [`Self::install_generation`].
    pub(crate) fn stage_generation(
        &self,
        generation: DatabaseGenerationPaths,
    ) -> Result<StagedGeneration, StorageError> {
        let inner = &self.inner;
        let genesis = self.database().genesis.clone();
        let database =
            GenerationDatabase::open(generation, genesis, inner.options, inner.dir_lock.clone())?;
        self.stage_database(database, self.genesis())
    }

    /// Wraps a database that is not in use in a separate store, ready for
    /// [`Self::install_generation`].
    pub(crate) fn stage_database(
        &self,
        database: GenerationDatabase,
        genesis: Arc<ClusterGenesis>,
    ) -> Result<StagedGeneration, StorageError> {
        let inner = &self.inner;
        let inner = StoreInner {
            dir: inner.dir.clone(),
            identity: inner.identity,
            options: inner.options,
            log: inner.log.clone(),
            settings: RwLock::new(load_settings(&genesis, &database)?),
            genesis: RwLock::new(genesis),
            development: RwLock::new(load_development_state(&database)?),
            database: RwLock::new(Arc::new(database)),
            dir_lock: inner.dir_lock.clone(),
            head_change_lock: Default::default(),
        };
        Ok(StagedGeneration { store: Self { inner: Arc::new(inner) }, retirement_reason: None })
    }

    pub(crate) fn next_generation(&self) -> DatabaseGenerationPaths {
        self.dir().generation(self.database().generation.number + 1)
    }
}

impl TransferStore<'_> {
    /// Starts downloading another member's blocks and state, discarding any earlier one.
    ///
    /// # Errors
    /// [`StorageError::SnapshotGenesisMismatch`] for a plan of another chain.
    pub fn start_download(&self, plan: StateTransferPlan) -> Result<StateDownload, StorageError> {
        let expected = self.store.genesis().hash();
        if plan.genesis != expected {
            return Err(StorageError::SnapshotGenesisMismatch { got: plan.genesis, expected });
        }
        self.discard_download()?;
        let genesis = self.store.genesis().header.number;
        self.start_download_with_genesis(plan, &self.store.block_records(genesis..genesis + 1, 0)?)
    }

    /// Begins a download from a source whose fork was reset to another block, with that source's
    /// genesis. The state is fetched at block `base`, or at the source's oldest one above that.
    pub fn start_download_after_fork_reset(
        &self,
        source: &mut dyn StateTransferSource,
        base: u64,
    ) -> Result<StateDownload, StateTransferError> {
        let StateTransferPart::Genesis { file, record } =
            source.fetch(&StateTransferRequest::Genesis)?
        else {
            return Err(unexpected_part_error().into());
        };
        let genesis = ClusterGenesis::from_stored_json(&file[..]).map_err(invalid_part_error)?;
        let records = EncodedBlockRecord::decode_all(&record)?;
        let summary = source.fetch_summary()?;
        let hashes = records.iter().map(EncodedBlockRecord::hash);
        if summary.genesis != genesis.hash() || !hashes.eq([genesis.hash()]) {
            return Err(StateTransferError::Unavailable(
                "the forked chain was reset on the source node during the transfer".to_owned(),
            ));
        }
        let base = source.fetch_block_id(base.max(summary.oldest_state))?;
        let first_block = base.0.saturating_sub(BLOCK_HASH_WINDOW).max(genesis.header.number + 1);
        self.discard_download()?;
        let generation = self.store.next_generation();
        generation.create()?;
        DataDir::new(&generation.root).write_genesis(&genesis)?;
        Ok(self.start_download_with_genesis(
            StateTransferPlan { first_block, ..StateTransferPlan::new(&summary, base) },
            &records,
        )?)
    }

    fn start_download_with_genesis(
        &self,
        plan: StateTransferPlan,
        genesis: &[EncodedBlockRecord],
    ) -> Result<StateDownload, StorageError> {
        let download = self.open_download(StateDownloadCheckpoint {
            plan,
            state: Some(StateKeyCursor::START),
            keys: 0,
        })?;
        download.chain.append_records(genesis)?;
        download.save_checkpoint()?;
        datadir::sync_dir(self.store.dir().root())?;
        Ok(download)
    }

    /// Reopens an interrupted download of another member's blocks and state, if there is one.
    pub fn resume_download(&self) -> Result<Option<StateDownload>, StorageError> {
        let cursor = fs::read(self.store.next_generation().root.join(DOWNLOAD_CURSOR_FILE)).ok();
        let Some(cursor) = cursor.and_then(|bytes| serde_json::from_slice(&bytes).ok()) else {
            return Ok(None);
        };
        let download = self.open_download(cursor)?;
        if cursor.state.is_none() {
            download.unwind_shards(download.last_block()?.max(cursor.plan.base))?;
        }
        Ok(Some(download))
    }

    /// Deletes the files of an unfinished state download, which must not be open.
    pub fn discard_download(&self) -> Result<(), StorageError> {
        let generation = self.store.next_generation();
        // Remove the cursor first. Without it, the remaining files count as leftovers.
        datadir::remove_file_if_exists(&generation.root.join(DOWNLOAD_CURSOR_FILE))?;
        generation.remove()
    }

    fn open_download(
        &self,
        checkpoint: StateDownloadCheckpoint,
    ) -> Result<StateDownload, StorageError> {
        let generation = self.store.next_generation();
        let options = self.store.inner.options;
        generation.create()?;
        let chain = ChainDatabase::open(&generation.chain_folder(), options)?;
        let new_genesis = DataDir::new(&generation.root).read_rules()?.map(Arc::new);
        let count = new_genesis
            .as_ref()
            .map_or(self.store.database().shards.len(), |new| new.options.shards.into());
        let open = |index| StateShard::open(&generation.shard_folder(index), index, count, options);
        let shards = (0..count).map(|index| open(index).map(Some)).collect::<Result<_, _>>()?;
        Ok(StateDownload {
            store: self.store.clone(),
            generation,
            new_genesis,
            chain,
            shards,
            checkpoint,
        })
    }
}

impl StateDownload {
    /// Returns the base block and the range of blocks that this download copies.
    pub fn plan(&self) -> &StateTransferPlan {
        &self.checkpoint.plan
    }

    /// Returns the oldest block whose state a source must have for this download to resume.
    pub fn oldest_needed_state_block(&self) -> Result<u64, StorageError> {
        Ok(self.checkpoint.plan.base.0.max(self.last_block()?.0))
    }

    /// Returns the first block that is not downloaded yet.
    pub fn first_missing_block(&self) -> Result<u64, StorageError> {
        Ok(self.checkpoint.plan.first_block.max(self.last_block()?.0 + 1))
    }

    /// Returns whether a block with this hash has been downloaded.
    pub(crate) fn has_block(&self, hash: &B256) -> Result<bool, StorageError> {
        Ok(self.chain.blocks.block_number(hash)?.is_some())
    }

    /// Returns how much of the state and blocks has been downloaded.
    pub fn progress(&self) -> StateTransferProgress {
        let StateDownloadCheckpoint { plan, state, keys } = self.checkpoint;
        let end = self.chain.blocks.stored_range().map_or(0, |range| range.end);
        let blocks = end.saturating_sub(plan.first_block);
        let all_blocks = (plan.head + 1).saturating_sub(plan.first_block).max(blocks);
        let all_keys = if state.is_some() { plan.keys.max(keys) } else { keys };
        StateTransferProgress {
            done: keys + blocks * BLOCK_PROGRESS_WEIGHT,
            total: all_keys + all_blocks * BLOCK_PROGRESS_WEIGHT,
        }
    }

    /// Fetches the missing data up to the source's current position, and returns that position.
    /// After an error it may be retried, with the same source or another one.
    pub fn pull_from(
        &mut self,
        source: &mut dyn StateTransferSource,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<StateMachineMetadata, StateTransferError> {
        let base = self.checkpoint.plan.base;
        if let Some(from) = self.checkpoint.state {
            self.fetch_all(source, StateTransferRequest::State { base, from }, progress)?;
        }
        let position = source.fetch_position()?;
        let last = position.head;
        if last.0 < base.0 {
            return Err(StateTransferError::Unavailable(format!(
                "the source node has only reached block {}",
                last.0
            )));
        }
        self.checkpoint.plan.head = last.0;
        self.unwind_to_common_block(source, last.0)?;
        let from = self.first_missing_block()?;
        if from <= last.0 {
            self.fetch_all(
                source,
                StateTransferRequest::Blocks { from, base: base.0, last },
                progress,
            )?;
        }
        if self.last_block()? != last {
            return Err(StateTransferError::Unavailable(format!(
                "block {} was unwound during the transfer",
                last.0
            )));
        }
        if self.store.genesis().options.fork.is_some() {
            for_each_base_value_range(source, self.checkpoint.plan.genesis, |part| {
                self.write_part(part)
            })?;
        }
        let mut missing = position.separate_development_parts()?;
        missing.retain(|hash| !self.chain.has_development_part(hash));
        for_each_development_part_range(source, missing, |part| self.write_part(part))?;
        Ok(position)
    }

    /// Writes the next downloaded range of the state, of the blocks, of a fork's upstream values,
    /// or of the development state's parts.
    pub fn write_part(&mut self, part: StateTransferPart) -> Result<(), StateTransferError> {
        // Leave disk space for the Raft log.
        disk_space::require_free_space(&self.generation.root, 2 * LEADER_FREE_DISK_BYTES_MIN)?;
        match (part, self.checkpoint.state) {
            (StateTransferPart::State(range), Some(expected)) if range.from == expected => {
                write_state_range(&self.shards, &range, self.checkpoint.plan.base)?;
                fail::fail_point!("download-state-written", |_| Err(StorageError::Injected {
                    point: "download-state-written"
                }
                .into()));
                self.checkpoint.keys += range.keys;
                self.checkpoint.state = range.next;
                Ok(self.save_checkpoint()?)
            }
            (StateTransferPart::Blocks(range), None) => self.write_blocks(&range),
            (StateTransferPart::BaseValues(range), None) => {
                Ok(self.chain.add_base_values(&range.values)?)
            }
            (StateTransferPart::DevelopmentParts(parts), None) => {
                Ok(self.chain.add_development_parts(&parts)?)
            }
            _ => Err(unexpected_part_error().into()),
        }
    }

    /// Completes the download with the source's position at its last block. If the result is
    /// dropped, the download can be resumed.
    pub fn finish(self, position: &StateMachineMetadata) -> Result<StagedGeneration, StorageError> {
        let development = self.development_state(position)?;
        self.finish_with_development(position, &development)
    }

    /// Returns a position's development state, which reads its old edits from this download.
    pub(crate) fn development_state(
        &self,
        position: &StateMachineMetadata,
    ) -> Result<DevelopmentChainState, StorageError> {
        self.chain.decode_development(&position.development)
    }

    /// Like [`Self::finish`], with a development state in place of the position's.
    pub(crate) fn finish_with_development(
        self,
        position: &StateMachineMetadata,
        development: &DevelopmentChainState,
    ) -> Result<StagedGeneration, StorageError> {
        if self.checkpoint.state.is_some() || self.last_block()? != position.head {
            return Err(unexpected_part_error());
        }
        let settings =
            StoredClusterSettings::from_json(&position.settings).map_err(invalid_part_error)?;
        let pool = position
            .pool
            .iter()
            .map(|bytes| PoolTransactionRecord::decode(bytes).map_err(invalid_part_error));
        let pool = pool.collect::<Result<Vec<_>, _>>()?;
        // Remove any pool records that an earlier call has written.
        let mut effects: BTreeMap<_, _> =
            self.chain.read_pool()?.iter().map(|old| (old.admission_id, None)).collect();
        effects.extend(pool.iter().map(|record| (record.admission_id, Some(record))));
        let effects: Vec<TxPoolRecordUpdate<'_>> = effects.into_iter().collect();
        let (safe, finalized) = position.finality;
        *self.chain.finality.lock() = FinalityHashes { safe, finalized };
        let meta = self.chain_meta(position.head, position.applied.clone());
        self.chain.write(&[], &effects, Some(&settings), Some(development), &meta)?;
        let Self { store, generation, new_genesis, chain, shards, .. } = self;
        drop((chain, shards));
        fail::fail_point!("install-loaded", |_| Err(StorageError::Injected {
            point: "install-loaded"
        }));
        let Some(genesis) = new_genesis else { return store.stage_generation(generation) };
        let options = store.inner.options;
        let lock = store.inner.dir_lock.clone();
        store.stage_database(
            GenerationDatabase::open(generation, genesis.clone(), options, lock)?,
            genesis,
        )
    }

    fn fetch_all(
        &mut self,
        source: &mut dyn StateTransferSource,
        first: StateTransferRequest,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<(), StateTransferError> {
        for_each_part(source, first, |part| {
            self.write_part(part)?;
            progress(self.progress());
            Ok(())
        })
    }

    /// Unwinds the blocks that the source's chain does not have, and those above `head`.
    fn unwind_to_common_block(
        &self,
        source: &mut dyn StateTransferSource,
        head: u64,
    ) -> Result<(), StateTransferError> {
        let base = self.checkpoint.plan.base;
        let last = self.last_block()?.0;
        let mut last_retained = last.min(head);
        while last_retained > base.0
            && source.fetch_block_hash(last_retained)? != self.chain.block_hash(last_retained)?
        {
            last_retained = last_retained.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX).max(base.0);
        }
        if last_retained <= base.0 && source.fetch_block_id(base.0)? != base {
            return Err(StateTransferError::Diverged(base.0));
        }
        if last_retained < last {
            let to = (
                last_retained,
                self.chain.block_hash(last_retained)?.ok_or_else(unexpected_part_error)?,
            );
            self.chain.truncate(&self.chain_meta(to, AppliedLogPosition::default()))?;
        }
        Ok(self.unwind_shards(self.last_block()?.max(base))?)
    }

    /// Unwinds the downloaded state shards to block `to`, undoing the diffs of blocks that are not
    /// in the chain.
    fn unwind_shards(&self, to: BlockNumberAndHash) -> Result<(), StorageError> {
        let (number, hash) = to;
        for shard in self.shards.iter().flatten() {
            if shard.marker()?.is_some_and(|marker| marker.number > number) {
                shard.unwind(number, hash)?;
                shard.env().sync()?;
            }
        }
        Ok(())
    }

    fn write_blocks(&self, range: &EncodedBlockRange) -> Result<(), StateTransferError> {
        let StateTransferPlan { base, first_block, .. } = self.checkpoint.plan;
        let records = EncodedBlockRecord::decode_all(&range.records)?;
        let mut parent = self.last_block()?;
        for record in &records {
            if record.number() != first_block.max(parent.0 + 1) {
                return Err(unexpected_part_error().into());
            }
            let is_orphan = record.number() == parent.0 + 1 && record.parent_hash() != parent.1;
            parent = (record.number(), record.hash());
            if is_orphan {
                return Err(StateTransferError::Unavailable(format!(
                    "block {} has an unexpected parent hash",
                    parent.0
                )));
            }
            if parent.0 == base.0 && parent != base {
                return Err(StateTransferError::Diverged(base.0));
            }
        }
        write_block_diffs(&self.shards, &decode_diffs_above_base(base.0, range, &records)?)?;
        self.shards.iter().flatten().try_for_each(|shard| shard.env().sync())?;
        fail::fail_point!("download-diffs-written", |_| Err(StorageError::Injected {
            point: "download-diffs-written"
        }
        .into()));
        Ok(self.chain.append_records(&records)?)
    }

    fn last_block(&self) -> Result<BlockNumberAndHash, StorageError> {
        let number = self
            .chain
            .blocks
            .stored_range()?
            .end
            .checked_sub(1)
            .ok_or_else(unexpected_part_error)?;
        Ok((number, self.chain.block_hash(number)?.ok_or_else(unexpected_part_error)?))
    }

    fn chain_meta(&self, head: BlockNumberAndHash, applied: AppliedLogPosition) -> ChainMeta {
        let shards =
            self.new_genesis.clone().unwrap_or_else(|| self.store.genesis()).options.shards;
        ChainMeta { genesis: self.checkpoint.plan.genesis, shards, head, applied }
    }

    fn save_checkpoint(&self) -> Result<(), StorageError> {
        let json = serde_json::to_vec(&self.checkpoint).expect("a cursor is plain data");
        write_file_durably(&self.generation.root.join(DOWNLOAD_CURSOR_FILE), &json)
    }
}

impl StagedGeneration {
    /// Returns a separate store for reading the new database before it is installed.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Makes [`Store::install_generation`] set the replaced database aside instead of deleting it.
    /// The caller checks [`crate::RetirementStore::ensure_below_retired_limit`] first.
    pub fn with_retirement_reason(self, reason: &str) -> Self {
        Self { retirement_reason: Some(reason.to_owned()), ..self }
    }

    /// Returns whether `local` retains all blocks or all states, and has some that are older than
    /// those of this generation. The states of blocks that this generation has replaced do not
    /// count.
    pub fn lacks_history_of(&self, local: &Store) -> Result<bool, StorageError> {
        let stored = local.database().chain.blocks.stored_range()?;
        // The reset of a fork discards the history.
        if stored.is_empty() || self.store.genesis().hash() != local.genesis().hash() {
            return Ok(false);
        }
        let first_block = self.store.database().chain.blocks.stored_range()?.start;
        let lacks_blocks = local.retained_block_count() == u64::MAX && stored.start < first_block;
        // The genesis file has the first state.
        let oldest = local.oldest_state_block().max(local.genesis().header.number + 1);
        let lacks_states = local.state_retention_blocks() == u64::MAX
            && local.oldest_state_block() < self.store.oldest_state_block()
            && !self.replaces_block_of(local, oldest)?;
        Ok(lacks_blocks || lacks_states)
    }

    /// Returns whether this new database and `local` both store a block `number`, and the two
    /// differ.
    fn replaces_block_of(&self, local: &Store, number: u64) -> Result<bool, StorageError> {
        let stored_hash = |store: &Store| match store.database().chain.block_hash(number) {
            Err(StorageError::BlockPruned { .. }) => Ok(None),
            hash => hash,
        };
        let hashes = stored_hash(local)?.zip(stored_hash(&self.store)?);
        Ok(hashes.is_some_and(|(old, new)| old != new))
    }
}

/// Writes a range of the state at `base` to the shards that are present, durably. After the last
/// range they get their markers.
pub(crate) fn write_state_range(
    shards: &[Option<StateShard>],
    range: &EncodedStateRange,
    base: BlockNumberAndHash,
) -> Result<(), StorageError> {
    let (number, hash) = base;
    let diff: StateDiff = alloy_rlp::decode_exact(&range.diff).map_err(invalid_part_error)?;
    let hashed = HashedStateDiffs::new(vec![(0, &diff)]);
    for (shard, mut work) in shards.iter().zip(hashed.split_by_shard(shards.len())) {
        let Some(shard) = shard else { continue };
        let has_work = !work.changes.is_empty() || !work.codes.is_empty();
        if has_work {
            work.sort();
            shard.write_genesis_part(&work.changes, &work.codes)?;
        }
        if range.next.is_none() {
            shard.write_changes(
                &[],
                &[],
                StateShardCheckpoint { number, hash, oldest_block: number },
            )?;
        }
        if has_work || range.next.is_none() {
            shard.env().sync()?;
        }
    }
    Ok(())
}

/// Applies the diffs of consecutive blocks to the shards that are present, without a sync.
pub(crate) fn write_block_diffs(
    shards: &[Option<StateShard>],
    blocks: &[(u64, B256, StateDiff)],
) -> Result<(), StorageError> {
    let Some(&(number, hash, _)) = blocks.last() else { return Ok(()) };
    let hashed = HashedStateDiffs::new(
        blocks.iter().map(|(block_number, _, diff)| (*block_number, diff)).collect(),
    );
    for (shard, mut work) in shards.iter().zip(hashed.split_by_shard(shards.len())) {
        let Some(shard) = shard else { continue };
        work.sort();
        let oldest_block = shard.marker()?.map_or(0, |marker| marker.oldest_block);
        shard.write_changes(
            &work.changes,
            &work.codes,
            StateShardCheckpoint { number, hash, oldest_block },
        )?;
    }
    Ok(())
}

/// Returns the number, hash and decoded diff of each block in `range` that is above `base`.
pub(crate) fn decode_diffs_above_base(
    base: u64,
    range: &EncodedBlockRange,
    records: &[EncodedBlockRecord],
) -> Result<Vec<(u64, B256, StateDiff)>, StorageError> {
    let records = &records[records.partition_point(|record| record.number() <= base)..];
    let skipped = range.diffs.len().checked_sub(records.len()).ok_or_else(unexpected_part_error)?;
    let decode = |(record, diff): (&EncodedBlockRecord, &bytes::Bytes)| {
        Ok((
            record.number(),
            record.hash(),
            alloy_rlp::decode_exact(diff).map_err(invalid_part_error)?,
        ))
    };
    records.iter().zip(&range.diffs[skipped..]).map(decode).collect()
}

fn invalid_part_error(error: impl Display) -> StorageError {
    StorageError::corrupt("a part of the transferred data", error.to_string())
}
