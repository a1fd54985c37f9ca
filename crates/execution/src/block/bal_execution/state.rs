//! The state before each step of a block, derived from its access list.

use crate::{
    evm::{
        code_cache::{CodeCache, load_bytecode},
        create_collision::has_no_nonce_or_code,
        database::{DatabaseError, from_account_info},
    },
    rwset::analyze_bytecode,
};
use alloy_eips::eip7928::{AccountChanges, BlockAccessList};
use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256,
    map::{AddressMap, B256Map, U256Map, U256Set},
};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, SlotChange, StateDiff, StateReadError, StateReader,
};
use rayon::prelude::*;
use revm::state::{Account as EvmAccount, Bytecode};
use std::{
    collections::BTreeMap,
    fmt,
    sync::atomic::{AtomicBool, Ordering},
};

/// The state that a block access list (BAL) describes: the parent state's value of each account and
/// slot in it, and their changes by step (a transaction, or the system calls before or after all
/// transactions).
pub(super) struct BalState<'a> {
    reader: &'a dyn StateReader,
    /// The accounts, in access list order.
    accounts: Vec<BalAccount>,
    /// The position of each address in `accounts`.
    account_positions: AddressMap<u32>,
    /// Raw and analysed bytecode that the block deploys, by code hash.
    deployed_codes: B256Map<(Bytes, Bytecode)>,
    code_cache: Option<CodeCache>,
    change_count: usize,
}

/// A value before the block, and the value that the block access list gives after each step that
/// changes it.
#[derive(Debug)]
struct BalValueTimeline<T> {
    parent_value: T,
    changes: Vec<(u64, T)>,
}

#[derive(Debug)]
struct BalAccount {
    parent_account: Option<Account>,
    balance: BalValueTimeline<U256>,
    nonce: BalValueTimeline<u64>,
    code_hash: BalValueTimeline<B256>,
    slots: U256Map<BalStorageSlot>,
    was_accessed: AtomicBool,
}

#[derive(Debug)]
struct BalStorageSlot {
    values: BalValueTimeline<U256>,
    was_accessed: AtomicBool,
}

/// A read-only view of the state before one step of a block, derived from its access list.
#[derive(Debug)]
pub(super) struct BalStateAtStep<'a> {
    pub(super) state: &'a BalState<'a>,
    pub(super) step: u64,
}

impl fmt::Debug for BalState<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BalState").field("accounts", &self.accounts.len()).finish_non_exhaustive()
    }
}

impl<T: Copy + PartialEq> BalValueTimeline<T> {
    fn new(parent_value: T, changes: impl Iterator<Item = (u64, T)>) -> Self {
        Self { parent_value, changes: changes.collect() }
    }

    /// Returns the balance, nonce, code or slot value that applies just before the block access
    /// index `step`.
    fn value_before_step(&self, step: u64) -> T {
        match self.changes.partition_point(|(change_step, _)| *change_step < step) {
            0 => self.parent_value,
            earlier_count => self.changes[earlier_count - 1].1,
        }
    }

    fn final_value(&self) -> T {
        self.changes.last().map_or(self.parent_value, |(_, value)| *value)
    }

    /// Returns whether every change in the block access list differs from the previous value.
    fn has_no_redundant_changes(&self) -> bool {
        let mut value = self.parent_value;
        self.changes.iter().all(|(_, next)| std::mem::replace(&mut value, *next) != *next)
    }

    /// Checks an account field or slot after the block access index `step` against the block access
    /// list. Returns the number of changes that the list has for the step (0 or 1), or `None` on a
    /// mismatch.
    fn verify_after_step(&self, step: u64, value: T) -> Option<usize> {
        let earlier_count = self.changes.partition_point(|(change_step, _)| *change_step <= step);
        match self.changes[..earlier_count].last() {
            Some((change_step, bal_entry)) => {
                (*bal_entry == value).then_some(usize::from(*change_step == step))
            }
            None => (self.parent_value == value).then_some(0),
        }
    }
}

impl BalAccount {
    fn load_parent_values(
        reader: &dyn StateReader,
        account: &AccountChanges,
    ) -> Result<Option<Self>, StateReadError> {
        let address = account.address;
        let parent_account = reader.account(address)?;
        let initial = parent_account.unwrap_or_default();
        let balances = account.balance_changes.iter();
        let nonces = account.nonce_changes.iter();
        let codes = account.code_changes.iter();
        let balance = balances.map(|change| (change.block_access_index.get(), change.post_balance));
        let nonce = nonces.map(|change| (change.block_access_index.get(), change.new_nonce));
        let code = codes
            .map(|change| (change.block_access_index.get(), compute_code_hash(change.new_code())));
        let mut slots = U256Map::default();
        let mut read = |slot: U256, changes: Vec<(u64, U256)>| {
            let value =
                if parent_account.is_some() { reader.storage(address, slot)? } else { U256::ZERO };
            let values = BalValueTimeline { parent_value: value, changes };
            slots.insert(slot, BalStorageSlot { values, was_accessed: AtomicBool::new(false) });
            Ok::<_, StateReadError>(())
        };
        for slot in &account.storage_reads {
            read(*slot, Vec::new())?;
        }
        for slot in &account.storage_changes {
            let changes = slot.changes.iter();
            let changes = changes.map(|change| (change.block_access_index.get(), change.new_value));
            read(slot.slot, changes.collect())?;
        }
        let bal_entry = Self {
            parent_account,
            balance: BalValueTimeline::new(initial.balance, balance),
            nonce: BalValueTimeline::new(initial.nonce, nonce),
            code_hash: BalValueTimeline::new(initial.code_hash, code),
            slots,
            was_accessed: AtomicBool::new(false),
        };
        let has_no_redundant_changes = bal_entry.balance.has_no_redundant_changes()
            && bal_entry.nonce.has_no_redundant_changes()
            && bal_entry.code_hash.has_no_redundant_changes()
            && bal_entry.slots.values().all(|slot| slot.values.has_no_redundant_changes());
        // The list does not show that an empty account is deleted when it is touched (EIP-161).
        let is_empty = parent_account.is_some_and(|account| account.is_empty());
        Ok((has_no_redundant_changes && !is_empty).then_some(bal_entry))
    }

    /// Checks the account after `step` against the block access list. Returns the number of
    /// changes, or `None` on a mismatch.
    fn verify_after_step(&self, step: u64, present: &Account) -> Option<usize> {
        set_flag_if_unset(&self.was_accessed);
        Some(
            self.balance.verify_after_step(step, present.balance)?
                + self.nonce.verify_after_step(step, present.nonce)?
                + self.code_hash.verify_after_step(step, present.code_hash)?,
        )
    }

    fn change_count(&self) -> usize {
        self.balance.changes.len()
            + self.nonce.changes.len()
            + self.code_hash.changes.len()
            + self.slots.values().map(|slot| slot.values.changes.len()).sum::<usize>()
    }

    fn account_before_step(&self, step: u64) -> Option<Account> {
        let account = Account {
            nonce: self.nonce.value_before_step(step),
            balance: self.balance.value_before_step(step),
            code_hash: self.code_hash.value_before_step(step),
        };
        (!account.is_empty()).then_some(account)
    }

    fn diff(&self, address: Address) -> Option<AccountDiff> {
        let present = Account {
            nonce: self.nonce.final_value(),
            balance: self.balance.final_value(),
            code_hash: self.code_hash.final_value(),
        };
        if present.is_empty() {
            let change = AccountChange::Deleted;
            let deletion =
                AccountDiff { address, change, storage_wiped: true, storage: Vec::new() };
            return self.parent_account.map(|_| deletion);
        }
        let changed = self
            .slots
            .iter()
            .filter(|(_, slot)| slot.values.final_value() != slot.values.parent_value);
        let mut storage: Vec<SlotChange> = changed
            .map(|(slot, bal_entry)| SlotChange {
                slot: *slot,
                value: bal_entry.values.final_value(),
            })
            .collect();
        storage.sort_unstable_by_key(|change| change.slot);
        let unchanged = self.parent_account == Some(present);
        if unchanged && storage.is_empty() {
            return None;
        }
        let change = if unchanged { AccountChange::Unchanged } else { AccountChange::Set(present) };
        Some(AccountDiff { address, change, storage_wiped: false, storage })
    }
}

impl<'a> BalState<'a> {
    /// Reads the parent values of all accounts and slots in the block access list. Returns `None`
    /// if a change in the list leaves its value the same, or if the list cannot express the block's
    /// effect.
    pub(super) fn load_parent_values(
        reader: &'a dyn StateReader,
        bal: &BlockAccessList,
        code_cache: Option<CodeCache>,
    ) -> Result<Option<Self>, DatabaseError> {
        let read = |account| BalAccount::load_parent_values(reader, account);
        let (accounts, account_positions) = rayon::join(
            || bal.par_iter().map(read).collect::<Result<Option<Vec<_>>, StateReadError>>(),
            || bal.iter().zip(0..).map(|(account, position)| (account.address, position)).collect(),
        );
        let Some(accounts) = accounts? else { return Ok(None) };
        let deployed_codes = bal.iter().flat_map(|account| &account.code_changes).map(|change| {
            let code = change.new_code();
            (compute_code_hash(code), (code.clone(), analyze_bytecode(code.clone())))
        });
        let deployed_codes = deployed_codes.collect();
        let change_count = accounts.iter().map(BalAccount::change_count).sum();
        Ok(Some(Self {
            reader,
            accounts,
            account_positions,
            deployed_codes,
            code_cache,
            change_count,
        }))
    }

    /// Returns the reader of the parent state.
    pub(super) fn reader(&self) -> &'a dyn StateReader {
        self.reader
    }

    fn find_account(&self, address: &Address) -> Option<&BalAccount> {
        self.account_positions.get(address).map(|position| &self.accounts[*position as usize])
    }

    /// Returns the state diff that the block access list implies. The list is already in the diff's
    /// order.
    pub(super) fn diff(&self, bal: &BlockAccessList) -> StateDiff {
        let accounts = self.accounts.par_iter().zip(bal);
        let accounts = accounts.filter_map(|(account, bal_entry)| account.diff(bal_entry.address));
        let accounts = accounts.collect();
        let mut codes: BTreeMap<B256, Bytes> = BTreeMap::new();
        for account in &self.accounts {
            let before = account.code_hash.parent_value;
            let present = account.code_hash.final_value();
            if present != before && present != KECCAK256_EMPTY {
                codes.insert(present, self.deployed_codes[&present].0.clone());
            }
        }
        StateDiff { accounts, codes: codes.into_values().collect() }
    }

    pub(super) fn account(
        &self,
        address: Address,
        step: u64,
    ) -> Result<Option<Account>, DatabaseError> {
        match self.find_account(&address) {
            Some(account) => Ok(account.account_before_step(step)),
            None => Ok(self.reader.account(address)?),
        }
    }

    pub(super) fn slot(
        &self,
        address: Address,
        slot: U256,
        step: u64,
    ) -> Result<U256, DatabaseError> {
        let bal_entry = self.find_account(&address).and_then(|account| account.slots.get(&slot));
        match bal_entry {
            Some(bal_entry) => Ok(bal_entry.values.value_before_step(step)),
            None => Ok(self.reader.storage(address, slot)?),
        }
    }

    pub(super) fn bytecode(&self, code_hash: B256) -> Result<Bytecode, DatabaseError> {
        match self.deployed_codes.get(&code_hash) {
            Some((_, code)) => Ok(code.clone()),
            None => load_bytecode(self.code_cache.as_ref(), self.reader, code_hash),
        }
    }

    /// Returns whether a contract creation at this address clears old storage, which a block access
    /// list does not show. Also `true` if the state cannot be read: execution without the list
    /// reports that.
    fn creation_would_clear_storage(&self, address: &Address, bal_entry: &BalAccount) -> bool {
        bal_entry.parent_account.as_ref().is_some_and(has_no_nonce_or_code)
            && self.reader.has_storage(*address).unwrap_or(true)
    }

    /// Checks an account after a value transfer against the block access list. Returns the number
    /// of changes, or `None` on a mismatch.
    pub(super) fn verify_transfer_account(
        &self,
        step: u64,
        address: &Address,
        present: Option<Account>,
    ) -> Option<usize> {
        self.find_account(address)?.verify_after_step(step, &present.unwrap_or_default())
    }

    /// Checks an account in revm's post-transaction state against the block access list. Returns
    /// the number of changes, or `None` on a mismatch.
    pub(super) fn verify_evm_account(
        &self,
        step: u64,
        address: &Address,
        evm_account: &EvmAccount,
    ) -> Option<usize> {
        let bal_entry = self.find_account(address)?;
        if evm_account.is_created() && self.creation_would_clear_storage(address, bal_entry) {
            return None;
        }
        let is_destroyed = evm_account.is_selfdestructed();
        let present =
            if is_destroyed { Account::default() } else { from_account_info(&evm_account.info) };
        let mut changes = bal_entry.verify_after_step(step, &present)?;
        for (slot, value) in &evm_account.storage {
            let bal_entry = bal_entry.slots.get(slot)?;
            set_flag_if_unset(&bal_entry.was_accessed);
            let present = if is_destroyed { U256::ZERO } else { value.present_value };
            changes += bal_entry.values.verify_after_step(step, present)?;
        }
        Some(changes)
    }

    /// Checks the access list of a single step against the block's. Returns the number of changes,
    /// or `None` on a mismatch.
    pub(super) fn verify_step_bal(&self, step_bal: &BlockAccessList) -> Option<usize> {
        let mut changes = 0;
        for account in step_bal {
            let bal_entry = self.find_account(&account.address)?;
            // An access list does not record contract creations.
            if self.creation_would_clear_storage(&account.address, bal_entry) {
                return None;
            }
            set_flag_if_unset(&bal_entry.was_accessed);
            for change in &account.balance_changes {
                let step = change.block_access_index.get();
                changes += bal_entry.balance.verify_after_step(step, change.post_balance)?;
            }
            for change in &account.nonce_changes {
                let step = change.block_access_index.get();
                changes += bal_entry.nonce.verify_after_step(step, change.new_nonce)?;
            }
            for change in &account.code_changes {
                let step = change.block_access_index.get();
                changes += bal_entry
                    .code_hash
                    .verify_after_step(step, compute_code_hash(change.new_code()))?;
            }
            for slot in &account.storage_reads {
                set_flag_if_unset(&bal_entry.slots.get(slot)?.was_accessed);
            }
            for slot in &account.storage_changes {
                let bal_entry = bal_entry.slots.get(&slot.slot)?;
                set_flag_if_unset(&bal_entry.was_accessed);
                for change in &slot.changes {
                    let step = change.block_access_index.get();
                    changes += bal_entry.values.verify_after_step(step, change.new_value)?;
                }
            }
        }
        Some(changes)
    }

    /// Returns whether execution accessed every account and slot in the block access list, and made
    /// all of its changes.
    pub(super) fn is_fully_verified(&self, changes_made: usize) -> bool {
        let is_loaded = |account: &BalAccount| {
            let slots = account.slots.values();
            account.was_accessed.load(Ordering::Relaxed)
                && slots.into_iter().all(|slot| slot.was_accessed.load(Ordering::Relaxed))
        };
        changes_made == self.change_count && self.accounts.iter().all(is_loaded)
    }
}

impl StateReader for BalStateAtStep<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        match self.state.find_account(&address) {
            Some(account) => Ok(account.account_before_step(self.step)),
            None => self.state.reader.account(address),
        }
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let account = self.state.find_account(&address);
        match account.and_then(|account| account.slots.get(&slot)) {
            Some(bal_entry) => Ok(bal_entry.values.value_before_step(self.step)),
            None => self.state.reader.storage(address, slot),
        }
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.reader.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        match self.state.deployed_codes.get(&code_hash) {
            Some((code, _)) => Ok(code.clone()),
            None => self.state.reader.code(code_hash),
        }
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.reader.block_hash(number)
    }
}

fn compute_code_hash(code: &Bytes) -> B256 {
    if code.is_empty() { KECCAK256_EMPTY } else { keccak256(code) }
}

/// Sets a flag unless it is already set. Most flags are already set, and a write would invalidate
/// the cache line for the other threads.
fn set_flag_if_unset(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}
