//! Draws up the block access list (EIP-7928) while a block runs: every account and slot that it loads, and their changes.
//!
//! Step 0 has the system calls before the transactions, step `n` the n-th transaction, and the last step the end of the
//! block. A value that is the same before and after a step is no change.

use super::{
    database::{DatabaseError, account_of},
    error::ExecutionError,
    source::StateSource,
};
use crate::rwset::{Read, packed::ReadWriteSet};
use alloy_consensus::Sealed;
use alloy_eips::eip7928::{
    AccountChanges, BalanceChange, BlockAccessIndex, BlockAccessList, CodeChange, NonceChange,
    SlotChanges, StorageChange, constants::ITEM_COST,
};
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{AddressMap, B256Map, Entry, U256Map},
};
use blockraft_primitives::{Account, AccountChange, StateReader};
use revm::state::Account as EvmAccount;

/// The list in the making.
#[derive(Debug, Default)]
pub struct AccessListBuilder {
    step: u64,
    accounts: AddressMap<AccountHistory>,
    slot_count: usize,
    /// New codes of accounts.
    codes: B256Map<Bytes>,
}

/// The values that one account had.
#[derive(Debug)]
struct AccountHistory {
    balance: History<U256>,
    nonce: History<u64>,
    code_hash: History<B256>,
    slots: U256Map<History<U256>>,
}

/// A value before the block, and after each step that changed it.
#[derive(Debug)]
struct History<T> {
    before: T,
    changes: Vec<(u64, T)>,
}

impl AccessListBuilder {
    /// Starts a step.
    pub fn begin_step(&mut self, step: u64) {
        self.step = step;
    }

    /// Adds an account that a transaction or call loaded, as revm leaves it.
    pub fn add(&mut self, address: Address, left: &EvmAccount) {
        let is_gone = left.is_selfdestructed();
        let now = if is_gone { Account::default() } else { account_of(&left.info) };
        let history = self
            .accounts
            .entry(address)
            .or_insert_with(|| AccountHistory::new(account_of(&left.original_info())));
        // revm gives new code along with the account.
        if history.set(self.step, &now)
            && let Some(code) = &left.info.code
        {
            self.codes.entry(now.code_hash).or_insert_with(|| code.original_bytes());
        }
        for (slot, value) in &left.storage {
            let history = history.slots.entry(*slot).or_insert_with(|| {
                self.slot_count += 1;
                History::new(value.original_value)
            });
            history.set(self.step, if is_gone { U256::ZERO } else { value.present_value });
        }
    }

    /// Adds an account that a plain transfer loaded. `before` is its value before the block.
    pub(crate) fn add_transfer(&mut self, address: Address, before: Account, now: &Account) {
        let history = self.accounts.entry(address);
        history.or_insert_with(|| AccountHistory::new(before)).set(self.step, now);
    }

    /// Adds what a transaction read and wrote, after it was committed to `state`. The fee recipient is loaded even if it gets
    /// nothing.
    pub(crate) fn add_committed(
        &mut self,
        rwset: &ReadWriteSet,
        fee_recipient: Address,
        parent: &dyn StateReader,
        state: &impl StateSource,
    ) -> Result<(), DatabaseError> {
        let Self { step, accounts, slot_count, codes } = self;
        let mut records = rwset.records();
        while let Some(account) = records.account() {
            let history = match accounts.entry(*account.address()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let before = match account.read() {
                        Some(Read::Account(_, account)) => account,
                        Some(Read::Codeless(_, Some(account))) => Some(account),
                        // Nothing before this step changed the account.
                        _ => parent.account(*account.address())?,
                    };
                    entry.insert(AccountHistory::new(before.unwrap_or_default()))
                }
            };
            let now = match account.change() {
                AccountChange::Unchanged => None,
                AccountChange::Deleted => Some(Account::default()),
                AccountChange::Set(now) => Some(now),
            };
            if let Some(now) = now
                && history.set(*step, &now)
                && now.has_code()
            {
                codes.insert(now.code_hash, state.code(now.code_hash)?.original_bytes());
            }
            if let Some(wei) = account.delta() {
                history.credit(*step, wei);
            }
            while let Some(slot) = records.slot() {
                let history = history.slots.entry(slot.slot()).or_insert_with(|| {
                    *slot_count += 1;
                    History::new(slot.old_value())
                });
                if let Some(now) = slot.now() {
                    history.set(*step, now);
                }
            }
        }
        let history = match accounts.entry(fee_recipient) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let before = parent.account(fee_recipient)?.unwrap_or_default();
                entry.insert(AccountHistory::new(before))
            }
        };
        history.credit(*step, U256::from(rwset.tip()));
        Ok(())
    }

    /// The list in the order that EIP-7928 prescribes.
    pub fn into_list(self) -> BlockAccessList {
        let index = BlockAccessIndex::new;
        let code_of = |hash: &B256| self.codes.get(hash).cloned().unwrap_or_default();
        let mut list = Vec::with_capacity(self.accounts.len());
        for (address, account) in self.accounts {
            let AccountHistory { balance, nonce, code_hash, slots } = account;
            let balances = balance.changes.into_iter();
            let nonces = nonce.changes.into_iter();
            let codes = code_hash.changes.iter();
            let mut changes = AccountChanges {
                balance_changes: balances.map(|(s, v)| BalanceChange::new(index(s), v)).collect(),
                nonce_changes: nonces.map(|(s, v)| NonceChange::new(index(s), v)).collect(),
                code_changes: codes.map(|(s, v)| CodeChange::new(index(*s), code_of(v))).collect(),
                ..AccountChanges::new(address)
            };
            for (slot, history) in slots {
                if history.changes.is_empty() {
                    changes.storage_reads.push(slot);
                    continue;
                }
                let values = history.changes.into_iter();
                let values = values.map(|(step, value)| StorageChange::new(index(step), value));
                changes.storage_changes.push(SlotChanges::new(slot, values.collect()));
            }
            changes.storage_reads.sort_unstable();
            changes.storage_changes.sort_unstable_by_key(|changes| changes.slot);
            list.push(changes);
        }
        list.sort_unstable_by_key(|account: &AccountChanges| account.address);
        list
    }

    /// The list's RLP with its hash, which is in the header.
    ///
    /// # Errors
    /// The list is longer than the block's gas limit allows.
    pub(crate) fn seal(self, gas_limit: u64) -> Result<Sealed<Bytes>, ExecutionError> {
        let got = (self.accounts.len() + self.slot_count) as u64;
        let limit = gas_limit / ITEM_COST as u64;
        if got > limit {
            return Err(ExecutionError::AccessListSize { got, limit });
        }
        Ok(seal_list(&self.into_list()))
    }
}

/// The RLP of a list with its hash.
pub(crate) fn seal_list(list: &BlockAccessList) -> Sealed<Bytes> {
    let rlp = Bytes::from(alloy_rlp::encode(list));
    let hash = keccak256(&rlp);
    Sealed::new_unchecked(rlp, hash)
}

impl AccountHistory {
    fn new(before: Account) -> Self {
        Self {
            balance: History::new(before.balance),
            nonce: History::new(before.nonce),
            code_hash: History::new(before.code_hash),
            slots: U256Map::default(),
        }
    }

    /// Sets the account after a step, without its slots. Returns whether the step changed its code.
    fn set(&mut self, step: u64, now: &Account) -> bool {
        self.balance.set(step, now.balance);
        self.nonce.set(step, now.nonce);
        self.code_hash.set(step, now.code_hash)
    }

    /// Adds to the balance, modulo 2^256.
    fn credit(&mut self, step: u64, wei: U256) {
        self.balance.set(step, self.balance.now().wrapping_add(wei));
    }
}

impl<T: Copy + PartialEq> History<T> {
    fn new(before: T) -> Self {
        Self { before, changes: Vec::new() }
    }

    fn now(&self) -> T {
        self.changes.last().map_or(self.before, |(_, value)| *value)
    }

    /// Whether the value has changed in this step, which may have several commits.
    fn set(&mut self, step: u64, value: T) -> bool {
        self.changes.pop_if(|(last, _)| *last == step);
        let is_changed = value != self.now();
        if is_changed {
            self.changes.push((step, value));
        }
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_against_the_value_before_its_step() {
        let mut history = History::new(5);
        for (step, value) in [(0, 6), (0, 5), (1, 5), (2, 7), (2, 8), (3, 8), (4, 5), (4, 9)] {
            history.set(step, value);
        }
        assert_eq!(history.changes, [(2, 8), (4, 9)]);
    }
}
