//! Proves by interval arithmetic that no value in the lanes overflows its word, by evaluating the
//! formulas of `field.rs`, `jacobian_points.rs` and `batch.rs` over ranges. It starts from the
//! ranges of freshly read limbs, and widens them with each formula's output until they reach a
//! fixed point. The formulas can then be applied any number of times, in any order.

use super::field::{HUGE_ZERO, LARGE_ZERO, LIMB_BITS, TOP_BITS};
use std::ops::{Add, Mul, Sub};

/// An inclusive range of integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    low: i128,
    high: i128,
}

type Limbs = [Range; 9];

const fn only(number: i128) -> Range {
    Range { low: number, high: number }
}

impl Add for Range {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { low: self.low + other.low, high: self.high + other.high }
    }
}

impl Sub for Range {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { low: self.low - other.high, high: self.high - other.low }
    }
}

/// Models the processor's signed multiplication of the lower halves of two words.
impl Mul for Range {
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

impl Range {
    fn or(self, other: Self) -> Self {
        Self { low: self.low.min(other.low), high: self.high.max(other.high) }
    }

    /// Models unsigned multiplication.
    fn times_positive(self, other: Self) -> Self {
        for factor in [self, other] {
            assert!(factor.low >= 0 && factor.high < 1 << 32, "{factor:?}");
        }
        Self { low: self.low * other.low, high: self.high * other.high }
    }

    /// Splits a column's range into that of its lowest `bits` and that of its carry.
    fn split(self, bits: i32) -> (Self, Self) {
        assert!(self.low >= 0 && self.high < 1 << 64, "{self:?}");
        let low = self.low >> bits;
        let high = self.high >> bits;
        let all = Self { low: 0, high: (1 << bits) - 1 };
        let digit = if low == high { self - only(low << bits) } else { all };
        (digit, Self { low, high })
    }
}

fn each(a: Limbs, b: Limbs, operation: impl Fn(Range, Range) -> Range) -> Limbs {
    std::array::from_fn(|k| operation(a[k], b[k]))
}

fn plus(a: Limbs, b: Limbs) -> Limbs {
    each(a, b, Range::add)
}

fn minus(a: Limbs, b: Limbs) -> Limbs {
    each(a, b, Range::sub)
}

fn double_limbs(a: Limbs) -> Limbs {
    plus(a, a)
}

/// Widens limb ranges to include their negations.
fn either_sign(a: Limbs) -> Limbs {
    each(a, minus([only(0); 9], a), Range::or)
}

fn sum(terms: impl Iterator<Item = Range>) -> Range {
    terms.reduce(Range::add).expect("every column has a term")
}

fn columns(a: Limbs, b: Limbs) -> [Range; 17] {
    std::array::from_fn(|k| sum((k.saturating_sub(8)..=k.min(8)).map(|i| a[i] * b[k - i])))
}

fn square_columns(a: Limbs) -> [Range; 17] {
    let d = double_limbs(a);
    std::array::from_fn(|k| {
        let pairs = (k.saturating_sub(8)..k.div_ceil(2)).map(|i| d[i].times_positive(a[k - i]));
        let middle = (k % 2 == 0).then(|| a[k / 2].times_positive(a[k / 2]));
        sum(pairs.chain(middle))
    })
}

fn digits(mut x: Limbs, last_bits: i32) -> (Limbs, Range) {
    let mut rest = only(0);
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

fn fold(t: [Range; 17]) -> Limbs {
    let (h, rest) = digits(std::array::from_fn(|k| t[8 + k]), LIMB_BITS);
    let factor = only(31_264);
    std::array::from_fn(|k| match k {
        0 => t[0] + h[1] * factor + rest * only(31_264 << 8),
        1 => t[1] + h[2] * factor + h[1] * only(256) + rest * only(1 << 16),
        8 => h[0] + rest * factor + h[8] * only(256),
        _ => t[k] + h[k + 1] * factor + h[k] * only(256),
    })
}

fn reduce(u: Limbs) -> Limbs {
    let (mut limbs, rest) = digits(u, TOP_BITS);
    limbs[0] = limbs[0] + rest * only(977);
    limbs[1] = limbs[1] + rest * only(8);
    limbs
}

fn times(a: Limbs, b: Limbs) -> Limbs {
    reduce(fold(columns(a, b)))
}

fn times_minus(a: Limbs, b: Limbs, c: Limbs) -> Limbs {
    let columns = columns(a, b);
    let lifted = std::array::from_fn(|k| columns[k] + only(HUGE_ZERO[k].into()));
    reduce(minus(fold(lifted), c))
}

fn square(a: Limbs) -> Limbs {
    reduce(fold(square_columns(a)))
}

fn thrice_square(a: Limbs) -> Limbs {
    let once = fold(square_columns(a));
    reduce(plus(double_limbs(once), once))
}

fn square_minus(a: Limbs, c: Limbs) -> Limbs {
    let lifted = plus(fold(square_columns(a)), LARGE_ZERO.map(|limb| only(limb.into())));
    reduce(minus(lifted, c))
}

/// Returns the output ranges of `Sum::double` for a point with limbs in `r`.
fn double(r: Limbs) -> [Limbs; 3] {
    let e = thrice_square(r);
    let b = square(r);
    let z = times(r, r);
    let d = times(r, b);
    let x = square_minus(e, double_limbs(d));
    [x, times_minus(double_limbs(e), minus(d, x), square(b)), z]
}

/// Returns the output ranges of `Sum::add` for an accumulator with limbs in `r`.
fn add(r: Limbs, x: Limbs, y: Limbs) -> [Limbs; 3] {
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

/// Returns the ranges of all products in the affine additions that build a table. The inputs' y may
/// be negated.
fn table(r: Limbs) -> Vec<Limbs> {
    let zero = [only(0); 9];
    let y = either_sign(r);
    let inverted =
        [double_limbs(y), minus(r, r)].map(|denominator| times_minus(r, denominator, zero));
    let slopes = [minus(y, y), thrice_square(r)].map(|numerator| times_minus(numerator, r, zero));
    let points = slopes.into_iter().flat_map(|slope| {
        let x = square_minus(slope, plus(r, r));
        [slope, x, times_minus(slope, minus(r, x), y)]
    });
    inverted.into_iter().chain(points).collect()
}

#[test]
fn field_arithmetic_never_overflows_a_limb() {
    let limb = |bits: i32| Range { low: 0, high: (1 << bits) - 1 };
    let mut limb_ranges = [limb(LIMB_BITS); 9];
    limb_ranges[8] = limb(TOP_BITS);
    loop {
        let stored_x = each(limb_ranges, minus([only(0); 9], double_limbs(limb_ranges)), Range::or);
        let stored_y = either_sign(double_limbs(limb_ranges));
        let minus_seven =
            [only(-7), only(0), only(0), only(0), only(0), only(0), only(0), only(0), only(0)];
        let mut results = vec![
            times(limb_ranges, limb_ranges),
            square(limb_ranges),
            times_minus(limb_ranges, limb_ranges, minus_seven),
            times_minus(limb_ranges, limb_ranges, limb_ranges),
        ];
        results.extend(double(limb_ranges));
        results.extend(add(limb_ranges, stored_x, stored_y));
        results.extend(table(limb_ranges));
        let joined =
            results.into_iter().fold(limb_ranges, |all, result| each(all, result, Range::or));
        if joined == limb_ranges {
            break;
        }
        limb_ranges = joined;
    }
    // The bounds that `field.rs` documents for reduced numbers.
    assert!(limb_ranges.iter().all(|limb| limb.low == 0 && limb.high < (1 << 29) + (1 << 25)));
    assert_eq!(limb_ranges[8], limb(TOP_BITS));
}

#[test]
fn reduction_constants_are_multiples_of_the_field_prime() {
    use crate::prime::PRIME;
    use alloy_primitives::U256;
    let value = |columns: &[i64]| {
        columns.iter().rev().fold(U256::ZERO, |sum, column| {
            let column = U256::from(u64::try_from(*column).expect("columns are positive"));
            sum.mul_mod(U256::from(1 << LIMB_BITS), PRIME).add_mod(column, PRIME)
        })
    };
    assert_eq!([value(&LARGE_ZERO), value(&HUGE_ZERO)], [U256::ZERO; 2]);
}
