//! The state trie at the head, with the changes of this node's unapplied blocks on top, because a
//! block's root must be known before the block is proposed.
//!
//! While a root is computed, the trie is checked out as a [`TrieLease`], so that earlier blocks can
//! be applied meanwhile. All other users wait until it is returned. Uncommitted changes are
//! reverted before the trie is used for anything else.

use super::{
    lazy_thread_pool::LazyPool,
    maintenance::TrieMaintenance,
    open::open,
    past::PastTries,
    undo::{removes_unnamed_storage, values_at},
};
use crate::error::NodeError;
use alloy_consensus::Header;
use alloy_primitives::B256;
use blockraft_primitives::{
    DiffIndex, DiffLayer, LayeredState, StateDiff, StateError, limits::ENGINE_PAYLOAD_KEY_COUNT_MAX,
};
use blockraft_replica::{UnappliedBlock, above_head};
use blockraft_storage::Store;
use blockraft_trie::{StateTrie, SubtrieRoot};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rayon::ThreadPool;
use std::{collections::VecDeque, sync::Arc};

/// This node's state trie at the head, with the changes of its unapplied blocks on top.
#[derive(Debug)]
pub(crate) struct HeadTrie {
    pub(crate) store: Store,
    /// The thread pool for block production.
    workers: Arc<ThreadPool>,
    /// The trie's memory limit.
    memory_bytes_max: usize,
    /// The trie and its state. This lock is acquired before the pool's.
    slot: Mutex<TrieSlot>,
    /// Signals that a lease has ended.
    returned: Condvar,
    /// Tries of earlier blocks, for proofs.
    pub(super) past: PastTries,
    pub(super) scrub_pool: LazyPool,
}

/// Holds the trie, and records how its content relates to the head.
#[derive(Debug)]
pub(crate) struct TrieSlot {
    content: SlotContent,
    /// The diffs of the unapplied blocks that the trie holds on top of the head, oldest first.
    ahead: VecDeque<PendingChanges>,
    maintenance: TrieMaintenance,
    /// Number of consecutive blocks after which flushing or eviction was postponed because the trie
    /// was leased.
    postponed_count: usize,
}

#[derive(Debug)]
enum SlotContent {
    Trie(StateTrie),
    /// The trie is leased. Holds its touched key count at the start of the lease.
    Leased(u64),
    /// The trie's content is unknown after a failure.
    Unknown,
}

/// Maximum number of changed keys that are hashed on the calling thread, because that is faster
/// than waking a worker.
const INLINE_KEY_COUNT_MAX: usize = 16;

/// Maximum number of consecutive blocks for which flushing and eviction are postponed, so that
/// applying a block does not wait for the hashing of the next.
const POSTPONED_COUNT_MAX: usize = 2;

/// Memory that an unwound key may take in the trie. An unwind that would exceed the limit opens the
/// trie from its table instead.
const UNWOUND_KEY_BYTES: usize = 2048;
/// Number of keys that may always be unwound in the trie, regardless of the memory limit.
const UNWOUND_KEY_COUNT_MIN: usize = 10_000;

/// The state diff of a block that is in the trie but not yet applied to the store.
#[derive(Debug)]
struct PendingChanges {
    hash: B256,
    diff: Arc<StateDiff>,
}

impl TrieSlot {
    /// Wraps a trie that holds the head's state.
    fn new(trie: StateTrie, maintenance: TrieMaintenance) -> Self {
        Self {
            content: SlotContent::Trie(trie),
            ahead: VecDeque::new(),
            maintenance,
            postponed_count: 0,
        }
    }

    /// Returns the trie. The caller must have waited for any lease to end.
    pub(crate) fn trie(&mut self) -> Result<&mut StateTrie, NodeError> {
        match &mut self.content {
            SlotContent::Trie(trie) => Ok(trie),
            SlotContent::Leased(_) => unreachable!("a lease is waited for"),
            SlotContent::Unknown => Err(NodeError::TrieLost),
        }
    }

    /// Returns the trie and its flush and eviction state. The caller must have waited for any lease
    /// to end.
    fn trie_and_maintenance(
        &mut self,
    ) -> Result<(&mut StateTrie, &mut TrieMaintenance), NodeError> {
        self.trie()?;
        let SlotContent::Trie(trie) = &mut self.content else { unreachable!("it was just there") };
        Ok((trie, &mut self.maintenance))
    }

    fn is_maintenance_due(&self, head: u64) -> bool {
        match &self.content {
            SlotContent::Trie(trie) => self.maintenance.is_due(trie.touched_keys(), head),
            SlotContent::Leased(keys) => self.maintenance.is_due(*keys, head),
            SlotContent::Unknown => false,
        }
    }

    /// Marks the trie's content as unknown.
    pub(crate) fn invalidate(&mut self) {
        self.content = SlotContent::Unknown;
    }

    /// Records that an unapplied block's changes were written to the trie.
    pub(crate) fn note_ahead(&mut self, hash: B256, diff: Arc<StateDiff>) {
        self.ahead.push_back(PendingChanges { hash, diff });
    }

    /// Returns how many leading `blocks` the trie already holds.
    fn common_prefix_len(&self, blocks: &[Arc<UnappliedBlock>]) -> usize {
        let same = |(unapplied, block): &(&PendingChanges, &Arc<UnappliedBlock>)| {
            unapplied.hash == block.header.hash()
        };
        self.ahead.iter().zip(blocks).take_while(same).count()
    }
}

/// Exclusive use of the trie, which holds the state after some unapplied blocks. Dropping the lease
/// returns the trie to its [`TrieSlot`].
pub(crate) struct TrieLease<'a> {
    head: &'a HeadTrie,
    trie: StateTrie,
    /// Changes written since the lease began.
    written: Option<PendingChanges>,
    /// Whether the trie's content matches the bookkeeping of its [`TrieSlot`]. If not, the trie is
    /// discarded when the lease ends.
    is_consistent: bool,
}

impl TrieLease<'_> {
    /// Writes the changes of one more block and returns the root. [`Self::keep`] must follow, or
    /// the trie is discarded.
    pub(crate) fn update(&mut self, diff: &StateDiff) -> Result<B256, NodeError> {
        self.is_consistent = false;
        let Self { head, trie, .. } = self;
        let mut update = || Ok(trie.push(diff).map(|()| trie.root())?);
        if diff.key_count() <= INLINE_KEY_COUNT_MAX {
            update()
        } else {
            head.workers.install(update)
        }
    }

    /// Ends the lease and records the written changes as those of the block `hash`.
    pub(crate) fn keep(mut self, hash: B256, diff: Arc<StateDiff>) {
        self.written = Some(PendingChanges { hash, diff });
        self.is_consistent = true;
    }
}

impl Drop for TrieLease<'_> {
    fn drop(&mut self) {
        let mut cell = self.head.slot.lock();
        cell.ahead.extend(self.written.take());
        cell.content = if self.is_consistent {
            SlotContent::Trie(std::mem::take(&mut self.trie))
        } else {
            SlotContent::Unknown
        };
        self.head.returned.notify_all();
    }
}

/// The part of an applied block that concerns the trie.
pub(crate) struct TrieUpdate<'a> {
    pub(crate) hash: B256,
    pub(crate) header: &'a Header,
    pub(crate) diff: &'a StateDiff,
}

impl HeadTrie {
    /// Opens the trie of the store's head.
    pub(crate) fn open(
        store: Store,
        workers: Arc<ThreadPool>,
        memory_bytes_max: usize,
    ) -> Result<Self, NodeError> {
        let (trie, maintenance) = open(&store, memory_bytes_max)?;
        Ok(Self {
            store,
            workers,
            memory_bytes_max,
            slot: Mutex::new(TrieSlot::new(trie, maintenance)),
            returned: Condvar::new(),
            past: PastTries::default(),
            scrub_pool: LazyPool::default(),
        })
    }

    /// Locks the trie, waiting for any lease to end. The store's head does not change while the
    /// lock is held.
    pub(crate) fn lock(&self) -> MutexGuard<'_, TrieSlot> {
        let mut cell = self.slot.lock();
        self.wait(&mut cell);
        cell
    }

    /// Returns whether [`Self::lock`] would return at once.
    pub(crate) fn is_idle(&self) -> bool {
        self.slot.try_lock().is_some_and(|cell| !matches!(cell.content, SlotContent::Leased(_)))
    }

    fn wait(&self, cell: &mut MutexGuard<'_, TrieSlot>) {
        while matches!(cell.content, SlotContent::Leased(_)) {
            self.returned.wait(cell);
        }
    }

    /// Moves the trie to the state after a block and compares its root with the header's. The
    /// caller holds the lock until the store has the block too, so that trie and store are always
    /// at the same head.
    pub(crate) fn apply(
        &self,
        block: TrieUpdate<'_>,
    ) -> Result<MutexGuard<'_, TrieSlot>, NodeError> {
        let mut cell = self.slot.lock();
        if cell.ahead.pop_front_if(|unapplied| unapplied.hash == block.hash).is_some() {
            return Ok(cell);
        }
        self.wait(&mut cell);
        match self.push_and_verify(&mut cell, &block) {
            Err(NodeError::WrongRoot { .. }) => self.apply_again(&mut cell, &block)?,
            applied => applied?,
        }
        Ok(cell)
    }

    /// Reopens the trie and applies the block again, to determine whether a wrong root is this
    /// node's fault or the block's. Opening verifies the parent's root, so an error that names the
    /// block is the block's fault. The trie then stays at the parent.
    fn apply_again(&self, cell: &mut TrieSlot, block: &TrieUpdate<'_>) -> Result<(), NodeError> {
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
        cell: &mut TrieSlot,
        block: &TrieUpdate<'_>,
    ) -> Result<(), NodeError> {
        self.revert_pending(cell)?;
        let trie = cell.trie()?;
        trie.push(block.diff)?;
        let number = block.header.number;
        let got = trie.root();
        let expected = block.header.state_root;
        if got == expected { Ok(()) } else { Err(NodeError::WrongRoot { number, got, expected }) }
    }

    /// Performs maintenance between blocks: flushes records and evicts nodes.
    pub(crate) fn after_block(&self) -> Result<(), NodeError> {
        let mut cell = self.slot.lock();
        let leased = matches!(cell.content, SlotContent::Leased(_));
        if !cell.is_maintenance_due(self.store.head_number()) {
            return Ok(());
        }
        if leased && cell.postponed_count < POSTPONED_COUNT_MAX {
            cell.postponed_count += 1;
            return Ok(());
        }
        cell.postponed_count = 0;
        self.wait(&mut cell);
        self.run_maintenance(&mut cell)
    }

    /// Runs the flushes and evictions that are due.
    pub(super) fn run_maintenance(&self, cell: &mut TrieSlot) -> Result<(), NodeError> {
        let block = self.last_block(cell);
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.run(trie, &self.store, block)
    }

    /// Returns the number and hash of the last block in the trie.
    fn last_block(&self, cell: &TrieSlot) -> (u64, B256) {
        let head = self.store.head();
        let hash = cell.ahead.back().map_or_else(|| head.hash(), |unapplied| unapplied.hash);
        (head.number + cell.ahead.len() as u64, hash)
    }

    /// Leases the trie with the state after `parent`. `blocks` are the unapplied blocks that lead
    /// to it.
    pub(crate) fn lease(
        &self,
        blocks: &[Arc<UnappliedBlock>],
        parent: B256,
    ) -> Result<TrieLease<'_>, NodeError> {
        let mut cell = self.lock();
        let blocks = above_head(blocks, &self.store.head(), parent)?;
        let common = cell.common_prefix_len(blocks);
        self.revert_to(&mut cell, common)?;
        // The trie holds no unapplied blocks if it had to be reopened.
        let missing = &blocks[cell.ahead.len()..];
        let leased = SlotContent::Leased(cell.trie()?.touched_keys());
        let SlotContent::Trie(trie) = std::mem::replace(&mut cell.content, leased) else {
            unreachable!("it was just there")
        };
        for block in missing {
            cell.note_ahead(block.header.hash(), block.diff.clone());
        }
        drop(cell);
        let mut lease = TrieLease { head: self, trie, written: None, is_consistent: false };
        for block in missing {
            self.workers.install(|| lease.trie.push(&block.diff))?;
        }
        lease.is_consistent = true;
        Ok(lease)
    }

    /// Returns the number and hash of the trie's last block, and the roots of all subtries. That
    /// block is the head, or one of this node's blocks that may never be committed.
    pub(crate) fn subtrie_roots(&self) -> Result<(u64, B256, Vec<SubtrieRoot>), NodeError> {
        let mut cell = self.lock();
        let (number, hash) = self.last_block(&cell);
        Ok((number, hash, cell.trie()?.subtrie_roots()))
    }

    /// Persists all applied blocks and reloads the trie from disk.
    pub(crate) fn reopen(&self, cell: &mut TrieSlot) -> Result<(), NodeError> {
        // Free the old trie before loading the new one.
        cell.invalidate();
        self.past.clear();
        while self.store.backlog().blocks > 0 {
            self.store.persist()?;
        }
        metrics::counter!("blockraft_trie_reopens_total").increment(1);
        let (trie, maintenance) =
            self.workers.install(|| open(&self.store, self.memory_bytes_max))?;
        *cell = TrieSlot::new(trie, maintenance);
        Ok(())
    }

    /// Unwinds the trie to an earlier block. This must precede the store's unwind, while stubs
    /// still match the flat state. Returns `false` if too much has changed; the trie must then be
    /// reopened after the store's unwind.
    pub(crate) fn unwind(&self, cell: &mut TrieSlot, target: &Header) -> Result<bool, NodeError> {
        self.revert_pending(cell)?;
        if target.number == self.store.head_number() {
            return Ok(true);
        }
        let within_limit = self.memory_bytes_max / UNWOUND_KEY_BYTES;
        let key_count_max = within_limit.clamp(UNWOUND_KEY_COUNT_MIN, ENGINE_PAYLOAD_KEY_COUNT_MAX);
        let unwind_diff = match self.store.changes_since(target.number, key_count_max) {
            Err(StateError::Pruned { .. }) => return Ok(false),
            unwind_diff => unwind_diff?,
        };
        let trie = cell.trie()?;
        Ok(trie.push(&unwind_diff).is_ok() && trie.root() == target.state_root)
    }

    /// Queues a flush of all partitions and writes its block to disk, if the table may lack more
    /// than `key_count_max` keys.
    pub(super) fn flush_beyond(&self, key_count_max: u64) -> Result<(), NodeError> {
        let mut cell = self.lock();
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        if maintenance.unflushed_keys(trie) <= key_count_max {
            return Ok(());
        }
        self.revert_pending(&mut cell)?;
        let block = self.last_block(&cell);
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.queue_all(trie, block);
        drop(cell);
        self.persist_up_to(block.0)
    }

    /// Writes the head's records to disk, so that the next start has nothing to catch up on. All
    /// blocks must be on disk.
    pub(crate) fn flush(&self) -> Result<(), NodeError> {
        let mut cell = self.lock();
        self.revert_pending(&mut cell)?;
        let (trie, maintenance) = cell.trie_and_maintenance()?;
        maintenance.finish(trie, &self.store)
    }

    /// Makes the trie hold the state after `blocks`, which lead upwards from the head. Blocks that
    /// it already holds are kept.
    pub(crate) fn advance_to<'a>(
        &self,
        cell: &mut TrieSlot,
        blocks: impl Iterator<Item = (B256, &'a StateDiff)> + Clone,
    ) -> Result<(), NodeError> {
        let pairs = cell.ahead.iter().zip(blocks.clone());
        let common = pairs.take_while(|(unapplied, (hash, _))| unapplied.hash == *hash).count();
        self.revert_to(cell, common)?;
        for (hash, diff) in blocks.skip(cell.ahead.len()) {
            cell.trie()?.push(diff)?;
            cell.note_ahead(hash, Arc::new(diff.clone()));
        }
        Ok(())
    }

    /// Reverts all uncommitted changes in the trie.
    pub(crate) fn revert_pending(&self, cell: &mut TrieSlot) -> Result<(), NodeError> {
        self.revert_to(cell, 0)
    }

    /// Reverts the uncommitted changes in the trie except those of the first `retained_count`
    /// blocks. If the trie must be reopened, all are reverted.
    fn revert_to(&self, cell: &mut TrieSlot, retained_count: usize) -> Result<(), NodeError> {
        if cell.ahead.len() <= retained_count {
            return Ok(());
        }
        let reverted = cell.ahead.split_off(retained_count);
        let undone = self.undo(cell, &reverted);
        if undone.is_err() {
            cell.invalidate();
        }
        undone
    }

    /// Undoes the `reverted` diffs, which lie on top of the unapplied blocks that remain in the
    /// trie.
    fn undo(
        &self,
        cell: &mut TrieSlot,
        reverted: &VecDeque<PendingChanges>,
    ) -> Result<(), NodeError> {
        let head = self.store.head().number;
        let layer = |(at, unapplied): (usize, &PendingChanges)| DiffLayer {
            diff: Arc::new(DiffIndex::new(&unapplied.diff)),
            block: (head + 1 + at as u64, unapplied.hash),
        };
        let layers = cell.ahead.iter().enumerate().map(layer).collect();
        let state = LayeredState { base: self.store.view_with(head, None)?.without_base(), layers };
        for PendingChanges { diff, .. } in reverted {
            if removes_unnamed_storage(&state, diff)? {
                return self.reopen(cell);
            }
            cell.trie()?.push(&values_at(&state, diff)?)?;
        }
        Ok(())
    }

    /// Reverts a block that will not be part of the chain, along with its descendants.
    pub(crate) fn abandon(&self, hash: B256) -> Result<(), NodeError> {
        let mut cell = self.lock();
        match cell.ahead.iter().position(|unapplied| unapplied.hash == hash) {
            Some(at) => self.revert_to(&mut cell, at),
            None => Ok(()),
        }
    }

    /// Returns whether the trie already holds `diff` as the next block, is not in use, and needs no
    /// maintenance after it.
    pub(crate) fn holds_next(&self, diff: &Arc<StateDiff>) -> bool {
        self.slot.try_lock().is_some_and(|cell| {
            matches!(cell.content, SlotContent::Trie(_))
                && cell.ahead.front().is_some_and(|next| Arc::ptr_eq(&next.diff, diff))
                && !cell.is_maintenance_due(self.store.head_number() + 1)
        })
    }
}
