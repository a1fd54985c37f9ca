//! One thread's view of a block's state, for serial execution or for a worker: a cache over the
//! parent state, plus the thread's writes.

use super::diff_sorting::sort_account_diffs;
use crate::{
    evm::{
        code_cache::{CodeCache, load_bytecode},
        database::{DatabaseError, ParentBlock, from_account_info},
        in_block_state::PendingBlockState,
        keccak_precomputation::PREFETCH_GROUP_LEN,
    },
    rwset::{BalanceDelta, TxWriteSet},
};
use alloy_primitives::{
    Address, B256, Bytes, U256,
    map::{AddressIndexMap, B256Map, Entry, IndexEntry, U256IndexMap},
};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, StateReader,
};
use revm::state::{Account as EvmAccount, AccountInfo, Bytecode, EvmStorage};
use std::{cell::RefCell, collections::BTreeMap};

/// A cache over the parent state, with one thread's writes.
pub(crate) struct CachedBlockState<'a> {
    reader: &'a dyn StateReader,
    parent: ParentBlock,
    code_cache: Option<CodeCache>,
    /// The cached accounts. Accounts and slots use index maps, because a hash table with such large
    /// entries soon exceeds the CPU cache.
    accounts: AddressIndexMap<CachedAccount>,
    /// Bytecode that was read or written, by code hash.
    codes: B256Map<Bytecode>,
}

/// Growth factor of an account's slot map. It is large because every transaction may use the same
/// token.
const SLOT_MAP_GROWTH_FACTOR: usize = 8;

#[derive(Debug)]
pub(crate) struct CachedAccount {
    /// The account in the parent state.
    pub(crate) original: Option<Account>,
    pub(crate) present: Option<Account>,
    /// Whether this block has cleared the storage that the account had in the parent state.
    is_storage_wiped: bool,
    /// Whether the parent state has storage of the account, if that was read.
    parent_has_storage: Option<bool>,
    slots: U256IndexMap<CachedStorageSlot>,
}

#[derive(Clone, Copy, Debug)]
struct CachedStorageSlot {
    /// The value in the parent state, or zero if the storage was cleared.
    original: U256,
    present: U256,
}

impl<'a> CachedBlockState<'a> {
    /// Creates an empty cache. `account_count` is an estimate of how many accounts the thread will
    /// read.
    pub(crate) fn new(
        reader: &'a dyn StateReader,
        parent: ParentBlock,
        code_cache: Option<CodeCache>,
        account_count: usize,
    ) -> Self {
        let accounts = AddressIndexMap::with_capacity_and_hasher(account_count, Default::default());
        Self { reader, parent, code_cache, accounts, codes: B256Map::default() }
    }

    /// Returns the cached account, loading it from the parent state on a cache miss.
    pub(crate) fn load_account(
        &mut self,
        address: Address,
    ) -> Result<&mut CachedAccount, DatabaseError> {
        load_into_cache(self.reader, &mut self.accounts, address)
    }

    fn loaded_account(&mut self, address: &Address) -> &mut CachedAccount {
        // revm reads an account through this state before it touches it.
        self.accounts.get_mut(address).expect("an account is read before it is written")
    }

    /// Returns the value of a slot, and whether it is still that of the parent state.
    pub(crate) fn slot(
        &mut self,
        address: Address,
        slot: U256,
    ) -> Result<(U256, bool), DatabaseError> {
        let account = load_into_cache(self.reader, &mut self.accounts, address)?;
        let is_empty = account.uncached_slots_are_zero();
        match account.slots.entry(slot) {
            IndexEntry::Occupied(entry) => {
                let CachedStorageSlot { original, present } = *entry.get();
                Ok((present, present == original && !account.is_storage_wiped))
            }
            IndexEntry::Vacant(_) if is_empty => Ok((U256::ZERO, !account.is_storage_wiped)),
            IndexEntry::Vacant(entry) => {
                let value = self.reader.storage(address, slot)?;
                entry.insert(CachedStorageSlot { original: value, present: value });
                Ok((value, true))
            }
        }
    }

    /// Returns whether an account without nonce and code has storage (EIP-7610).
    pub(crate) fn has_storage(&mut self, address: Address) -> Result<bool, DatabaseError> {
        let account = load_into_cache(self.reader, &mut self.accounts, address)?;
        if account.slots.values().any(|slot| !slot.present.is_zero()) {
            return Ok(true);
        }
        if account.uncached_slots_are_zero() {
            return Ok(false);
        }
        if let Some(has_storage) = account.parent_has_storage {
            return Ok(has_storage);
        }
        let has_storage = self.reader.has_storage(address)?;
        account.parent_has_storage = Some(has_storage);
        Ok(has_storage)
    }

    pub(crate) fn code(&mut self, code_hash: B256) -> Result<Bytecode, DatabaseError> {
        match self.codes.entry(code_hash) {
            Entry::Occupied(entry) => Ok(entry.get().clone()),
            Entry::Vacant(entry) => {
                let code = load_bytecode(self.code_cache.as_ref(), self.reader, code_hash)?;
                Ok(entry.insert(code).clone())
            }
        }
    }

    pub(crate) fn block_hash(&self, number: u64) -> Result<B256, DatabaseError> {
        self.parent.block_hash(self.reader, number)
    }

    /// Prefetches the accounts and slots that transactions will probably read. A read that fails is
    /// skipped: the transaction that needs the value repeats it and reports the error.
    ///
    /// Each loop does one step for all locations, so that the processor waits for several memory
    /// accesses at once.
    pub(crate) fn prefetch(
        &mut self,
        accounts: impl Iterator<Item = Address>,
        slots: impl Iterator<Item = (Address, U256)>,
    ) {
        let Self { reader, accounts: cached, .. } = self;
        let mut missing = Vec::with_capacity(2 * PREFETCH_GROUP_LEN);
        for address in accounts {
            // Adjacent transactions often call the same contract.
            if !missing.contains(&address) && !cached.contains_key(&address) {
                missing.push(address);
            }
        }
        let read: Vec<_> = missing.iter().map(|address| reader.account(*address)).collect();
        for (address, account) in missing.into_iter().zip(read) {
            if let Ok(account) = account {
                cached.entry(address).or_insert_with(|| CachedAccount::new(account));
            }
        }
        let mut missing = Vec::with_capacity(2 * PREFETCH_GROUP_LEN);
        missing.extend(slots.filter(|(address, slot)| {
            let account = cached.get(address);
            account.is_some_and(|cached_account| {
                !cached_account.uncached_slots_are_zero()
                    && !cached_account.slots.contains_key(slot)
            })
        }));
        let read: Vec<_> =
            missing.iter().map(|(address, slot)| reader.storage(*address, *slot)).collect();
        for ((address, slot), value) in missing.into_iter().zip(read) {
            if let Ok(value) = value
                && let Some(account) = cached.get_mut(&address)
            {
                account.reserve_slots(1);
                account
                    .slots
                    .entry(slot)
                    .or_insert(CachedStorageSlot { original: value, present: value });
            }
        }
    }

    /// Applies the writes of a transaction.
    pub(crate) fn write(&mut self, writes: &TxWriteSet) {
        self.codes.extend(writes.codes.iter().cloned());
        for write in &writes.accounts {
            self.loaded_account(&write.address).write(write);
        }
        for BalanceDelta { address, wei } in &writes.balance_deltas {
            let account = self.loaded_account(address).present.get_or_insert_default();
            account.balance = account.balance.wrapping_add(*wei);
        }
    }

    /// Applies writes of transactions that this thread has not run, after loading the accounts and
    /// slots that they write.
    pub(crate) fn load_and_write(&mut self, writes: &TxWriteSet) -> Result<(), DatabaseError> {
        for AccountDiff { address, storage, .. } in &writes.accounts {
            self.load_account(*address)?;
            storage.iter().try_for_each(|change| self.slot(*address, change.slot).map(|_| ()))?;
        }
        self.write(writes);
        Ok(())
    }

    /// Applies one account of revm's post-transaction state. revm marks accounts so that one rule
    /// holds in every hardfork: a touched empty account is deleted (EIP-161), unless it was just
    /// created.
    pub(crate) fn write_evm_account(&mut self, address: Address, account: EvmAccount) {
        if !account.is_touched() {
            return;
        }
        let cached = self.loaded_account(&address);
        let is_created = account.is_created();
        if account.is_selfdestructed() || (account.is_empty() && !is_created) {
            cached.present = None;
            cached.wipe_storage();
            return;
        }
        if is_created {
            cached.wipe_storage();
        }
        cached.write_slots(account.storage);
        let present = from_account_info(&account.info);
        let has_new_code = cached
            .present
            .replace(present)
            .is_none_or(|previous| previous.code_hash != present.code_hash);
        let AccountInfo { code, .. } = account.info;
        if let Some(code) = code.filter(|_| has_new_code) {
            self.codes.entry(present.code_hash).or_insert(code);
        }
    }

    /// Returns the state diff, which has only the values that differ from the parent state.
    pub(crate) fn into_diff(self) -> StateDiff {
        let mut accounts = Vec::with_capacity(self.accounts.len());
        let mut codes: BTreeMap<B256, Bytes> = BTreeMap::new();
        for (address, account) in self.accounts {
            if let Some(code_hash) = account.new_code_hash() {
                let code = self.codes.get(&code_hash).expect("new code is written through here");
                codes.insert(code_hash, code.original_bytes());
            }
            accounts.extend(account.into_diff(address));
        }
        sort_account_diffs(&mut accounts);
        StateDiff { accounts, codes: codes.into_values().collect() }
    }

    /// Returns the current values of everything that was read or written. Applied on top of an
    /// earlier result, it also restores values that changed back.
    pub(crate) fn touched_values(&self) -> StateDiff {
        let mut accounts: Vec<AccountDiff> = self
            .accounts
            .iter()
            .map(|(address, account)| account.touched_values(*address))
            .collect();
        accounts.sort_unstable_by_key(|account| account.address);
        StateDiff { accounts, codes: Vec::new() }
    }
}

fn load_into_cache<'a>(
    reader: &dyn StateReader,
    accounts: &'a mut AddressIndexMap<CachedAccount>,
    address: Address,
) -> Result<&'a mut CachedAccount, DatabaseError> {
    match accounts.entry(address) {
        IndexEntry::Occupied(entry) => Ok(entry.into_mut()),
        IndexEntry::Vacant(entry) => Ok(entry.insert(CachedAccount::new(reader.account(address)?))),
    }
}

/// A worker's state is in a `RefCell`, because its EVM and its prefetching share it.
impl PendingBlockState for RefCell<CachedBlockState<'_>> {
    fn account(&self, address: Address) -> Result<(Option<Account>, bool), DatabaseError> {
        let mut state = self.borrow_mut();
        let CachedAccount { original, present, .. } = state.load_account(address)?;
        Ok((*present, present == original))
    }

    fn slot(&self, address: Address, slot: U256) -> Result<(U256, bool), DatabaseError> {
        self.borrow_mut().slot(address, slot)
    }

    fn has_storage(&self, address: Address) -> Result<bool, DatabaseError> {
        self.borrow_mut().has_storage(address)
    }

    fn code(&self, code_hash: B256) -> Result<Bytecode, DatabaseError> {
        self.borrow_mut().code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, DatabaseError> {
        self.borrow().block_hash(number)
    }

    fn write(&self, writes: &TxWriteSet) {
        self.borrow_mut().write(writes);
    }
}

impl CachedAccount {
    fn new(original: Option<Account>) -> Self {
        let slots = U256IndexMap::default();
        Self {
            original,
            present: original,
            is_storage_wiped: false,
            parent_has_storage: None,
            slots,
        }
    }

    /// Returns whether all of the account's uncached storage slots are known to be zero.
    fn uncached_slots_are_zero(&self) -> bool {
        self.is_storage_wiped || self.original.is_none()
    }

    fn wipe_storage(&mut self) {
        self.is_storage_wiped |= self.original.is_some();
        self.slots.clear();
    }

    /// Reserves capacity for `count` more storage slots.
    fn reserve_slots(&mut self, count: usize) {
        if self.slots.capacity() - self.slots.len() < count {
            self.slots.reserve(count.max((SLOT_MAP_GROWTH_FACTOR - 1) * self.slots.len()));
        }
    }

    fn write(&mut self, write: &AccountDiff) {
        match write.change {
            AccountChange::Unchanged => {}
            AccountChange::Deleted => self.present = None,
            AccountChange::Set(account) => self.present = Some(account),
        }
        if write.storage_wiped {
            self.wipe_storage();
        }
        self.reserve_slots(write.storage.len());
        for SlotChange { slot, value } in &write.storage {
            self.write_slot(*slot, U256::ZERO, *value);
        }
    }

    /// Writes a slot. `original` is used only if the slot is not cached yet.
    fn write_slot(&mut self, slot: U256, original: U256, present: U256) {
        let cached = CachedStorageSlot { original, present };
        self.slots.entry(slot).and_modify(|slot| slot.present = present).or_insert(cached);
    }

    fn write_slots(&mut self, storage: EvmStorage) {
        let starts_empty = self.uncached_slots_are_zero();
        for (slot, value) in storage {
            if value.is_changed() {
                let original = if starts_empty { U256::ZERO } else { value.original_value };
                self.write_slot(slot, original, value.present_value);
            }
        }
    }

    fn new_code_hash(&self) -> Option<B256> {
        let present = self.present.filter(Account::has_code)?;
        let is_known =
            self.original.is_some_and(|original| original.code_hash == present.code_hash);
        (!is_known).then_some(present.code_hash)
    }

    fn touched_values(&self, address: Address) -> AccountDiff {
        let change = self.present.map_or(AccountChange::Deleted, AccountChange::Set);
        let mut storage = Vec::new();
        if self.present.is_some() {
            let slots = self.slots.iter();
            storage.extend(
                slots.map(|(slot, value)| SlotChange { slot: *slot, value: value.present }),
            );
            storage.sort_unstable_by_key(|change| change.slot);
        }
        // If the parent has no storage, the cache has every slot that there is.
        AccountDiff { address, change, storage_wiped: self.uncached_slots_are_zero(), storage }
    }

    fn into_diff(self, address: Address) -> Option<AccountDiff> {
        let Some(present) = self.present else {
            let deleted = AccountDiff {
                address,
                change: AccountChange::Deleted,
                storage_wiped: true,
                storage: Vec::new(),
            };
            return self.original.map(|_| deleted);
        };
        let is_unchanged = self.original == Some(present);
        let changed = self.slots.into_iter().filter(|(_, value)| value.present != value.original);
        let storage: Vec<SlotChange> =
            changed.map(|(slot, value)| SlotChange { slot, value: value.present }).collect();
        if is_unchanged && !self.is_storage_wiped && storage.is_empty() {
            return None;
        }
        let change =
            if is_unchanged { AccountChange::Unchanged } else { AccountChange::Set(present) };
        Some(AccountDiff { address, change, storage_wiped: self.is_storage_wiped, storage })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::Header;
    use blockraft_primitives::MemoryState;

    const ALICE: Address = Address::repeat_byte(1);
    const TOKEN: Address = Address::repeat_byte(2);
    const ABSENT: Address = Address::repeat_byte(3);

    #[test]
    fn prefetched_values_match_direct_reads() {
        let [one, two, three] = [1, 2, 3].map(U256::from);
        let mut parent = MemoryState::default();
        parent.accounts.insert(ALICE, Account { balance: one, ..Account::default() });
        parent.accounts.insert(TOKEN, Account { nonce: 1, ..Account::default() });
        parent.storage.entry(TOKEN).or_default().extend([(one, one), (two, two)]);
        let mut state = CachedBlockState::new(
            &parent,
            ParentBlock::from_child_header(&Header::default()),
            None,
            0,
        );
        let storage = vec![SlotChange { slot: one, value: three }];
        let change = AccountChange::Unchanged;
        let storage_wiped = false;
        let accounts = vec![AccountDiff { address: TOKEN, change, storage_wiped, storage }];
        state.load_and_write(&TxWriteSet { accounts, ..TxWriteSet::default() }).unwrap();

        // A slot that the block has written, one that it has not, an empty one, and one without an
        // account.
        let slots = [(TOKEN, one), (TOKEN, two), (TOKEN, three), (ABSENT, one)];
        state.prefetch([ALICE, TOKEN, ABSENT].into_iter(), slots.into_iter());
        let cached = state.accounts.len();
        let read = slots.map(|(address, slot)| state.slot(address, slot).unwrap());
        let zero = U256::ZERO;
        assert_eq!(read, [(three, false), (two, true), (zero, true), (zero, true)]);
        let accounts =
            [ALICE, TOKEN, ABSENT].map(|address| state.load_account(address).unwrap().present);
        assert_eq!(
            accounts,
            [ALICE, TOKEN, ABSENT].map(|address| parent.accounts.get(&address).copied())
        );
        assert_eq!((cached, state.accounts.len()), (3, 3));
    }
}
