//! Batches messages of similar length so that they can be hashed together with SIMD.

use crate::{
    lanes::{self, LANES_MAX, keccak256_single},
    padding::{RATE_BYTES, pad_message, padded_block_count, padded_last_block},
};
use alloy_primitives::B256;
use rayon::prelude::*;

/// Maximum length, in 136-byte Keccak blocks, of messages that are grouped by exact block count. It
/// covers a full trie branch of 532 bytes.
const SHORT_MESSAGE_BLOCKS_MAX: usize = 4;

/// Maximum length, in 136-byte Keccak blocks, of a message that is queued for batched hashing: 64
/// KiB. Queued messages take memory.
const QUEUED_MESSAGE_BLOCKS_MAX: usize = 482;

/// Maximum number of long messages that are queued for batched Keccak hashing.
const QUEUED_LONG_MESSAGES_MAX: usize = 16;

/// A queue of messages to hash in batches. Each message has a tag, which is delivered with its
/// hash.
#[derive(Debug)]
pub struct KeccakBatcher {
    /// The short messages that wait to be hashed, by their length in Keccak blocks. Each list is
    /// always shorter than the number of lanes.
    short_messages: [Vec<QueuedKeccakInput>; SHORT_MESSAGE_BLOCKS_MAX],
    /// The long messages that wait to be hashed, shortest first.
    long_messages: Vec<QueuedKeccakInput>,
    /// Spare buffers for reuse.
    spare_buffers: Vec<Vec<u8>>,
    lane_count: usize,
}

/// A padded message that waits to be hashed.
#[derive(Debug)]
struct QueuedKeccakInput {
    tag: u32,
    len: usize,
    padded: Vec<u8>,
}

impl Default for KeccakBatcher {
    fn default() -> Self {
        Self {
            short_messages: Default::default(),
            long_messages: Vec::new(),
            spare_buffers: Vec::new(),
            lane_count: lanes::lane_count(),
        }
    }
}

impl KeccakBatcher {
    /// Queues `message` for Keccak hashing, and may swap it for a spare buffer. May call `deliver`
    /// with its hash and those of earlier messages.
    pub fn push(&mut self, tag: u32, message: &mut Vec<u8>, mut deliver: impl FnMut(u32, B256)) {
        let len = message.len();
        let blocks = padded_block_count(message.len());
        if self.lane_count == 1 || blocks > QUEUED_MESSAGE_BLOCKS_MAX {
            deliver(tag, keccak256_single(message));
            return;
        }
        pad_message(message);
        let padded = std::mem::replace(
            message,
            self.spare_buffers.pop().unwrap_or_else(|| Vec::with_capacity(RATE_BYTES)),
        );
        let message = QueuedKeccakInput { tag, len, padded };
        if let Some(same_length) = self.short_messages.get_mut(blocks - 1) {
            same_length.push(message);
            if same_length.len() == self.lane_count {
                hash_longest_messages(
                    same_length,
                    self.lane_count,
                    &mut self.spare_buffers,
                    &mut deliver,
                );
            }
            return;
        }
        let position = self.long_messages.partition_point(|other| other.len < len);
        self.long_messages.insert(position, message);
        if self.long_messages.len() == QUEUED_LONG_MESSAGES_MAX {
            hash_longest_messages(
                &mut self.long_messages,
                self.lane_count,
                &mut self.spare_buffers,
                &mut deliver,
            );
        }
    }

    /// Hashes and delivers all queued messages.
    pub fn flush(&mut self, mut deliver: impl FnMut(u32, B256)) {
        let Self { short_messages, long_messages, spare_buffers, lane_count } = self;
        let longer = long_messages.len();
        short_messages.iter_mut().for_each(|same_length| long_messages.append(same_length));
        long_messages.rotate_left(longer);
        while !long_messages.is_empty() {
            hash_longest_messages(long_messages, *lane_count, spare_buffers, &mut deliver);
        }
    }
}

/// Hashes the longest queued messages together, one per SIMD lane, or only the longest if that is
/// faster.
fn hash_longest_messages(
    messages: &mut Vec<QueuedKeccakInput>,
    lanes: usize,
    buffers: &mut Vec<Vec<u8>>,
    deliver: &mut impl FnMut(u32, B256),
) {
    let mut batch: [&[u8]; LANES_MAX] = [&[]; _];
    let count = lanes.min(messages.len());
    let last = messages.iter().rev();
    batch[..count].iter_mut().zip(last).for_each(|(lane, message)| *lane = &message.padded);
    let lens = batch.map(<[u8]>::len);
    if lens.iter().sum::<usize>() > lanes::batch_cost_in_hashes() * lens[0] {
        let hashes = lanes::hash_padded(&batch[..count]);
        let last = messages.drain(messages.len() - count..).rev();
        for (message, hash) in last.zip(hashes) {
            deliver(message.tag, hash);
            buffers.push(message.padded);
        }
    } else if let Some(QueuedKeccakInput { tag, len, padded }) = messages.pop() {
        deliver(tag, keccak256_single(&padded[..len]));
        buffers.push(padded);
    }
}

/// Number of items that one thread hashes at a time.
const ITEMS_PER_THREAD_CHUNK: usize = 1024;

/// Returns the keccak256 of each item, in order. `bytes` writes an item's message into an empty
/// buffer. With AVX2 this is more than twice as fast as hashing one by one. Large inputs are hashed
/// on the caller's rayon pool.
pub fn keccak256_batch<T: Sync>(items: &[T], bytes: impl Fn(&T, &mut Vec<u8>) + Sync) -> Vec<B256> {
    let mut hashes = vec![B256::ZERO; items.len()];
    if items.len() <= ITEMS_PER_THREAD_CHUNK {
        hash_chunk(items, &bytes, &mut hashes);
    } else {
        let chunks = items
            .par_chunks(ITEMS_PER_THREAD_CHUNK)
            .zip(hashes.par_chunks_mut(ITEMS_PER_THREAD_CHUNK));
        chunks.for_each(|(items, hashes)| hash_chunk(items, &bytes, hashes));
    }
    hashes
}

/// Like [`keccak256_batch`], for short messages and without allocating. `parts` returns an item's
/// message and the destination of its hash.
///
/// # Panics
/// Panics if a message has 136 bytes or more, because it must fit in one block with its padding.
pub fn keccak256_short_batch<T>(items: &mut [T], parts: impl Fn(&mut T) -> (&[u8], &mut B256)) {
    for items in items.chunks_mut(lanes::lane_count()) {
        // As in `KeccakBatcher`, hash individually if there are too few messages for SIMD to pay
        // off.
        if items.len() <= lanes::batch_cost_in_hashes() {
            for (message, hash) in items.iter_mut().map(&parts) {
                *hash = keccak256_single(message);
            }
            continue;
        }
        let mut padded = [[0; RATE_BYTES]; LANES_MAX];
        for (block, item) in padded.iter_mut().zip(&mut *items) {
            *block = padded_last_block(parts(item).0);
        }
        let lanes = padded.each_ref().map(|block| block.as_slice());
        let hashes = lanes::hash_padded(&lanes[..items.len()]);
        items.iter_mut().zip(hashes).for_each(|(item, hash)| *parts(item).1 = hash);
    }
}

fn hash_chunk<T>(items: &[T], bytes: &impl Fn(&T, &mut Vec<u8>), hashes: &mut [B256]) {
    let mut batch = KeccakBatcher::default();
    let mut message = Vec::with_capacity(RATE_BYTES);
    for (index, item) in items.iter().enumerate() {
        message.clear();
        bytes(item, &mut message);
        batch.push(index as u32, &mut message, |tag, hash| hashes[tag as usize] = hash);
    }
    batch.flush(|tag, hash| hashes[tag as usize] = hash);
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::keccak256;

    #[test]
    fn batched_keccak_is_correct_for_any_message_length() {
        // Short messages, long ones, and some that are too long to be queued.
        let lens = (0..400_usize).map(|n| match n % 40 {
            39 => 60_000 + 20 * n,
            last @ 30.. => 300 * (last - 25) + n,
            _ => 7 * n % 700,
        });
        let messages: Vec<Vec<u8>> = lens.map(|len| vec![len as u8; len]).collect();
        for count in [0, 1, 2, 3, 5, 31, 40, 100, 400] {
            let hashes = keccak256_batch(&messages[..count], |message, out| out.extend(message));
            let expected: Vec<_> = messages[..count].iter().map(keccak256).collect();
            assert_eq!(hashes, expected, "{count}");
        }
    }

    #[test]
    fn small_keccak_batches_match_individual_hashing() {
        for count in 0..10_u8 {
            let mut items: Vec<_> = (0..count).map(|n| ([n; 64], B256::ZERO)).collect();
            keccak256_short_batch(&mut items, |(message, hash)| (message, hash));
            let expected: Vec<_> = (0..count).map(|n| ([n; 64], keccak256([n; 64]))).collect();
            assert_eq!(items, expected);
        }
    }
}
