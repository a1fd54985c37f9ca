//! The precomputed table of the generator's multiples.

use super::table::Entry;
use crate::{
    prime::{FIELD, GENERATOR, PRIME},
    scalar::WINDOW_BITS,
};
use alloy_primitives::U256;

/// Returns G, 2 G, 3 G and so on, up to the largest window value.
pub(super) fn entries() -> Vec<Entry<3>> {
    let count = 1 << (WINDOW_BITS - 1);
    let mut points = vec![GENERATOR];
    while points.len() < count {
        // Adding the last point to every point so far doubles the table.
        let last = points[points.len() - 1];
        let slope = |point: &[U256; 2]| {
            if *point == last {
                let square = last[0].mul_mod(last[0], PRIME);
                (square.mul_mod(U256::from(3), PRIME), last[1].add_mod(last[1], PRIME))
            } else {
                (minus(point[1], last[1]), minus(point[0], last[0]))
            }
        };
        let (numerators, denominators): (Vec<U256>, Vec<U256>) = points.iter().map(slope).unzip();
        let inverses = FIELD.invert_all(&denominators).expect("small multiples of G differ");
        for (index, inverse) in inverses.into_iter().enumerate() {
            let slope = FIELD.times(numerators[index], inverse);
            let x = minus(minus(slope.mul_mod(slope, PRIME), last[0]), points[index][0]);
            let y = minus(slope.mul_mod(minus(last[0], x), PRIME), last[1]);
            points.push([x, y]);
        }
    }
    points.truncate(count);
    points.into_iter().map(Entry::new).collect()
}

/// Returns `a - b` modulo p, for operands below p.
fn minus(a: U256, b: U256) -> U256 {
    a.add_mod(PRIME - b, PRIME)
}
