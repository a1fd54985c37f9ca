//! The fallback for processors without SIMD support, which hashes every message individually.

use alloy_primitives::{B256, keccak256};

/// The maximum number of messages hashed at once.
pub(crate) const LANES_MAX: usize = 1;

/// keccak256 of one message.
pub fn hash_one(message: impl AsRef<[u8]>) -> B256 {
    keccak256(message)
}

/// How many messages [`digest`] takes here.
pub(crate) const fn lanes() -> usize {
    LANES_MAX
}

/// Number of single hashes that take about as long as all lanes at once.
pub(crate) const fn cost() -> usize {
    1
}

/// keccak256 of padded messages: never called, see [`lanes`].
pub(crate) fn digest(_messages: &[&[u8]]) -> [B256; LANES_MAX] {
    unreachable!("there are no lanes here")
}
