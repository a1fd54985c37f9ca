//! Proves by interval arithmetic that no value in the lanes overflows its word, by evaluating the
//! formulas of `field_arithmetic.rs`, `jacobian_points.rs` and `batch_recovery.rs` over ranges. It
//! starts from the ranges of freshly read limbs, and widens them with each formula's output until
//! they reach a fixed point. The formulas can then be applied any number of times, in any order.

use super::field_arithmetic::{
    LIMB_BITS, LIMB_SUBTRACTION_BIAS, SIGNED_PRODUCT_BIAS, TOP_LIMB_BITS,
};
use std::ops::{Add, Mul, Sub};

/// An inclusive range of integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IntegerInterval {
    low: i128,
    high: i128,
}

type LimbValueRanges = [IntegerInterval; 9];

const fn exactly(number: i128) -> IntegerInterval {
    IntegerInterval { low: number, high: number }
}

impl Add for IntegerInterval {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { low: self.low + other.low, high: self.high + other.high }
    }
}

impl Sub for IntegerInterval {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { low: self.low - other.high, high: self.high - other.low }
    }
}

/// Models the processor's signed multiplication of the lower halves of two words.
impl Mul for IntegerInterval {
    type Output = Self;

    fn mul(self, other: Self) -> Self {
        for factor in [self, other] {
            assert!(factor.low >= -(1 << 31) && factor.high < 1 << 31, "{factor:?}");
        }
        let a = [self.low, self.high];
        let b = [other.low, other.high];
        let ends = a.into_iter().flat_map(|a| b.map(|b| a * b));
        Self { low: ends.clone().min().unwrap(), high: ends.max().unwrap() }
    }
}

impl IntegerInterval {
    fn hull(self, other: Self) -> Self {
        Self { low: self.low.min(other.low), high: self.high.max(other.high) }
    }

    /// Returns the range of the processor's unsigned product of values from two ranges.
    fn multiply_unsigned(self, other: Self) -> Self {
        for factor in [self, other] {
            assert!(factor.low >= 0 && factor.high < 1 << 32, "{factor:?}");
        }
        Self { low: self.low * other.low, high: self.high * other.high }
    }

    /// Splits the range of a long multiplication's column sum into that of its lowest `bits` and
    /// that of its carry.
    fn split(self, bits: i32) -> (Self, Self) {
        assert!(self.low >= 0 && self.high < 1 << 64, "{self:?}");
        let low = self.low >> bits;
        let high = self.high >> bits;
        let all = Self { low: 0, high: (1 << bits) - 1 };
        let digit = if low == high { self - exactly(low << bits) } else { all };
        (digit, Self { low, high })
    }
}

fn map_limbs(
    a: LimbValueRanges,
    b: LimbValueRanges,
    operation: impl Fn(IntegerInterval, IntegerInterval) -> IntegerInterval,
) -> LimbValueRanges {
    std::array::from_fn(|k| operation(a[k], b[k]))
}

fn plus(a: LimbValueRanges, b: LimbValueRanges) -> LimbValueRanges {
    map_limbs(a, b, IntegerInterval::add)
}

fn minus(a: LimbValueRanges, b: LimbValueRanges) -> LimbValueRanges {
    map_limbs(a, b, IntegerInterval::sub)
}

fn double_limbs(a: LimbValueRanges) -> LimbValueRanges {
    plus(a, a)
}

/// Widens the value ranges of a field element's limbs to include their negations.
fn either_sign(a: LimbValueRanges) -> LimbValueRanges {
    map_limbs(a, minus([exactly(0); 9], a), IntegerInterval::hull)
}

fn sum(terms: impl Iterator<Item = IntegerInterval>) -> IntegerInterval {
    terms.reduce(IntegerInterval::add).expect("every column has a term")
}

fn product_columns(a: LimbValueRanges, b: LimbValueRanges) -> [IntegerInterval; 17] {
    std::array::from_fn(|k| sum((k.saturating_sub(8)..=k.min(8)).map(|i| a[i] * b[k - i])))
}

fn square_columns(a: LimbValueRanges) -> [IntegerInterval; 17] {
    let d = double_limbs(a);
    std::array::from_fn(|k| {
        let pairs = (k.saturating_sub(8)..k.div_ceil(2)).map(|i| d[i].multiply_unsigned(a[k - i]));
        let middle = (k % 2 == 0).then(|| a[k / 2].multiply_unsigned(a[k / 2]));
        sum(pairs.chain(middle))
    })
}

fn propagate_carries(mut x: LimbValueRanges, last_bits: i32) -> (LimbValueRanges, IntegerInterval) {
    let mut rest = exactly(0);
    for k in [0, 1, 2, 3, 5, 6, 7, 8, 4, 5] {
        let (digit, carry) = x[k].split(if k == 8 { last_bits } else { LIMB_BITS });
        x[k] = digit;
        match x.get_mut(k + 1) {
            Some(next) => *next = *next + carry,
            None => rest = carry,
        }
    }
    (x, rest)
}

fn fold_columns(t: [IntegerInterval; 17]) -> LimbValueRanges {
    let (h, rest) = propagate_carries(std::array::from_fn(|k| t[8 + k]), LIMB_BITS);
    let factor = exactly(31_264);
    std::array::from_fn(|k| match k {
        0 => t[0] + h[1] * factor + rest * exactly(31_264 << 8),
        1 => t[1] + h[2] * factor + h[1] * exactly(256) + rest * exactly(1 << 16),
        8 => h[0] + rest * factor + h[8] * exactly(256),
        _ => t[k] + h[k + 1] * factor + h[k] * exactly(256),
    })
}

fn reduce_columns(u: LimbValueRanges) -> LimbValueRanges {
    let (mut limbs, rest) = propagate_carries(u, TOP_LIMB_BITS);
    limbs[0] = limbs[0] + rest * exactly(977);
    limbs[1] = limbs[1] + rest * exactly(8);
    limbs
}

fn times(a: LimbValueRanges, b: LimbValueRanges) -> LimbValueRanges {
    reduce_columns(fold_columns(product_columns(a, b)))
}

fn times_minus(a: LimbValueRanges, b: LimbValueRanges, c: LimbValueRanges) -> LimbValueRanges {
    let columns = product_columns(a, b);
    let lifted = std::array::from_fn(|k| columns[k] + exactly(SIGNED_PRODUCT_BIAS[k].into()));
    reduce_columns(minus(fold_columns(lifted), c))
}

fn square(a: LimbValueRanges) -> LimbValueRanges {
    reduce_columns(fold_columns(square_columns(a)))
}

fn triple_square(a: LimbValueRanges) -> LimbValueRanges {
    let once = fold_columns(square_columns(a));
    reduce_columns(plus(double_limbs(once), once))
}

fn square_minus(a: LimbValueRanges, c: LimbValueRanges) -> LimbValueRanges {
    let lifted = plus(
        fold_columns(square_columns(a)),
        LIMB_SUBTRACTION_BIAS.map(|limb| exactly(limb.into())),
    );
    reduce_columns(minus(lifted, c))
}

/// Returns the limb ranges that `CurvePointAccumulator::double` can produce from a point with limbs
/// in `r`.
fn double_point(r: LimbValueRanges) -> [LimbValueRanges; 3] {
    let e = triple_square(r);
    let b = square(r);
    let z = times(r, r);
    let d = times(r, b);
    let x = square_minus(e, double_limbs(d));
    [x, times_minus(double_limbs(e), minus(d, x), square(b)), z]
}

/// Returns the limb ranges that `CurvePointAccumulator::add` can produce from an accumulator with
/// limbs in `r`.
fn add_point(r: LimbValueRanges, x: LimbValueRanges, y: LimbValueRanges) -> [LimbValueRanges; 3] {
    let zz = square(r);
    let h = times_minus(x, zz, r);
    let slope = times_minus(y, times(r, zz), r);
    let i = square(double_limbs(h));
    let j = times(h, i);
    let v = times(r, i);
    let x = square_minus(slope, plus(j, double_limbs(v)));
    let y = times_minus(double_limbs(slope), minus(v, x), times(r, double_limbs(j)));
    [x, y, times(r, double_limbs(h))]
}

/// Returns the ranges of all products in the affine additions that build a lookup table of curve
/// points. The inputs' y may be negated.
fn table_products(r: LimbValueRanges) -> Vec<LimbValueRanges> {
    let zero = [exactly(0); 9];
    let y = either_sign(r);
    let inverted =
        [double_limbs(y), minus(r, r)].map(|denominator| times_minus(r, denominator, zero));
    let slopes = [minus(y, y), triple_square(r)].map(|numerator| times_minus(numerator, r, zero));
    let points = slopes.into_iter().flat_map(|slope| {
        let x = square_minus(slope, plus(r, r));
        [slope, x, times_minus(slope, minus(r, x), y)]
    });
    inverted.into_iter().chain(points).collect()
}

#[test]
fn field_arithmetic_never_overflows_a_limb() {
    let limb = |bits: i32| IntegerInterval { low: 0, high: (1 << bits) - 1 };
    let mut limb_ranges = [limb(LIMB_BITS); 9];
    limb_ranges[8] = limb(TOP_LIMB_BITS);
    loop {
        let stored_x = map_limbs(
            limb_ranges,
            minus([exactly(0); 9], double_limbs(limb_ranges)),
            IntegerInterval::hull,
        );
        let stored_y = either_sign(double_limbs(limb_ranges));
        let minus_seven = [
            exactly(-7),
            exactly(0),
            exactly(0),
            exactly(0),
            exactly(0),
            exactly(0),
            exactly(0),
            exactly(0),
            exactly(0),
        ];
        let mut results = vec![
            times(limb_ranges, limb_ranges),
            square(limb_ranges),
            times_minus(limb_ranges, limb_ranges, minus_seven),
            times_minus(limb_ranges, limb_ranges, limb_ranges),
        ];
        results.extend(double_point(limb_ranges));
        results.extend(add_point(limb_ranges, stored_x, stored_y));
        results.extend(table_products(limb_ranges));
        let joined = results
            .into_iter()
            .fold(limb_ranges, |all, result| map_limbs(all, result, IntegerInterval::hull));
        if joined == limb_ranges {
            break;
        }
        limb_ranges = joined;
    }
    // The bounds that `field_arithmetic.rs` documents for reduced numbers.
    assert!(limb_ranges.iter().all(|limb| limb.low == 0 && limb.high < (1 << 29) + (1 << 25)));
    assert_eq!(limb_ranges[8], limb(TOP_LIMB_BITS));
}

#[test]
fn reduction_constants_are_multiples_of_the_field_prime() {
    use crate::prime_field::FIELD_PRIME;
    use alloy_primitives::U256;
    let value = |columns: &[i64]| {
        columns.iter().rev().fold(U256::ZERO, |sum, column| {
            let column = U256::from(u64::try_from(*column).expect("columns are positive"));
            sum.mul_mod(U256::from(1 << LIMB_BITS), FIELD_PRIME).add_mod(column, FIELD_PRIME)
        })
    };
    assert_eq!([value(&LIMB_SUBTRACTION_BIAS), value(&SIGNED_PRODUCT_BIAS)], [U256::ZERO; 2]);
}
