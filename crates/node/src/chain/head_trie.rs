//! The state trie at the head, with the changes of this node's unapplied blocks on top: a block's root must be known before the
//! block is proposed.
//!
//! While a root is computed, the trie is on loan as a [`TrieLease`], so that earlier blocks can be applied meanwhile; every
//! other user waits until it is back. Changes that are not committed are taken out of the trie before anything else is done
//! with it. If hashing is shared out, subtries of other owners may lag (see `lag.rs`).

use super::{
    lag::{BlockChanges, CatchUp, SubtrieLag, SubtrieRoots, roots_of},
    unapplied::{UnappliedBlock, above_head},
};
use crate::{
    chain::{
        past_trie::PastTries,
        trie_start::{self, TrieOptions},
    },
    error::NodeError,
};
use alloy_consensus::Header;
use alloy_primitives::{B256, keccak256};
use blockraft_primitives::{
    AccountChange, AccountDiff, DiffIndex, DiffLayer, LayeredState, PartitionSet, SlotChange,
    StateDiff, StateError, StateReader, limits::TRIE_LAG_KEY_COUNT_MAX,
};
use blockraft_storage::Store;
use blockraft_trie::{StateTrie, SubtrieRoot};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rayon::ThreadPool;
use std::{collections::VecDeque, sync::Arc};

/// The state trie of this node.
#[derive(Debug)]
pub(crate) struct HeadTrie {
    pub(super) store: Store,
    /// The threads that make blocks.
    workers: Arc<ThreadPool>,
    options: TrieOptions,
    /// Its lock is taken before the pool's.
    slot: Mutex<TrieSlot>,
    /// Signals that a lease has ended.
    returned: Condvar,
    /// Tries of earlier blocks, for proofs.
    pub(super) past: PastTries,
}

/// The place of the trie, and what its content is relative to the head.
#[derive(Debug)]
pub(super) struct TrieSlot {
    content: SlotContent,
    /// Changes in the trie on top of the head, in order.
    ahead: VecDeque<PendingChanges>,
    lag: SubtrieLag,
    /// Of the block that is being applied: the subtries that have its changes, if not all do, and the roots of all.
    partial: Option<(PartitionSet, SubtrieRoots)>,
}

#[derive(Debug)]
enum SlotContent {
    Trie(StateTrie),
    /// The trie is on loan.
    OnLoan,
    /// The trie's content is unknown after a failure.
    Unknown,
}

/// Changed keys up to which hashing takes less time than waking a worker.
const INLINE_KEY_COUNT_MAX: usize = 16;

/// Stands for the hash of another member's block, which has none yet.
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
    fn new(trie: StateTrie) -> Self {
        Self {
            content: SlotContent::Trie(trie),
            ahead: VecDeque::new(),
            lag: SubtrieLag::default(),
            partial: None,
        }
    }

    /// The trie. The caller has waited for the end of a lease.
    pub(super) fn trie(&mut self) -> Result<&mut StateTrie, NodeError> {
        match &mut self.content {
            SlotContent::Trie(trie) => Ok(trie),
            SlotContent::OnLoan => unreachable!("a lease is waited for"),
            SlotContent::Unknown => Err(NodeError::TrieLost),
        }
    }

    /// Marks the trie's content as unknown.
    pub(super) fn invalidate(&mut self) {
        self.content = SlotContent::Unknown;
    }

    /// Notes changes that were written into the trie: those of a block on top.
    pub(super) fn note_ahead(&mut self, hash: B256, diff: Arc<StateDiff>) {
        self.ahead.push_back(PendingChanges { hash, changes: BlockChanges::in_all_subtries(diff) });
    }

    /// Notes that the store has the block that the trie was moved to.
    pub(super) fn block_stored(&mut self, diff: Arc<StateDiff>) {
        if let Some((partitions, roots)) = self.partial.take() {
            self.lag.add(BlockChanges { diff, partitions, roots: Some(roots) });
        }
    }

    /// The subtries that have all applied blocks.
    #[cfg(test)]
    pub(super) fn current_subtries(&self) -> PartitionSet {
        self.lag.up_to_date
    }

    /// The subtries that have all applied blocks and all changes ahead.
    fn current(&self) -> PartitionSet {
        let ahead = self.ahead.iter().map(|ahead| &ahead.changes.partitions);
        ahead.fold(self.lag.up_to_date, |current, partitions| current.and(partitions))
    }

    /// The latest known roots of all subtries; `None` if every subtrie is current.
    fn known_roots(&self) -> Option<SubtrieRoots> {
        let ahead = self.ahead.iter().rev().find_map(|ahead| ahead.changes.roots.as_ref());
        ahead.or(self.lag.roots.as_ref()).cloned()
    }

    /// Takes the changes that subtries miss; they count as written from now on. `head` is the last applied block.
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

/// The trie on loan, with the state after some unapplied blocks. It returns to its slot when this is dropped.
pub(super) struct TrieLease<'a> {
    head: &'a HeadTrie,
    trie: StateTrie,
    /// The subtries that have everything, and the known roots of the others.
    current: PartitionSet,
    known: Option<SubtrieRoots>,
    /// Changes written since the lease began.
    written: Option<PendingChanges>,
    /// The trie's content is what the slot will say.
    is_consistent: bool,
}

impl TrieLease<'_> {
    /// Writes the changes of one more block. [`Self::keep`] must follow, or the trie is lost.
    pub(super) fn push(&mut self, diff: &StateDiff) -> Result<(), NodeError> {
        self.catch_up()?;
        self.push_to(diff, &PartitionSet::ALL)
    }

    /// Writes the changes of one more block in some partitions, like [`Self::push`].
    pub(super) fn push_to(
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
    pub(super) fn update(&mut self, diff: &StateDiff) -> Result<B256, NodeError> {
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
    pub(super) fn roots(&mut self) -> Vec<SubtrieRoot> {
        let Self { head, trie, current, known, .. } = self;
        head.workers.install(|| roots_of(trie, current, known.as_ref()))
    }

    /// The roots of some subtries, with everything that was written.
    pub(super) fn roots_of(&mut self, partitions: &PartitionSet) -> Vec<SubtrieRoot> {
        let Self { head, trie, .. } = self;
        head.workers.install(|| trie.subtrie_roots(partitions))
    }

    /// Returns the trie with the changes of a block.
    pub(super) fn keep(mut self, hash: B256, changes: BlockChanges) {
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
        self.head.bound_memory(&mut slot, None);
        self.head.returned.notify_all();
    }
}

/// The part of an applied block that concerns the trie.
pub(super) struct TrieUpdate<'a> {
    pub(super) hash: B256,
    pub(super) header: &'a Header,
    pub(super) diff: &'a StateDiff,
    /// The subtrie roots in the block's entry, if they give the header's root.
    pub(super) roots: Option<SubtrieRoots>,
}

impl HeadTrie {
    /// Opens the trie of the store's head.
    pub(super) fn open(
        store: Store,
        workers: Arc<ThreadPool>,
        options: TrieOptions,
    ) -> Result<Self, NodeError> {
        let trie = trie_start::start(&store, options)?;
        let slot = Mutex::new(TrieSlot::new(trie));
        let (returned, past) = (Condvar::new(), PastTries::default());
        Ok(Self { store, workers, options, slot, returned, past })
    }

    /// Locks the slot, once the trie is in it. The store's head does not change while this is held.
    pub(super) fn lock(&self) -> MutexGuard<'_, TrieSlot> {
        let mut slot = self.slot.lock();
        self.wait(&mut slot);
        slot
    }

    fn wait(&self, slot: &mut MutexGuard<'_, TrieSlot>) {
        while matches!(slot.content, SlotContent::OnLoan) {
            self.returned.wait(slot);
        }
    }

    /// Moves the trie to the state after a block and compares its root with the header's. The caller holds the lock until the
    /// store has the block too, so that trie and store always stand at one head.
    pub(super) fn apply(
        &self,
        block: TrieUpdate<'_>,
    ) -> Result<MutexGuard<'_, TrieSlot>, NodeError> {
        let mut slot = self.slot.lock();
        if let Some(own) = slot.ahead.pop_front_if(|ahead| ahead.hash == block.hash) {
            slot.lag.add(own.changes);
            self.bound_memory(&mut slot, Some(block.diff));
            return Ok(slot);
        }
        self.wait(&mut slot);
        match &block.roots {
            Some(roots) if self.may_lag() => self.apply_own_subtries(&mut slot, &block, roots)?,
            _ => self.apply_whole(&mut slot, &block)?,
        }
        self.bound_memory(&mut slot, Some(block.diff));
        Ok(slot)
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

    /// Brings subtries up to date that lag too far. A leader does so before it hashes.
    pub(super) fn bound_lag(&self) -> Result<(), NodeError> {
        let mut slot = self.slot.lock();
        let leads = slot.ahead.iter().any(|ahead| ahead.hash != FOREIGN_BLOCK);
        let on_loan = matches!(slot.content, SlotContent::OnLoan);
        if slot.lag.keys <= TRIE_LAG_KEY_COUNT_MAX || leads || on_loan {
            return Ok(());
        }
        self.take_back(&mut slot)
    }

    /// Keeps the changes that were written for a unit of hashing, if they give the applied block's roots; else takes them back.
    /// Returns the subtries that have the changes.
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
    pub(super) fn write_unit(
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

    /// Whether subtries may lag. Under a memory limit they may not: dropped parts are read back from disk, which must not be
    /// newer than the trie.
    pub(super) fn may_lag(&self) -> bool {
        self.options.memory_bytes_max.is_none()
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

    /// Takes the trie on loan, with the state after `parent`, to which `blocks` lead.
    pub(super) fn lease(
        &self,
        blocks: &[Arc<UnappliedBlock>],
        parent: B256,
    ) -> Result<TrieLease<'_>, NodeError> {
        let mut slot = self.lock();
        let blocks = above_head(blocks, &self.store.head(), parent)?;
        let common = slot.common_prefix_len(blocks);
        self.take_back_to(&mut slot, common)?;
        // `ahead` is empty if the trie had to be rebuilt.
        let missing = &blocks[slot.ahead.len()..];
        if !missing.is_empty() || slot.lag.keys > TRIE_LAG_KEY_COUNT_MAX {
            let head = self.store.head().number;
            self.catch_up(&mut slot, head)?;
        }
        slot.trie()?;
        let SlotContent::Trie(trie) = std::mem::replace(&mut slot.content, SlotContent::OnLoan)
        else {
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

    /// The roots of all subtries as the trie stands, with number and hash of its last block: the head, or a block of this node
    /// that may still come to nothing.
    pub(crate) fn subtrie_roots(&self) -> Result<(u64, B256, Vec<SubtrieRoot>), NodeError> {
        let mut slot = self.lock();
        if let Some(at) = slot.ahead.iter().position(|ahead| ahead.hash == FOREIGN_BLOCK) {
            self.take_back_to(&mut slot, at)?;
        }
        let head = self.store.head();
        let hash = slot.ahead.back().map_or_else(|| head.hash(), |ahead| ahead.hash);
        let number = head.number + slot.ahead.len() as u64;
        let (current, known) = (slot.current(), slot.known_roots());
        let roots = roots_of(slot.trie()?, &current, known.as_ref());
        Ok((number, hash, roots))
    }

    /// Rebuilds the trie of the head from the flat state on disk.
    pub(super) fn rebuild(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        *slot = TrieSlot::new(trie_start::rebuild(&self.store, self.options.memory_bytes_max)?);
        Ok(())
    }

    /// Writes what is applied to disk, then rebuilds the trie from it.
    pub(super) fn persist_and_rebuild(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        while self.store.backlog().blocks > 0 {
            self.store.persist()?;
        }
        self.rebuild(slot)
    }

    /// Leaves a checkpoint of the head's trie, if the options ask for it. All blocks must be on disk.
    pub(crate) fn leave_checkpoint(&self) -> Result<(), NodeError> {
        if !self.options.checkpoint {
            return Ok(());
        }
        let mut slot = self.lock();
        self.take_back(&mut slot)?;
        trie_start::leave_checkpoint(&self.store, slot.trie()?)
    }

    /// Shrinks the trie to its memory limit, unless it is on loan. `diff` is of a block that neither the store nor `ahead` has.
    fn bound_memory(&self, slot: &mut TrieSlot, diff: Option<&StateDiff>) {
        let TrieSlot { content: SlotContent::Trie(trie), ahead, .. } = slot else { return };
        if !trie.may_exceed_limit() {
            return;
        }
        let mut unpersisted = self.store.unpersisted_accounts();
        let diffs = ahead.iter().map(|ahead| &*ahead.changes.diff).chain(diff);
        let accounts = diffs.flat_map(|diff| &diff.accounts);
        unpersisted.extend(accounts.map(|account| keccak256(account.address)));
        let bytes = trie.shrink(&unpersisted);
        metrics::gauge!("blockraft_trie_memory_bytes").set(bytes as f64);
        if self.options.memory_bytes_max.is_some_and(|limit| bytes > limit) {
            tracing::warn!(bytes, "the state trie is above its memory limit: nothing more can go");
        }
    }

    /// Takes uncommitted changes out of the trie and brings all subtries to the head.
    pub(super) fn take_back(&self, slot: &mut TrieSlot) -> Result<(), NodeError> {
        self.take_back_to(slot, 0)?;
        self.catch_up(slot, self.store.head().number)
    }

    /// Takes uncommitted changes out of the trie except for the first `kept` blocks; all of them if the trie must be rebuilt.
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
        let state = LayeredState { base: self.store.view_with(head, None)?, layers };
        for BlockChanges { diff, partitions, .. } in gone.iter().map(|ahead| &ahead.changes) {
            if removes_unnamed_storage(&state, diff)? {
                return self.persist_and_rebuild(slot);
            }
            slot.trie()?.push_to(&values_at(&state, diff)?, partitions)?;
        }
        Ok(())
    }

    /// Takes out a block that will not be part of the chain, and the blocks on top of it.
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
