//! The state trie at the head, with the changes of this node's unapplied blocks on top, because a
//! block's root must be known before the block is proposed.
//!
//! While a root is computed, the trie is checked out as a [`TrieLease`], so that earlier blocks can be applied
//! meanwhile. All other users wait until it is returned. Uncommitted changes are reverted before the trie is used for
//! anything else. If hashing is distributed across members, the subtries that others own may lag (see `lag.rs`).

use super::{
    lag::{BlockChanges, CatchUp, SubtrieLag, SubtrieRoots, roots_of},
    open::open,
    past::{LazyPool, PastTries},
    upkeep::TrieUpkeep,
};
use crate::{
    chain::unapplied::{UnappliedBlock, above_head},
    error::NodeError,
};
use alloy_consensus::Header;
use alloy_primitives::B256;
use blockraft_primitives::{
    AccountChange, AccountDiff, DiffIndex, DiffLayer, LayeredState, PartitionSet, SlotChange,
    StateDiff, StateError, StateReader,
    limits::{ENGINE_PAYLOAD_KEY_COUNT_MAX, TRIE_LAG_KEY_COUNT_MAX},
};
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
    /// The trie's memory limit. `None` keeps the whole trie in memory.
    memory_bytes_max: Option<usize>,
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
    lag: SubtrieLag,
    /// For the block being applied, if only some subtries have its changes: those subtries, and the roots of all subtries.
    partial: Option<(PartitionSet, SubtrieRoots)>,
    upkeep: TrieUpkeep,
    /// Number of consecutive blocks after which flushing or eviction was postponed because the trie was leased.
    postponed_count: usize,
}

#[derive(Debug)]
enum SlotContent {
    Trie(StateTrie),
    /// The trie is leased. Holds its touched key count at the start of the lease.
    OnLoan(u64),
    /// The trie's content is unknown after a failure.
    Unknown,
}

/// Maximum number of changed keys that are hashed on the calling thread, because that is faster than waking a worker.
const INLINE_KEY_COUNT_MAX: usize = 16;

/// Maximum number of consecutive blocks for which flushing and eviction are postponed, so that
/// applying a block does not wait for the hashing of the next.
const POSTPONED_COUNT_MAX: usize = 2;

/// Memory that an unwound key may take in the trie. An unwind that would exceed the limit opens the trie from its table instead.
const UNWOUND_KEY_BYTES: usize = 2048;
/// Number of keys that may always be unwound in the trie, regardless of the memory limit.
const UNWOUND_KEY_COUNT_MIN: usize = 10_000;

/// Placeholder for the hash of another member's block, which is not known yet.
const FOREIGN_BLOCK: B256 = B256::ZERO;

/// One block's changes on top of the head.
#[derive(Debug)]
struct PendingChanges {
    /// Hash of the block, or [`FOREIGN_BLOCK`].
    hash: B256,
    changes: BlockChanges,
}

impl TrieSlot {
    /// Creates the slot of a trie that stands at the head.
    fn new((trie, upkeep): (StateTrie, TrieUpkeep)) -> Self {
        Self {
            content: SlotContent::Trie(trie),
            ahead: VecDeque::new(),
            lag: SubtrieLag::default(),
            partial: None,
            upkeep,
            postponed_count: 0,
        }
    }

    /// Returns the trie. The caller must have waited for any lease to end.
    pub(crate) fn trie(&mut self) -> Result<&mut StateTrie, NodeError> {
        match &mut self.content {
            SlotContent::Trie(trie) => Ok(trie),
            SlotContent::OnLoan(_) => unreachable!("a lease is waited for"),
            SlotContent::Unknown => Err(NodeError::TrieLost),
        }
    }

    /// Returns the trie and its flush and eviction state. The caller must have waited for any lease to end.
    fn trie_and_upkeep(&mut self) -> Result<(&mut StateTrie, &mut TrieUpkeep), NodeError> {
        self.trie()?;
        let SlotContent::Trie(trie) = &mut self.content else { unreachable!("it was just there") };
        Ok((trie, &mut self.upkeep))
    }

    fn is_upkeep_due(&self, head: u64) -> bool {
        match &self.content {
            SlotContent::Trie(trie) => self.upkeep.is_due(trie.touched_keys(), head),
            SlotContent::OnLoan(keys) => self.upkeep.is_due(*keys, head),
            SlotContent::Unknown => false,
        }
    }

    /// Marks the trie's content as unknown.
    pub(crate) fn invalidate(&mut self) {
        self.content = SlotContent::Unknown;
    }

    /// Records that an unapplied block's changes were written to the trie.
    pub(crate) fn note_ahead(&mut self, hash: B256, diff: Arc<StateDiff>) {
        self.ahead.push_back(PendingChanges { hash, changes: BlockChanges::in_all_subtries(diff) });
    }

    /// Notes that the store has the block that the trie was moved to.
    pub(crate) fn block_stored(&mut self, diff: Arc<StateDiff>) {
        if let Some((partitions, roots)) = self.partial.take() {
            self.lag.add(BlockChanges { diff, partitions, roots: Some(roots) });
        }
    }

    /// The subtries that have all applied blocks.
    #[cfg(test)]
    pub(crate) fn current_subtries(&self) -> PartitionSet {
        self.lag.up_to_date
    }

    /// The subtries that have all applied blocks and all changes ahead.
    fn current(&self) -> PartitionSet {
        let ahead = self.ahead.iter().map(|ahead| &ahead.changes.partitions);
        ahead.fold(self.lag.up_to_date, |current, partitions| current.and(partitions))
    }

    /// The latest known roots of all subtries; `None` if every subtrie is up to date.
    fn known_roots(&self) -> Option<SubtrieRoots> {
        let ahead = self.ahead.iter().rev().find_map(|ahead| ahead.changes.roots.as_ref());
        ahead.or(self.lag.roots.as_ref()).cloned()
    }

    /// Takes the changes that lagging subtries lack, and marks them as written. `head` is the last applied block.
    fn take_missing(&mut self, head: u64) -> Option<CatchUp> {
        let ahead = self.ahead.iter_mut().map(|ahead| &mut ahead.changes);
        self.lag.catch_up(ahead, head)
    }

    /// How many of `blocks` are in the trie, from the first one on.
    fn common_prefix_len(&self, blocks: &[Arc<UnappliedBlock>]) -> usize {
        let same = |(ahead, block): &(&PendingChanges, &Arc<UnappliedBlock>)| {
            ahead.hash == block.header.hash()
        };
        self.ahead.iter().zip(blocks).take_while(same).count()
    }
}

/// Exclusive use of the trie, which holds the state after some unapplied blocks. Dropping the lease returns the trie to its slot.
pub(crate) struct TrieLease<'a> {
    head: &'a HeadTrie,
    trie: StateTrie,
    /// The subtries that are up to date. `known` has the roots of the others.
    current: PartitionSet,
    known: Option<SubtrieRoots>,
    /// Changes written since the lease began.
    written: Option<PendingChanges>,
    /// Whether the trie's content matches the slot's bookkeeping. If not, the trie is discarded when the lease ends.
    is_consistent: bool,
}

impl TrieLease<'_> {
    /// Writes the changes of one more block. [`Self::keep`] must follow, or the trie is lost.
    pub(crate) fn push(&mut self, diff: &StateDiff) -> Result<(), NodeError> {
        self.catch_up()?;
        self.push_to(diff, &PartitionSet::ALL)
    }

    /// Writes the changes of one more block in some partitions, like [`Self::push`].
    pub(crate) fn push_to(
        &mut self,
        diff: &StateDiff,
        partitions: &PartitionSet,
    ) -> Result<(), NodeError> {
        if !self.current.contains_all(partitions) {
            self.catch_up()?;
        }
        self.is_consistent = false;
        let Self { head, trie, .. } = self;
        head.workers.install(|| trie.push_to(diff, partitions))?;
        Ok(())
    }

    /// Writes all changes of one more block, like [`Self::push`], and returns the root.
    pub(crate) fn update(&mut self, diff: &StateDiff) -> Result<B256, NodeError> {
        self.catch_up()?;
        self.is_consistent = false;
        let Self { head, trie, .. } = self;
        let mut update = || Ok(trie.push(diff).map(|()| trie.root())?);
        if diff.key_count() <= INLINE_KEY_COUNT_MAX {
            update()
        } else {
            head.workers.install(update)
        }
    }

    /// The roots of all subtries before anything was written.
    pub(crate) fn roots(&mut self) -> Vec<SubtrieRoot> {
        let Self { head, trie, current, known, .. } = self;
        head.workers.install(|| roots_of(trie, current, known.as_ref()))
    }

    /// The roots of some subtries, with everything that was written.
    pub(crate) fn roots_of(&mut self, partitions: &PartitionSet) -> Vec<SubtrieRoot> {
        let Self { head, trie, .. } = self;
        head.workers.install(|| trie.subtrie_roots(partitions))
    }

    /// Ends the lease and records the written changes as those of the block `hash`.
    pub(crate) fn keep(mut self, hash: B256, changes: BlockChanges) {
        self.written = Some(PendingChanges { hash, changes });
        self.is_consistent = true;
    }

    /// Brings lagging subtries up to date.
    fn catch_up(&mut self) -> Result<(), NodeError> {
        if self.current == PartitionSet::ALL {
            return Ok(());
        }
        let Self { head, trie, current, .. } = self;
        let was_consistent = std::mem::replace(&mut self.is_consistent, false);
        *current = PartitionSet::ALL;
        let missing = head.slot.lock().take_missing(head.store.head().number);
        if let Some(catch_up) = missing {
            head.workers.install(|| catch_up.write(trie))?;
        }
        self.is_consistent = was_consistent;
        Ok(())
    }
}

impl Drop for TrieLease<'_> {
    fn drop(&mut self) {
        let mut slot = self.head.slot.lock();
        slot.ahead.extend(self.written.take());
        slot.content = match self.is_consistent {
            true => SlotContent::Trie(std::mem::take(&mut self.trie)),
            false => SlotContent::Unknown,
        };
        self.head.returned.notify_all();
    }
}

/// The part of an applied block that concerns the trie.
pub(crate) struct TrieUpdate<'a> {
    pub(crate) hash: B256,
    pub(crate) header: &'a Header,
    pub(crate) diff: &'a StateDiff,
    /// The subtrie roots in the block's entry, if they give the header's root.
    pub(crate) roots: Option<SubtrieRoots>,
}

impl HeadTrie {
    /// Opens the trie of the store's head.
    pub(crate) fn open(
        store: Store,
        workers: Arc<ThreadPool>,
        memory_bytes_max: Option<usize>,
    ) -> Result<Self, NodeError> {
        let slot = Mutex::new(TrieSlot::new(open(&store, memory_bytes_max)?));
        let (returned, past, scrub_pool) = Default::default();
        Ok(Self { store, workers, memory_bytes_max, slot, returned, past, scrub_pool })
    }

    /// Locks the slot, waiting for any lease to end. The store's head does not change while the lock is held.
    pub(crate) fn lock(&self) -> MutexGuard<'_, TrieSlot> {
        let mut slot = self.slot.lock();
        self.wait(&mut slot);
        slot
    }

    fn wait(&self, slot: &mut MutexGuard<'_, TrieSlot>) {
        while matches!(slot.content, SlotContent::OnLoan(_)) {
            self.returned.wait(slot);
        }
    }

    /// Moves the trie to the state after a block and compares its root with the header's. The caller holds
    /// the lock until the store has the block too, so that trie and store are always at the same head.
    pub(crate) fn apply(
        &self,
        block: TrieUpdate<'_>,
    ) -> Result<MutexGuard<'_, TrieSlot>, NodeError> {
        let mut slot = self.slot.lock();
        if let Some(own) = slot.ahead.pop_front_if(|ahead| ahead.hash == block.hash) {
            slot.lag.add(own.changes);
            return Ok(slot);
        }
        self.wait(&mut slot);
        match &block.roots {
            Some(roots) if self.may_lag() => self.apply_own_subtries(&mut slot, &block, roots)?,
            _ => match self.apply_whole(&mut slot, &block) {
                Err(NodeError::WrongRoot { .. }) => self.apply_again(&mut slot, &block)?,
                applied => applied?,
            },
        }
        Ok(slot)
    }

    /// Reopens the trie and applies the block again, to determine whether a wrong root is this node's fault or the block's. Opening
    /// verifies the parent's root, so an error that names the block is the block's fault. The trie then stays at the parent.
    fn apply_again(&self, slot: &mut TrieSlot, block: &TrieUpdate<'_>) -> Result<(), NodeError> {
        self.reopen(slot)?;
        let applied = self.apply_whole(slot, block);
        match &applied {
            Ok(()) => tracing::warn!(
                number = block.header.number,
                "the state trie in memory was damaged, and is read anew"
            ),
            Err(_) => self.reopen(slot)?,
        }
        applied
    }

    fn apply_whole(&self, slot: &mut TrieSlot, block: &TrieUpdate<'_>) -> Result<(), NodeError> {
        self.take_back(slot)?;
        let trie = slot.trie()?;
        trie.push(block.diff)?;
        let (number, got, expected) = (block.header.number, trie.root(), block.header.state_root);
        match got == expected {
            true => Ok(()),
            false => Err(NodeError::WrongRoot { number, got, expected }),
        }
    }

    /// Applies a block that several members have hashed: updates and checks this node's own subtries now, the others later.
    fn apply_own_subtries(
        &self,
        slot: &mut TrieSlot,
        block: &TrieUpdate<'_>,
        roots: &SubtrieRoots,
    ) -> Result<(), NodeError> {
        let same = |got: &SubtrieRoot| roots[usize::from(got.prefix())] == *got;
        let own = match self.adopt_unit(slot, same)? {
            Some(adopted) => adopted,
            None => {
                let current = slot.lag.up_to_date;
                let own = if current == PartitionSet::ALL { PartitionSet::NONE } else { current };
                let trie = slot.trie()?;
                trie.push_to(block.diff, &own)?;
                if let Some(wrong) = trie.subtrie_roots(&own).iter().find(|got| !same(got)) {
                    let (number, partition) = (block.header.number, wrong.prefix());
                    return Err(NodeError::WrongSubtrie { number, partition });
                }
                own
            }
        };
        slot.partial = Some((own, roots.clone()));
        Ok(())
    }

    /// Performs maintenance between blocks: catches up subtries that lag too far (a leader does
    /// that before it hashes instead), flushes records and evicts nodes.
    pub(crate) fn after_block(&self) -> Result<(), NodeError> {
        let mut slot = self.slot.lock();
        let leads = slot.ahead.iter().any(|ahead| ahead.hash != FOREIGN_BLOCK);
        let on_loan = matches!(slot.content, SlotContent::OnLoan(_));
        if slot.lag.keys > TRIE_LAG_KEY_COUNT_MAX && !leads && !on_loan {
            self.take_back(&mut slot)?;
        }
        if !slot.is_upkeep_due(self.store.head_number()) {
            return Ok(());
        }
        if on_loan && slot.postponed_count < POSTPONED_COUNT_MAX {
            slot.postponed_count += 1;
            return Ok(());
        }
        slot.postponed_count = 0;
        self.wait(&mut slot);
        self.run_upkeep(&mut slot)
    }

    /// Runs the flushes and evictions that are due, unless the trie holds changes from another member's unfinished block.
    pub(super) fn run_upkeep(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        let is_foreign = slot.ahead.iter().any(|ahead| ahead.hash == FOREIGN_BLOCK);
        if is_foreign || !slot.is_upkeep_due(self.store.head_number()) {
            return Ok(());
        }
        self.catch_up(slot, self.store.head_number())?;
        let block = self.last_block(slot);
        let (trie, upkeep) = slot.trie_and_upkeep()?;
        upkeep.run(trie, &self.store, block)
    }

    /// Number and hash of the last block in the trie.
    fn last_block(&self, slot: &TrieSlot) -> (u64, B256) {
        let head = self.store.head();
        let hash = slot.ahead.back().map_or_else(|| head.hash(), |ahead| ahead.hash);
        (head.number + slot.ahead.len() as u64, hash)
    }

    /// Keeps the changes that were written for a unit of hashing, if they give the applied block's
    /// roots; otherwise reverts them. Returns the subtries that have the changes.
    fn adopt_unit(
        &self,
        slot: &mut TrieSlot,
        same: impl Fn(&SubtrieRoot) -> bool,
    ) -> Result<Option<PartitionSet>, NodeError> {
        if let [unit] = slot.ahead.make_contiguous()
            && unit.hash == FOREIGN_BLOCK
        {
            let partitions = unit.changes.partitions;
            if slot.trie()?.subtrie_roots(&partitions).iter().all(same) {
                slot.ahead.clear();
                return Ok(Some(partitions));
            }
        }
        self.take_back_to(slot, 0)?;
        Ok(None)
    }

    /// Writes another member's changes in some subtries on top of the head and returns the new roots. The changes stay until
    /// the next block is applied. Returns `None` if the head is not `parent`.
    pub(crate) fn write_unit(
        &self,
        parent: B256,
        diff: StateDiff,
        partitions: &PartitionSet,
    ) -> Result<Option<Vec<SubtrieRoot>>, NodeError> {
        let mut slot = self.lock();
        if self.store.head().hash() != parent {
            return Ok(None);
        }
        self.take_back_to(&mut slot, 0)?;
        if !slot.current().contains_all(partitions) {
            self.catch_up(&mut slot, self.store.head().number)?;
        }
        let trie = slot.trie()?;
        let written = self.workers.install(|| {
            trie.push_to(&diff, partitions)?;
            Ok(trie.subtrie_roots(partitions))
        });
        if written.is_err() {
            slot.invalidate();
        }
        let changes = BlockChanges { diff: Arc::new(diff), partitions: *partitions, roots: None };
        slot.ahead.push_back(PendingChanges { hash: FOREIGN_BLOCK, changes });
        written.map(Some)
    }

    /// Whether subtries may lag. Under a memory limit they may not: stubs are read back from disk, which must not be newer than the trie.
    pub(crate) fn may_lag(&self) -> bool {
        self.memory_bytes_max.is_none()
    }

    /// Brings all subtries up to date. `head` is the last block that they may lack.
    fn catch_up(&self, slot: &mut TrieSlot, head: u64) -> Result<(), NodeError> {
        let Some(catch_up) = slot.take_missing(head) else { return Ok(()) };
        let written = catch_up.write(slot.trie()?);
        if written.is_err() {
            slot.invalidate();
        }
        written
    }

    /// Leases the trie with the state after `parent`. `blocks` are the unapplied blocks that lead to it.
    pub(crate) fn lease(
        &self,
        blocks: &[Arc<UnappliedBlock>],
        parent: B256,
    ) -> Result<TrieLease<'_>, NodeError> {
        let mut slot = self.lock();
        let blocks = above_head(blocks, &self.store.head(), parent)?;
        let common = slot.common_prefix_len(blocks);
        self.take_back_to(&mut slot, common)?;
        // `ahead` is empty if the trie had to be reopened.
        let missing = &blocks[slot.ahead.len()..];
        if !missing.is_empty() || slot.lag.keys > TRIE_LAG_KEY_COUNT_MAX {
            let head = self.store.head().number;
            self.catch_up(&mut slot, head)?;
        }
        let on_loan = SlotContent::OnLoan(slot.trie()?.touched_keys());
        let SlotContent::Trie(trie) = std::mem::replace(&mut slot.content, on_loan) else {
            unreachable!("it was just there")
        };
        for block in missing {
            slot.note_ahead(block.header.hash(), block.diff.clone());
        }
        let (current, known) = (slot.current(), slot.known_roots());
        drop(slot);
        let mut lease =
            TrieLease { head: self, trie, current, known, written: None, is_consistent: true };
        missing.iter().try_for_each(|block| lease.push(&block.diff))?;
        lease.is_consistent = true;
        Ok(lease)
    }

    /// Returns the number and hash of the trie's last block, and the roots of all subtries. That
    /// block is the head, or one of this node's blocks that may never be committed.
    pub(crate) fn subtrie_roots(&self) -> Result<(u64, B256, Vec<SubtrieRoot>), NodeError> {
        let mut slot = self.lock();
        if let Some(at) = slot.ahead.iter().position(|ahead| ahead.hash == FOREIGN_BLOCK) {
            self.take_back_to(&mut slot, at)?;
        }
        let (number, hash) = self.last_block(&slot);
        let (current, known) = (slot.current(), slot.known_roots());
        let roots = roots_of(slot.trie()?, &current, known.as_ref());
        Ok((number, hash, roots))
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

    /// Unwinds the trie to an earlier block. This must precede the store's unwind, while stubs still match the flat
    /// state. Returns `false` if too much has changed; the trie must then be reopened after the store's unwind.
    pub(crate) fn unwind(&self, slot: &mut TrieSlot, target: &Header) -> Result<bool, NodeError> {
        self.take_back(slot)?;
        if target.number == self.store.head_number() {
            return Ok(true);
        }
        let within_limit = self.memory_bytes_max.unwrap_or(usize::MAX) / UNWOUND_KEY_BYTES;
        let key_count_max = within_limit.clamp(UNWOUND_KEY_COUNT_MIN, ENGINE_PAYLOAD_KEY_COUNT_MAX);
        let back = match self.store.changes_since(target.number, key_count_max) {
            Err(StateError::Pruned { .. }) => return Ok(false),
            back => back?,
        };
        let trie = slot.trie()?;
        Ok(trie.push(&back).is_ok() && trie.root() == target.state_root)
    }

    /// Queues a flush of all partitions and writes its block to disk, if the table may lack more than `key_count_max` keys.
    pub(super) fn flush_beyond(&self, key_count_max: u64) -> Result<(), NodeError> {
        let mut slot = self.lock();
        let (trie, upkeep) = slot.trie_and_upkeep()?;
        if upkeep.unflushed_keys(trie) <= key_count_max {
            return Ok(());
        }
        self.take_back(&mut slot)?;
        let block = self.last_block(&slot);
        let (trie, upkeep) = slot.trie_and_upkeep()?;
        upkeep.queue_all(trie, block);
        drop(slot);
        self.persist_up_to(block.0)
    }

    /// Writes the head's records to disk, so that the next start has nothing to catch up on. All blocks must be on disk.
    pub(crate) fn flush(&self) -> Result<(), NodeError> {
        let mut slot = self.lock();
        self.take_back(&mut slot)?;
        let (trie, upkeep) = slot.trie_and_upkeep()?;
        upkeep.finish(trie, &self.store)
    }

    /// Reverts all uncommitted changes in the trie and brings all subtries to the head.
    pub(crate) fn take_back(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        self.take_back_to(slot, 0)?;
        self.catch_up(slot, self.store.head().number)
    }

    /// Reverts the uncommitted changes in the trie except those of the first `kept` blocks. If the
    /// trie must be reopened, all are reverted.
    fn take_back_to(&self, slot: &mut TrieSlot, kept: usize) -> Result<(), NodeError> {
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
            diff: Arc::new(DiffIndex::new(&ahead.changes.diff)),
            block: (head + 1 + at as u64, ahead.hash),
        };
        let layers = slot.ahead.iter().enumerate().map(layer).collect();
        let state = LayeredState { base: self.store.view_with(head, None)?.without_base(), layers };
        for BlockChanges { diff, partitions, .. } in gone.iter().map(|ahead| &ahead.changes) {
            if removes_unnamed_storage(&state, diff)? {
                return self.reopen(slot);
            }
            slot.trie()?.push_to(&values_at(&state, diff)?, partitions)?;
        }
        Ok(())
    }

    /// Reverts a block that will not be part of the chain, along with its descendants.
    pub(crate) fn abandon(&self, hash: B256) -> Result<(), NodeError> {
        let mut slot = self.lock();
        match slot.ahead.iter().position(|ahead| ahead.hash == hash) {
            Some(at) => self.take_back_to(&mut slot, at),
            None => Ok(()),
        }
    }
}

/// The values in `state` of every key in `diff`: the diff that undoes it, if it names every slot that it changes.
pub(crate) fn values_at(
    state: &impl StateReader,
    diff: &StateDiff,
) -> Result<StateDiff, StateError> {
    let accounts = diff.accounts.iter().map(|account| account_at(state, account));
    Ok(StateDiff { accounts: accounts.collect::<Result<_, _>>()?, codes: Vec::new() })
}

fn account_at(state: &impl StateReader, account: &AccountDiff) -> Result<AccountDiff, StateError> {
    let address = account.address;
    let Some(now) = state.account(address)? else {
        let change = AccountChange::Deleted;
        return Ok(AccountDiff { address, change, storage_wiped: true, storage: Vec::new() });
    };
    let storage = account.storage.iter().map(|change| {
        Ok(SlotChange { slot: change.slot, value: state.storage(address, change.slot)? })
    });
    Ok(AccountDiff {
        address,
        change: AccountChange::Set(now),
        storage_wiped: false,
        storage: storage.collect::<Result<_, StateError>>()?,
    })
}

/// Whether `diff` removes storage of `state` without naming its slots.
fn removes_unnamed_storage(state: &impl StateReader, diff: &StateDiff) -> Result<bool, StateError> {
    for account in &diff.accounts {
        if loses_unnamed_storage(state, account)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether an account loses slots that its change does not name: by a self-destruct before Cancun, or in a simulation.
pub(super) fn loses_unnamed_storage(
    state: &impl StateReader,
    account: &AccountDiff,
) -> Result<bool, StateError> {
    let removes = account.storage_wiped || account.change == AccountChange::Deleted;
    Ok(removes && state.account(account.address)?.is_some_and(|before| before.has_code()))
}
