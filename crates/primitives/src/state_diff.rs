//! State diffs: the changes that a block makes. They hold final values, so applying a diff is
//! idempotent.

use crate::Account;
use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256, map::B256Map};
use alloy_rlp::{BufMut, Decodable, Encodable, Header, RlpDecodable, RlpEncodable};
use std::collections::BTreeMap;

/// The state changes of one block (or of several, merged). Sorted and free of duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct StateDiff {
    /// The changed accounts, sorted by address.
    pub accounts: Vec<AccountDiff>,
    /// The contract code that the block added to the state, sorted by code hash.
    pub codes: Vec<Bytes>,
}

/// The changes to one account and its storage.
#[derive(Clone, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct AccountDiff {
    /// The account's address.
    pub address: Address,
    /// The change of the account's nonce, balance and code hash.
    pub change: AccountChange,
    /// Whether every slot that is not in `storage` becomes zero, as after a self-destruct or a
    /// creation over old storage.
    pub storage_wiped: bool,
    /// The changed storage slots, sorted by slot. A zero value removes the slot.
    pub storage: Vec<SlotChange>,
}

/// A changed storage slot and its final value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct SlotChange {
    /// The storage key, not hashed.
    pub slot: U256,
    /// The new value; zero removes the slot.
    pub value: U256,
}

/// The change to an account's nonce, balance and code hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccountChange {
    /// The account's nonce, balance and code hash are unchanged; only its storage changed.
    Unchanged,
    /// The account was deleted, along with its storage.
    Deleted,
    /// The account has these new values.
    Set(Account),
}

impl StateDiff {
    /// Estimates the memory of the diff, and of an index over its keys, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        const BYTES_PER_KEY: usize = 256;
        self.key_count() * BYTES_PER_KEY + self.codes.iter().map(|code| code.len()).sum::<usize>()
    }

    /// Returns whether the diff changes no account.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Returns the merged diff of `self` followed by `later`.
    pub fn merged_with_later(&self, later: &Self) -> Self {
        if later.is_empty() && later.codes.is_empty() {
            return self.clone();
        }
        let codes: BTreeMap<_, _> =
            self.codes_by_hash().into_iter().chain(later.codes_by_hash()).collect();
        Self { accounts: self.accounts_followed_by(later), codes: codes.into_values().collect() }
    }

    /// Returns the accounts of [`Self::merged_with_later`].
    pub(crate) fn accounts_followed_by(&self, later: &Self) -> Vec<AccountDiff> {
        let mut accounts = Vec::with_capacity(self.accounts.len() + later.accounts.len());
        let mut earlier_accounts = self.accounts.iter().peekable();
        for change in &later.accounts {
            while let Some(earlier) =
                earlier_accounts.next_if(|earlier| earlier.address < change.address)
            {
                accounts.push(earlier.clone());
            }
            let earlier = earlier_accounts.next_if(|earlier| earlier.address == change.address);
            accounts.push(earlier.map_or_else(|| change.clone(), |b| b.followed_by(change)));
        }
        accounts.extend(earlier_accounts.cloned());
        accounts
    }

    /// Returns the diff's code by its hash.
    pub(crate) fn codes_by_hash(&self) -> B256Map<Bytes> {
        self.codes.iter().map(|code| (keccak256(code), code.clone())).collect()
    }

    /// Returns the number of accounts and slots in the diff.
    pub fn key_count(&self) -> usize {
        self.accounts.len() + self.accounts.iter().map(|a| a.storage.len()).sum::<usize>()
    }

    /// Returns whether accounts and slots are sorted and unique, which every reader relies on.
    pub fn is_sorted(&self) -> bool {
        let has_sorted_slots =
            |account: &AccountDiff| account.storage.is_sorted_by(|a, b| a.slot < b.slot);
        self.accounts.is_sorted_by(|a, b| a.address < b.address)
            && self.accounts.iter().all(has_sorted_slots)
    }

    /// Asserts [`Self::is_sorted`].
    pub fn assert_sorted(&self) {
        assert!(self.is_sorted(), "a diff's accounts and slots are sorted and unique");
    }
}

impl AccountDiff {
    fn removes_storage(&self) -> bool {
        self.storage_wiped || self.change == AccountChange::Deleted
    }

    fn followed_by(&self, later: &Self) -> Self {
        let change = match later.change {
            AccountChange::Unchanged => self.change,
            change => change,
        };
        let mut slots = BTreeMap::new();
        if !later.removes_storage() {
            slots.extend(self.storage.iter().map(|slot| (slot.slot, slot.value)));
        }
        slots.extend(later.storage.iter().map(|slot| (slot.slot, slot.value)));
        Self {
            address: self.address,
            change,
            storage_wiped: self.removes_storage() || later.removes_storage(),
            storage: slots.into_iter().map(|(slot, value)| SlotChange { slot, value }).collect(),
        }
    }
}

/// RLP: `[]` is unchanged, `[0]` is deleted, `[nonce, balance]` and `[nonce, balance, code hash]`
/// set.
impl Encodable for AccountChange {
    fn encode(&self, out: &mut dyn BufMut) {
        let payload_length = self.payload_length();
        Header { list: true, payload_length }.encode(out);
        match self {
            Self::Unchanged => {}
            Self::Deleted => 0u64.encode(out),
            Self::Set(account) => {
                account.nonce.encode(out);
                account.balance.encode(out);
                if account.has_code() {
                    account.code_hash.encode(out);
                }
            }
        }
    }

    fn length(&self) -> usize {
        let payload_length = self.payload_length();
        payload_length + alloy_rlp::length_of_length(payload_length)
    }
}

impl AccountChange {
    fn payload_length(&self) -> usize {
        match self {
            Self::Unchanged => 0,
            Self::Deleted => 1,
            Self::Set(account) => {
                let code = if account.has_code() { account.code_hash.length() } else { 0 };
                account.nonce.length() + account.balance.length() + code
            }
        }
    }
}

impl Decodable for AccountChange {
    fn decode(buf: &mut &[u8]) -> alloy_rlp::Result<Self> {
        let mut fields = Header::decode_bytes(buf, true)?;
        if fields.is_empty() {
            return Ok(Self::Unchanged);
        }
        let nonce = u64::decode(&mut fields)?;
        if fields.is_empty() {
            return if nonce == 0 {
                Ok(Self::Deleted)
            } else {
                Err(alloy_rlp::Error::Custom(
                    "an account change with a single field must be a deletion",
                ))
            };
        }
        let balance = U256::decode(&mut fields)?;
        let code_hash =
            if fields.is_empty() { KECCAK256_EMPTY } else { B256::decode(&mut fields)? };
        if !fields.is_empty() {
            return Err(alloy_rlp::Error::UnexpectedLength);
        }
        Ok(Self::Set(Account { nonce, balance, code_hash }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryState;

    fn account_diff(
        address: u8,
        change: AccountChange,
        wiped: bool,
        slots: &[(u64, u64)],
    ) -> AccountDiff {
        let slot = |&(slot, value)| SlotChange { slot: U256::from(slot), value: U256::from(value) };
        AccountDiff {
            address: Address::with_last_byte(address),
            change,
            storage_wiped: wiped,
            storage: slots.iter().map(slot).collect(),
        }
    }

    fn set_nonce(nonce: u64) -> AccountChange {
        AccountChange::Set(Account { nonce, ..Account::default() })
    }

    #[test]
    fn merged_diff_equals_applying_both_diffs_in_order() {
        let unchanged = AccountChange::Unchanged;
        let deleted = AccountChange::Deleted;
        let options = [
            vec![],
            vec![account_diff(1, set_nonce(1), false, &[(1, 1), (2, 2)])],
            vec![
                account_diff(1, set_nonce(2), false, &[(2, 0), (3, 3)]),
                account_diff(2, set_nonce(1), false, &[]),
            ],
            vec![account_diff(1, set_nonce(3), true, &[(4, 4)])],
            vec![account_diff(1, deleted, false, &[])],
            vec![
                account_diff(0, set_nonce(4), false, &[(1, 9)]),
                account_diff(1, unchanged, false, &[(1, 7)]),
            ],
        ];
        let codes = |code: &[u8]| vec![Bytes::copy_from_slice(code)];
        for first in &options {
            for second in &options {
                let start = StateDiff { accounts: options[1].clone(), codes: Vec::new() };
                let first = StateDiff { accounts: first.clone(), codes: codes(&[1]) };
                let second = StateDiff { accounts: second.clone(), codes: codes(&[2]) };
                let mut sequential = MemoryState::default();
                let mut merged = MemoryState::default();
                [&start, &first, &second].iter().for_each(|diff| sequential.apply(diff));
                let merged_diff = first.merged_with_later(&second);
                merged_diff.assert_sorted();
                [&start, &merged_diff].iter().for_each(|diff| merged.apply(diff));
                assert_eq!(merged, sequential, "{first:?} {second:?}");
            }
        }
    }
}
