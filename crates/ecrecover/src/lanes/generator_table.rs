//! The precomputed table of the generator's multiples.

use super::point_table::CurvePointTableEntry;
use crate::{
    prime_field::{FIELD_MODULUS, FIELD_PRIME, GENERATOR},
    scalar::WINDOW_BITS,
};
use alloy_primitives::U256;

/// Returns the multiples G, 2 G, 3 G and so on of the secp256k1 generator, up to the largest value
/// of a scalar window.
pub(super) fn generator_multiples() -> Vec<CurvePointTableEntry<3>> {
    let count = 1 << (WINDOW_BITS - 1);
    let mut points = vec![GENERATOR];
    while points.len() < count {
        // Adding the last point to every point so far doubles the table.
        let last = points[points.len() - 1];
        let slope = |point: &[U256; 2]| {
            if *point == last {
                let square = last[0].mul_mod(last[0], FIELD_PRIME);
                (square.mul_mod(U256::from(3), FIELD_PRIME), last[1].add_mod(last[1], FIELD_PRIME))
            } else {
                (subtract_mod_prime(point[1], last[1]), subtract_mod_prime(point[0], last[0]))
            }
        };
        let (numerators, denominators): (Vec<U256>, Vec<U256>) = points.iter().map(slope).unzip();
        let inverses =
            FIELD_MODULUS.batch_invert(&denominators).expect("small multiples of G differ");
        for (index, inverse) in inverses.into_iter().enumerate() {
            let slope = FIELD_MODULUS.multiply(numerators[index], inverse);
            let x = subtract_mod_prime(
                subtract_mod_prime(slope.mul_mod(slope, FIELD_PRIME), last[0]),
                points[index][0],
            );
            let y = subtract_mod_prime(
                slope.mul_mod(subtract_mod_prime(last[0], x), FIELD_PRIME),
                last[1],
            );
            points.push([x, y]);
        }
    }
    points.truncate(count);
    points.into_iter().map(CurvePointTableEntry::new).collect()
}

/// Returns `a - b` modulo the secp256k1 field prime p, for operands below p.
fn subtract_mod_prime(a: U256, b: U256) -> U256 {
    a.add_mod(FIELD_PRIME - b, FIELD_PRIME)
}
