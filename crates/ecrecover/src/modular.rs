//! Products and inverses modulo an odd number, without SIMD. Montgomery multiplication is used,
//! which takes a third of the time of the ordinary kind.

use alloy_primitives::U256;

/// An odd modulus above 2^255, with its Montgomery constant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Modulus {
    pub(crate) number: U256,
    /// `-1 / number` modulo 2^64.
    inverse: u64,
}

impl Modulus {
    pub(crate) const fn new(number: U256) -> Self {
        let low = number.as_limbs()[0];
        // Newton's iteration doubles the number of correct bits. An odd number is its own inverse
        // to three bits.
        let mut inverse = low;
        let mut bits = 3;
        while bits < 64 {
            inverse = inverse.wrapping_mul(2_u64.wrapping_sub(low.wrapping_mul(inverse)));
            bits *= 2;
        }
        Self { number, inverse: inverse.wrapping_neg() }
    }

    /// Returns the Montgomery product `a b / 2^256`, for numbers below the modulus.
    pub(crate) fn times(&self, a: U256, b: U256) -> U256 {
        a.mul_redc(b, self.number, self.inverse)
    }

    /// Batch inversion: returns `2^256 / number` for each number, at little more than the cost of
    /// one inversion. Passing a result to [`Self::times`] divides by the number. Returns `None` if
    /// a number has no inverse.
    pub(crate) fn invert_all(&self, numbers: &[U256]) -> Option<Vec<U256>> {
        let mut product = U256::ONE;
        let mut before = Vec::with_capacity(numbers.len());
        for number in numbers {
            before.push(product);
            product = self.times(product, *number);
        }
        let radix = U256::ZERO.wrapping_sub(self.number);
        let mut inverse = product.inv_mod(self.number)?.mul_mod(radix, self.number);
        // `before / product` of a number is `2^256 / number`, because each product has lost that
        // factor.
        for (number, before) in numbers.iter().zip(&mut before).rev() {
            *before = self.times(*before, inverse);
            inverse = self.times(inverse, *number);
        }
        Some(before)
    }
}
