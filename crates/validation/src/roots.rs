//! Computes a block's transactions root, receipts root and logs bloom, on the caller's rayon pool
//! and with batched hashing.

mod receipt_encoding;

use alloy_consensus::{EMPTY_ROOT_HASH, Typed2718};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{B256, Bloom, BloomInput, Log, bytes::BufMut};
use alloy_rlp::Encodable;
use alloy_trie::{HashBuilder, Nibbles};
use blockraft_keccak::{keccak256_batch, keccak256_short_batch};
use blockraft_primitives::{Receipt, Transaction};
use rayon::prelude::*;
use receipt_encoding::ReceiptEncoder;
use std::{
    ops::{BitOr, RangeInclusive},
    slice,
};

/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio. The upper bits of a
/// product with it depend on all bits of the other factor.
const FIBONACCI_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Number of logs whose bloom one thread computes. A single receipt can have ten thousand.
const BLOOM_CHUNK_LOGS: usize = 128;

/// Average number of distinct addresses and topics per receipt.
const BLOOM_INPUTS_PER_RECEIPT: usize = 4;

/// Computes a block's receipts root and logs bloom.
pub fn receipts_root_and_bloom(
    transactions: &[Transaction],
    receipts: &[Receipt],
) -> (B256, Bloom) {
    ReceiptsRootPrefix::default().root_and_bloom(transactions, receipts)
}

/// The trie leaves and the bloom of a block's first receipts, which can be computed while later
/// transactions run.
#[derive(Debug, Default)]
pub struct ReceiptsRootPrefix {
    /// Hashes of the receipts' trie leaves, in block order.
    leaf_hashes: Vec<B256>,
    bloom: Bloom,
}

impl ReceiptsRootPrefix {
    /// Hashes consecutive receipts in parallel. `first` is the block index of the first one.
    pub fn new(tx_types: &[u8], first: usize, receipts: &[Receipt]) -> Self {
        let chunk_size = chunk_len(receipts.len());
        let chunks =
            receipts.par_chunks(chunk_size).zip(tx_types.par_chunks(chunk_size)).enumerate();
        let hashed = chunks.map(|(chunk_index, (receipts, tx_types))| {
            Self::new_single_threaded(tx_types, first + chunk_index * chunk_size, receipts)
        });
        hashed.reduce(Self::default, Self::concat)
    }

    /// Like [`Self::new`], but runs on the calling thread only.
    pub fn new_single_threaded(tx_types: &[u8], first: usize, receipts: &[Receipt]) -> Self {
        let blooms = receipt_blooms(receipts);
        let indices: Vec<usize> = (0..receipts.len()).collect();
        let leaf_hashes = keccak256_batch(&indices, |index, out| {
            let receipt = ReceiptEncoder::new(&receipts[*index], tx_types[*index], &blooms[*index]);
            encode_leaf(first + index, &receipt, out);
        });
        Self { leaf_hashes, bloom: blooms.into_iter().fold(Bloom::ZERO, BitOr::bitor) }
    }

    /// Appends the hashes and bloom of the receipts that follow in the block.
    pub fn concat(mut self, mut next: Self) -> Self {
        self.leaf_hashes.append(&mut next.leaf_hashes);
        self.bloom |= next.bloom;
        self
    }

    /// Returns the receipts root and logs bloom of the whole block, first hashing the receipts that
    /// are not hashed yet.
    pub fn root_and_bloom(
        self,
        transactions: &[Transaction],
        receipts: &[Receipt],
    ) -> (B256, Bloom) {
        let first = self.leaf_hashes.len();
        let tx_types: Vec<u8> = transactions[first..].iter().map(|tx| tx.ty()).collect();
        let Self { leaf_hashes, bloom } =
            self.concat(Self::new(&tx_types, first, &receipts[first..]));
        let root = ordered_trie_root(&leaf_hashes, |index, out| {
            let receipt = &receipts[index];
            let bloom = receipt_blooms(slice::from_ref(receipt))[0];
            ReceiptEncoder::new(receipt, transactions[index].ty(), &bloom).write(out);
        });
        (root, bloom)
    }
}

/// Computes the root of a block's transaction trie.
pub fn transactions_root<T: Encodable2718 + Sync>(transactions: &[T]) -> B256 {
    let indices: Vec<usize> = (0..transactions.len()).collect();
    let hashes =
        hash_in_chunks(&indices, |index, out| encode_leaf(*index, &&transactions[*index], out));
    ordered_trie_root(&hashes, |index, out| transactions[index].encode_2718(out))
}

/// Minimum length of a [`OrderedTrieValue`] value in bytes. Shorter leaves would be inlined in
/// their branch.
pub(crate) const LEAF_VALUE_BYTES_MIN: usize = 32;

/// A value of the transaction or receipt trie whose encoded length is known before it is written.
trait OrderedTrieValue {
    /// Returns the encoded length, which must be at least [`LEAF_VALUE_BYTES_MIN`].
    fn len(&self) -> usize;
    /// Appends the encoded value.
    fn write(&self, out: &mut Vec<u8>);
}

impl<T: Encodable2718> OrderedTrieValue for &T {
    fn len(&self) -> usize {
        self.encode_2718_len()
    }

    fn write(&self, out: &mut Vec<u8>) {
        self.encode_2718(out);
    }
}

/// Returns the logs bloom of each receipt.
fn receipt_blooms(receipts: &[Receipt]) -> Vec<Bloom> {
    if receipts.iter().all(|receipt| receipt.logs.len() <= BLOOM_CHUNK_LOGS) {
        let logs: Vec<&[Log]> = receipts.iter().map(|receipt| receipt.logs.as_slice()).collect();
        return chunk_blooms(&logs);
    }
    let whole = |receipt: &Receipt| {
        let chunks = receipt.logs.par_chunks(BLOOM_CHUNK_LOGS);
        chunks.map(|logs| chunk_blooms(&[logs])[0]).reduce(|| Bloom::ZERO, BitOr::bitor)
    };
    receipts.iter().map(whole).collect()
}

/// An entry in the cache of recently hashed log addresses and topics, for computing blooms.
#[derive(Clone, Copy, Default)]
struct CachedBloomInput<'a> {
    input: &'a [u8],
    hash_index: u32,
    chunk: usize,
}

/// Size of the direct-mapped cache of hashed log addresses and topics. Logs are repetitive, and
/// hashing a few values twice is cheaper than remembering all of them.
const BLOOM_CACHE_ENTRIES: usize = 256;

/// Returns the index of a log address or topic in the cache of bloom hashes. Contracts also log
/// their own address as a topic, which must get another index.
fn bloom_cache_index(input: &[u8]) -> usize {
    let last = input.last_chunk().expect("it is an address or a topic");
    let spread = u64::from_ne_bytes(*last).wrapping_mul(FIBONACCI_HASH_MULTIPLIER) >> 40;
    (spread as usize + input.len()) % BLOOM_CACHE_ENTRIES
}

fn chunk_blooms(chunks: &[&[Log]]) -> Vec<Bloom> {
    let mut cache = [CachedBloomInput::default(); BLOOM_CACHE_ENTRIES];
    let mut inputs: Vec<(&[u8], B256)> =
        Vec::with_capacity(BLOOM_INPUTS_PER_RECEIPT * chunks.len());
    let mut logged: Vec<(usize, u32)> = Vec::with_capacity(BLOOM_INPUTS_PER_RECEIPT * chunks.len());
    for (chunk, logs) in chunks.iter().enumerate() {
        for log in *logs {
            let topics = log.topics().iter().map(|topic| topic.as_slice());
            for input in std::iter::once(log.address.as_slice()).chain(topics) {
                let last = &mut cache[bloom_cache_index(input)];
                if last.input != input {
                    let hash_index = inputs.len() as u32;
                    inputs.push((input, B256::ZERO));
                    *last = CachedBloomInput { input, hash_index, chunk };
                } else if last.chunk == chunk {
                    // This chunk's bloom already contains the input.
                    continue;
                }
                last.chunk = chunk;
                logged.push((chunk, last.hash_index));
            }
        }
    }
    keccak256_short_batch(&mut inputs, |(input, hash)| (input, hash));
    let mut blooms = vec![Bloom::ZERO; chunks.len()];
    for (chunk, hash_index) in logged {
        blooms[chunk].accrue(BloomInput::Hash(inputs[hash_index as usize].1));
    }
    blooms
}

/// Up to 16 consecutive leaves of a transaction or receipt trie under one branch, whose keys differ
/// only in the last nibble.
struct SiblingLeafGroup {
    first: usize,
    len: usize,
}

/// Computes the root of a trie keyed by RLP-encoded indices, from the hashes of its leaves.
/// `put_value` writes the value of a leaf that has no siblings.
fn ordered_trie_root(leaves: &[B256], put_value: impl Fn(usize, &mut Vec<u8>)) -> B256 {
    if leaves.is_empty() {
        return EMPTY_ROOT_HASH;
    }
    let groups = sibling_groups(leaves.len());
    let branches: Vec<&SiblingLeafGroup> = groups.iter().filter(|group| group.len > 1).collect();
    let mut hashes =
        hash_in_chunks(&branches, |group, out| encode_branch(group, leaves, out)).into_iter();
    let mut builder = HashBuilder::default();
    let mut value = Vec::new();
    for group in &groups {
        let key = index_key(group.first);
        if group.len > 1 {
            let hash = hashes.next().expect("each branch was hashed");
            builder.add_branch(key.slice(..key.len() - 1), hash, false);
        } else {
            value.clear();
            put_value(group.first, &mut value);
            builder.add_leaf(key, &value);
        }
    }
    builder.root()
}

/// Groups the transaction or receipt indices below `count` by their parent branch, in key order.
/// Index zero has the key 0x80, between 127 and 128.
fn sibling_groups(count: usize) -> Vec<SiblingLeafGroup> {
    let group = |first: usize, end: usize| SiblingLeafGroup { first, len: end.min(count) - first };
    let mut groups = Vec::with_capacity(count / 16 + 2);
    groups.extend((1..count.min(2)).map(|first| group(first, 16)));
    groups.extend((16..count.min(128)).step_by(16).map(|first| group(first, first + 16)));
    groups.push(group(0, 1));
    groups.extend((128..count).step_by(16).map(|first| group(first, first + 16)));
    groups
}

fn index_key(index: usize) -> Nibbles {
    Nibbles::unpack(alloy_rlp::encode(index))
}

/// Number of chunks of hashing work per thread. More than one, because some take longer than
/// others.
const CHUNKS_PER_THREAD: usize = 4;

/// The minimum and maximum number of items that are hashed together.
const HASH_CHUNK_LEN_RANGE: RangeInclusive<usize> = 16..=256;

/// Maximum length of an RLP list header.
const LIST_HEADER_LEN_MAX: usize = 9;

fn chunk_len(count: usize) -> usize {
    let part = count / (CHUNKS_PER_THREAD * rayon::current_num_threads());
    part.clamp(*HASH_CHUNK_LEN_RANGE.start(), *HASH_CHUNK_LEN_RANGE.end())
}

/// Like [`keccak256_batch`], but distributes smaller chunks over the threads.
fn hash_in_chunks<T: Sync>(items: &[T], bytes: impl Fn(&T, &mut Vec<u8>) + Sync) -> Vec<B256> {
    items
        .par_chunks(chunk_len(items.len()))
        .flat_map_iter(|items| keccak256_batch(items, &bytes))
        .collect()
}

/// Encodes the trie leaf of a transaction or receipt index, as the child of its branch. Index zero
/// has no branch, so its leaf is not needed.
fn encode_leaf(index: usize, leaf: &impl OrderedTrieValue, out: &mut Vec<u8>) {
    if index == 0 {
        return;
    }
    let value = alloy_rlp::Header { list: false, payload_length: leaf.len() };
    let payload_length = 1 + value.length_with_payload();
    out.reserve(payload_length + LIST_HEADER_LEN_MAX);
    alloy_rlp::Header { list: true, payload_length }.encode(out);
    out.put_u8(0x20);
    value.encode(out);
    leaf.write(out);
}

/// Encodes the branch node above a group of leaves. The branch has no value.
fn encode_branch(group: &SiblingLeafGroup, leaves: &[B256], out: &mut Vec<u8>) {
    let before = group.first % 16;
    let after = 16 - before - group.len;
    let payload_length = group.len * RLP_HASH_LEN + before + after + 1;
    alloy_rlp::Header { list: true, payload_length }.encode(out);
    out.put_bytes(alloy_rlp::EMPTY_STRING_CODE, before);
    leaves[group.first..][..group.len].iter().for_each(|hash| hash.encode(out));
    out.put_bytes(alloy_rlp::EMPTY_STRING_CODE, after + 1);
}

/// Length of an RLP-encoded hash.
const RLP_HASH_LEN: usize = 1 + 32;

#[cfg(test)]
mod tests;
