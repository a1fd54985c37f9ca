//! SIMD field arithmetic modulo `p = 2^256 - 2^32 - 977`, with one number in each 64-bit lane.
//!
//! A number is `sum of limb_k * 2^(29 k)` over nine limbs, and this representation is not unique,
//! so limbs are never compared. Products are *reduced*: limb 8 is below `2^24`, the others are at
//! most slightly above `2^29`, and none is negative. Sums and differences are taken limb by limb,
//! so theirs may be larger, or negative.
//!
//! A product is 17 columns of 64 bits at first. `overflow_proof.rs` proves for every formula of
//! this crate that no factor and no column leaves its range, however often the formulas are
//! repeated. A new formula belongs there, too.

use crate::prime_field::{self, FIELD_MODULUS, FIELD_PRIME};
use alloy_primitives::U256;
use std::{
    arch::x86_64::{
        __m256i, _mm256_add_epi32, _mm256_add_epi64, _mm256_and_si256, _mm256_blendv_epi8,
        _mm256_extract_epi64, _mm256_mul_epi32, _mm256_mul_epu32, _mm256_set_epi64x,
        _mm256_set1_epi64x, _mm256_setzero_si256, _mm256_slli_epi64, _mm256_srli_epi64,
        _mm256_sub_epi64,
    },
    hint::black_box,
    mem::MaybeUninit,
};

/// Bits in each of a field element's nine limbs, except for the most significant one.
pub(super) const LIMB_BITS: i32 = 29;
/// Bits in the most significant of a field element's nine limbs.
pub(super) const TOP_LIMB_BITS: i32 = 24;

/// Four elements of secp256k1's base field, one per SIMD lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimdFieldElement(pub(super) [__m256i; 9]);

impl SimdFieldElement {
    /// Broadcasts `number` to all lanes.
    #[target_feature(enable = "avx2")]
    pub(super) fn splat(number: U256) -> Self {
        Self::new([number; 4])
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn new(numbers: [U256; 4]) -> Self {
        let [a, b, c, d] = numbers.map(prime_field::to_limbs);
        let mut words = [_mm256_setzero_si256(); 9];
        for (k, word) in words.iter_mut().enumerate() {
            *word = _mm256_set_epi64x(d[k].into(), c[k].into(), b[k].into(), a[k].into());
        }
        Self(words)
    }

    /// Returns the field element of each SIMD lane, reduced modulo the field prime.
    #[target_feature(enable = "avx2")]
    pub(super) fn to_numbers(self) -> [U256; 4] {
        let mut lanes = [[0; 9]; 4];
        for (k, word) in self.0.into_iter().enumerate() {
            lanes[0][k] = _mm256_extract_epi64::<0>(word) as i32;
            lanes[1][k] = _mm256_extract_epi64::<1>(word) as i32;
            lanes[2][k] = _mm256_extract_epi64::<2>(word) as i32;
            lanes[3][k] = _mm256_extract_epi64::<3>(word) as i32;
        }
        lanes.map(prime_field::canonical_from_limbs)
    }

    /// Sets `self` to the field element `a b`. No limb may be negative.
    ///
    /// Products are written in place, because returning them by value costs a copy worth a tenth of
    /// their time.
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    pub(super) fn set_product(&mut self, a: &Self, b: &Self) {
        *self = reduce_columns(fold_columns(product_columns::<false>(a, b)));
    }

    /// Sets `self` to the field element `a b - c`. Limbs may be negative.
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    pub(super) fn set_product_minus(&mut self, a: &Self, b: &Self, c: &Self) {
        *self = reduce_columns(subtract_columns(fold_columns(product_columns::<true>(a, b)), &c.0));
    }

    /// Sets `self` to the field element `a^2`. No limb may be negative.
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    pub(super) fn set_square(&mut self, a: &Self) {
        *self = reduce_columns(fold_columns(square_columns(a)));
    }

    /// Sets `self` to the field element `3 a^2`. No limb may be negative.
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    pub(super) fn set_triple_square(&mut self, a: &Self) {
        let once = fold_columns(square_columns(a));
        *self = reduce_columns(add_columns(add_columns(once, &once), &once));
    }

    /// Sets `self` to the field element `a^2 - c`. No limb of `a` may be negative.
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    pub(super) fn set_square_minus(&mut self, a: &Self, c: &Self) {
        let columns =
            add_columns(fold_columns(square_columns(a)), &splat_columns(&LIMB_SUBTRACTION_BIAS));
        *self = reduce_columns(subtract_columns(columns, &c.0));
    }

    /// Returns the product `self * b`. No limb may be negative.
    #[target_feature(enable = "avx2")]
    pub(super) fn times(&self, b: &Self) -> Self {
        let mut product = *self;
        product.set_product(self, b);
        product
    }

    /// Returns the field element `self * b - c`.
    #[target_feature(enable = "avx2")]
    pub(super) fn times_minus(&self, b: &Self, c: &Self) -> Self {
        let mut product = *self;
        product.set_product_minus(self, b, c);
        product
    }

    /// Returns `self + b`, limb by limb and without reduction.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn plus(&self, b: &Self) -> Self {
        Self(add_columns(self.0, &b.0))
    }

    /// Returns `self - b`, without reduction.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn minus(&self, b: &Self) -> Self {
        Self(subtract_columns(self.0, &b.0))
    }

    /// Returns `2 * self`, without reduction.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn double(&self) -> Self {
        self.plus(self)
    }

    /// Returns `-self`, without reduction.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn negate(&self) -> Self {
        Self([_mm256_setzero_si256(); 9]).minus(self)
    }

    /// Selects `b` in the lanes where `mask` is set, and `self` in the others.
    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn blend(&self, b: &Self, mask: __m256i) -> Self {
        let mut words = self.0;
        for (word, other) in words.iter_mut().zip(b.0) {
            *word = _mm256_blendv_epi8(*word, other, mask);
        }
        Self(words)
    }
}

/// Returns a square root of each field element that has one: `a^((p + 1) / 4)`. Each step runs for
/// all numbers before the next, to hide instruction latency.
#[target_feature(enable = "avx2")]
pub(super) fn square_roots(numbers: &[SimdFieldElement]) -> Vec<SimdFieldElement> {
    // `ones_k` are `a^(2^k - 1)`, whose exponent has k ones.
    let ones_2 = square_and_multiply(numbers, 1, numbers);
    let ones_3 = square_and_multiply(&ones_2, 1, numbers);
    let ones_6 = square_and_multiply(&ones_3, 3, &ones_3);
    let ones_9 = square_and_multiply(&ones_6, 3, &ones_3);
    let ones_11 = square_and_multiply(&ones_9, 2, &ones_2);
    let ones_22 = square_and_multiply(&ones_11, 11, &ones_11);
    let ones_44 = square_and_multiply(&ones_22, 22, &ones_22);
    let ones_88 = square_and_multiply(&ones_44, 44, &ones_44);
    let ones_176 = square_and_multiply(&ones_88, 88, &ones_88);
    let ones_220 = square_and_multiply(&ones_176, 44, &ones_44);
    let ones_223 = square_and_multiply(&ones_220, 3, &ones_3);
    let mut roots = square_and_multiply(&square_and_multiply(&ones_223, 23, &ones_22), 6, &ones_2);
    square_repeatedly(&mut roots, 2);
    roots
}

/// Returns `a^(2^count) b` for each `a` in `numbers` and the corresponding `b` in `factors`.
#[target_feature(enable = "avx2")]
fn square_and_multiply(
    numbers: &[SimdFieldElement],
    count: usize,
    factors: &[SimdFieldElement],
) -> Vec<SimdFieldElement> {
    let mut powers = numbers.to_vec();
    square_repeatedly(&mut powers, count);
    for (power, factor) in powers.iter_mut().zip(factors) {
        *power = power.times(factor);
    }
    powers
}

#[target_feature(enable = "avx2")]
fn square_repeatedly(numbers: &mut [SimdFieldElement], count: usize) {
    for _ in 0..count {
        for number in &mut *numbers {
            *number = reduce_columns(fold_columns(square_columns(number)));
        }
    }
}

/// Inverts all elements in place (batch inversion). Limbs may be negative. Returns `None` if an
/// element is zero.
#[target_feature(enable = "avx2")]
pub(super) fn batch_invert(elements: &mut [SimdFieldElement]) -> Option<()> {
    let zero = SimdFieldElement::splat(U256::ZERO);
    let mut product = SimdFieldElement::splat(U256::ONE);
    let mut before = Vec::with_capacity(elements.len());
    for element in &*elements {
        before.push(product);
        product = product.times_minus(element, &zero);
    }
    let inverses = FIELD_MODULUS.batch_invert(&product.to_numbers())?;
    let inverse = |lane: usize| FIELD_MODULUS.multiply(inverses[lane], U256::ONE);
    let mut inverse = SimdFieldElement::new(std::array::from_fn(inverse));
    for (element, before) in elements.iter_mut().zip(before).rev() {
        let others = inverse.times_minus(element, &zero);
        element.set_product(&inverse, &before);
        inverse = others;
    }
    Some(())
}

/// Computes one column of a long multiplication of field elements: the sum of the products of the
/// listed limb pairs.
macro_rules! column {
    ($multiply:ident $a:ident $b:ident: $i:literal $j:literal $(, $k:literal $l:literal)*) => {{
        let sum = $multiply($a[$i], $b[$j]);
        $(let sum = _mm256_add_epi64(sum, $multiply($a[$k], $b[$l]));)*
        sum
    }};
}

/// Returns the 17 column sums of the long multiplication of two nine-limb field elements. If
/// `SIGNED`, a multiple of p is added to make them positive.
#[inline]
#[target_feature(enable = "avx2")]
fn product_columns<const SIGNED: bool>(
    SimdFieldElement(a): &SimdFieldElement,
    SimdFieldElement(b): &SimdFieldElement,
) -> [__m256i; 17] {
    let columns = [
        column!(_mm256_mul_epi32 a b: 0 0),
        column!(_mm256_mul_epi32 a b: 0 1, 1 0),
        column!(_mm256_mul_epi32 a b: 0 2, 1 1, 2 0),
        column!(_mm256_mul_epi32 a b: 0 3, 1 2, 2 1, 3 0),
        column!(_mm256_mul_epi32 a b: 0 4, 1 3, 2 2, 3 1, 4 0),
        column!(_mm256_mul_epi32 a b: 0 5, 1 4, 2 3, 3 2, 4 1, 5 0),
        column!(_mm256_mul_epi32 a b: 0 6, 1 5, 2 4, 3 3, 4 2, 5 1, 6 0),
        column!(_mm256_mul_epi32 a b: 0 7, 1 6, 2 5, 3 4, 4 3, 5 2, 6 1, 7 0),
        column!(_mm256_mul_epi32 a b: 0 8, 1 7, 2 6, 3 5, 4 4, 5 3, 6 2, 7 1, 8 0),
        column!(_mm256_mul_epi32 a b: 1 8, 2 7, 3 6, 4 5, 5 4, 6 3, 7 2, 8 1),
        column!(_mm256_mul_epi32 a b: 2 8, 3 7, 4 6, 5 5, 6 4, 7 3, 8 2),
        column!(_mm256_mul_epi32 a b: 3 8, 4 7, 5 6, 6 5, 7 4, 8 3),
        column!(_mm256_mul_epi32 a b: 4 8, 5 7, 6 6, 7 5, 8 4),
        column!(_mm256_mul_epi32 a b: 5 8, 6 7, 7 6, 8 5),
        column!(_mm256_mul_epi32 a b: 6 8, 7 7, 8 6),
        column!(_mm256_mul_epi32 a b: 7 8, 8 7),
        column!(_mm256_mul_epi32 a b: 8 8),
    ];
    if SIGNED { add_columns(columns, &splat_columns(&SIGNED_PRODUCT_BIAS)) } else { columns }
}

/// Returns the 17 column sums of a field element's square, in which each pair of different limbs
/// counts twice.
#[inline]
#[target_feature(enable = "avx2")]
fn square_columns(SimdFieldElement(a): &SimdFieldElement) -> [__m256i; 17] {
    let mut d = *a;
    for word in &mut d {
        *word = _mm256_add_epi32(*word, *word);
    }
    [
        column!(_mm256_mul_epu32 a a: 0 0),
        column!(_mm256_mul_epu32 d a: 0 1),
        _mm256_add_epi64(column!(_mm256_mul_epu32 d a: 0 2), column!(_mm256_mul_epu32 a a: 1 1)),
        column!(_mm256_mul_epu32 d a: 0 3, 1 2),
        _mm256_add_epi64(
            column!(_mm256_mul_epu32 d a: 0 4, 1 3),
            column!(_mm256_mul_epu32 a a: 2 2),
        ),
        column!(_mm256_mul_epu32 d a: 0 5, 1 4, 2 3),
        _mm256_add_epi64(
            column!(_mm256_mul_epu32 d a: 0 6, 1 5, 2 4),
            column!(_mm256_mul_epu32 a a: 3 3),
        ),
        column!(_mm256_mul_epu32 d a: 0 7, 1 6, 2 5, 3 4),
        _mm256_add_epi64(
            column!(_mm256_mul_epu32 d a: 0 8, 1 7, 2 6, 3 5),
            column!(_mm256_mul_epu32 a a: 4 4),
        ),
        column!(_mm256_mul_epu32 d a: 1 8, 2 7, 3 6, 4 5),
        _mm256_add_epi64(
            column!(_mm256_mul_epu32 d a: 2 8, 3 7, 4 6),
            column!(_mm256_mul_epu32 a a: 5 5),
        ),
        column!(_mm256_mul_epu32 d a: 3 8, 4 7, 5 6),
        _mm256_add_epi64(
            column!(_mm256_mul_epu32 d a: 4 8, 5 7),
            column!(_mm256_mul_epu32 a a: 6 6),
        ),
        column!(_mm256_mul_epu32 d a: 5 8, 6 7),
        _mm256_add_epi64(column!(_mm256_mul_epu32 d a: 6 8), column!(_mm256_mul_epu32 a a: 7 7)),
        column!(_mm256_mul_epu32 d a: 7 8),
        column!(_mm256_mul_epu32 a a: 8 8),
    ]
}

/// Folds the 17 column sums of a field multiplication into nine, using `2^261 = 2^37 + 31264`
/// modulo p.
#[inline]
#[target_feature(enable = "avx2")]
fn fold_columns(t: [__m256i; 17]) -> [__m256i; 9] {
    // Without a variable that has to be aligned, the compiler spills registers to places that
    // straddle cache lines: the product then takes 50% longer.
    black_box(&MaybeUninit::<__m256i>::uninit());
    let [.., a, b, c, d, e, f, g, h, i] = t;
    let (h, rest) = propagate_carries::<LIMB_BITS>([a, b, c, d, e, f, g, h, i]);
    let factor = _mm256_set1_epi64x(31_264);
    let mut u = [_mm256_mul_epi32(rest, factor); 9];
    for k in 0..8 {
        u[k] = _mm256_add_epi64(t[k], _mm256_mul_epi32(h[k + 1], factor));
    }
    u[8] = _mm256_add_epi64(u[8], h[0]);
    for k in 1..9 {
        u[k] = _mm256_add_epi64(u[k], _mm256_slli_epi64::<8>(h[k]));
    }
    u[0] = _mm256_add_epi64(u[0], _mm256_mul_epi32(rest, _mm256_set1_epi64x(31_264 << 8)));
    u[1] = _mm256_add_epi64(u[1], _mm256_slli_epi64::<16>(rest));
    u
}

/// Reduces the nine folded column sums of a product to a field element, using `2^256 = 2^32 + 977`
/// modulo p.
#[inline]
#[target_feature(enable = "avx2")]
fn reduce_columns(columns: [__m256i; 9]) -> SimdFieldElement {
    let (mut limbs, rest) = propagate_carries::<TOP_LIMB_BITS>(columns);
    let low = _mm256_mul_epi32(rest, _mm256_set1_epi64x(977));
    limbs[0] = _mm256_add_epi64(limbs[0], low);
    limbs[1] = _mm256_add_epi64(limbs[1], _mm256_slli_epi64::<3>(rest));
    SimdFieldElement(limbs)
}

/// Propagates carries through the nine column sums of a field multiplication. Returns their digits,
/// the last of which has `LAST_BITS` bits, and the final carry.
///
/// Each step waits for the one before, so columns 0 to 4 and 5 to 8 are done side by side. Digit 6
/// may get one bit too many.
#[inline]
#[target_feature(enable = "avx2")]
fn propagate_carries<const LAST_BITS: i32>(mut x: [__m256i; 9]) -> ([__m256i; 9], __m256i) {
    let mask = _mm256_set1_epi64x((1 << LIMB_BITS) - 1);
    for k in [0, 1, 2, 3, 5, 6, 7] {
        x[k + 1] = _mm256_add_epi64(x[k + 1], _mm256_srli_epi64::<LIMB_BITS>(x[k]));
        x[k] = _mm256_and_si256(x[k], mask);
    }
    let rest = _mm256_srli_epi64::<LAST_BITS>(x[8]);
    x[8] = _mm256_and_si256(x[8], _mm256_set1_epi64x((1 << LAST_BITS) - 1));
    for k in [4, 5] {
        x[k + 1] = _mm256_add_epi64(x[k + 1], _mm256_srli_epi64::<LIMB_BITS>(x[k]));
        x[k] = _mm256_and_si256(x[k], mask);
    }
    (x, rest)
}

#[inline]
#[target_feature(enable = "avx2")]
fn add_columns<const N: usize>(mut a: [__m256i; N], b: &[__m256i; N]) -> [__m256i; N] {
    for k in 0..N {
        a[k] = _mm256_add_epi64(a[k], b[k]);
    }
    a
}

#[inline]
#[target_feature(enable = "avx2")]
fn subtract_columns<const N: usize>(mut a: [__m256i; N], b: &[__m256i; N]) -> [__m256i; N] {
    for k in 0..N {
        a[k] = _mm256_sub_epi64(a[k], b[k]);
    }
    a
}

#[inline]
#[target_feature(enable = "avx2")]
fn splat_columns<const N: usize>(numbers: &[i64; N]) -> [__m256i; N] {
    let mut words = [_mm256_setzero_si256(); N];
    for k in 0..N {
        words[k] = _mm256_set1_epi64x(numbers[k]);
    }
    words
}

/// Eight times the field prime, with limbs large enough that the formulas' subtractions cannot make
/// them negative.
pub(super) static LIMB_SUBTRACTION_BIAS: [i64; 9] = {
    let mut limbs = prime_limbs();
    let mut k = 0;
    while k < 9 {
        limbs[k] *= 8;
        k += 1;
    }
    limbs
};

/// A multiple of the field prime that is added to a signed product to make its column sums
/// positive. Its columns are about `0.76 * 2^63`, the last one small.
pub(super) static SIGNED_PRODUCT_BIAS: [i64; 17] = {
    let mut columns = [0; 17];
    let mut k = 0;
    while k < 16 {
        // Borrowed from the next column.
        let size = 97 << 56;
        columns[k] += size;
        columns[k + 1] -= size >> LIMB_BITS;
        k += 1;
    }
    // `2^26 * 2^232 * p`
    let limbs = prime_limbs();
    k = 0;
    while k < 9 {
        columns[8 + k] += limbs[k] << 26;
        k += 1;
    }
    columns
};

const fn prime_limbs() -> [i64; 9] {
    let limbs = prime_field::to_limbs(FIELD_PRIME);
    let mut wide = [0; 9];
    let mut k = 0;
    while k < 9 {
        wide[k] = limbs[k] as i64;
        k += 1;
    }
    wide
}
