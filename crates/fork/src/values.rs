//! The base values that are known, in memory and as records of a cache.

use alloy_primitives::{
    Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256,
    map::{AddressMap, B256Map, HashMap},
};
use blockraft_primitives::Account;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::fmt;

/// Names a base value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// An account with its code.
    Account(Address),
    /// A storage slot.
    Slot(Address, U256),
    /// The hash of a block before the origin.
    BlockHash(u64),
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(address) => write!(f, "account {address}"),
            Self::Slot(address, slot) => write!(f, "slot {slot:#x} of {address}"),
            Self::BlockHash(number) => write!(f, "the hash of block {number}"),
        }
    }
}

/// Something that the upstream has said and that cannot change.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// Address, nonce, balance and code.
    Account(Address, u64, U256, Bytes),
    /// Address, slot and value.
    Slot(Address, U256, U256),
    /// Number and hash.
    BlockHash(u64, B256),
    /// A method with its parameters, and the result.
    Response(String, Box<RawValue>),
}

#[derive(Default)]
pub(crate) struct Values {
    /// `None`: the account does not exist.
    pub(crate) accounts: AddressMap<Option<Account>>,
    pub(crate) codes: B256Map<Bytes>,
    slots: HashMap<(Address, U256), U256>,
    pub(crate) hashes: HashMap<u64, B256>,
    pub(crate) responses: HashMap<String, Box<RawValue>>,
    pub(crate) response_bytes: usize,
}

impl Values {
    /// Adds a record. A value that is known stays.
    pub(crate) fn insert(&mut self, record: Record) {
        match record {
            Record::Account(address, nonce, balance, code) => {
                let code_hash = if code.is_empty() { KECCAK256_EMPTY } else { keccak256(&code) };
                let account = Account { nonce, balance, code_hash };
                self.accounts
                    .entry(address)
                    .or_insert_with(|| (!account.is_empty()).then_some(account));
                self.codes.insert(code_hash, code);
            }
            Record::Slot(address, slot, value) => {
                self.slots.entry((address, slot)).or_insert(value);
            }
            Record::BlockHash(number, hash) => {
                self.hashes.entry(number).or_insert(hash);
            }
            Record::Response(call, result) => {
                self.response_bytes += call.len() + result.get().len();
                self.responses.insert(call, result);
            }
        }
    }

    /// Returns a slot if it and its account are known. An account that does not exist has no storage.
    pub(crate) fn slot(&self, address: Address, slot: U256) -> Option<U256> {
        match self.accounts.get(&address)? {
            None => Some(U256::ZERO),
            Some(_) => self.slots.get(&(address, slot)).copied(),
        }
    }

    pub(crate) fn has(&self, key: &Key) -> bool {
        match key {
            Key::Account(address) => self.accounts.contains_key(address),
            Key::Slot(address, slot) => {
                self.slots.contains_key(&(*address, *slot)) || self.slot(*address, *slot).is_some()
            }
            Key::BlockHash(number) => self.hashes.contains_key(number),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.accounts.len() + self.slots.len() + self.hashes.len()
    }
}
