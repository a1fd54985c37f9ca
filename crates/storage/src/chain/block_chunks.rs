//! Divides a stored block into slices, so that one transaction can be read without the others.
//!
//! A *slice* holds the stored bytes of consecutive transactions, followed by those of their
//! receipts. The block's *outline* says which slice to read, by 16-bit *tags* of transaction
//! hashes, log addresses and topics. It also holds the remaining bytes of the body and the
//! receipts, so both values are restored exactly, with their original checksums.

use super::{
    block_record::StoredBlockPart,
    index_keys::{self, BlockSearchKey},
    zero_copy_rlp::{RlpItems, RlpReceiptView, RlpTransactionView, parse_log, rlp_payload},
};
use crate::StorageError;
use alloy_primitives::{Address, B256, Bytes, map::AddressMap};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::Transaction;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Target size in bytes of a block slice: consecutive transactions with their receipts, readable
/// without the rest of the block. A slice ends with the first transaction that reaches it.
pub(super) const SLICE_TARGET_BYTES: usize = 64 * 1024;
/// The number of transactions that are hashed in one batch. A batch of this size is hashed on the
/// calling thread.
const HASH_CHUNK_LEN: usize = 256;
/// The maximum size of a compression dictionary in bytes. Every read of a slice loads it.
const DICTIONARY_BYTES_MAX: usize = 256 * 1024;
/// The zero bytes before an address in a 32-byte word.
const ADDRESS_PADDING: [u8; 12] = [0; 12];

/// A 16-bit fingerprint of a transaction hash, log address or topic. Readers verify every hit.
pub(super) type TxLookupFingerprint = [u8; 2];

pub(super) fn tag_of_key(key: BlockSearchKey) -> TxLookupFingerprint {
    (key as u16).to_be_bytes()
}

fn tag_of_hash(hash: &B256) -> TxLookupFingerprint {
    [hash[30], hash[31]]
}

/// Returns the tags of the hashes of a block's transactions, in block order.
pub(super) fn hash_tags(transactions: &[Transaction]) -> Bytes {
    transactions.iter().flat_map(|tx| tag_of_hash(tx.tx_hash())).collect()
}

/// The table of contents of a stored block's slices, which are separately readable groups of
/// transactions.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct BlockSliceDirectory {
    pub(super) slices: Vec<BlockSliceInfo>,
    /// A 16-bit fingerprint of each transaction's hash, in block order.
    hash_tags: Bytes,
    /// The encoded bytes before and after the per-transaction RLP items, for the body and for the
    /// receipts.
    margins: [(Bytes, Bytes); 2],
}

/// The position of a slice (a separately readable group of transactions) in its block.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct BlockSliceInfo {
    pub(super) first_index: usize,
    pub(super) first_log_index: usize,
    /// The gas that the block's transactions before this slice used.
    pub(super) gas_before: u64,
    /// The offset in the slice at which its receipts begin.
    pub(super) receipts_offset: usize,
    /// 16-bit fingerprints of the log addresses and topics in the slice, sorted.
    log_tags: Bytes,
}

impl BlockSliceInfo {
    /// Returns whether the slice's logs may match a filter: they have at least one fingerprint from
    /// each list.
    pub(super) fn may_match(&self, constraints: &[Vec<TxLookupFingerprint>]) -> bool {
        let (slice_tags, _) = self.log_tags.as_chunks();
        constraints.iter().all(|tags| tags.iter().any(|tag| slice_tags.binary_search(tag).is_ok()))
    }
}

impl BlockSliceDirectory {
    /// Returns the indices of the transactions that may have this hash.
    pub(super) fn candidate_indices(&self, hash: &B256) -> impl Iterator<Item = usize> {
        let (tags, _) = self.hash_tags.as_chunks();
        let tag = tag_of_hash(hash);
        (0..tags.len()).filter(move |index| tags[*index] == tag)
    }

    pub(super) fn transaction_count(&self) -> usize {
        self.hash_tags.len() / size_of::<TxLookupFingerprint>()
    }

    /// Returns the block's slices (separately readable groups of transactions) that hold the
    /// transactions at `indices`.
    pub(super) fn slices_containing(&self, indices: &Range<usize>) -> Range<usize> {
        if indices.start >= indices.end.min(self.transaction_count()) {
            return 0..0;
        }
        let count_before = |index| self.slices.partition_point(|slice| slice.first_index < index);
        count_before(indices.start + 1).saturating_sub(1)..count_before(indices.end)
    }

    /// Reassembles a block's encoded body and receipts from its slices. The caller verifies their
    /// checksums.
    pub(super) fn join_slices(&self, slices: &[Bytes]) -> [Bytes; 2] {
        [0, 1].map(|part| {
            let (before, after) = &self.margins[part];
            let mut pieces = vec![&before[..]];
            for (info, slice) in self.slices.iter().zip(slices) {
                let halves = slice.split_at_checked(info.receipts_offset).unwrap_or_default();
                pieces.push(<[_; 2]>::from(halves)[part]);
            }
            pieces.push(&after[..]);
            pieces.concat().into()
        })
    }
}

/// A block's transactions and receipts in memory, split into slices that can be read separately.
#[derive(Debug)]
pub(super) struct SlicedBlock {
    pub(super) outline: BlockSliceDirectory,
    pub(super) slices: Vec<Bytes>,
}

impl SlicedBlock {
    /// Verifies the stored body and receipts of a block, and splits them into slices. Without the
    /// block's [`hash_tags`], it hashes every transaction.
    pub(super) fn new(
        number: u64,
        body: &[u8],
        receipts: &[u8],
        hash_tags: Option<Bytes>,
    ) -> Result<Self, StorageError> {
        StoredBlockPart::Body.verify_checksum(number, body)?;
        StoredBlockPart::Receipts.verify_checksum(number, receipts)?;
        Self::split_into_slices(body, receipts, hash_tags)
            .ok_or_else(|| malformed_block_error(number))
    }

    fn split_into_slices(body: &[u8], receipts: &[u8], hash_tags: Option<Bytes>) -> Option<Self> {
        let lists = [rlp_payload(rlp_payload(body)?)?, rlp_payload(receipts)?];
        let margins = [surrounding_bytes(body, lists[0]), surrounding_bytes(receipts, lists[1])];
        let [mut transactions, mut receipts] = lists.map(RlpItems);
        let mut infos = Vec::new();
        let mut slices = Vec::new();
        let mut parsed = Vec::new();
        let mut next = BlockSliceInfo::default();
        while !transactions.0.is_empty() || !receipts.0.is_empty() {
            let first = next.clone();
            let start = [transactions.0, receipts.0];
            let mut lengths = [0, 0];
            let mut tags = Vec::new();
            loop {
                let tx = transactions.next()?;
                let receipt = receipts.next()?;
                lengths = [lengths[0] + tx.len(), lengths[1] + receipt.len()];
                parsed.push(RlpTransactionView::parse(tx)?);
                let receipt = RlpReceiptView::parse(receipt)?;
                for log in receipt.logs {
                    let (address, topics) = parse_log(log)?;
                    tags.extend(index_keys::log_keys(address, topics).map(tag_of_key));
                    next.first_log_index += 1;
                }
                next.first_index = parsed.len();
                next.gas_before = receipt.cumulative_gas_used;
                if lengths[0] + lengths[1] >= SLICE_TARGET_BYTES || transactions.0.is_empty() {
                    break;
                }
            }
            tags.sort_unstable_by_key(|tag| u16::from_be_bytes(*tag));
            tags.dedup();
            let log_tags = Bytes::copy_from_slice(tags.as_flattened());
            infos.push(BlockSliceInfo { receipts_offset: lengths[0], log_tags, ..first });
            slices.push([&start[0][..lengths[0]], &start[1][..lengths[1]]].concat().into());
        }
        let hash_tags = hash_tags.unwrap_or_else(|| compute_hash_tags(&parsed));
        Some(Self { outline: BlockSliceDirectory { slices: infos, hash_tags, margins }, slices })
    }

    /// Returns a compression dictionary of the addresses that occur in several slices. Slices are
    /// compressed separately, and would otherwise each store them.
    pub(super) fn compression_dictionary(&self) -> Bytes {
        // With this prefix, zstd cannot mistake an address for the magic number of a trained
        // dictionary.
        let mut dictionary = ADDRESS_PADDING.to_vec();
        // The only slice with each address so far; `None` once the address is in the dictionary.
        let mut seen = AddressMap::<Option<usize>>::default();
        for (slice_index, (info, slice)) in self.outline.slices.iter().zip(&self.slices).enumerate()
        {
            let (transactions, receipts) = slice.split_at(info.receipts_offset);
            let transactions = RlpItems(transactions).filter_map(RlpTransactionView::parse);
            let parties = transactions.flat_map(|tx| [Some(tx.sender), tx.likely_recipient()]);
            let logs = RlpItems(receipts)
                .filter_map(RlpReceiptView::parse)
                .flat_map(|receipt| receipt.logs);
            let logged = logs.filter_map(parse_log).flat_map(|(address, topics)| {
                let padded = topics.filter(|topic| topic.starts_with(&ADDRESS_PADDING));
                padded.map(Address::from_word).chain([address])
            });
            for address in parties.flatten().chain(logged) {
                if seen
                    .entry(address)
                    .or_insert(Some(slice_index))
                    .take_if(|first| *first != slice_index)
                    .is_some()
                {
                    dictionary.extend_from_slice(address.as_slice());
                }
            }
        }
        dictionary.truncate(DICTIONARY_BYTES_MAX);
        dictionary.into()
    }
}

pub(super) fn malformed_block_error(number: u64) -> StorageError {
    StorageError::corrupt(format!("block {number}"), "its transactions or receipts are malformed")
}

/// Hashes stored transactions, and returns the same tags as [`hash_tags`].
fn compute_hash_tags(transactions: &[RlpTransactionView<'_>]) -> Bytes {
    let hash = |chunk| keccak256_batch(chunk, RlpTransactionView::write_hash_preimage);
    let hashes = transactions.chunks(HASH_CHUNK_LEN).flat_map(hash);
    let hashes = hashes.zip(transactions).map(|(hash, tx)| tx.saved_hash().unwrap_or(hash));
    hashes.flat_map(|hash| tag_of_hash(&hash)).collect()
}

/// Returns copies of the bytes of `value` before and after `items`, which is a part of it.
fn surrounding_bytes(value: &[u8], items: &[u8]) -> (Bytes, Bytes) {
    let (before, rest) = value.split_at(items.as_ptr().addr() - value.as_ptr().addr());
    (Bytes::copy_from_slice(before), Bytes::copy_from_slice(&rest[items.len()..]))
}
