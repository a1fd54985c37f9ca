//! The block's changes so far, stored in the list that becomes its state diff.

mod undo_log;

use super::list_hash_index::{HashIndexProbe, ListPositionHashTable};
use crate::rwset::{FIBONACCI_HASH_MULTIPLIER, packed::PackedAccountRecord};
use alloy_primitives::{
    Address, U256,
    map::{B256Map, FbBuildHasher},
};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};
use revm::state::Bytecode;
use std::hash::BuildHasher;
use undo_log::TxUndoLog;

/// Maximum number of an account's slots that are searched linearly. An account with more is indexed
/// on its first search, so slots that only one transaction writes are never indexed.
const UNINDEXED_SLOTS_MAX: usize = 8;

/// Factor by which a full list of slots grows: every transaction may write the same account.
const SLOT_LIST_GROWTH_FACTOR: usize = 4;

/// The accounts and slots that the block has changed so far.
#[derive(Debug)]
pub(super) struct BlockStateChanges {
    /// The changed accounts. Accounts and their slots are in order of first write.
    pub(super) accounts: Vec<AccountDiff>,
    /// Metadata for each entry of `accounts`.
    pub(super) metadata: Vec<ChangedAccountMetadata>,
    /// Slots that were written more than once and may have their old value again: the position of
    /// the account and that of the slot in its list. May name a slot twice.
    pub(super) rewritten_slots: Vec<(u32, u32)>,
    /// Bytecode that the block's transactions deployed, by code hash.
    pub(super) codes: B256Map<Bytecode>,
    /// Accumulated tips, in wei, that are not yet added to the fee recipient's balance.
    pub(super) pending_tips: U256,
    undo_log: TxUndoLog,
    account_positions: ListPositionHashTable,
    slot_positions: ListPositionHashTable,
    address_hasher: FbBuildHasher<20>,
    slot_hasher: FbBuildHasher<32>,
}

/// Bookkeeping for an account that the block has changed, used for slot lookups and for computing
/// the net diff.
#[derive(Debug, Default)]
pub(super) struct ChangedAccountMetadata {
    /// Whether the account must be compared with the parent state to compute the net change.
    pub(super) needs_parent_comparison: bool,
    /// Number of the account's written slots that are in the hash index.
    indexed_slot_count: u32,
}

impl BlockStateChanges {
    /// Creates an empty list with room for about `account_count` accounts.
    pub(super) fn with_capacity(account_count: usize) -> Self {
        Self {
            accounts: Vec::with_capacity(account_count),
            metadata: Vec::with_capacity(account_count),
            rewritten_slots: Vec::new(),
            codes: B256Map::default(),
            pending_tips: U256::ZERO,
            undo_log: TxUndoLog::default(),
            account_positions: ListPositionHashTable::with_capacity(account_count),
            slot_positions: ListPositionHashTable::with_capacity(0),
            address_hasher: FbBuildHasher::default(),
            slot_hasher: FbBuildHasher::default(),
        }
    }

    /// Searches for an account among those that the block has changed.
    #[inline]
    pub(super) fn find_account(&self, address: &Address) -> HashIndexProbe {
        let hash = self.address_hasher.hash_one(address);
        self.account_positions.find(hash, |position| self.accounts[position].address == *address)
    }

    /// Returns whether the account itself was written, not only its slots.
    #[inline]
    pub(super) fn is_written(&self, position: usize) -> bool {
        self.accounts[position].change != AccountChange::Unchanged
    }

    /// Returns the account's current value, if the block has written it.
    #[inline]
    pub(super) fn account(&self, position: usize) -> Option<Option<Account>> {
        match self.accounts[position].change {
            AccountChange::Unchanged => None,
            AccountChange::Deleted => Some(None),
            AccountChange::Set(account) => Some(Some(account)),
        }
    }

    /// Returns a slot's current value, if the block has written or cleared it. `probe` is the
    /// result of [`Self::find_slot`].
    #[inline]
    pub(super) fn slot(&self, position: usize, probe: HashIndexProbe) -> Option<U256> {
        let account = &self.accounts[position];
        match probe.position() {
            Some(slot_position) => Some(account.storage[slot_position].value),
            None => account.storage_wiped.then_some(U256::ZERO),
        }
    }

    /// Returns whether the block has cleared the account's storage.
    pub(super) fn is_storage_wiped(&self, address: &Address) -> bool {
        let position = self.find_account(address).position();
        position.is_some_and(|position| self.accounts[position].storage_wiped)
    }

    /// Applies a transaction's write to an account. Its slots are applied separately.
    #[inline]
    pub(super) fn apply(&mut self, position: usize, touched: &PackedAccountRecord<'_>) {
        if touched.is_written() {
            self.write_account(position, touched.change(), touched.is_storage_wiped());
        }
        if let Some(wei) = touched.balance_delta() {
            self.credit(position, touched.parent_account(), wei);
        }
        if touched.written_slot_count() > 0 {
            let storage = &mut self.accounts[position].storage;
            if storage.capacity() == 0 {
                storage.reserve_exact(touched.written_slot_count());
            }
        }
    }

    /// Adds `wei` to an account's balance. `parent` is the account of the parent state, which is
    /// used only if the account was not written before.
    #[inline]
    pub(super) fn credit(&mut self, position: usize, parent: Option<Account>, wei: U256) {
        let change = &mut self.accounts[position].change;
        // A second write may restore the old value.
        self.metadata[position].needs_parent_comparison |= *change != AccountChange::Unchanged;
        if let AccountChange::Set(account) = change {
            account.balance = account.balance.wrapping_add(wei);
            return;
        }
        let parent = parent.filter(|_| *change == AccountChange::Unchanged);
        let Account { nonce, balance, code_hash } = parent.unwrap_or_default();
        let balance = balance.wrapping_add(wei);
        *change = AccountChange::Set(Account { nonce, balance, code_hash });
    }

    /// Copies the parent state's account into the list, so that it can be credited.
    pub(super) fn load_parent_account(&mut self, position: usize, account: Option<Account>) {
        self.write_account(
            position,
            account.map_or(AccountChange::Deleted, AccountChange::Set),
            false,
        );
        self.metadata[position].needs_parent_comparison = true;
    }

    /// Records an account's new value among the block's changes. Its slots are written separately.
    #[inline]
    pub(super) fn write_account(
        &mut self,
        position: usize,
        change: AccountChange,
        storage_wiped: bool,
    ) {
        if storage_wiped {
            self.wipe_storage(position);
        }
        let account = &mut self.accounts[position];
        let metadata = &mut self.metadata[position];
        let is_written = account.change != AccountChange::Unchanged;
        match change {
            AccountChange::Unchanged => {}
            AccountChange::Deleted => {
                metadata.needs_parent_comparison |= is_written;
                account.change = AccountChange::Deleted;
            }
            // The code may be new.
            AccountChange::Set(present) => {
                metadata.needs_parent_comparison |= is_written || present.has_code();
                account.change = AccountChange::Set(present);
            }
        }
    }

    #[cold]
    fn wipe_storage(&mut self, position: usize) {
        let account = &mut self.accounts[position];
        let metadata = &mut self.metadata[position];
        // The parent state may never have had the account.
        metadata.needs_parent_comparison = true;
        metadata.indexed_slot_count = 0;
        let storage = std::mem::take(&mut account.storage);
        self.undo_log.record_storage(position, storage, account.storage_wiped);
        account.storage_wiped = true;
    }

    /// Records a storage slot's new value among the block's changes. `probe` is the result of
    /// [`Self::find_slot`].
    #[inline]
    pub(super) fn write_slot(
        &mut self,
        position: usize,
        probe: HashIndexProbe,
        change: SlotChange,
    ) {
        if let Some(slot_position) = probe.position() {
            let value = &mut self.accounts[position].storage[slot_position].value;
            self.undo_log.record_slot(position, slot_position, *value);
            *value = change.value;
            self.rewritten_slots.push((position as u32, slot_position as u32));
            return;
        }
        let storage = &mut self.accounts[position].storage;
        let slot_position = storage.len();
        if slot_position == storage.capacity() {
            grow_slot_list(storage);
        }
        storage.push(change);
        // Above this length, `probe` comes from the index.
        if slot_position > UNINDEXED_SLOTS_MAX {
            self.slot_positions.insert_probed(probe, slot_position);
            self.metadata[position].indexed_slot_count = slot_position as u32 + 1;
        }
    }

    /// Returns an account's position in the list of changes, adding it if necessary.
    pub(super) fn find_or_add_account(&mut self, address: &Address) -> usize {
        let probe = self.find_account(address);
        probe.position().unwrap_or_else(|| self.add_account(address, probe))
    }

    /// Adds an account that [`Self::find_account`] did not find.
    #[inline]
    pub(super) fn add_account(&mut self, address: &Address, probe: HashIndexProbe) -> usize {
        let position = self.accounts.len();
        self.account_positions.insert_probed(probe, position);
        self.accounts.push(AccountDiff {
            address: *address,
            change: AccountChange::Unchanged,
            storage_wiped: false,
            storage: Vec::new(),
        });
        self.metadata.push(ChangedAccountMetadata::default());
        position
    }

    /// Searches for a slot among the written slots of the account at `position`.
    #[inline]
    pub(super) fn find_slot(&mut self, position: usize, slot: &U256) -> HashIndexProbe {
        let storage = &self.accounts[position].storage;
        let len = storage.len();
        if len <= UNINDEXED_SLOTS_MAX {
            let slot_position = storage.iter().position(|change| change.slot == *slot);
            return slot_position.map(HashIndexProbe::found_at).unwrap_or_default();
        }
        if (self.metadata[position].indexed_slot_count as usize) < len {
            self.index_slots(position, len);
        }
        // The index may hold positions from before the storage was cleared, and hashes of other
        // accounts: compare the slot key itself.
        let storage = &self.accounts[position].storage;
        let is_match = |slot_position: usize| {
            storage.get(slot_position).is_some_and(|change| change.slot == *slot)
        };
        self.slot_positions.find(self.slot_hash(position, slot), is_match)
    }

    #[cold]
    fn index_slots(&mut self, position: usize, len: usize) {
        if self.slot_positions.is_empty() {
            // If one contract has many slots, most transactions call it.
            self.slot_positions = ListPositionHashTable::with_capacity(self.accounts.capacity());
        }
        for slot_position in self.metadata[position].indexed_slot_count as usize..len {
            let hash =
                self.slot_hash(position, &self.accounts[position].storage[slot_position].slot);
            self.slot_positions.insert_by_hash(hash, slot_position);
        }
        self.metadata[position].indexed_slot_count = len as u32;
    }

    /// Hashes a slot together with its account's position, because contracts use the same slot
    /// numbers.
    #[inline]
    fn slot_hash(&self, position: usize, slot: &U256) -> u64 {
        self.slot_hasher.hash_one(slot) ^ (position as u64).wrapping_mul(FIBONACCI_HASH_MULTIPLIER)
    }
}

#[cold]
fn grow_slot_list(storage: &mut Vec<SlotChange>) {
    storage.reserve_exact((storage.len() * (SLOT_LIST_GROWTH_FACTOR - 1)).max(1));
}
