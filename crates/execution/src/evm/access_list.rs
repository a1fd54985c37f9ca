//! Builds the block access list (EIP-7928) during execution: every account and slot that the block
//! loads, and their changes.
//!
//! Step 0 has the system calls before the transactions, step `n` the n-th transaction, and the last
//! step the end of the block. A value that is the same before and after a step is not recorded as a
//! change.

mod rlp;

use super::{
    database::{DatabaseError, account_of},
    error::ExecutionError,
    source::StateSource,
};
use crate::rwset::{Read, packed::ReadWriteSet};
use alloy_consensus::Sealed;
use alloy_eips::eip7928::{BlockAccessList, constants::ITEM_COST};
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{AddressMap, B256Map, Entry, U256Map},
};
use blockraft_primitives::{Account, AccountChange, StateReader};
use revm::state::Account as EvmAccount;
use rlp::ReverseRlp;
use std::{cmp::Reverse, convert::Infallible};

/// Minimum number of accounts at which a block access list is encoded and hashed on another thread.
/// A block of one transaction usually has fewer.
const SEALED_BESIDE_MIN: usize = 64;

/// Approximate RLP size of an account, a slot or a change, in bytes.
const ITEM_BYTES: usize = 32;

/// Builds a block access list (EIP-7928) from the accounts and slots that a block loads, and their
/// changes.
#[derive(Debug, Default)]
pub struct AccessListBuilder {
    /// The position of each address in `accounts`.
    positions: AddressMap<u32>,
    accounts: Vec<AccountHistory>,
    changes: ChangeLog,
    /// Code that accounts received in this block, by code hash.
    codes: B256Map<Bytes>,
}

/// The change history of one account.
#[derive(Debug)]
struct AccountHistory {
    address: Address,
    balance: History,
    nonce: History,
    code_hash: History,
    slots: U256Map<History>,
}

/// A value before the block, and the position of its last change in the [`ChangeLog`].
#[derive(Debug)]
struct History {
    before: U256,
    last: Option<u32>,
}

/// The changes of all values in one list, so that a value needs no allocation of its own.
#[derive(Debug, Default)]
struct ChangeLog {
    step: u64,
    changes: Vec<Change>,
}

#[derive(Debug)]
struct Change {
    step: u64,
    value: U256,
    /// Position of the previous change to the same value.
    previous: Option<u32>,
}

impl AccessListBuilder {
    /// Creates a builder with room for a block of this many value transfers.
    pub(crate) fn with_capacity(tx_count: usize) -> Self {
        // The system calls add a few accounts.
        let mut builder = Self::default();
        let tx_count = tx_count + 8;
        builder.positions.reserve(2 * tx_count);
        builder.accounts.reserve(2 * tx_count);
        builder.changes.changes.reserve(5 * tx_count);
        builder
    }

    /// Sets the step (the block access index) to which subsequent changes belong.
    pub fn begin_step(&mut self, step: u64) {
        self.changes.step = step;
    }

    /// Adds an account from revm's state after a transaction or system call.
    pub fn add(&mut self, address: Address, evm_account: &EvmAccount) {
        let is_destroyed = evm_account.is_selfdestructed();
        let present = if is_destroyed { Account::default() } else { account_of(&evm_account.info) };
        let parent_account = || Ok::<_, Infallible>(Some(account_of(&evm_account.original_info())));
        let Ok(position) = self.position(address, parent_account);
        // revm gives new code along with the account.
        if self.set_account(position, &present)
            && let Some(code) = &evm_account.info.code
        {
            self.codes.entry(present.code_hash).or_insert_with(|| code.original_bytes());
        }
        for (slot, value) in &evm_account.storage {
            let history = self.accounts[position].slot(*slot, value.original_value);
            self.changes.set(history, if is_destroyed { U256::ZERO } else { value.present_value });
        }
    }

    /// Adds an account that a value transfer loaded. `parent_account` is its value before the
    /// block.
    pub(crate) fn add_transfer(
        &mut self,
        address: Address,
        parent_account: Account,
        present: &Account,
    ) {
        let Ok(position) = self.position(address, || Ok::<_, Infallible>(Some(parent_account)));
        self.set_account(position, present);
    }

    /// Adds what a transaction read and wrote, after it was committed to `state`. The fee recipient
    /// is loaded even if it gets nothing.
    pub(crate) fn add_committed(
        &mut self,
        rwset: &ReadWriteSet,
        fee_recipient: Address,
        parent: &dyn StateReader,
        state: &impl StateSource,
    ) -> Result<(), DatabaseError> {
        let mut records = rwset.records();
        while let Some(account) = records.account() {
            let position = self.position(*account.address(), || match account.read() {
                Some(Read::Account(_, account)) => Ok(account),
                Some(Read::Codeless(_, Some(account))) => Ok(Some(account)),
                Some(Read::Sender(_, seen, _)) if !account.is_block_read() => Ok(Some(seen)),
                // Nothing before this step changed the account.
                _ => parent.account(*account.address()),
            })?;
            let present = match account.change() {
                AccountChange::Unchanged => None,
                AccountChange::Deleted => Some(Account::default()),
                AccountChange::Set(mut present) => {
                    if let Some(assumed) = account.assumed_sender() {
                        let actual = self.changes.value(&self.accounts[position].balance);
                        present.balance =
                            actual.wrapping_add(present.balance.wrapping_sub(assumed.balance));
                    }
                    Some(present)
                }
            };
            if let Some(present) = present
                && self.set_account(position, &present)
                && present.has_code()
            {
                self.codes
                    .insert(present.code_hash, state.code(present.code_hash)?.original_bytes());
            }
            if let Some(wei) = account.delta() {
                self.credit(position, wei);
            }
            while let Some(slot) = records.slot() {
                let history = self.accounts[position].slot(slot.slot(), slot.old_value());
                if let Some(present) = slot.now() {
                    self.changes.set(history, present);
                }
            }
        }
        let position = self.position(fee_recipient, || parent.account(fee_recipient))?;
        self.credit(position, U256::from(rwset.tip()));
        Ok(())
    }

    /// Returns the block access list in the order that EIP-7928 prescribes.
    pub fn into_list(self) -> BlockAccessList {
        alloy_rlp::decode_exact(self.encode()).expect("it was just encoded")
    }

    /// Fails if the block access list has more items than the block's gas limit allows.
    pub(crate) fn check_len(&self, gas_limit: u64) -> Result<(), ExecutionError> {
        let got = self.item_count() as u64;
        let limit = gas_limit / ITEM_COST as u64;
        if got > limit { Err(ExecutionError::AccessListSize { got, limit }) } else { Ok(()) }
    }

    /// Returns the RLP of the block access list with its hash, which goes into the header.
    pub(crate) fn seal(self) -> Sealed<Bytes> {
        seal_rlp(self.encode())
    }

    /// Encodes and hashes the block access list while `other_work` runs. Hashing the list is one
    /// long computation that cannot be split across threads.
    pub(crate) fn seal_beside<T: Send>(
        builder: Option<Self>,
        other_work: impl FnOnce() -> T + Send,
    ) -> (Option<Sealed<Bytes>>, T) {
        match builder {
            Some(builder) if builder.accounts.len() >= SEALED_BESIDE_MIN => {
                rayon::join(|| Some(builder.seal()), other_work)
            }
            builder => (builder.map(Self::seal), other_work()),
        }
    }

    fn item_count(&self) -> usize {
        self.accounts.iter().map(|account| 1 + account.slots.len()).sum()
    }

    /// Returns an account's position in the builder. A new account is added with the value that
    /// `parent_account` returns, which is its value before the block.
    fn position<E>(
        &mut self,
        address: Address,
        parent_account: impl FnOnce() -> Result<Option<Account>, E>,
    ) -> Result<usize, E> {
        let position = match self.positions.entry(address) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                self.accounts
                    .push(AccountHistory::new(address, parent_account()?.unwrap_or_default()));
                *entry.insert(self.accounts.len() as u32 - 1)
            }
        };
        Ok(position as usize)
    }

    /// Records an account's balance, nonce and code hash after the current step. Returns whether
    /// the step changed its code.
    fn set_account(&mut self, position: usize, present: &Account) -> bool {
        let account = &mut self.accounts[position];
        self.changes.set(&mut account.balance, present.balance);
        self.changes.set(&mut account.nonce, U256::from(present.nonce));
        self.changes.set(&mut account.code_hash, present.code_hash.into())
    }

    /// Adds `wei` to the balance of the account at `position`, modulo 2^256.
    fn credit(&mut self, position: usize, wei: U256) {
        let balance = &mut self.accounts[position].balance;
        self.changes.set(balance, self.changes.value(balance).wrapping_add(wei));
    }

    fn encode(&self) -> Vec<u8> {
        let key = |account: &AccountHistory| U256::from_be_bytes(account.address.into_word().0);
        let mut accounts: Vec<_> = self.accounts.iter().map(|a| (key(a), a)).collect();
        accounts.sort_unstable_by_key(|(key, _)| Reverse(*key));
        let mut out = ReverseRlp::with_capacity(
            ITEM_BYTES * (self.item_count() + self.changes.changes.len()),
        );
        out.list(|out| {
            for (_, account) in accounts {
                out.list(|out| self.encode_account(account, out));
            }
        });
        out.finish()
    }

    /// Writes `address, slot changes, slot reads, balance changes, nonce changes, code changes`, in
    /// reverse order.
    fn encode_account(&self, account: &AccountHistory, out: &mut ReverseRlp) {
        let code = |hash: U256| self.codes.get(&B256::from(hash)).map_or(&[][..], |code| &code[..]);
        self.changes.encode(&account.code_hash, out, |out, hash| out.bytes(code(hash)));
        self.changes.encode(&account.nonce, out, ReverseRlp::number);
        self.changes.encode(&account.balance, out, ReverseRlp::number);
        let mut slots: Vec<_> = account.slots.iter().collect();
        slots.sort_unstable_by_key(|(slot, _)| Reverse(*slot));
        out.list(|out| {
            for (slot, _) in slots.iter().filter(|(_, history)| history.last.is_none()) {
                out.number(**slot);
            }
        });
        out.list(|out| {
            for (slot, history) in slots.iter().filter(|(_, history)| history.last.is_some()) {
                out.list(|out| {
                    self.changes.encode(history, out, ReverseRlp::number);
                    out.number(**slot);
                });
            }
        });
        out.bytes(account.address.as_slice());
    }
}

/// Seals the RLP of a block access list with its keccak256 hash.
pub(crate) fn seal_rlp(rlp: Vec<u8>) -> Sealed<Bytes> {
    let hash = keccak256(&rlp);
    Sealed::new_unchecked(rlp.into_boxed_slice().into(), hash)
}

impl AccountHistory {
    fn new(address: Address, parent_value: Account) -> Self {
        let [balance, nonce, code_hash] =
            [parent_value.balance, U256::from(parent_value.nonce), parent_value.code_hash.into()]
                .map(|parent_value| History { before: parent_value, last: None });
        Self { address, balance, nonce, code_hash, slots: U256Map::default() }
    }

    fn slot(&mut self, slot: U256, parent_value: U256) -> &mut History {
        self.slots.entry(slot).or_insert(History { before: parent_value, last: None })
    }
}

impl ChangeLog {
    /// Returns the changes of a value, newest first.
    fn of(&self, history: &History) -> impl Iterator<Item = &Change> + use<'_> {
        let mut next = history.last;
        std::iter::from_fn(move || {
            let change = &self.changes[next? as usize];
            next = change.previous;
            Some(change)
        })
    }

    fn value(&self, history: &History) -> U256 {
        self.of(history).next().map_or(history.before, |change| change.value)
    }

    /// Records a value after the current step, and returns whether it differs from the value before
    /// the step. A step may set the same value several times.
    fn set(&mut self, history: &mut History, value: U256) -> bool {
        if let Some(change) = self.of(history).next().filter(|change| change.step == self.step) {
            history.last = change.previous;
        }
        let is_changed = value != self.value(history);
        if is_changed {
            let previous = history.last.replace(self.changes.len() as u32);
            self.changes.push(Change { step: self.step, value, previous });
        }
        is_changed
    }

    /// Writes the changes of a value as a list of `step, value`.
    fn encode(
        &self,
        history: &History,
        out: &mut ReverseRlp,
        write_value: impl Fn(&mut ReverseRlp, U256),
    ) {
        out.list(|out| {
            for change in self.of(history) {
                out.list(|out| {
                    write_value(out, change.value);
                    out.number(U256::from(change.step));
                });
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_access_list_records_changes_relative_to_the_preceding_value() {
        let mut log = ChangeLog::default();
        let mut history = History { before: U256::from(5), last: None };
        for (step, value) in [(0, 6), (0, 5), (1, 5), (2, 7), (2, 8), (3, 8), (4, 5), (4, 9)] {
            log.step = step;
            log.set(&mut history, U256::from(value));
        }
        let changes: Vec<_> = log.of(&history).map(|c| (c.step, c.value.to::<u8>())).collect();
        assert_eq!(changes, [(4, 9), (2, 8)]);
    }
}
