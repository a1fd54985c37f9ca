//! The state before each step of a block, derived from its access list.

use crate::{
    evm::{
        codes::{CodeCache, code_of},
        collision::is_open,
        database::{DatabaseError, account_of},
    },
    rwset::bytecode,
};
use alloy_eips::eip7928::{AccountChanges, BlockAccessList};
use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256,
    map::{AddressMap, B256Map, U256Map},
};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, StateError, StateReader,
};
use rayon::prelude::*;
use revm::state::{Account as EvmAccount, Bytecode};
use std::{
    collections::BTreeMap,
    fmt,
    sync::atomic::{AtomicBool, Ordering},
};

/// The values of the parent state that the list names, and their changes by step.
pub(super) struct ListedState<'a> {
    reader: &'a dyn StateReader,
    /// The accounts, in access list order.
    accounts: Vec<ListedAccount>,
    /// Positions in `accounts`.
    positions: AddressMap<u32>,
    /// Codes that the block deploys, by their hash.
    codes: B256Map<(Bytes, Bytecode)>,
    code_cache: Option<CodeCache>,
    change_count: usize,
}

/// A value before the block, and its listed value after each step that changes it.
#[derive(Debug)]
struct Values<T> {
    before: T,
    changes: Vec<(u64, T)>,
}

#[derive(Debug)]
struct ListedAccount {
    before: Option<Account>,
    balance: Values<U256>,
    nonce: Values<u64>,
    code_hash: Values<B256>,
    slots: U256Map<ListedSlot>,
    is_loaded: AtomicBool,
}

#[derive(Debug)]
struct ListedSlot {
    values: Values<U256>,
    is_loaded: AtomicBool,
}

/// The state before one step.
#[derive(Debug)]
pub(super) struct ListedView<'a> {
    pub(super) state: &'a ListedState<'a>,
    pub(super) step: u64,
}

impl fmt::Debug for ListedState<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListedState")
            .field("accounts", &self.accounts.len())
            .finish_non_exhaustive()
    }
}

impl<T: Copy + PartialEq> Values<T> {
    fn new(before: T, changes: impl Iterator<Item = (u64, T)>) -> Self {
        Self { before, changes: changes.collect() }
    }

    /// The value before a step.
    fn at(&self, step: u64) -> T {
        match self.changes.partition_point(|(at, _)| *at < step) {
            0 => self.before,
            later => self.changes[later - 1].1,
        }
    }

    fn last(&self) -> T {
        self.changes.last().map_or(self.before, |(_, value)| *value)
    }

    /// Returns whether every listed change differs from the previous value.
    fn is_strict(&self) -> bool {
        let mut value = self.before;
        self.changes.iter().all(|(_, next)| std::mem::replace(&mut value, *next) != *next)
    }

    /// Checks the value after `step` against the list. Returns the number of changes listed for the
    /// step (0 or 1), or `None` on a mismatch.
    fn confirm(&self, step: u64, value: T) -> Option<usize> {
        let later = self.changes.partition_point(|(at, _)| *at <= step);
        match self.changes[..later].last() {
            Some((at, listed)) => (*listed == value).then_some(usize::from(*at == step)),
            None => (self.before == value).then_some(0),
        }
    }
}

impl ListedAccount {
    fn read(
        reader: &dyn StateReader,
        account: &AccountChanges,
    ) -> Result<Option<Self>, StateError> {
        let address = account.address;
        let before = reader.account(address)?;
        let start = before.unwrap_or_default();
        let balances = account.balance_changes.iter();
        let nonces = account.nonce_changes.iter();
        let codes = account.code_changes.iter();
        let balance = balances.map(|change| (change.block_access_index.get(), change.post_balance));
        let nonce = nonces.map(|change| (change.block_access_index.get(), change.new_nonce));
        let code =
            codes.map(|change| (change.block_access_index.get(), hash_of(change.new_code())));
        let mut slots = U256Map::default();
        let mut read = |slot: U256, changes: Vec<(u64, U256)>| {
            let value = if before.is_some() { reader.storage(address, slot)? } else { U256::ZERO };
            let values = Values { before: value, changes };
            slots.insert(slot, ListedSlot { values, is_loaded: AtomicBool::new(false) });
            Ok::<_, StateError>(())
        };
        for slot in &account.storage_reads {
            read(*slot, Vec::new())?;
        }
        for slot in &account.storage_changes {
            let changes = slot.changes.iter();
            let changes = changes.map(|change| (change.block_access_index.get(), change.new_value));
            read(slot.slot, changes.collect())?;
        }
        let listed = Self {
            before,
            balance: Values::new(start.balance, balance),
            nonce: Values::new(start.nonce, nonce),
            code_hash: Values::new(start.code_hash, code),
            slots,
            is_loaded: AtomicBool::new(false),
        };
        let is_strict = listed.balance.is_strict()
            && listed.nonce.is_strict()
            && listed.code_hash.is_strict()
            && listed.slots.values().all(|slot| slot.values.is_strict());
        // The list does not show that an empty account is deleted when it is touched (EIP-161).
        let is_empty = before.is_some_and(|account| account.is_empty());
        Ok((is_strict && !is_empty).then_some(listed))
    }

    /// Checks the account after `step` against the list. Returns the number of changes, or `None`
    /// on a mismatch.
    fn confirm(&self, step: u64, now: &Account) -> Option<usize> {
        set(&self.is_loaded);
        Some(
            self.balance.confirm(step, now.balance)?
                + self.nonce.confirm(step, now.nonce)?
                + self.code_hash.confirm(step, now.code_hash)?,
        )
    }

    fn change_count(&self) -> usize {
        self.balance.changes.len()
            + self.nonce.changes.len()
            + self.code_hash.changes.len()
            + self.slots.values().map(|slot| slot.values.changes.len()).sum::<usize>()
    }

    fn at(&self, step: u64) -> Option<Account> {
        let account = Account {
            nonce: self.nonce.at(step),
            balance: self.balance.at(step),
            code_hash: self.code_hash.at(step),
        };
        (!account.is_empty()).then_some(account)
    }

    fn diff(&self, address: Address) -> Option<AccountDiff> {
        let now = Account {
            nonce: self.nonce.last(),
            balance: self.balance.last(),
            code_hash: self.code_hash.last(),
        };
        if now.is_empty() {
            let change = AccountChange::Deleted;
            let gone = AccountDiff { address, change, storage_wiped: true, storage: Vec::new() };
            return self.before.map(|_| gone);
        }
        let changed =
            self.slots.iter().filter(|(_, slot)| slot.values.last() != slot.values.before);
        let mut storage: Vec<SlotChange> = changed
            .map(|(slot, listed)| SlotChange { slot: *slot, value: listed.values.last() })
            .collect();
        storage.sort_unstable_by_key(|change| change.slot);
        let unchanged = self.before == Some(now);
        if unchanged && storage.is_empty() {
            return None;
        }
        let change = if unchanged { AccountChange::Unchanged } else { AccountChange::Set(now) };
        Some(AccountDiff { address, change, storage_wiped: false, storage })
    }
}

impl<'a> ListedState<'a> {
    /// Reads the parent values of all listed accounts and slots. Returns `None` if a listed change
    /// changes nothing, or if the list cannot express the block's effect.
    pub(super) fn read(
        reader: &'a dyn StateReader,
        list: &BlockAccessList,
        code_cache: Option<CodeCache>,
    ) -> Result<Option<Self>, DatabaseError> {
        let read = |account| ListedAccount::read(reader, account);
        let (accounts, positions) = rayon::join(
            || list.par_iter().map(read).collect::<Result<Option<Vec<_>>, StateError>>(),
            || list.iter().zip(0..).map(|(account, at)| (account.address, at)).collect(),
        );
        let Some(accounts) = accounts? else { return Ok(None) };
        let codes = list.iter().flat_map(|account| &account.code_changes).map(|change| {
            let code = change.new_code();
            (hash_of(code), (code.clone(), bytecode(code.clone())))
        });
        let codes = codes.collect();
        let change_count = accounts.iter().map(ListedAccount::change_count).sum();
        Ok(Some(Self { reader, accounts, positions, codes, code_cache, change_count }))
    }

    /// The parent state.
    pub(super) fn reader(&self) -> &'a dyn StateReader {
        self.reader
    }

    fn find(&self, address: &Address) -> Option<&ListedAccount> {
        self.positions.get(address).map(|at| &self.accounts[*at as usize])
    }

    /// Returns the state diff that the list implies. The list is already in the diff's order.
    pub(super) fn diff(&self, list: &BlockAccessList) -> StateDiff {
        let accounts = self.accounts.par_iter().zip(list);
        let accounts = accounts.filter_map(|(account, listed)| account.diff(listed.address));
        let accounts = accounts.collect();
        let mut codes: BTreeMap<B256, Bytes> = BTreeMap::new();
        for account in &self.accounts {
            let before = account.code_hash.before;
            let now = account.code_hash.last();
            if now != before && now != KECCAK256_EMPTY {
                codes.insert(now, self.codes[&now].0.clone());
            }
        }
        StateDiff { accounts, codes: codes.into_values().collect() }
    }

    pub(super) fn account(
        &self,
        address: Address,
        step: u64,
    ) -> Result<Option<Account>, DatabaseError> {
        match self.find(&address) {
            Some(account) => Ok(account.at(step)),
            None => Ok(self.reader.account(address)?),
        }
    }

    pub(super) fn slot(
        &self,
        address: Address,
        slot: U256,
        step: u64,
    ) -> Result<U256, DatabaseError> {
        let listed = self.find(&address).and_then(|account| account.slots.get(&slot));
        match listed {
            Some(listed) => Ok(listed.values.at(step)),
            None => Ok(self.reader.storage(address, slot)?),
        }
    }

    pub(super) fn bytecode(&self, code_hash: B256) -> Result<Bytecode, DatabaseError> {
        match self.codes.get(&code_hash) {
            Some((_, code)) => Ok(code.clone()),
            None => code_of(self.code_cache.as_ref(), self.reader, code_hash),
        }
    }

    /// Whether a creation at this address clears old storage, which the list does not show. Also
    /// `true` if the state cannot be read: execution without the list reports that.
    fn has_storage_to_lose(&self, address: &Address, listed: &ListedAccount) -> bool {
        listed.before.as_ref().is_some_and(is_open)
            && self.reader.has_storage(*address).unwrap_or(true)
    }

    /// Checks an account after a plain transfer against the list. Returns the number of changes, or
    /// `None` on a mismatch.
    pub(super) fn confirm_transfer(
        &self,
        step: u64,
        address: &Address,
        now: Option<Account>,
    ) -> Option<usize> {
        self.find(address)?.confirm(step, &now.unwrap_or_default())
    }

    /// Checks an account in revm's post-transaction state against the list. Returns the number of
    /// changes, or `None` on a mismatch.
    pub(super) fn confirm(&self, step: u64, address: &Address, left: &EvmAccount) -> Option<usize> {
        let listed = self.find(address)?;
        if left.is_created() && self.has_storage_to_lose(address, listed) {
            return None;
        }
        let is_gone = left.is_selfdestructed();
        let now = if is_gone { Account::default() } else { account_of(&left.info) };
        let mut changes = listed.confirm(step, &now)?;
        for (slot, value) in &left.storage {
            let listed = listed.slots.get(slot)?;
            set(&listed.is_loaded);
            let now = if is_gone { U256::ZERO } else { value.present_value };
            changes += listed.values.confirm(step, now)?;
        }
        Some(changes)
    }

    /// Checks the access list of a single step against the block's. Returns the number of changes,
    /// or `None` on a mismatch.
    pub(super) fn confirm_list(&self, own: &BlockAccessList) -> Option<usize> {
        let mut changes = 0;
        for account in own {
            let listed = self.find(&account.address)?;
            // An access list does not record contract creations.
            if self.has_storage_to_lose(&account.address, listed) {
                return None;
            }
            set(&listed.is_loaded);
            for change in &account.balance_changes {
                let step = change.block_access_index.get();
                changes += listed.balance.confirm(step, change.post_balance)?;
            }
            for change in &account.nonce_changes {
                let step = change.block_access_index.get();
                changes += listed.nonce.confirm(step, change.new_nonce)?;
            }
            for change in &account.code_changes {
                let step = change.block_access_index.get();
                changes += listed.code_hash.confirm(step, hash_of(change.new_code()))?;
            }
            for slot in &account.storage_reads {
                set(&listed.slots.get(slot)?.is_loaded);
            }
            for slot in &account.storage_changes {
                let listed = listed.slots.get(&slot.slot)?;
                set(&listed.is_loaded);
                for change in &slot.changes {
                    let step = change.block_access_index.get();
                    changes += listed.values.confirm(step, change.new_value)?;
                }
            }
        }
        Some(changes)
    }

    /// Whether everything in the list was loaded, and all its changes were made.
    pub(super) fn is_confirmed(&self, changes_made: usize) -> bool {
        let is_loaded = |account: &ListedAccount| {
            let slots = account.slots.values();
            account.is_loaded.load(Ordering::Relaxed)
                && slots.into_iter().all(|slot| slot.is_loaded.load(Ordering::Relaxed))
        };
        changes_made == self.change_count && self.accounts.iter().all(is_loaded)
    }
}

impl StateReader for ListedView<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        match self.state.find(&address) {
            Some(account) => Ok(account.at(self.step)),
            None => self.state.reader.account(address),
        }
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        let account = self.state.find(&address);
        match account.and_then(|account| account.slots.get(&slot)) {
            Some(listed) => Ok(listed.values.at(self.step)),
            None => self.state.reader.storage(address, slot),
        }
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        self.state.reader.has_storage(address)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        match self.state.codes.get(&code_hash) {
            Some((code, _)) => Ok(code.clone()),
            None => self.state.reader.code(code_hash),
        }
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        self.state.reader.block_hash(number)
    }
}

fn hash_of(code: &Bytes) -> B256 {
    if code.is_empty() { KECCAK256_EMPTY } else { keccak256(code) }
}

/// Sets a flag unless it is already set. Most are, and a write would invalidate the cache line for
/// the other threads.
fn set(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}
