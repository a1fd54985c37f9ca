//! Extracts hints: the features of a call that may determine which locations it writes.
//!
//! A call's hints are its kind alone, and its kind combined with each of: the sender, an argument
//! word, an unordered pair of adjacent address arguments, and an address further inside the input.
//! Positions are ignored, so a token holder is the same hint as payer and as payee.
//!
//! Hints and locations are identified by fingerprints. A collision only makes a prediction less
//! accurate.

use super::flattened_vec::FlattenedPerTxLists;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256, map::HashMap};
use blockraft_primitives::{Transaction, VALUE_TRANSFER_GAS};

/// Number of leading calldata words that are used to predict conflicts between transactions.
const HINT_ARGUMENT_COUNT_MAX: usize = 12;
/// Maximum number of [nested addresses](nested_addresses) in calldata that are used to predict
/// conflicts between transactions.
const NESTED_ADDRESS_COUNT_MAX: usize = 32;
/// Number of leading calldata bytes that are searched for addresses inside batched or wrapped
/// calls.
const ADDRESS_SEARCH_BYTES_MAX: usize = 8 * 1024;

/// The part of a contract call that, combined with its callee and selector, is used to predict
/// which state it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConflictPredictionFeature {
    /// The callee and selector alone, in a call without address arguments.
    Callee,
    /// The sender, an address argument or a pair of them, with its fingerprint.
    Address(u32),
    /// A [nested address](nested_addresses) in the calldata, with the id of the conflict hint for
    /// the callee and selector alone.
    NestedAddress(u64),
    /// Any other argument, such as an amount or an identifier, with the id of the parameter in
    /// which it first occurs.
    Number(u64),
    /// A call feature that implies no conflict between transactions until one has been observed.
    Other,
}

impl ConflictPredictionFeature {
    pub(super) const fn is_address(self) -> bool {
        matches!(self, Self::Address(_) | Self::NestedAddress(_))
    }
}

/// A feature that contract calls in a block share, such as a selector with an argument, and that
/// may predict which accounts and slots they write.
#[derive(Clone, Copy, Debug)]
pub(super) struct TxConflictHint {
    pub(super) id: u64,
    pub(super) feature: ConflictPredictionFeature,
    /// A fingerprint for the callee's storage that belongs to this call feature; transactions that
    /// share it are predicted to conflict. All selectors of the callee share it.
    pub(super) key: u32,
    /// Number of the block's calls that have this feature.
    pub(super) call_count: u32,
}

/// The call features (hints) of a block's transactions, from which their conflicts are predicted.
#[derive(Debug, Default)]
pub(super) struct BlockTxConflictHints {
    /// The distinct call features that predict conflicts, in order of first occurrence.
    pub(super) distinct: Vec<TxConflictHint>,
    /// For each transaction, the positions of its call features in `distinct`.
    pub(super) by_transaction: FlattenedPerTxLists,
}

impl BlockTxConflictHints {
    pub(super) fn new<'a>(transactions: impl Iterator<Item = &'a Transaction>) -> Self {
        let Self { mut distinct, mut by_transaction } = Self::default();
        let mut positions: HashMap<u64, u32> = HashMap::default();
        let mut tx_hints = Vec::new();
        for tx in transactions {
            visit_hints(tx, |hint| {
                let position = *positions.entry(hint.id).or_insert_with(|| {
                    distinct.push(hint);
                    distinct.len() as u32 - 1
                });
                if !tx_hints.contains(&position) {
                    tx_hints.push(position);
                    distinct[position as usize].call_count += 1;
                }
            });
            by_transaction.push(tx_hints.drain(..));
        }
        Self { distinct, by_transaction }
    }
}

/// Returns the recipient of a transaction that may run the recipient's code.
pub(super) fn callee(tx: &Transaction) -> Option<Address> {
    tx.to().filter(|_| !tx.input().is_empty() || tx.gas_limit() > VALUE_TRANSFER_GAS)
}

/// Returns a transaction's recipient, and the addresses among its leading arguments.
pub(super) fn referenced_accounts(tx: &Transaction) -> impl Iterator<Item = Address> {
    let arguments = tx.input().get(4..).unwrap_or_default();
    let words = arguments.as_chunks::<32>().0.iter().take(HINT_ARGUMENT_COUNT_MAX);
    let addresses = words.filter(|word| looks_like_address(word));
    tx.to().into_iter().chain(addresses.map(|word| Address::from_word(B256::new(*word))))
}

/// Visits the features of a transaction that may predict its writes, beginning with the most
/// general one.
fn visit_hints(tx: &Transaction, mut visit: impl FnMut(TxConflictHint)) {
    let Some(callee) = callee(tx).map(hash_address) else { return };
    let (selector, arguments) = tx.input().split_at(tx.input().len().min(4));
    let kind = mix_hash(callee, selector.iter().fold(1, |all, byte| (all << 8) | u64::from(*byte)));
    let mut add = |value: u64, feature: ConflictPredictionFeature| {
        // Most transactions without input are plain transfers, which do not conflict at their
        // recipient.
        let feature = if selector.is_empty() { ConflictPredictionFeature::Other } else { feature };
        visit(TxConflictHint {
            id: mix_hash(kind, value),
            feature,
            key: mix_hash(callee, value) as u32,
            call_count: 0,
        });
    };
    let words = arguments.as_chunks::<32>().0.iter().take(HINT_ARGUMENT_COUNT_MAX);
    add(
        0,
        if words.clone().any(looks_like_address) {
            ConflictPredictionFeature::Other
        } else {
            ConflictPredictionFeature::Callee
        },
    );
    let mut previous = None;
    for (position, word) in (1..).zip(words) {
        let value = hash_word(word);
        let address = looks_like_address(word).then_some(value);
        let number = ConflictPredictionFeature::Number(mix_hash(kind, position));
        add(value, address.map_or(number, |_| ConflictPredictionFeature::Address(value as u32)));
        if let Some((first, second)) = std::mem::replace(&mut previous, address).zip(address) {
            let pair = first.wrapping_add(second);
            add(pair, ConflictPredictionFeature::Address(pair as u32));
        }
    }
    for word in nested_addresses(arguments).take(NESTED_ADDRESS_COUNT_MAX) {
        add(hash_word(word), ConflictPredictionFeature::NestedAddress(mix_hash(kind, 0)));
    }
    let sender = hash_address(tx.signer());
    add(sender, ConflictPredictionFeature::Address(sender as u32));
}

/// Returns the addresses in calldata that are not among the leading argument words: those of
/// batches, and those of wrapped calls, which each selector shifts by four bytes.
fn nested_addresses(arguments: &[u8]) -> impl Iterator<Item = &[u8; 32]> {
    let (chunks, _) = arguments[..arguments.len().min(ADDRESS_SEARCH_BYTES_MAX)].as_chunks::<4>();
    chunks.windows(8).enumerate().filter_map(|(position, word)| {
        // A small number and the padding after it would pass `is_address` at some position.
        let is_found = word[3] != [0; 4]
            && word[..3] == [[0; 4]; 3]
            && !word[4..].contains(&[0; 4])
            && (position % 8 != 0 || position / 8 >= HINT_ARGUMENT_COUNT_MAX);
        word.as_flattened().first_chunk().filter(|_| is_found)
    })
}

/// Returns whether a word looks like an address. A number has the same form, but is rarely this
/// large.
fn looks_like_address(word: &[u8; 32]) -> bool {
    word[..12] == [0; 12] && word[12..16] != [0; 4]
}

/// Returns the fingerprint of a storage slot, or of the account itself.
pub(super) fn location_fingerprint(address: Address, slot: Option<U256>) -> u32 {
    let account = hash_address(address);
    slot.map_or(account, |slot| slot.into_limbs().into_iter().fold(account, mix_hash)) as u32
}

fn hash_address(address: Address) -> u64 {
    hash_word(&address.into_word().0)
}

fn hash_word(word: &[u8; 32]) -> u64 {
    word.as_chunks().0.iter().copied().map(u64::from_be_bytes).fold(1, mix_hash)
}

/// Hashes two values together with a folded multiplication. It has no random seed, so that plans
/// are reproducible.
const fn mix_hash(state: u64, value: u64) -> u64 {
    let product = (state.rotate_left(23) ^ value) as u128 * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}
