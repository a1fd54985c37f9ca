//! The block's changes so far, stored in the list that becomes its state diff.

mod undo;

use super::index::{Index, Probe};
use crate::rwset::{SPREAD, packed::TouchedAccount};
use alloy_primitives::{
    Address, U256,
    map::{B256Map, FbBuildHasher},
};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};
use revm::state::Bytecode;
use std::hash::BuildHasher;
use undo::Undo;

/// Maximum number of an account's slots that are searched linearly. An account with more is indexed
/// on its first search, so slots that only one transaction writes are never indexed.
const SLOTS_UNINDEXED: usize = 8;

/// Factor by which a full list of slots grows: every transaction may write the same account.
const GROWTH: usize = 4;

/// The accounts and slots that the block has changed so far.
#[derive(Debug)]
pub(super) struct Changes {
    /// The changed accounts. Accounts and their slots are in order of first write.
    pub(super) accounts: Vec<AccountDiff>,
    /// Metadata for each entry of `accounts`.
    pub(super) notes: Vec<Note>,
    /// Slots that were written more than once and may have their old value again: the position of
    /// the account and that of the slot in its list. May name a slot twice.
    pub(super) rewritten_slots: Vec<(u32, u32)>,
    /// Bytecode that the block's transactions deployed, by code hash.
    pub(super) codes: B256Map<Bytecode>,
    /// Accumulated tips, in wei, that are not yet added to the fee recipient's balance.
    pub(super) tips: U256,
    undo: Undo,
    positions: Index,
    slot_positions: Index,
    address_hasher: FbBuildHasher<20>,
    slot_hasher: FbBuildHasher<32>,
}

/// Metadata about a changed account.
#[derive(Debug, Default)]
pub(super) struct Note {
    /// Whether the account must be compared with the parent state to compute the net change.
    pub(super) needs_parent: bool,
    /// Number of the account's written slots that are in the hash index.
    indexed: u32,
}

impl Changes {
    /// Creates an empty list with room for about `account_count` accounts.
    pub(super) fn with_capacity(account_count: usize) -> Self {
        Self {
            accounts: Vec::with_capacity(account_count),
            notes: Vec::with_capacity(account_count),
            rewritten_slots: Vec::new(),
            codes: B256Map::default(),
            tips: U256::ZERO,
            undo: Undo::default(),
            positions: Index::with_capacity(account_count),
            slot_positions: Index::with_capacity(0),
            address_hasher: FbBuildHasher::default(),
            slot_hasher: FbBuildHasher::default(),
        }
    }

    /// Searches for an account in the list of changes.
    #[inline]
    pub(super) fn find(&self, address: &Address) -> Probe {
        let hash = self.address_hasher.hash_one(address);
        self.positions.find(hash, |position| self.accounts[position].address == *address)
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
    pub(super) fn slot(&self, position: usize, probe: Probe) -> Option<U256> {
        let account = &self.accounts[position];
        match probe.position() {
            Some(slot_position) => Some(account.storage[slot_position].value),
            None => account.storage_wiped.then_some(U256::ZERO),
        }
    }

    /// Returns whether the block has cleared the account's storage.
    pub(super) fn is_wiped(&self, address: &Address) -> bool {
        let position = self.find(address).position();
        position.is_some_and(|position| self.accounts[position].storage_wiped)
    }

    /// Applies a transaction's write to an account. Its slots are applied separately.
    #[inline]
    pub(super) fn apply(&mut self, position: usize, touched: &TouchedAccount<'_>) {
        if touched.is_written() {
            self.write(position, touched.change(), touched.is_wiped());
        }
        if let Some(wei) = touched.delta() {
            self.credit(position, touched.parent_account(), wei);
        }
        if touched.slot_count() > 0 {
            let storage = &mut self.accounts[position].storage;
            if storage.capacity() == 0 {
                storage.reserve_exact(touched.slot_count());
            }
        }
    }

    /// Adds `wei` to an account's balance. `parent` is the account of the parent state, which is
    /// used only if the account was not written before.
    #[inline]
    pub(super) fn credit(&mut self, position: usize, parent: Option<Account>, wei: U256) {
        let change = &mut self.accounts[position].change;
        // A second write may restore the old value.
        self.notes[position].needs_parent |= *change != AccountChange::Unchanged;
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
    pub(super) fn load(&mut self, position: usize, account: Option<Account>) {
        self.write(position, account.map_or(AccountChange::Deleted, AccountChange::Set), false);
        self.notes[position].needs_parent = true;
    }

    /// Writes an account. Its slots are written separately.
    #[inline]
    pub(super) fn write(&mut self, position: usize, change: AccountChange, storage_wiped: bool) {
        if storage_wiped {
            self.wipe(position);
        }
        let account = &mut self.accounts[position];
        let metadata = &mut self.notes[position];
        let is_written = account.change != AccountChange::Unchanged;
        match change {
            AccountChange::Unchanged => {}
            AccountChange::Deleted => {
                metadata.needs_parent |= is_written;
                account.change = AccountChange::Deleted;
            }
            // The code may be new.
            AccountChange::Set(present) => {
                metadata.needs_parent |= is_written || present.has_code();
                account.change = AccountChange::Set(present);
            }
        }
    }

    #[cold]
    fn wipe(&mut self, position: usize) {
        let account = &mut self.accounts[position];
        let metadata = &mut self.notes[position];
        // The parent state may never have had the account.
        metadata.needs_parent = true;
        metadata.indexed = 0;
        let storage = std::mem::take(&mut account.storage);
        self.undo.storage(position, storage, account.storage_wiped);
        account.storage_wiped = true;
    }

    /// Writes a slot. `probe` is the result of [`Self::find_slot`].
    #[inline]
    pub(super) fn write_slot(&mut self, position: usize, probe: Probe, change: SlotChange) {
        if let Some(slot_position) = probe.position() {
            let value = &mut self.accounts[position].storage[slot_position].value;
            self.undo.slot(position, slot_position, *value);
            *value = change.value;
            self.rewritten_slots.push((position as u32, slot_position as u32));
            return;
        }
        let storage = &mut self.accounts[position].storage;
        let slot_position = storage.len();
        if slot_position == storage.capacity() {
            grow(storage);
        }
        storage.push(change);
        // Above this length, `probe` comes from the index.
        if slot_position > SLOTS_UNINDEXED {
            self.slot_positions.insert(probe, slot_position);
            self.notes[position].indexed = slot_position as u32 + 1;
        }
    }

    /// Returns an account's position in the list of changes, adding it if necessary.
    pub(super) fn position(&mut self, address: &Address) -> usize {
        let probe = self.find(address);
        probe.position().unwrap_or_else(|| self.add(address, probe))
    }

    /// Adds an account that [`Self::find`] did not find.
    #[inline]
    pub(super) fn add(&mut self, address: &Address, probe: Probe) -> usize {
        let position = self.accounts.len();
        self.positions.insert(probe, position);
        self.accounts.push(AccountDiff {
            address: *address,
            change: AccountChange::Unchanged,
            storage_wiped: false,
            storage: Vec::new(),
        });
        self.notes.push(Note::default());
        position
    }

    /// Searches for a slot among the written slots of the account at `position`.
    #[inline]
    pub(super) fn find_slot(&mut self, position: usize, slot: &U256) -> Probe {
        let storage = &self.accounts[position].storage;
        let len = storage.len();
        if len <= SLOTS_UNINDEXED {
            let slot_position = storage.iter().position(|change| change.slot == *slot);
            return slot_position.map(Probe::at).unwrap_or_default();
        }
        if (self.notes[position].indexed as usize) < len {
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
            self.slot_positions = Index::with_capacity(self.accounts.capacity());
        }
        for slot_position in self.notes[position].indexed as usize..len {
            let hash =
                self.slot_hash(position, &self.accounts[position].storage[slot_position].slot);
            self.slot_positions.add(hash, slot_position);
        }
        self.notes[position].indexed = len as u32;
    }

    /// Hashes a slot together with its account's position, because contracts use the same slot
    /// numbers.
    #[inline]
    fn slot_hash(&self, position: usize, slot: &U256) -> u64 {
        self.slot_hasher.hash_one(slot) ^ (position as u64).wrapping_mul(SPREAD)
    }
}

#[cold]
fn grow(storage: &mut Vec<SlotChange>) {
    storage.reserve_exact((storage.len() * (GROWTH - 1)).max(1));
}
