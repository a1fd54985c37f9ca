//! Precomputes values that transactions will probably need: the hashes of mapping entries, and the
//! signers of `ecrecover` inputs in their calldata.
//!
//! Solidity hashes 64 bytes to locate a mapping entry, which is a large part of a token transfer's
//! time. Most entries can be predicted from the call: their keys are the sender and the addresses
//! in the arguments, in the mappings that the same function used last time. Hashing them for
//! several transactions at once halves the cost. A wrong prediction only costs time.

use super::{
    instructions::mappings::{EntryKey, cache_hashes, drain_misses},
    signatures,
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256};
use blockraft_keccak::hash_short;
use blockraft_primitives::Transaction;
use std::cell::{OnceCell, RefCell};

/// Number of transactions whose hashes are computed together. Most token transfers need two hashes,
/// and four are computed at once.
pub(crate) const TOGETHER: usize = 8;

/// Size of a thread's function cache, a power of two.
const FUNCTIONS: usize = 64;

/// Maximum number of mapping entries remembered per function.
const ENTRIES_MAX: usize = 4;

/// Number of leading arguments that are considered as mapping keys.
const ARGUMENTS_MAX: u8 = 4;

thread_local! {
    static FUNCTION_PROFILES: RefCell<Box<[Function]>> =
        RefCell::new(vec![Function::default(); FUNCTIONS].into());
}

/// A function of a contract, and the mapping entries that it reads.
#[derive(Clone, Debug, Default)]
struct Function {
    contract: Address,
    selector: [u8; 4],
    entries: [Option<Entry>; ENTRIES_MAX],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    key: KeySource,
    /// The mapping's storage slot number.
    mapping: u64,
}

/// The part of a transaction that supplies the key of a mapping entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeySource {
    Sender,
    Argument(u8),
}

/// Predicts the mapping hashes and `ecrecover` inputs of the transactions that a thread runs, in
/// execution order.
#[derive(Debug)]
pub(crate) struct Prefetch<'a> {
    transactions: Vec<&'a Transaction>,
    /// The predicted hashes for each group of [`TOGETHER`] transactions.
    groups: Box<[OnceCell<Vec<PredictedHash>>]>,
}

/// The hash of a mapping entry that a transaction will probably compute.
#[derive(Debug)]
struct PredictedHash {
    index: usize,
    key: EntryKey,
    hash: B256,
}

impl<'a> Prefetch<'a> {
    pub(crate) fn new(transactions: impl Iterator<Item = &'a Transaction>) -> Self {
        let transactions: Vec<_> = transactions.collect();
        let groups = transactions.chunks(TOGETHER).map(|_| OnceCell::new()).collect();
        Self { transactions, groups }
    }

    /// Puts the hashes for the transaction at `index` into this thread's cache. The first
    /// transaction of a group also registers the group's `ecrecover` inputs.
    pub(crate) fn prepare(&self, index: usize) {
        if index.is_multiple_of(TOGETHER) {
            let rest = &self.transactions[index..];
            signatures::expect(&rest[..rest.len().min(TOGETHER)]);
        }
        let hashes = self.group(index).iter().filter(|predicted| predicted.index == index);
        cache_hashes(hashes.map(|predicted| (&predicted.key, predicted.hash)));
    }

    /// Returns the storage slots that the transactions in the group of `index` will probably read
    /// in the contracts that they call.
    pub(crate) fn slots(&self, index: usize) -> impl Iterator<Item = (Address, U256)> {
        self.group(index).iter().filter_map(|predicted| {
            let contract = self.transactions[predicted.index].to()?;
            Some((contract, predicted.hash.into()))
        })
    }

    fn group(&self, index: usize) -> &[PredictedHash] {
        self.groups[index / TOGETHER].get_or_init(|| self.predict(index - index % TOGETHER))
    }

    /// Computes the hashes of the group that begins at `first_index`.
    fn predict(&self, first_index: usize) -> Vec<PredictedHash> {
        let mut predicted = Vec::with_capacity(2 * TOGETHER);
        FUNCTION_PROFILES.with_borrow(|functions| {
            for (index, tx) in self.transactions.iter().enumerate().skip(first_index).take(TOGETHER)
            {
                let Some(function) = Function::called_by(tx) else { continue };
                let known = &functions[function.position()];
                if known.is(&function) {
                    let keys = known.entries.iter().flatten().filter_map(|entry| entry.key(tx));
                    predicted.extend(keys.map(|key| PredictedHash {
                        index,
                        key,
                        hash: B256::ZERO,
                    }));
                }
            }
        });
        hash_short(&mut predicted, |predicted| (&predicted.key, &mut predicted.hash));
        predicted
    }
}

/// Records the mapping entries that a transaction hashed without a prediction, so that later calls
/// of the same function can be predicted.
pub(crate) fn learn(tx: &Transaction) {
    let mut function = None;
    drain_misses(|preimage| {
        let Some(entry) = Entry::find(preimage, tx) else { return };
        if function.is_none() {
            function = Function::called_by(tx);
        }
        let Some(function) = &function else { return };
        FUNCTION_PROFILES
            .with_borrow_mut(|functions| functions[function.position()].learn(function, entry));
    });
}

impl Function {
    /// Returns the function that a transaction calls, with no mapping entries recorded.
    fn called_by(tx: &Transaction) -> Option<Self> {
        let contract = tx.to()?;
        let selector = *tx.input().first_chunk()?;
        Some(Self { contract, selector, ..Self::default() })
    }

    fn is(&self, other: &Self) -> bool {
        self.contract == other.contract && self.selector == other.selector
    }

    /// Returns this function's index in the thread's function cache.
    fn position(&self) -> usize {
        let [a, b, c, d] = self.selector;
        let mixed = [a, b, c, d].into_iter().zip(self.contract.0.0);
        mixed.fold(0, |position, (a, b)| position * 7 + usize::from(a ^ b)) % FUNCTIONS
    }

    /// Adds `entry` if there is room, first evicting any other function that occupies this cache
    /// index.
    fn learn(&mut self, function: &Self, entry: Entry) {
        if !self.is(function) {
            *self = function.clone();
        }
        let mut entries = self.entries.iter_mut();
        if let Some(free) = entries.find(|known| known.is_none_or(|known| known == entry)) {
            *free = Some(entry);
        }
    }
}

impl Entry {
    /// Returns the mapping entry that `preimage` addresses, if its mapping key is the sender or an
    /// argument. Nested mappings, which have a hash in place of the slot number, are not
    /// recognised.
    fn find(preimage: &EntryKey, tx: &Transaction) -> Option<Self> {
        let (word, mapping) = preimage.split_at(32);
        let (zeros, mapping) = mapping.split_last_chunk()?;
        let mapping = u64::from_be_bytes(*mapping);
        let arguments = (0..ARGUMENTS_MAX).map(KeySource::Argument);
        let mut sources = std::iter::once(KeySource::Sender).chain(arguments);
        let key_source =
            sources.find(|source| source.word(tx).is_some_and(|found| found == word))?;
        zeros.iter().all(|byte| *byte == 0).then_some(Self { key: key_source, mapping })
    }

    fn key(&self, tx: &Transaction) -> Option<EntryKey> {
        let mut preimage = [0; size_of::<EntryKey>()];
        preimage[..32].copy_from_slice(&self.key.word(tx)?);
        preimage[56..].copy_from_slice(&self.mapping.to_be_bytes());
        Some(preimage)
    }
}

impl KeySource {
    fn word(self, tx: &Transaction) -> Option<[u8; 32]> {
        match self {
            Self::Sender => Some(tx.signer().into_word().0),
            Self::Argument(number) => {
                tx.input().get(4 + 32 * usize::from(number)..)?.first_chunk().copied()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evm::{instructions::mappings::hash_of, testing::unsigned};
    use alloy_consensus::TxEip1559;
    use alloy_primitives::{TxKind, keccak256};

    /// The number of a token's balances.
    const BALANCES: u8 = 3;

    fn word(address: u8) -> [u8; 32] {
        Address::repeat_byte(address).into_word().0
    }

    fn token_transfer(sender: u8, receiver: u8) -> Transaction {
        let input = [&[0xa9, 5, 9, 0xcb][..], &word(receiver), &[1; 32]].concat().into();
        let to = TxKind::Call(Address::repeat_byte(0xcc));
        unsigned(Address::repeat_byte(sender), TxEip1559 { to, input, ..Default::default() })
    }

    fn balance(holder: u8) -> EntryKey {
        let mut key = [0; 64];
        key[..32].copy_from_slice(&word(holder));
        key[63] = BALANCES;
        key
    }

    #[test]
    fn storage_slots_of_token_transfers_are_predicted_from_an_earlier_transfer() {
        let next = TOGETHER as u8;
        let transfers: Vec<_> = (1..next + 2).map(|n| token_transfer(n, n + 100)).collect();
        let prefetch = Prefetch::new(transfers.iter());
        assert!(prefetch.predict(0).is_empty(), "nothing is known yet");

        hash_of(&balance(1));
        hash_of(&balance(101));
        let allowance: EntryKey = std::array::from_fn(|at| if at < 32 { 1 } else { 0xff });
        hash_of(&allowance);
        learn(&transfers[0]);
        let predicted = prefetch.predict(0);
        let predicted =
            predicted.into_iter().map(|PredictedHash { index, key, hash }| (index, key, hash));
        let expected = (0..next).flat_map(|index| {
            let holders = [index + 1, index + 101].map(balance);
            holders.map(|key| (usize::from(index), key, keccak256(key)))
        });
        assert_eq!(predicted.collect::<Vec<_>>(), expected.collect::<Vec<_>>());

        // A prepared transfer finds its hashes in the cache.
        prefetch.prepare(TOGETHER);
        let hashes = [next + 1, next + 101].map(|holder| hash_of(&balance(holder)));
        assert_eq!(hashes, [next + 1, next + 101].map(|holder| keccak256(balance(holder))));
        drain_misses(|key| panic!("{key:?} was not there"));
        let slots = prefetch.slots(TOGETHER).collect::<Vec<_>>();
        assert_eq!(slots, hashes.map(|hash| (Address::repeat_byte(0xcc), hash.into())));
    }
}
