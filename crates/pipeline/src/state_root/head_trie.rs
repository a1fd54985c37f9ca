//! The state trie at the head, with the changes of this node's unapplied blocks on top, because a
//! block's root must be known before the block is proposed.
//!
//! While a root is computed, the trie is checked out as a [`ExclusiveTrieGuard`], so that earlier
//! blocks can be applied meanwhile. All other users wait until it is returned. Uncommitted changes
//! are reverted before the trie is used for anything else.

use super::{
    historical_trie::HistoricalTrieCache,
    maintenance::TrieMaintenance,
    open::open_state_trie,
    reverse_diff::{compute_undo_diff, diff_wipes_storage},
};
use crate::{
    error::ChainError,
    full_disk::FullDiskWait,
    threads::{block_threads::BlockThreadPool, lazy_thread_pool::LazyThreadPool},
};
use alloy_consensus::Header;
use alloy_primitives::B256;
use blockraft_primitives::{
    BlockDiffLayer, LayeredState, StateDiff, StateDiffIndex, StateReadError,
};
use blockraft_replica::{UnappliedBlock, unapplied_blocks_above_head};
use blockraft_storage::{StateView, Store};
use blockraft_trie::{StateTrie, SubtrieRoot};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::{collections::VecDeque, sync::Arc};

/// This node's state trie at the head, with the changes of its unapplied blocks on top.
#[derive(Debug)]
pub struct HeadStateTrie {
    pub(crate) store: Store,
    /// The thread pool for block production.
    workers: Arc<BlockThreadPool>,
    pub(super) full_disk: Arc<FullDiskWait>,
    /// The trie's memory limit.
    pub(crate) memory_bytes_max: usize,
    /// The trie and its state. This lock is acquired before the pool's.
    slot: Mutex<HeadStateTrieHolder>,
    /// Signals that the trie was returned after exclusive use by a [`ExclusiveTrieGuard`].
    lease_returned: Condvar,
    /// Tries of earlier blocks, for proofs.
    pub(super) historical_tries: HistoricalTrieCache,
    pub(super) scrub_pool: LazyThreadPool,
}

/// Holds the trie, and records how its content relates to the head.
#[derive(Debug)]
pub(crate) struct HeadStateTrieHolder {
    content: HeadTrieAvailability,
    /// The diffs of the unapplied blocks that the trie holds on top of the head, oldest first.
    unapplied_changes: VecDeque<UnappliedBlockDiff>,
    maintenance: TrieMaintenance,
    /// Number of consecutive blocks after which flushing or eviction was postponed because the trie
    /// was leased.
    postponed_count: usize,
}

#[derive(Debug)]
enum HeadTrieAvailability {
    Available(StateTrie),
    /// The trie is checked out by a [`ExclusiveTrieGuard`]. Holds the number of keys that it had
    /// written or proved by then.
    Leased(u64),
    /// The trie's content is unknown after a failure.
    Invalidated,
    /// The node has stopped while it was waiting for room on the disk.
    Closed,
}

/// Maximum number of changed keys that are hashed on the calling thread, because that is faster
/// than waking a worker.
const INLINE_HASH_KEY_COUNT_MAX: usize = 16;

/// Maximum number of consecutive blocks for which flushing and eviction are postponed, so that
/// applying a block does not wait for the hashing of the next.
const POSTPONED_MAINTENANCE_COUNT_MAX: usize = 2;

/// Memory that an unwound key may take in the trie. An unwind that would exceed the limit opens the
/// trie from its table instead.
const UNWOUND_KEY_BYTES: usize = 2048;
/// Number of keys that may always be unwound in the trie, regardless of the memory limit.
const UNWOUND_KEY_COUNT_MIN: usize = 10_000;
/// Maximum number of keys that are unwound in the trie, regardless of the memory limit.
const UNWOUND_KEY_COUNT_MAX: usize = 4_000_000;

/// The hash under which a simulation's changes are in the trie. No block has it, so they are
/// reverted like those of a block that is never committed.
const SIMULATED_BLOCK_HASH: B256 = B256::ZERO;

/// The state diff of a block that is in the trie but not yet applied to the store.
#[derive(Debug)]
struct UnappliedBlockDiff {
    hash: B256,
    diff: Arc<StateDiff>,
}

impl HeadStateTrieHolder {
    /// Wraps a trie that holds the head's state.
    fn new(trie: StateTrie, maintenance: TrieMaintenance) -> Self {
        Self {
            content: HeadTrieAvailability::Available(trie),
            unapplied_changes: VecDeque::new(),
            maintenance,
            postponed_count: 0,
        }
    }

    /// Returns the trie. The caller must have waited for any lease to end.
    pub(crate) fn trie(&mut self) -> Result<&mut StateTrie, ChainError> {
        match &mut self.content {
            HeadTrieAvailability::Available(trie) => Ok(trie),
            HeadTrieAvailability::Leased(_) => unreachable!("a lease is waited for"),
            HeadTrieAvailability::Invalidated => Err(ChainError::TriePoisoned),
            HeadTrieAvailability::Closed => Err(ChainError::TrieClosed),
        }
    }

    /// Returns the trie and its flush and eviction state. The caller must have waited for any lease
    /// to end.
    fn trie_and_maintenance(
        &mut self,
    ) -> Result<(&mut StateTrie, &mut TrieMaintenance), ChainError> {
        self.trie()?;
        let HeadTrieAvailability::Available(trie) = &mut self.content else {
            unreachable!("it was just there")
        };
        Ok((trie, &mut self.maintenance))
    }

    pub(super) fn is_maintenance_due(&self, head: u64) -> bool {
        match &self.content {
            HeadTrieAvailability::Available(trie) => {
                self.maintenance.is_due(trie.touched_key_count(), head)
            }
            HeadTrieAvailability::Leased(keys) => self.maintenance.is_due(*keys, head),
            HeadTrieAvailability::Invalidated | HeadTrieAvailability::Closed => false,
        }
    }

    /// Marks the trie's content as unknown.
    pub(crate) fn invalidate(&mut self) {
        self.content = HeadTrieAvailability::Invalidated;
    }

    /// Discards the trie after a failure. A full disk does not count as a wrong state.
    pub(crate) fn discard_after(&mut self, error: &ChainError) {
        self.content = if error.is_disk_full() {
            HeadTrieAvailability::Closed
        } else {
            HeadTrieAvailability::Invalidated
        };
    }

    /// Records that an unapplied block's changes were written to the trie.
    pub(crate) fn record_unapplied_block(&mut self, hash: B256, diff: Arc<StateDiff>) {
        self.unapplied_changes.push_back(UnappliedBlockDiff { hash, diff });
    }

    /// Returns a simulation's changes, if the trie holds them on top of the head.
    pub(super) fn simulated_changes(&self) -> Option<&StateDiff> {
        let last = self.unapplied_changes.back()?;
        (last.hash == SIMULATED_BLOCK_HASH).then_some(&*last.diff)
    }

    /// Records that the trie holds exactly these changes of a simulation on top of the head.
    pub(super) fn record_simulated_changes(&mut self, changes: StateDiff) {
        self.unapplied_changes.clear();
        self.record_unapplied_block(SIMULATED_BLOCK_HASH, Arc::new(changes));
    }

    /// Returns how many leading `blocks` the trie already holds.
    fn common_prefix_len(&self, blocks: &[Arc<UnappliedBlock>]) -> usize {
        let same = |(unapplied, block): &(&UnappliedBlockDiff, &Arc<UnappliedBlock>)| {
            unapplied.hash == block.header.hash()
        };
        self.unapplied_changes.iter().zip(blocks).take_while(same).count()
    }
}

/// Exclusive use of the trie, which holds the state after some unapplied blocks. Dropping the lease
/// returns the trie to its [`HeadStateTrieHolder`].
pub(crate) struct ExclusiveTrieGuard<'a> {
    owner: &'a HeadStateTrie,
    /// The trie, until the guard is dropped. An empty one to leave in its place would be costly.
    trie: Option<StateTrie>,
    /// The state changes written to the trie since it was checked out.
    written: Option<UnappliedBlockDiff>,
    /// Whether the trie's content matches the bookkeeping of its [`HeadStateTrieHolder`]. If not,
    /// the trie is discarded when the lease ends.
    is_consistent: bool,
}

impl ExclusiveTrieGuard<'_> {
    /// Writes the changes of one more block and returns the root. [`Self::finish_with_block`] must
    /// follow, or the trie is discarded.
    pub(crate) fn update(&mut self, diff: &StateDiff) -> Result<B256, ChainError> {
        self.is_consistent = false;
        let owner = self.owner;
        let trie = self.trie();
        let mut update = || Ok(trie.try_update(diff).map(|()| trie.root())?);
        if diff.key_count() <= INLINE_HASH_KEY_COUNT_MAX {
            update()
        } else {
            owner.workers.install(update)
        }
    }

    /// Ends the exclusive use of the trie, and records the written changes as those of the block
    /// `hash`.
    pub(crate) fn finish_with_block(mut self, hash: B256, diff: Arc<StateDiff>) {
        self.written = Some(UnappliedBlockDiff { hash, diff });
        self.is_consistent = true;
    }

    const fn trie(&mut self) -> &mut StateTrie {
        self.trie.as_mut().expect("it is taken only when the guard is dropped")
    }
}

impl Drop for ExclusiveTrieGuard<'_> {
    fn drop(&mut self) {
        let mut cell = self.owner.slot.lock();
        cell.unapplied_changes.extend(self.written.take());
        cell.content = match self.trie.take() {
            Some(trie) if self.is_consistent => HeadTrieAvailability::Available(trie),
            _ => HeadTrieAvailability::Invalidated,
        };
        self.owner.lease_returned.notify_all();
    }
}

/// The part of an applied block that concerns the trie.
pub(crate) struct TrieBlockUpdate<'a> {
    pub(crate) hash: B256,
    pub(crate) header: &'a Header,
    pub(crate) diff: &'a StateDiff,
}

impl HeadStateTrie {
    /// Opens the trie of the store's head.
    pub(crate) fn open(
        store: Store,
        workers: Arc<BlockThreadPool>,
        full_disk: Arc<FullDiskWait>,
        memory_bytes_max: usize,
    ) -> Result<Self, ChainError> {
        let (trie, maintenance) = open_state_trie(&store, memory_bytes_max)?;
        Ok(Self {
            store,
            workers,
            full_disk,
            memory_bytes_max,
            slot: Mutex::new(HeadStateTrieHolder::new(trie, maintenance)),
            lease_returned: Condvar::new(),
            historical_tries: HistoricalTrieCache::default(),
            scrub_pool: LazyThreadPool::default(),
        })
    }

    /// Locks the trie, waiting for any [`ExclusiveTrieGuard`] to end. The store's head does not
    /// change while the lock is held.
    pub(crate) fn lock(&self) -> MutexGuard<'_, HeadStateTrieHolder> {
        let mut cell = self.slot.lock();
        self.wait_for_lease_end(&mut cell);
        cell
    }

    /// Returns whether [`Self::lock`] would return at once.
    pub(crate) fn is_idle(&self) -> bool {
        self.slot
            .try_lock()
            .is_some_and(|cell| !matches!(cell.content, HeadTrieAvailability::Leased(_)))
    }

    fn wait_for_lease_end(&self, cell: &mut MutexGuard<'_, HeadStateTrieHolder>) {
        while matches!(cell.content, HeadTrieAvailability::Leased(_)) {
            self.lease_returned.wait(cell);
        }
    }

    /// Moves the trie to the state after a block and compares its root with the header's. The
    /// caller holds the lock until the store has the block too, so that trie and store are always
    /// at the same head.
    pub(crate) fn apply_block(
        &self,
        block: TrieBlockUpdate<'_>,
    ) -> Result<MutexGuard<'_, HeadStateTrieHolder>, ChainError> {
        let mut cell = self.slot.lock();
        if cell.unapplied_changes.pop_front_if(|unapplied| unapplied.hash == block.hash).is_some() {
            return Ok(cell);
        }
        self.wait_for_lease_end(&mut cell);
        match self.push_and_verify(&mut cell, &block) {
            Err(ChainError::StateRootMismatch { .. }) => {
                self.reopen_and_reapply(&mut cell, &block)?
            }
            applied => applied?,
        }
        Ok(cell)
    }

    /// Reopens the trie and applies the block again, to determine whether a wrong root is this
    /// node's fault or the block's. Opening verifies the parent's root, so an error that names the
    /// block is the block's fault. The trie then stays at the parent.
    fn reopen_and_reapply(
        &self,
        cell: &mut HeadStateTrieHolder,
        block: &TrieBlockUpdate<'_>,
    ) -> Result<(), ChainError> {
        self.reopen(cell)?;
        let applied = self.push_and_verify(cell, block);
        match &applied {
            Ok(()) => tracing::warn!(
                number = block.header.number,
                "reloaded the damaged in-memory state trie from disk; check this machine's memory if this recurs"
            ),
            Err(_) => self.reopen(cell)?,
        }
        applied
    }

    fn push_and_verify(
        &self,
        cell: &mut HeadStateTrieHolder,
        block: &TrieBlockUpdate<'_>,
    ) -> Result<(), ChainError> {
        // A loaded block was simulated to find its root, so the trie has its changes already.
        if cell.simulated_changes().is_some_and(|held| held.accounts == block.diff.accounts) {
            cell.unapplied_changes.clear();
        } else {
            self.revert_unapplied_blocks(cell)?;
            cell.trie()?.try_update(block.diff)?;
        }
        let trie = cell.trie()?;
        let number = block.header.number;
        let got = trie.root();
        let expected = block.header.state_root;
        if got == expected {
            Ok(())
        } else {
            Err(ChainError::StateRootMismatch { number, got, expected })
        }
    }

    /// Performs trie maintenance between blocks: flushes node records to disk and evicts nodes from
    /// memory.
    pub(crate) fn maintain_after_block(&self) -> Result<(), ChainError> {
        let mut cell = self.slot.lock();
        let leased = matches!(cell.content, HeadTrieAvailability::Leased(_));
        if !cell.is_maintenance_due(self.store.head_number()) {
            return Ok(());
        }
        if leased && cell.postponed_count < POSTPONED_MAINTENANCE_COUNT_MAX {
            cell.postponed_count += 1;
            return Ok(());
        }
        cell.postponed_count = 0;
        self.wait_for_lease_end(&mut cell);
        self.run_maintenance(&mut cell)
    }

    /// Runs the trie's flushes and evictions that are due.
    pub(super) fn run_maintenance(&self, cell: &mut HeadStateTrieHolder) -> Result<(), ChainError> {
        let block = self.last_block(cell);
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.run(trie, &self.store, block)
    }

    /// Returns the flat state that the trie of the head commits to. The caller holds the lock.
    pub(super) fn head_state(&self) -> Result<StateView, StateReadError> {
        let view = self.store.state_view_with_edits(self.store.head().number, None)?;
        Ok(view.local_state_only().for_state_edits())
    }

    /// Returns the number and hash of the last block in the trie.
    fn last_block(&self, cell: &HeadStateTrieHolder) -> (u64, B256) {
        let head = self.store.head();
        let hash =
            cell.unapplied_changes.back().map_or_else(|| head.hash(), |unapplied| unapplied.hash);
        (head.number + cell.unapplied_changes.len() as u64, hash)
    }

    /// Checks out the trie for exclusive use, with the state after `parent`. `blocks` are the
    /// unapplied blocks that lead to it.
    pub(crate) fn lease(
        &self,
        blocks: &[Arc<UnappliedBlock>],
        parent: B256,
    ) -> Result<ExclusiveTrieGuard<'_>, ChainError> {
        let mut cell = self.lock();
        let blocks = unapplied_blocks_above_head(blocks, &self.store.head(), parent)?;
        let common = cell.common_prefix_len(blocks);
        self.revert_to(&mut cell, common)?;
        // The trie holds no unapplied blocks if it had to be reopened.
        let missing = &blocks[cell.unapplied_changes.len()..];
        let leased = HeadTrieAvailability::Leased(cell.trie()?.touched_key_count());
        let HeadTrieAvailability::Available(trie) = std::mem::replace(&mut cell.content, leased)
        else {
            unreachable!("it was just there")
        };
        for block in missing {
            cell.record_unapplied_block(block.header.hash(), block.diff.clone());
        }
        drop(cell);
        let mut lease = ExclusiveTrieGuard {
            owner: self,
            trie: Some(trie),
            written: None,
            is_consistent: false,
        };
        for block in missing {
            self.workers.install(|| lease.trie().try_update(&block.diff))?;
        }
        lease.is_consistent = true;
        Ok(lease)
    }

    /// Returns the number and hash of the trie's last block, and the roots of all subtries. That
    /// block is the head, or one of this node's blocks that may never be committed.
    pub fn subtrie_roots(&self) -> Result<(u64, B256, Vec<SubtrieRoot>), ChainError> {
        let mut cell = self.lock();
        if cell.simulated_changes().is_some() {
            self.revert_unapplied_blocks(&mut cell)?;
        }
        let (number, hash) = self.last_block(&cell);
        Ok((number, hash, cell.trie()?.subtrie_roots()))
    }

    /// Persists all applied blocks and reloads the trie from disk. It waits while the disk is full.
    pub(crate) fn reopen(&self, cell: &mut HeadStateTrieHolder) -> Result<(), ChainError> {
        // Free the old trie before loading the new one.
        cell.invalidate();
        self.historical_tries.clear();
        metrics::counter!("blockraft_trie_reopens_total").increment(1);
        let opened = self.full_disk.retry(|| {
            while self.store.unpersisted_backlog().block_count > 0 {
                self.store.persist()?;
            }
            self.workers.install(|| open_state_trie(&self.store, self.memory_bytes_max))
        });
        let (trie, maintenance) = opened.inspect_err(|error| cell.discard_after(error))?;
        *cell = HeadStateTrieHolder::new(trie, maintenance);
        Ok(())
    }

    /// Unwinds the trie to an earlier block. This must precede the store's unwind, while stubs
    /// (evicted subtries) still match the flat state. Returns `false` if too much has changed; the
    /// trie must then be reopened after the store's unwind.
    pub(crate) fn unwind(
        &self,
        cell: &mut HeadStateTrieHolder,
        target: &Header,
    ) -> Result<bool, ChainError> {
        self.revert_unapplied_blocks(cell)?;
        if target.number == self.store.head_number() {
            return Ok(true);
        }
        let within_limit = self.memory_bytes_max / UNWOUND_KEY_BYTES;
        let key_count_max = within_limit.clamp(UNWOUND_KEY_COUNT_MIN, UNWOUND_KEY_COUNT_MAX);
        let unwind_diff = match self.store.reverse_diff_since(target.number, key_count_max) {
            Err(StateReadError::Pruned { .. }) => return Ok(false),
            unwind_diff => unwind_diff?,
        };
        let trie = cell.trie()?;
        Ok(trie.try_update(&unwind_diff).is_ok() && trie.root() == target.state_root)
    }

    /// Queues a flush of all trie partitions and writes its block to disk, if the trie table may
    /// lack more than `key_count_max` keys.
    pub(super) fn flush_if_unflushed_exceeds(&self, key_count_max: u64) -> Result<(), ChainError> {
        let mut cell = self.lock();
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        if maintenance.unflushed_key_count(trie) <= key_count_max {
            return Ok(());
        }
        self.revert_unapplied_blocks(&mut cell)?;
        let block = self.last_block(&cell);
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.queue_full_flush(trie, block);
        drop(cell);
        self.persist_up_to(block.0)
    }

    /// Writes the node records of the head's trie to disk, so that the next start has nothing to
    /// catch up on. All blocks must be on disk.
    pub fn flush(&self) -> Result<(), ChainError> {
        let mut cell = self.lock();
        self.revert_unapplied_blocks(&mut cell)?;
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.flush_and_sync(trie, &self.store)
    }

    /// Makes the trie hold the state after `blocks`, which lead upwards from the head. Blocks that
    /// it already holds are kept.
    pub(crate) fn advance_to<'a>(
        &self,
        cell: &mut HeadStateTrieHolder,
        blocks: impl Iterator<Item = (B256, &'a StateDiff)> + Clone,
    ) -> Result<(), ChainError> {
        let pairs = cell.unapplied_changes.iter().zip(blocks.clone());
        let common = pairs.take_while(|(unapplied, (hash, _))| unapplied.hash == *hash).count();
        self.revert_to(cell, common)?;
        for (hash, diff) in blocks.skip(cell.unapplied_changes.len()) {
            cell.trie()?.try_update(diff)?;
            cell.record_unapplied_block(hash, Arc::new(diff.clone()));
        }
        Ok(())
    }

    /// Reverts all uncommitted changes in the trie.
    pub(crate) fn revert_unapplied_blocks(
        &self,
        cell: &mut HeadStateTrieHolder,
    ) -> Result<(), ChainError> {
        self.revert_to(cell, 0)
    }

    /// Reverts the uncommitted changes in the trie except those of the first `retained_count`
    /// blocks. If the trie must be reopened, all are reverted.
    fn revert_to(
        &self,
        cell: &mut HeadStateTrieHolder,
        retained_count: usize,
    ) -> Result<(), ChainError> {
        if cell.unapplied_changes.len() <= retained_count {
            return Ok(());
        }
        let reverted = cell.unapplied_changes.split_off(retained_count);
        let undone = self.undo_diffs(cell, &reverted);
        undone.inspect_err(|error| cell.discard_after(error))
    }

    /// Undoes the `reverted` diffs, which lie on top of the unapplied blocks that remain in the
    /// trie.
    fn undo_diffs(
        &self,
        cell: &mut HeadStateTrieHolder,
        reverted: &VecDeque<UnappliedBlockDiff>,
    ) -> Result<(), ChainError> {
        let head = self.store.head().number;
        let layer = |(at, unapplied): (usize, &UnappliedBlockDiff)| BlockDiffLayer {
            diff: Arc::new(StateDiffIndex::new(&unapplied.diff)),
            block: (head + 1 + at as u64, unapplied.hash),
        };
        let layers = cell.unapplied_changes.iter().enumerate().map(layer).collect();
        let state = LayeredState { base: self.head_state()?, layers };
        for UnappliedBlockDiff { diff, .. } in reverted {
            if diff_wipes_storage(&state, diff)? {
                return self.reopen(cell);
            }
            cell.trie()?.try_update(&compute_undo_diff(&state, diff)?)?;
        }
        Ok(())
    }

    /// Reverts the trie changes of a block that will not be part of the chain, along with its
    /// descendants.
    pub fn abandon_block(&self, hash: B256) -> Result<(), ChainError> {
        let mut cell = self.lock();
        match cell.unapplied_changes.iter().position(|unapplied| unapplied.hash == hash) {
            Some(at) => self.revert_to(&mut cell, at),
            None => Ok(()),
        }
    }

    /// Returns whether the trie already holds `diff` as the next block, is not in use, and needs no
    /// maintenance after it.
    pub fn is_ready_to_apply(&self, diff: &Arc<StateDiff>) -> bool {
        self.slot.try_lock().is_some_and(|cell| {
            matches!(cell.content, HeadTrieAvailability::Available(_))
                && cell.unapplied_changes.front().is_some_and(|next| Arc::ptr_eq(&next.diff, diff))
                && !cell.is_maintenance_due(self.store.head_number() + 1)
        })
    }
}
