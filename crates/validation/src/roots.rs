//! Computes a block's transactions root, receipts root and logs bloom, on the caller's rayon pool
//! and with batched hashing.

mod receipt;

use alloy_consensus::{EMPTY_ROOT_HASH, Typed2718};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{B256, Bloom, BloomInput, Log, bytes::BufMut};
use alloy_rlp::Encodable;
use alloy_trie::{HashBuilder, Nibbles};
use blockraft_keccak::{hash_all, hash_short};
use blockraft_primitives::{Receipt, Transaction};
use rayon::prelude::*;
use receipt::EncodedReceipt;
use std::{
    ops::{BitOr, RangeInclusive},
    slice,
};

/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio. The upper bits of a
/// product with it depend on all bits of the other factor.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Number of logs whose bloom one thread computes. A single receipt can have ten thousand.
const PIECE_LEN: usize = 128;

/// Average number of distinct addresses and topics per receipt.
const INPUTS_OF_EACH: usize = 4;

/// Computes a block's receipts root and logs bloom.
pub fn receipts_root_and_bloom(
    transactions: &[Transaction],
    receipts: &[Receipt],
) -> (B256, Bloom) {
    HashedReceipts::default().root_and_bloom(transactions, receipts)
}

/// The trie leaves and the bloom of a block's first receipts, which can be computed while later
/// transactions run.
#[derive(Debug, Default)]
pub struct HashedReceipts {
    /// Hashes of the receipts' trie leaves, in block order.
    hashes: Vec<B256>,
    bloom: Bloom,
}

impl HashedReceipts {
    /// Hashes consecutive receipts in parallel. `first` is the block index of the first one.
    pub fn new(tx_types: &[u8], first: usize, receipts: &[Receipt]) -> Self {
        let chunk_size = chunk_len(receipts.len());
        let chunks =
            receipts.par_chunks(chunk_size).zip(tx_types.par_chunks(chunk_size)).enumerate();
        let hashed = chunks.map(|(chunk_index, (receipts, tx_types))| {
            Self::on_this_thread(tx_types, first + chunk_index * chunk_size, receipts)
        });
        hashed.reduce(Self::default, Self::followed_by)
    }

    /// Like [`Self::new`], but runs on the calling thread only.
    pub fn on_this_thread(tx_types: &[u8], first: usize, receipts: &[Receipt]) -> Self {
        let blooms = blooms(receipts);
        let indices: Vec<usize> = (0..receipts.len()).collect();
        let hashes = hash_all(&indices, |index, out| {
            let receipt = EncodedReceipt::new(&receipts[*index], tx_types[*index], &blooms[*index]);
            put_leaf(first + index, &receipt, out);
        });
        Self { hashes, bloom: blooms.into_iter().fold(Bloom::ZERO, BitOr::bitor) }
    }

    /// Appends the hashes and bloom of the receipts that follow in the block.
    pub fn followed_by(mut self, mut next: Self) -> Self {
        self.hashes.append(&mut next.hashes);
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
        let first = self.hashes.len();
        let tx_types: Vec<u8> = transactions[first..].iter().map(|tx| tx.ty()).collect();
        let Self { hashes, bloom } =
            self.followed_by(Self::new(&tx_types, first, &receipts[first..]));
        let root = ordered_root(&hashes, |index, out| {
            let receipt = &receipts[index];
            let bloom = blooms(slice::from_ref(receipt))[0];
            EncodedReceipt::new(receipt, transactions[index].ty(), &bloom).write(out);
        });
        (root, bloom)
    }
}

/// Computes the root of a block's transaction trie.
pub fn transactions_root<T: Encodable2718 + Sync>(transactions: &[T]) -> B256 {
    let indices: Vec<usize> = (0..transactions.len()).collect();
    let hashes =
        hash_in_parts(&indices, |index, out| put_leaf(*index, &&transactions[*index], out));
    ordered_root(&hashes, |index, out| transactions[index].encode_2718(out))
}

/// Minimum length of a [`Leaf`] value in bytes. Shorter leaves would be inlined in their branch.
pub(crate) const LEAF_LEN_MIN: usize = 32;

/// A trie value whose encoded length is known before it is written.
trait Leaf {
    /// Returns the encoded length, which must be at least [`LEAF_LEN_MIN`].
    fn len(&self) -> usize;
    /// Appends the encoded value.
    fn write(&self, out: &mut Vec<u8>);
}

impl<T: Encodable2718> Leaf for &T {
    fn len(&self) -> usize {
        self.encode_2718_len()
    }

    fn write(&self, out: &mut Vec<u8>) {
        self.encode_2718(out);
    }
}

/// Returns the logs bloom of each receipt.
fn blooms(receipts: &[Receipt]) -> Vec<Bloom> {
    if receipts.iter().all(|receipt| receipt.logs.len() <= PIECE_LEN) {
        let logs: Vec<&[Log]> = receipts.iter().map(|receipt| receipt.logs.as_slice()).collect();
        return blooms_of_pieces(&logs);
    }
    let whole = |receipt: &Receipt| {
        let chunks = receipt.logs.par_chunks(PIECE_LEN);
        chunks.map(|logs| blooms_of_pieces(&[logs])[0]).reduce(|| Bloom::ZERO, BitOr::bitor)
    };
    receipts.iter().map(whole).collect()
}

/// An entry in the cache of recently hashed addresses and topics.
#[derive(Clone, Copy, Default)]
struct LoggedInput<'a> {
    input: &'a [u8],
    number: u32,
    piece: usize,
}

/// Size of the direct-mapped cache of addresses and topics. Logs are repetitive, and hashing a few
/// values twice is cheaper than remembering all of them.
const REMEMBERED: usize = 256;

/// Returns the cache index of an address or topic. Contracts also log their own address as a topic,
/// which must get another index.
fn place_of(input: &[u8]) -> usize {
    let last = input.last_chunk().expect("it is an address or a topic");
    let spread = u64::from_ne_bytes(*last).wrapping_mul(SPREAD) >> 40;
    (spread as usize + input.len()) % REMEMBERED
}

fn blooms_of_pieces(chunks: &[&[Log]]) -> Vec<Bloom> {
    let mut cache = [LoggedInput::default(); REMEMBERED];
    let mut inputs: Vec<(&[u8], B256)> = Vec::with_capacity(INPUTS_OF_EACH * chunks.len());
    let mut logged: Vec<(usize, u32)> = Vec::with_capacity(INPUTS_OF_EACH * chunks.len());
    for (chunk, logs) in chunks.iter().enumerate() {
        for log in *logs {
            let topics = log.topics().iter().map(|topic| topic.as_slice());
            for input in std::iter::once(log.address.as_slice()).chain(topics) {
                let last = &mut cache[place_of(input)];
                if last.input != input {
                    let number = inputs.len() as u32;
                    inputs.push((input, B256::ZERO));
                    *last = LoggedInput { input, number, piece: chunk };
                } else if last.piece == chunk {
                    // This chunk's bloom already contains the input.
                    continue;
                }
                last.piece = chunk;
                logged.push((chunk, last.number));
            }
        }
    }
    hash_short(&mut inputs, |(input, hash)| (input, hash));
    let mut blooms = vec![Bloom::ZERO; chunks.len()];
    for (chunk, number) in logged {
        blooms[chunk].accrue(BloomInput::Hash(inputs[number as usize].1));
    }
    blooms
}

/// Up to 16 consecutive leaves under one branch, whose keys differ only in the last nibble.
struct Group {
    first: usize,
    len: usize,
}

/// Computes the root of a trie keyed by RLP-encoded indices, from the hashes of its leaves.
/// `put_value` writes the value of a leaf that has no siblings.
fn ordered_root(leaves: &[B256], put_value: impl Fn(usize, &mut Vec<u8>)) -> B256 {
    if leaves.is_empty() {
        return EMPTY_ROOT_HASH;
    }
    let groups = groups(leaves.len());
    let branches: Vec<&Group> = groups.iter().filter(|group| group.len > 1).collect();
    let mut hashes =
        hash_in_parts(&branches, |group, out| put_branch(group, leaves, out)).into_iter();
    let mut builder = HashBuilder::default();
    let mut value = Vec::new();
    for group in &groups {
        let key = key_of(group.first);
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

/// Groups the indices below `count` by their parent branch, in key order. Index zero has the key
/// 0x80, between 127 and 128.
fn groups(count: usize) -> Vec<Group> {
    let group = |first: usize, end: usize| Group { first, len: end.min(count) - first };
    let mut groups = Vec::with_capacity(count / 16 + 2);
    groups.extend((1..count.min(2)).map(|first| group(first, 16)));
    groups.extend((16..count.min(128)).step_by(16).map(|first| group(first, first + 16)));
    groups.push(group(0, 1));
    groups.extend((128..count).step_by(16).map(|first| group(first, first + 16)));
    groups
}

fn key_of(index: usize) -> Nibbles {
    Nibbles::unpack(alloy_rlp::encode(index))
}

/// Number of chunks of work per thread. More than one, because some take longer than others.
const PARTS_PER_THREAD: usize = 4;

/// The minimum and maximum number of items that are hashed together.
const HASHED_TOGETHER: RangeInclusive<usize> = 16..=256;

/// Maximum length of an RLP list header.
const LIST_HEADER_LEN_MAX: usize = 9;

fn chunk_len(count: usize) -> usize {
    let part = count / (PARTS_PER_THREAD * rayon::current_num_threads());
    part.clamp(*HASHED_TOGETHER.start(), *HASHED_TOGETHER.end())
}

/// Like [`hash_all`], but distributes smaller chunks over the threads.
fn hash_in_parts<T: Sync>(items: &[T], bytes: impl Fn(&T, &mut Vec<u8>) + Sync) -> Vec<B256> {
    items
        .par_chunks(chunk_len(items.len()))
        .flat_map_iter(|items| hash_all(items, &bytes))
        .collect()
}

/// Writes the leaf of an index below its branch. Index zero has no branch, so its leaf is not
/// needed.
fn put_leaf(index: usize, leaf: &impl Leaf, out: &mut Vec<u8>) {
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
fn put_branch(group: &Group, leaves: &[B256], out: &mut Vec<u8>) {
    let before = group.first % 16;
    let after = 16 - before - group.len;
    let payload_length = group.len * HASH_LEN + before + after + 1;
    alloy_rlp::Header { list: true, payload_length }.encode(out);
    out.put_bytes(alloy_rlp::EMPTY_STRING_CODE, before);
    leaves[group.first..][..group.len].iter().for_each(|hash| hash.encode(out));
    out.put_bytes(alloy_rlp::EMPTY_STRING_CODE, after + 1);
}

/// Length of an RLP-encoded hash.
const HASH_LEN: usize = 1 + 32;

#[cfg(test)]
mod tests;
