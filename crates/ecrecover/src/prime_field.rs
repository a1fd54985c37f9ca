//! The curve's field, numbers modulo `p = 2^256 - 2^32 - 977`, and their limbs.

use crate::montgomery::MontgomeryModulus;
use alloy_primitives::{U256, uint};

pub(crate) use crate::signed_hash::FIELD_PRIME;

/// The field prime p as a Montgomery modulus, for arithmetic without SIMD.
pub(crate) const FIELD_MODULUS: MontgomeryModulus = MontgomeryModulus::new(FIELD_PRIME);

/// The cube root of one in secp256k1's field that defines the GLV endomorphism:
/// `lambda (x, y) = (BETA x, y)` for every point.
pub(crate) const ENDOMORPHISM_BETA: U256 =
    uint!(0x7ae96a2b657c07106e64479eac3434e99cf0497512f58995c1396c28719501ee_U256);

/// The x and y coordinates of the secp256k1 generator G.
pub(crate) const GENERATOR: [U256; 2] = [
    uint!(0x79be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798_U256),
    uint!(0x483ada7726a3c4655da4fbfc0e1108a8fd17b448a68554199c47d08ffb10d4b8_U256),
];

/// Bits in each of a field element's nine limbs, except for the most significant one.
const LIMB_BITS: usize = 29;
/// Bits in the most significant of a field element's nine limbs.
const TOP_LIMB_BITS: usize = 24;

/// Splits a 256-bit number into nine limbs of up to 29 bits, least significant first.
pub(crate) const fn to_limbs(number: U256) -> [i32; 9] {
    let words = number.as_limbs();
    let mut limbs = [0; 9];
    let mut k = 0;
    while k < 9 {
        let word = LIMB_BITS * k / 64;
        let shift = LIMB_BITS * k % 64;
        let above = if word < 3 { words[word + 1] << 1 << (63 - shift) } else { 0 };
        limbs[k] = (((words[word] >> shift) | above) & ((1 << LIMB_BITS) - 1)) as i32;
        k += 1;
    }
    limbs
}

/// Returns the number that nine unreduced limbs represent, reduced modulo the field prime.
pub(crate) fn canonical_from_limbs(limbs: [i32; 9]) -> U256 {
    let mut limbs = limbs.map(i64::from);
    for _ in 0..2 {
        let rest = propagate_carries(&mut limbs);
        limbs[0] += 977 * rest;
        limbs[1] += 8 * rest;
    }
    let rest = propagate_carries(&mut limbs);
    debug_assert_eq!(rest, 0, "two rounds make any limbs a number of 256 bits");
    let mut words = [0; 4];
    for (k, limb) in limbs.into_iter().enumerate() {
        let word = LIMB_BITS * k / 64;
        let shift = LIMB_BITS * k % 64;
        words[word] |= (limb as u64) << shift;
        if let Some(above) = words.get_mut(word + 1) {
            *above |= limb as u64 >> 1 >> (63 - shift);
        }
    }
    let number = U256::from_limbs(words);
    if number >= FIELD_PRIME { number - FIELD_PRIME } else { number }
}

/// Propagates carries through all limbs, and returns the overflow in multiples of 2^256.
fn propagate_carries(limbs: &mut [i64; 9]) -> i64 {
    let mut rest = 0;
    for (k, limb) in limbs.iter_mut().enumerate() {
        let bits = if k == 8 { TOP_LIMB_BITS } else { LIMB_BITS };
        let sum = *limb + rest;
        (*limb, rest) = (sum & ((1 << bits) - 1), sum >> bits);
    }
    rest
}
