//! The anchor: the starting point of every SIMD point accumulation.

use crate::scalar::{GROUP_ORDER, SCALAR_DIGIT_COUNT};
use alloy_primitives::{B256, U256};
use secp256k1::{PublicKey, SECP256K1, SecretKey};

/// The curve point (anchor) from which the sums in SIMD signature recovery start, and the negation
/// of its final multiple. A signature that hits one of its multiples along the way falls back to
/// libsecp256k1. Such signatures can be crafted by anyone who knows the anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AccumulatorStartPoint {
    pub(crate) start: [U256; 2],
    pub(crate) negated_end: [U256; 2],
}

impl AccumulatorStartPoint {
    /// Derives the starting point of the curve point sums from a seed.
    pub(crate) fn new(seed: B256) -> Self {
        // `start` is non-zero modulo the prime order, and so is its product with a power of two.
        let start = U256::from_be_bytes(seed.0).reduce_mod(GROUP_ORDER - U256::ONE) + U256::ONE;
        let doublings = U256::ONE << (3 * (SCALAR_DIGIT_COUNT - 1));
        let end = GROUP_ORDER - start.mul_mod(doublings, GROUP_ORDER);
        Self { start: multiply_generator(start), negated_end: multiply_generator(end) }
    }
}

/// Returns the affine coordinates of `scalar` times the generator.
fn multiply_generator(scalar: U256) -> [U256; 2] {
    let scalar = SecretKey::from_slice(&scalar.to_be_bytes::<32>()).expect("it is from 1 to n - 1");
    let [_, point @ ..] = PublicKey::from_secret_key(SECP256K1, &scalar).serialize_uncompressed();
    let (x, y) = point.split_at(32);
    [x, y].map(U256::from_be_slice)
}
