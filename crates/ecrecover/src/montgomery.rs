//! Products and inverses modulo an odd number, without SIMD. Montgomery multiplication is used,
//! which takes a third of the time of the ordinary kind.

use alloy_primitives::U256;

/// An odd modulus above 2^255, with its Montgomery constant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MontgomeryModulus {
    pub(crate) value: U256,
    /// The Montgomery constant: the negated inverse of the modulus, modulo 2^64.
    negated_inverse: u64,
}

impl MontgomeryModulus {
    pub(crate) const fn new(value: U256) -> Self {
        let low = value.as_limbs()[0];
        // Newton's iteration doubles the number of correct bits. An odd number is its own inverse
        // to three bits.
        let mut inverse = low;
        let mut bits = 3;
        while bits < 64 {
            inverse = inverse.wrapping_mul(2_u64.wrapping_sub(low.wrapping_mul(inverse)));
            bits *= 2;
        }
        Self { value, negated_inverse: inverse.wrapping_neg() }
    }

    /// Returns the Montgomery product `a b / 2^256`, for numbers below the modulus.
    pub(crate) fn multiply(&self, a: U256, b: U256) -> U256 {
        a.mul_redc(b, self.value, self.negated_inverse)
    }

    /// Batch inversion: returns `2^256 / number` for each number, at little more than the cost of
    /// one inversion. Passing a result to [`Self::multiply`] divides by the number. Returns `None`
    /// if a number has no inverse.
    pub(crate) fn batch_invert(&self, numbers: &[U256]) -> Option<Vec<U256>> {
        let mut product = U256::ONE;
        let mut before = Vec::with_capacity(numbers.len());
        for number in numbers {
            before.push(product);
            product = self.multiply(product, *number);
        }
        let radix = U256::ZERO.wrapping_sub(self.value);
        let mut inverse = product.inv_mod(self.value)?.mul_mod(radix, self.value);
        // `before / product` of a number is `2^256 / number`, because each product has lost that
        // factor.
        for (number, before) in numbers.iter().zip(&mut before).rev() {
            *before = self.multiply(*before, inverse);
            inverse = self.multiply(inverse, *number);
        }
        Some(before)
    }
}
