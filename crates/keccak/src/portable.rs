//! The fallback for processors without SIMD support, which hashes every message individually.

use alloy_primitives::{B256, keccak256};

/// The maximum number of messages hashed at once.
pub(crate) const LANES_MAX: usize = 1;

/// Returns the keccak256 of one message.
pub fn keccak256_single(message: impl AsRef<[u8]>) -> B256 {
    keccak256(message)
}

/// Returns how many messages are hashed at once, which is 1 without SIMD.
pub(crate) const fn lane_count() -> usize {
    LANES_MAX
}

/// Returns the cost of one SIMD batch, measured in individually computed hashes.
pub(crate) const fn batch_cost_in_hashes() -> usize {
    1
}

/// Stands in for SIMD hashing of padded messages. It is never called, because [`lane_count`] is 1.
pub(crate) fn hash_padded(_messages: &[&[u8]]) -> [B256; LANES_MAX] {
    unreachable!("there are no lanes here")
}
