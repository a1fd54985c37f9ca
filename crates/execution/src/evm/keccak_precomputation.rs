//! Precomputes the hashes of the mapping entries that transactions will probably need.
//!
//! Solidity hashes 64 bytes to locate a mapping entry, which is a large part of a token transfer's
//! time. Most entries can be predicted from the call: their keys are the sender and the addresses
//! in the arguments, in the mappings that the same function used last time. Hashing them for
//! several transactions at once halves the cost. A wrong prediction only costs time.

use super::instructions::keccak_cache::{
    MappingSlotPreimage, cache_predicted_hashes, drain_cache_misses,
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256};
use blockraft_keccak::keccak256_short_batch;
use blockraft_primitives::Transaction;
use std::cell::{OnceCell, RefCell};

/// Number of transactions whose predicted storage slot hashes are computed together. Most token
/// transfers need two hashes, and four are computed at once.
pub(crate) const PREFETCH_GROUP_LEN: usize = 8;

/// Size of a thread's cache of the mapping entries that contract functions read, a power of two.
const FUNCTION_CACHE_LEN: usize = 64;

/// Maximum number of Solidity mapping accesses that are remembered per contract function.
const MAPPING_ACCESSES_PER_FUNCTION_MAX: usize = 4;

/// Number of leading arguments that are considered as mapping keys.
const KEY_ARGUMENTS_MAX: u8 = 4;

thread_local! {
    static FUNCTION_PROFILES: RefCell<Box<[FunctionStorageReadProfile]>> =
        RefCell::new(vec![FunctionStorageReadProfile::default(); FUNCTION_CACHE_LEN].into());
}

/// A function of a contract, and the mapping entries that it reads.
#[derive(Clone, Debug, Default)]
struct FunctionStorageReadProfile {
    contract: Address,
    selector: [u8; 4],
    accesses: [Option<SolidityMappingAccess>; MAPPING_ACCESSES_PER_FUNCTION_MAX],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SolidityMappingAccess {
    key_source: MappingKeySource,
    /// The mapping's storage slot number.
    mapping_slot: u64,
}

/// The part of a transaction that supplies the key of a mapping entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MappingKeySource {
    Sender,
    Argument(u8),
}

/// Predicts the mapping hashes of the transactions that a thread runs, in execution order.
#[derive(Debug)]
pub(crate) struct TxPrefetcher<'a> {
    transactions: Vec<&'a Transaction>,
    /// The predicted hashes for each group of [`PREFETCH_GROUP_LEN`] transactions.
    hashes_by_group: Box<[OnceCell<Vec<PredictedSlotHash>>]>,
}

/// The hash of a mapping entry that a transaction will probably compute.
#[derive(Debug)]
struct PredictedSlotHash {
    tx_index: usize,
    preimage: MappingSlotPreimage,
    hash: B256,
}

impl<'a> TxPrefetcher<'a> {
    pub(crate) fn new(transactions: impl Iterator<Item = &'a Transaction>) -> Self {
        let transactions: Vec<_> = transactions.collect();
        let hashes_by_group =
            transactions.chunks(PREFETCH_GROUP_LEN).map(|_| OnceCell::new()).collect();
        Self { transactions, hashes_by_group }
    }

    /// Puts the predicted storage slot hashes of the transaction at `index` into this thread's
    /// keccak256 cache.
    pub(crate) fn prepare(&self, index: usize) {
        let hashes =
            self.group_hashes(index).iter().filter(|predicted| predicted.tx_index == index);
        cache_predicted_hashes(hashes.map(|predicted| (&predicted.preimage, predicted.hash)));
    }

    /// Returns the storage slots that the transactions in the group of `index` will probably read
    /// in the contracts that they call.
    pub(crate) fn predicted_slots(&self, index: usize) -> impl Iterator<Item = (Address, U256)> {
        self.group_hashes(index).iter().filter_map(|predicted| {
            let contract = self.transactions[predicted.tx_index].to()?;
            Some((contract, predicted.hash.into()))
        })
    }

    fn group_hashes(&self, index: usize) -> &[PredictedSlotHash] {
        self.hashes_by_group[index / PREFETCH_GROUP_LEN]
            .get_or_init(|| self.predict_group(index - index % PREFETCH_GROUP_LEN))
    }

    /// Computes the predicted storage slot hashes of the group of transactions that begins at
    /// `first_index`.
    fn predict_group(&self, first_index: usize) -> Vec<PredictedSlotHash> {
        let mut predicted = Vec::with_capacity(2 * PREFETCH_GROUP_LEN);
        FUNCTION_PROFILES.with_borrow(|functions| {
            for (tx_index, tx) in
                self.transactions.iter().enumerate().skip(first_index).take(PREFETCH_GROUP_LEN)
            {
                let Some(function) = FunctionStorageReadProfile::called_by(tx) else { continue };
                let known = &functions[function.cache_position()];
                if known.is_same_function(&function) {
                    let keys =
                        known.accesses.iter().flatten().filter_map(|entry| entry.preimage(tx));
                    predicted.extend(keys.map(|preimage| PredictedSlotHash {
                        tx_index,
                        preimage,
                        hash: B256::ZERO,
                    }));
                }
            }
        });
        keccak256_short_batch(&mut predicted, |predicted| {
            (&predicted.preimage, &mut predicted.hash)
        });
        predicted
    }
}

/// Records the mapping entries that a transaction hashed without a prediction, so that later calls
/// of the same function can be predicted.
pub(crate) fn learn_mapping_accesses(tx: &Transaction) {
    let mut function = None;
    drain_cache_misses(|preimage| {
        let Some(entry) = SolidityMappingAccess::from_preimage(preimage, tx) else { return };
        if function.is_none() {
            function = FunctionStorageReadProfile::called_by(tx);
        }
        let Some(function) = &function else { return };
        FUNCTION_PROFILES.with_borrow_mut(|functions| {
            functions[function.cache_position()].record_access(function, entry)
        });
    });
}

impl FunctionStorageReadProfile {
    /// Returns the function that a transaction calls, with no mapping entries recorded.
    fn called_by(tx: &Transaction) -> Option<Self> {
        let contract = tx.to()?;
        let selector = *tx.input().first_chunk()?;
        Some(Self { contract, selector, ..Self::default() })
    }

    fn is_same_function(&self, other: &Self) -> bool {
        self.contract == other.contract && self.selector == other.selector
    }

    /// Returns this function's index in the thread's function cache.
    fn cache_position(&self) -> usize {
        let [a, b, c, d] = self.selector;
        let mixed = [a, b, c, d].into_iter().zip(self.contract.0.0);
        mixed.fold(0, |position, (a, b)| position * 7 + usize::from(a ^ b)) % FUNCTION_CACHE_LEN
    }

    /// Remembers that a contract function reads the mapping entry `entry`, if there is room, first
    /// evicting any other function that occupies this cache index.
    fn record_access(&mut self, function: &Self, entry: SolidityMappingAccess) {
        if !self.is_same_function(function) {
            *self = function.clone();
        }
        let mut entries = self.accesses.iter_mut();
        if let Some(free) = entries.find(|known| known.is_none_or(|known| known == entry)) {
            *free = Some(entry);
        }
    }
}

impl SolidityMappingAccess {
    /// Returns the mapping entry that `preimage` addresses, if its mapping key is the sender or an
    /// argument. Nested mappings, which have a hash in place of the slot number, are not
    /// recognised.
    fn from_preimage(preimage: &MappingSlotPreimage, tx: &Transaction) -> Option<Self> {
        let (word, mapping_slot) = preimage.split_at(32);
        let (zeros, mapping_slot) = mapping_slot.split_last_chunk()?;
        let mapping_slot = u64::from_be_bytes(*mapping_slot);
        let arguments = (0..KEY_ARGUMENTS_MAX).map(MappingKeySource::Argument);
        let mut sources = std::iter::once(MappingKeySource::Sender).chain(arguments);
        let key_source =
            sources.find(|source| source.key_word(tx).is_some_and(|found| found == word))?;
        zeros.iter().all(|byte| *byte == 0).then_some(Self { key_source, mapping_slot })
    }

    fn preimage(&self, tx: &Transaction) -> Option<MappingSlotPreimage> {
        let mut preimage = [0; size_of::<MappingSlotPreimage>()];
        preimage[..32].copy_from_slice(&self.key_source.key_word(tx)?);
        preimage[56..].copy_from_slice(&self.mapping_slot.to_be_bytes());
        Some(preimage)
    }
}

impl MappingKeySource {
    fn key_word(self, tx: &Transaction) -> Option<[u8; 32]> {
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
    use crate::evm::{
        instructions::keccak_cache::hash_preimage_cached, testing::tx_with_dummy_signature,
    };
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
        tx_with_dummy_signature(
            Address::repeat_byte(sender),
            TxEip1559 { to, input, ..Default::default() },
        )
    }

    fn balance(holder: u8) -> MappingSlotPreimage {
        let mut key = [0; 64];
        key[..32].copy_from_slice(&word(holder));
        key[63] = BALANCES;
        key
    }

    #[test]
    fn storage_slots_of_token_transfers_are_predicted_from_an_earlier_transfer() {
        let next = PREFETCH_GROUP_LEN as u8;
        let transfers: Vec<_> = (1..next + 2).map(|n| token_transfer(n, n + 100)).collect();
        let prefetch = TxPrefetcher::new(transfers.iter());
        assert!(prefetch.predict_group(0).is_empty(), "nothing is known yet");

        hash_preimage_cached(&balance(1));
        hash_preimage_cached(&balance(101));
        let allowance: MappingSlotPreimage =
            std::array::from_fn(|at| if at < 32 { 1 } else { 0xff });
        hash_preimage_cached(&allowance);
        learn_mapping_accesses(&transfers[0]);
        let predicted = prefetch.predict_group(0);
        let predicted = predicted
            .into_iter()
            .map(|PredictedSlotHash { tx_index, preimage, hash }| (tx_index, preimage, hash));
        let expected = (0..next).flat_map(|tx_index| {
            let holders = [tx_index + 1, tx_index + 101].map(balance);
            holders.map(|preimage| (usize::from(tx_index), preimage, keccak256(preimage)))
        });
        assert_eq!(predicted.collect::<Vec<_>>(), expected.collect::<Vec<_>>());

        // A prepared transfer finds its hashes in the cache.
        prefetch.prepare(PREFETCH_GROUP_LEN);
        let hashes = [next + 1, next + 101].map(|holder| hash_preimage_cached(&balance(holder)));
        assert_eq!(hashes, [next + 1, next + 101].map(|holder| keccak256(balance(holder))));
        drain_cache_misses(|preimage| panic!("{preimage:?} was not there"));
        let slots = prefetch.predicted_slots(PREFETCH_GROUP_LEN).collect::<Vec<_>>();
        assert_eq!(slots, hashes.map(|hash| (Address::repeat_byte(0xcc), hash.into())));
    }
}
