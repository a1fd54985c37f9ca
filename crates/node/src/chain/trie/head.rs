//! The state trie at the head, with the changes of this node's unapplied blocks on top, because a
//! block's root must be known before the block is proposed.
//!
//! While a root is computed, the trie is checked out as a [`TrieLease`], so that earlier blocks can
//! be applied meanwhile. All other users wait until it is returned. Uncommitted changes are
//! reverted before the trie is used for anything else.

use super::{
    maintenance::TrieMaintenance,
    open::open,
    past::{LazyPool, PastTries},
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

/// The state trie of this node.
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
    /// Changes in the trie on top of the head, in order.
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

/// One block's changes on top of the head.
#[derive(Debug)]
struct PendingChanges {
    hash: B256,
    diff: Arc<StateDiff>,
}

impl TrieSlot {
    /// Creates the slot of a trie that stands at the head.
    fn new((trie, maintenance): (StateTrie, TrieMaintenance)) -> Self {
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

    /// How many of `blocks` are in the trie, from the first one on.
    fn common_prefix_len(&self, blocks: &[Arc<UnappliedBlock>]) -> usize {
        let same = |(ahead, block): &(&PendingChanges, &Arc<UnappliedBlock>)| {
            ahead.hash == block.header.hash()
        };
        self.ahead.iter().zip(blocks).take_while(same).count()
    }
}

/// Exclusive use of the trie, which holds the state after some unapplied blocks. Dropping the lease
/// returns the trie to its slot.
pub(crate) struct TrieLease<'a> {
    head: &'a HeadTrie,
    trie: StateTrie,
    /// Changes written since the lease began.
    written: Option<PendingChanges>,
    /// Whether the trie's content matches the slot's bookkeeping. If not, the trie is discarded
    /// when the lease ends.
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
        let mut slot = self.head.slot.lock();
        slot.ahead.extend(self.written.take());
        slot.content = if self.is_consistent {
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
        let slot = Mutex::new(TrieSlot::new(open(&store, memory_bytes_max)?));
        let (returned, past, scrub_pool) = Default::default();
        Ok(Self { store, workers, memory_bytes_max, slot, returned, past, scrub_pool })
    }

    /// Locks the slot, waiting for any lease to end. The store's head does not change while the
    /// lock is held.
    pub(crate) fn lock(&self) -> MutexGuard<'_, TrieSlot> {
        let mut slot = self.slot.lock();
        self.wait(&mut slot);
        slot
    }

    /// Returns whether [`Self::lock`] would return at once.
    pub(crate) fn is_idle(&self) -> bool {
        self.slot.try_lock().is_some_and(|slot| !matches!(slot.content, SlotContent::Leased(_)))
    }

    fn wait(&self, slot: &mut MutexGuard<'_, TrieSlot>) {
        while matches!(slot.content, SlotContent::Leased(_)) {
            self.returned.wait(slot);
        }
    }

    /// Moves the trie to the state after a block and compares its root with the header's. The
    /// caller holds the lock until the store has the block too, so that trie and store are always
    /// at the same head.
    pub(crate) fn apply(
        &self,
        block: TrieUpdate<'_>,
    ) -> Result<MutexGuard<'_, TrieSlot>, NodeError> {
        let mut slot = self.slot.lock();
        if slot.ahead.pop_front_if(|ahead| ahead.hash == block.hash).is_some() {
            return Ok(slot);
        }
        self.wait(&mut slot);
        match self.push_and_verify(&mut slot, &block) {
            Err(NodeError::WrongRoot { .. }) => self.apply_again(&mut slot, &block)?,
            applied => applied?,
        }
        Ok(slot)
    }

    /// Reopens the trie and applies the block again, to determine whether a wrong root is this
    /// node's fault or the block's. Opening verifies the parent's root, so an error that names the
    /// block is the block's fault. The trie then stays at the parent.
    fn apply_again(&self, slot: &mut TrieSlot, block: &TrieUpdate<'_>) -> Result<(), NodeError> {
        self.reopen(slot)?;
        let applied = self.push_and_verify(slot, block);
        match &applied {
            Ok(()) => tracing::warn!(
                number = block.header.number,
                "reloaded the damaged in-memory state trie from disk; check this machine's memory if this recurs"
            ),
            Err(_) => self.reopen(slot)?,
        }
        applied
    }

    fn push_and_verify(
        &self,
        slot: &mut TrieSlot,
        block: &TrieUpdate<'_>,
    ) -> Result<(), NodeError> {
        self.revert_pending(slot)?;
        let trie = slot.trie()?;
        trie.push(block.diff)?;
        let number = block.header.number;
        let got = trie.root();
        let expected = block.header.state_root;
        if got == expected { Ok(()) } else { Err(NodeError::WrongRoot { number, got, expected }) }
    }

    /// Performs maintenance between blocks: flushes records and evicts nodes.
    pub(crate) fn after_block(&self) -> Result<(), NodeError> {
        let mut slot = self.slot.lock();
        let leased = matches!(slot.content, SlotContent::Leased(_));
        if !slot.is_maintenance_due(self.store.head_number()) {
            return Ok(());
        }
        if leased && slot.postponed_count < POSTPONED_COUNT_MAX {
            slot.postponed_count += 1;
            return Ok(());
        }
        slot.postponed_count = 0;
        self.wait(&mut slot);
        self.run_maintenance(&mut slot)
    }

    /// Runs the flushes and evictions that are due.
    pub(super) fn run_maintenance(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        let block = self.last_block(slot);
        let (trie, maintenance) = slot.trie_and_maintenance()?;
        maintenance.run(trie, &self.store, block)
    }

    /// Number and hash of the last block in the trie.
    fn last_block(&self, slot: &TrieSlot) -> (u64, B256) {
        let head = self.store.head();
        let hash = slot.ahead.back().map_or_else(|| head.hash(), |ahead| ahead.hash);
        (head.number + slot.ahead.len() as u64, hash)
    }

    /// Leases the trie with the state after `parent`. `blocks` are the unapplied blocks that lead
    /// to it.
    pub(crate) fn lease(
        &self,
        blocks: &[Arc<UnappliedBlock>],
        parent: B256,
    ) -> Result<TrieLease<'_>, NodeError> {
        let mut slot = self.lock();
        let blocks = above_head(blocks, &self.store.head(), parent)?;
        let common = slot.common_prefix_len(blocks);
        self.revert_to(&mut slot, common)?;
        // `ahead` is empty if the trie had to be reopened.
        let missing = &blocks[slot.ahead.len()..];
        let leased = SlotContent::Leased(slot.trie()?.touched_keys());
        let SlotContent::Trie(trie) = std::mem::replace(&mut slot.content, leased) else {
            unreachable!("it was just there")
        };
        for block in missing {
            slot.note_ahead(block.header.hash(), block.diff.clone());
        }
        drop(slot);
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
        let mut slot = self.lock();
        let (number, hash) = self.last_block(&slot);
        Ok((number, hash, slot.trie()?.subtrie_roots()))
    }

    /// Persists all applied blocks and reloads the trie from disk.
    pub(crate) fn reopen(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        // Free the old trie before loading the new one.
        slot.invalidate();
        self.past.clear();
        while self.store.backlog().blocks > 0 {
            self.store.persist()?;
        }
        metrics::counter!("blockraft_trie_reopens_total").increment(1);
        let opened = self.workers.install(|| open(&self.store, self.memory_bytes_max))?;
        *slot = TrieSlot::new(opened);
        Ok(())
    }

    /// Unwinds the trie to an earlier block. This must precede the store's unwind, while stubs
    /// still match the flat state. Returns `false` if too much has changed; the trie must then be
    /// reopened after the store's unwind.
    pub(crate) fn unwind(&self, slot: &mut TrieSlot, target: &Header) -> Result<bool, NodeError> {
        self.revert_pending(slot)?;
        if target.number == self.store.head_number() {
            return Ok(true);
        }
        let within_limit = self.memory_bytes_max / UNWOUND_KEY_BYTES;
        let key_count_max = within_limit.clamp(UNWOUND_KEY_COUNT_MIN, ENGINE_PAYLOAD_KEY_COUNT_MAX);
        let back = match self.store.changes_since(target.number, key_count_max) {
            Err(StateError::Pruned { .. }) => return Ok(false),
            back => back?,
        };
        let trie = slot.trie()?;
        Ok(trie.push(&back).is_ok() && trie.root() == target.state_root)
    }

    /// Queues a flush of all partitions and writes its block to disk, if the table may lack more
    /// than `key_count_max` keys.
    pub(super) fn flush_beyond(&self, key_count_max: u64) -> Result<(), NodeError> {
        let mut slot = self.lock();
        let (trie, maintenance) = slot.trie_and_maintenance()?;
        if maintenance.unflushed_keys(trie) <= key_count_max {
            return Ok(());
        }
        self.revert_pending(&mut slot)?;
        let block = self.last_block(&slot);
        let (trie, maintenance) = slot.trie_and_maintenance()?;
        maintenance.queue_all(trie, block);
        drop(slot);
        self.persist_up_to(block.0)
    }

    /// Writes the head's records to disk, so that the next start has nothing to catch up on. All
    /// blocks must be on disk.
    pub(crate) fn flush(&self) -> Result<(), NodeError> {
        let mut slot = self.lock();
        self.revert_pending(&mut slot)?;
        let (trie, maintenance) = slot.trie_and_maintenance()?;
        maintenance.finish(trie, &self.store)
    }

    /// Makes the trie hold the state after `blocks`, which lead upwards from the head. Blocks that
    /// it already holds are kept.
    pub(crate) fn advance_to<'a>(
        &self,
        slot: &mut TrieSlot,
        blocks: impl Iterator<Item = (B256, &'a StateDiff)> + Clone,
    ) -> Result<(), NodeError> {
        let pairs = slot.ahead.iter().zip(blocks.clone());
        let common = pairs.take_while(|(ahead, (hash, _))| ahead.hash == *hash).count();
        self.revert_to(slot, common)?;
        for (hash, diff) in blocks.skip(slot.ahead.len()) {
            slot.trie()?.push(diff)?;
            slot.note_ahead(hash, Arc::new(diff.clone()));
        }
        Ok(())
    }

    /// Reverts all uncommitted changes in the trie.
    pub(crate) fn revert_pending(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        self.revert_to(slot, 0)
    }

    /// Reverts the uncommitted changes in the trie except those of the first `kept` blocks. If the
    /// trie must be reopened, all are reverted.
    fn revert_to(&self, slot: &mut TrieSlot, kept: usize) -> Result<(), NodeError> {
        if slot.ahead.len() <= kept {
            return Ok(());
        }
        let gone = slot.ahead.split_off(kept);
        let undone = self.undo(slot, &gone);
        if undone.is_err() {
            slot.invalidate();
        }
        undone
    }

    /// Undoes changes on top of those in `ahead`.
    fn undo(&self, slot: &mut TrieSlot, gone: &VecDeque<PendingChanges>) -> Result<(), NodeError> {
        let head = self.store.head().number;
        let layer = |(at, ahead): (usize, &PendingChanges)| DiffLayer {
            diff: Arc::new(DiffIndex::new(&ahead.diff)),
            block: (head + 1 + at as u64, ahead.hash),
        };
        let layers = slot.ahead.iter().enumerate().map(layer).collect();
        let state = LayeredState { base: self.store.view_with(head, None)?.without_base(), layers };
        for PendingChanges { diff, .. } in gone {
            if removes_unnamed_storage(&state, diff)? {
                return self.reopen(slot);
            }
            slot.trie()?.push(&values_at(&state, diff)?)?;
        }
        Ok(())
    }

    /// Reverts a block that will not be part of the chain, along with its descendants.
    pub(crate) fn abandon(&self, hash: B256) -> Result<(), NodeError> {
        let mut slot = self.lock();
        match slot.ahead.iter().position(|ahead| ahead.hash == hash) {
            Some(at) => self.revert_to(&mut slot, at),
            None => Ok(()),
        }
    }

    /// Returns whether the trie already holds `diff` as the next block, is not in use, and needs no
    /// maintenance after it.
    pub(crate) fn holds_next(&self, diff: &Arc<StateDiff>) -> bool {
        self.slot.try_lock().is_some_and(|slot| {
            matches!(slot.content, SlotContent::Trie(_))
                && slot.ahead.front().is_some_and(|next| Arc::ptr_eq(&next.diff, diff))
                && !slot.is_maintenance_due(self.store.head_number() + 1)
        })
    }
}
