//! Builds the block access list (EIP-7928) during execution: every account and slot that the block
//! loads, and their changes.
//!
//! Step 0 has the system calls before the transactions, step `n` the n-th transaction, and the last
//! step the end of the block. A value that is the same before and after a step is not recorded as a
//! change.

mod reverse_rlp;

use super::{
    database::{DatabaseError, from_account_info},
    error::ExecutionError,
    in_block_state::PendingBlockState,
};
use crate::rwset::{StateRead, packed::PackedReadWriteSet};
use alloy_consensus::Sealed;
use alloy_eips::eip7928::{BlockAccessList, constants::ITEM_COST};
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{AddressMap, B256Map, Entry, U256Map},
};
use blockraft_primitives::{Account, AccountChange, StateReader};
use reverse_rlp::ReverseRlpEncoder;
use revm::state::Account as EvmAccount;
use std::{cmp::Reverse, convert::Infallible};

/// Minimum number of accounts at which a block access list is encoded and hashed on another thread.
/// A block of one transaction usually has fewer.
const PARALLEL_SEAL_ACCOUNT_COUNT_MIN: usize = 64;

/// Approximate RLP size of an account, a slot or a change, in bytes.
const BAL_ITEM_RLP_BYTES: usize = 32;

/// Builds a block access list (EIP-7928) from the accounts and slots that a block loads, and their
/// changes.
#[derive(Debug, Default)]
pub struct BlockAccessListBuilder {
    /// The position of each address in `accounts`.
    account_positions: AddressMap<u32>,
    accounts: Vec<BalAccountHistory>,
    change_log: BalChangeLog,
    /// Code that accounts received in this block, by code hash.
    codes: B256Map<Bytes>,
}

/// The changes that a block has made to one account so far, for its block access list.
#[derive(Debug)]
struct BalAccountHistory {
    address: Address,
    balance: BalValueHistory,
    nonce: BalValueHistory,
    code_hash: BalValueHistory,
    slots: U256Map<BalValueHistory>,
}

/// An account field's or slot's value before the block, and the position of its last change in the
/// [`BalChangeLog`].
#[derive(Debug)]
struct BalValueHistory {
    parent_value: U256,
    last_change: Option<u32>,
}

/// One list of the changes to all account fields and slots in a block access list, so that a value
/// needs no allocation of its own.
#[derive(Debug, Default)]
struct BalChangeLog {
    step: u64,
    changes: Vec<BalValueChange>,
}

#[derive(Debug)]
struct BalValueChange {
    step: u64,
    value: U256,
    /// Position in the change log of the previous change to the same account field or slot.
    previous: Option<u32>,
}

impl BlockAccessListBuilder {
    /// Creates a builder with room for a block of this many value transfers.
    pub(crate) fn with_capacity(tx_count: usize) -> Self {
        // The system calls add a few accounts.
        let mut builder = Self::default();
        let tx_count = tx_count + 8;
        builder.account_positions.reserve(2 * tx_count);
        builder.accounts.reserve(2 * tx_count);
        builder.change_log.changes.reserve(5 * tx_count);
        builder
    }

    /// Sets the step (the block access index) to which subsequent changes belong.
    pub fn set_block_access_index(&mut self, step: u64) {
        self.change_log.step = step;
    }

    /// Records an account from revm's state after a transaction or system call in the block access
    /// list.
    pub fn add_evm_account(&mut self, address: Address, evm_account: &EvmAccount) {
        let is_destroyed = evm_account.is_selfdestructed();
        let present =
            if is_destroyed { Account::default() } else { from_account_info(&evm_account.info) };
        let parent_account =
            || Ok::<_, Infallible>(Some(from_account_info(&evm_account.original_info())));
        let Ok(position) = self.find_or_add_account(address, parent_account);
        // revm gives new code along with the account.
        if self.set_account(position, &present)
            && let Some(code) = &evm_account.info.code
        {
            self.codes.entry(present.code_hash).or_insert_with(|| code.original_bytes());
        }
        for (slot, value) in &evm_account.storage {
            let history = self.accounts[position].slot(*slot, value.original_value);
            self.change_log
                .set(history, if is_destroyed { U256::ZERO } else { value.present_value });
        }
    }

    /// Records an account that a value transfer loaded in the block access list. `parent_account`
    /// is its value before the block.
    pub(crate) fn add_transfer_account(
        &mut self,
        address: Address,
        parent_account: Account,
        present: &Account,
    ) {
        let Ok(position) =
            self.find_or_add_account(address, || Ok::<_, Infallible>(Some(parent_account)));
        self.set_account(position, present);
    }

    /// Adds what a transaction read and wrote, after it was committed to `state`. The fee recipient
    /// is loaded even if it gets nothing.
    pub(crate) fn add_committed_transaction(
        &mut self,
        rwset: &PackedReadWriteSet,
        fee_recipient: Address,
        parent: &dyn StateReader,
        state: &impl PendingBlockState,
    ) -> Result<(), DatabaseError> {
        let mut records = rwset.records();
        while let Some(account) = records.next_account() {
            let position =
                self.find_or_add_account(*account.address(), || match account.read() {
                    Some(StateRead::Account(_, account)) => Ok(account),
                    Some(StateRead::Codeless(_, Some(account))) => Ok(Some(account)),
                    Some(StateRead::Sender(_, seen, _)) if !account.is_intra_block_read() => {
                        Ok(Some(seen))
                    }
                    // Nothing before this step changed the account.
                    _ => parent.account(*account.address()),
                })?;
            let present = match account.change() {
                AccountChange::Unchanged => None,
                AccountChange::Deleted => Some(Account::default()),
                AccountChange::Set(mut present) => {
                    if let Some(assumed) = account.assumed_sender() {
                        let actual =
                            self.change_log.current_value(&self.accounts[position].balance);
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
            if let Some(wei) = account.balance_delta() {
                self.credit(position, wei);
            }
            while let Some(slot) = records.next_slot() {
                let history = self.accounts[position].slot(slot.slot(), slot.old_value());
                if let Some(present) = slot.new_value() {
                    self.change_log.set(history, present);
                }
            }
        }
        let position = self.find_or_add_account(fee_recipient, || parent.account(fee_recipient))?;
        self.credit(position, U256::from(rwset.tip()));
        Ok(())
    }

    /// Returns the block access list in the order that EIP-7928 prescribes.
    pub fn build(self) -> BlockAccessList {
        alloy_rlp::decode_exact(self.encode()).expect("it was just encoded")
    }

    /// Fails if the block access list has more items than the block's gas limit allows.
    pub(crate) fn validate_size(&self, gas_limit: u64) -> Result<(), ExecutionError> {
        let got = self.item_count() as u64;
        let limit = gas_limit / ITEM_COST as u64;
        if got > limit { Err(ExecutionError::AccessListTooLarge { got, limit }) } else { Ok(()) }
    }

    /// Returns the RLP of the block access list with its hash, which goes into the header.
    pub(crate) fn seal(self) -> Sealed<Bytes> {
        seal_rlp(self.encode())
    }

    /// Encodes and hashes the block access list while `other_work` runs. Hashing the list is one
    /// long computation that cannot be split across threads.
    pub(crate) fn seal_in_parallel_with<T: Send>(
        builder: Option<Self>,
        other_work: impl FnOnce() -> T + Send,
    ) -> (Option<Sealed<Bytes>>, T) {
        match builder {
            Some(builder) if builder.accounts.len() >= PARALLEL_SEAL_ACCOUNT_COUNT_MIN => {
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
    fn find_or_add_account<E>(
        &mut self,
        address: Address,
        parent_account: impl FnOnce() -> Result<Option<Account>, E>,
    ) -> Result<usize, E> {
        let position = match self.account_positions.entry(address) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                self.accounts
                    .push(BalAccountHistory::new(address, parent_account()?.unwrap_or_default()));
                *entry.insert(self.accounts.len() as u32 - 1)
            }
        };
        Ok(position as usize)
    }

    /// Records an account's balance, nonce and code hash after the current step. Returns whether
    /// the step changed its code.
    fn set_account(&mut self, position: usize, present: &Account) -> bool {
        let account = &mut self.accounts[position];
        self.change_log.set(&mut account.balance, present.balance);
        self.change_log.set(&mut account.nonce, U256::from(present.nonce));
        self.change_log.set(&mut account.code_hash, present.code_hash.into())
    }

    /// Adds `wei` to the balance of the account at `position`, modulo 2^256.
    fn credit(&mut self, position: usize, wei: U256) {
        let balance = &mut self.accounts[position].balance;
        self.change_log.set(balance, self.change_log.current_value(balance).wrapping_add(wei));
    }

    fn encode(&self) -> Vec<u8> {
        let key = |account: &BalAccountHistory| U256::from_be_bytes(account.address.into_word().0);
        let mut accounts: Vec<_> = self.accounts.iter().map(|a| (key(a), a)).collect();
        accounts.sort_unstable_by_key(|(key, _)| Reverse(*key));
        let mut out = ReverseRlpEncoder::with_capacity(
            BAL_ITEM_RLP_BYTES * (self.item_count() + self.change_log.changes.len()),
        );
        out.write_list(|out| {
            for (_, account) in accounts {
                out.write_list(|out| self.encode_account(account, out));
            }
        });
        out.finish()
    }

    /// RLP-encodes one account of the block access list: `address, slot changes, slot reads,
    /// balance changes, nonce changes, code changes`, in reverse order.
    fn encode_account(&self, account: &BalAccountHistory, out: &mut ReverseRlpEncoder) {
        let code = |hash: U256| self.codes.get(&B256::from(hash)).map_or(&[][..], |code| &code[..]);
        self.change_log.encode(&account.code_hash, out, |out, hash| out.write_bytes(code(hash)));
        self.change_log.encode(&account.nonce, out, ReverseRlpEncoder::write_number);
        self.change_log.encode(&account.balance, out, ReverseRlpEncoder::write_number);
        let mut slots: Vec<_> = account.slots.iter().collect();
        slots.sort_unstable_by_key(|(slot, _)| Reverse(*slot));
        out.write_list(|out| {
            for (slot, _) in slots.iter().filter(|(_, history)| history.last_change.is_none()) {
                out.write_number(**slot);
            }
        });
        out.write_list(|out| {
            for (slot, history) in slots.iter().filter(|(_, history)| history.last_change.is_some())
            {
                out.write_list(|out| {
                    self.change_log.encode(history, out, ReverseRlpEncoder::write_number);
                    out.write_number(**slot);
                });
            }
        });
        out.write_bytes(account.address.as_slice());
    }
}

/// Seals the RLP of a block access list with its keccak256 hash.
pub(crate) fn seal_rlp(rlp: Vec<u8>) -> Sealed<Bytes> {
    let hash = keccak256(&rlp);
    Sealed::new_unchecked(rlp.into_boxed_slice().into(), hash)
}

impl BalAccountHistory {
    fn new(address: Address, parent_value: Account) -> Self {
        let [balance, nonce, code_hash] =
            [parent_value.balance, U256::from(parent_value.nonce), parent_value.code_hash.into()]
                .map(|parent_value| BalValueHistory { parent_value, last_change: None });
        Self { address, balance, nonce, code_hash, slots: U256Map::default() }
    }

    fn slot(&mut self, slot: U256, parent_value: U256) -> &mut BalValueHistory {
        self.slots.entry(slot).or_insert(BalValueHistory { parent_value, last_change: None })
    }
}

impl BalChangeLog {
    /// Returns the block's changes to one account field or slot, newest first.
    fn changes_newest_first(
        &self,
        history: &BalValueHistory,
    ) -> impl Iterator<Item = &BalValueChange> + use<'_> {
        let mut next = history.last_change;
        std::iter::from_fn(move || {
            let change = &self.changes[next? as usize];
            next = change.previous;
            Some(change)
        })
    }

    fn current_value(&self, history: &BalValueHistory) -> U256 {
        self.changes_newest_first(history)
            .next()
            .map_or(history.parent_value, |change| change.value)
    }

    /// Records an account field or slot after the current step (the block access index), and
    /// returns whether it differs from the value before the step. A step may set the same value
    /// several times.
    fn set(&mut self, history: &mut BalValueHistory, value: U256) -> bool {
        if let Some(change) =
            self.changes_newest_first(history).next().filter(|change| change.step == self.step)
        {
            history.last_change = change.previous;
        }
        let is_changed = value != self.current_value(history);
        if is_changed {
            let previous = history.last_change.replace(self.changes.len() as u32);
            self.changes.push(BalValueChange { step: self.step, value, previous });
        }
        is_changed
    }

    /// RLP-encodes the changes to one account field or slot as a list of
    /// `block access index, value`.
    fn encode(
        &self,
        history: &BalValueHistory,
        out: &mut ReverseRlpEncoder,
        write_value: impl Fn(&mut ReverseRlpEncoder, U256),
    ) {
        out.write_list(|out| {
            for change in self.changes_newest_first(history) {
                out.write_list(|out| {
                    write_value(out, change.value);
                    out.write_number(U256::from(change.step));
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
        let mut log = BalChangeLog::default();
        let mut history = BalValueHistory { parent_value: U256::from(5), last_change: None };
        for (step, value) in [(0, 6), (0, 5), (1, 5), (2, 7), (2, 8), (3, 8), (4, 5), (4, 9)] {
            log.step = step;
            log.set(&mut history, U256::from(value));
        }
        let changes: Vec<_> =
            log.changes_newest_first(&history).map(|c| (c.step, c.value.to::<u8>())).collect();
        assert_eq!(changes, [(4, 9), (2, 8)]);
    }
}
