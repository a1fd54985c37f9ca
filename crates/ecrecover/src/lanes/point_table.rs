//! Lookup tables of precomputed points. They are stored per lane, because each lane selects a
//! different point.

use super::{field_arithmetic::SimdFieldElement, load_register, store_register};
use crate::prime_field::{self, ENDOMORPHISM_BETA, FIELD_PRIME};
use alloy_primitives::U256;
use std::arch::x86_64::{
    __m256i, _mm256_blend_epi32, _mm256_permute2x128_si256, _mm256_set_epi64x, _mm256_sign_epi32,
    _mm256_slli_epi64, _mm256_srli_epi64, _mm256_unpackhi_epi64, _mm256_unpacklo_epi64,
};

/// A precomputed curve point in a lookup table: its `2 y`, its x, and x times each required power
/// of BETA, the secp256k1 endomorphism's cube root of one.
#[derive(Clone, Copy, Debug)]
#[repr(align(16))]
pub(super) struct CurvePointTableEntry<const COORDINATES: usize> {
    /// The lower eight 29-bit limbs of each of the point's coordinates.
    limbs: [[i32; 8]; COORDINATES],
    /// The most significant limb of each of the point's coordinates.
    top_limbs: [i32; 4],
}

impl CurvePointTableEntry<3> {
    pub(super) fn new([x, y]: [U256; 2]) -> Self {
        let coordinates = [y.add_mod(y, FIELD_PRIME), x, x.mul_mod(ENDOMORPHISM_BETA, FIELD_PRIME)]
            .map(prime_field::to_limbs);
        let mut top_limbs = [0; 4];
        top_limbs.iter_mut().zip(coordinates).for_each(|(top, limbs)| *top = limbs[8]);
        let limbs = coordinates.map(|[a, b, c, d, e, f, g, h, _]| [a, b, c, d, e, f, g, h]);
        Self { limbs, top_limbs }
    }
}

impl<const COORDINATES: usize> CurvePointTableEntry<COORDINATES> {
    pub(super) const EMPTY: Self = Self { limbs: [[0; 8]; COORDINATES], top_limbs: [0; 4] };

    /// Stores the curve point of each of the four SIMD lanes in that lane's table entry.
    #[target_feature(enable = "avx2")]
    pub(super) fn write(entries: [&mut Self; 4], coordinates: &[SimdFieldElement; COORDINATES]) {
        for (which, SimdFieldElement(words)) in coordinates.iter().enumerate() {
            let pairs = [
                pack_low_halves(words[0], words[1]),
                pack_low_halves(words[2], words[3]),
                pack_low_halves(words[4], words[5]),
                pack_low_halves(words[6], words[7]),
            ];
            let lanes = transpose(pairs);
            let mut tops = [0; 8];
            store_register(&mut tops, words[8]);
            for lane in 0..4 {
                store_register(&mut entries[lane].limbs[which], lanes[lane]);
                entries[lane].top_limbs[which] = tops[2 * lane];
            }
        }
    }
}

/// Packs the lower 32 bits of `low` and `high` into one 64-bit word, in each lane.
#[inline]
#[target_feature(enable = "avx2")]
fn pack_low_halves(low: __m256i, high: __m256i) -> __m256i {
    _mm256_blend_epi32::<0b1010_1010>(low, _mm256_slli_epi64::<32>(high))
}

/// Loads one coordinate of a precomputed curve point into each SIMD lane. The result may only be
/// multiplied, because the upper halves of its words are garbage.
#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn gather_coordinate<const COORDINATES: usize>(
    [a, b, c, d]: [&CurvePointTableEntry<COORDINATES>; 4],
    [i, j, k, l]: [usize; 4],
) -> SimdFieldElement {
    let rows = [
        load_register(&a.limbs[i]),
        load_register(&b.limbs[j]),
        load_register(&c.limbs[k]),
        load_register(&d.limbs[l]),
    ];
    let [p, q, r, s] = transpose(rows);
    let tops = [a.top_limbs[i], b.top_limbs[j], c.top_limbs[k], d.top_limbs[l]].map(i64::from);
    let top = _mm256_set_epi64x(tops[3], tops[2], tops[1], tops[0]);
    let odd = [
        _mm256_srli_epi64::<32>(p),
        _mm256_srli_epi64::<32>(q),
        _mm256_srli_epi64::<32>(r),
        _mm256_srli_epi64::<32>(s),
    ];
    SimdFieldElement([p, odd[0], q, odd[1], r, odd[2], s, odd[3], top])
}

/// Negates a field element from [`gather_coordinate`] in the SIMD lanes whose sign is -1. The other
/// signs must be 1.
#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn apply_signs(
    SimdFieldElement(mut words): SimdFieldElement,
    [a, b, c, d]: [i64; 4],
) -> SimdFieldElement {
    let signs = _mm256_set_epi64x(d, c, b, a);
    for word in &mut words {
        *word = _mm256_sign_epi32(*word, signs);
    }
    SimdFieldElement(words)
}

/// Transposes a 4x4 matrix of 64-bit words.
#[inline]
#[target_feature(enable = "avx2")]
fn transpose([a, b, c, d]: [__m256i; 4]) -> [__m256i; 4] {
    let ab = _mm256_unpacklo_epi64(a, b);
    let cd = _mm256_unpacklo_epi64(c, d);
    let ab_next = _mm256_unpackhi_epi64(a, b);
    let cd_next = _mm256_unpackhi_epi64(c, d);
    [
        _mm256_permute2x128_si256::<0x20>(ab, cd),
        _mm256_permute2x128_si256::<0x20>(ab_next, cd_next),
        _mm256_permute2x128_si256::<0x31>(ab, cd),
        _mm256_permute2x128_si256::<0x31>(ab_next, cd_next),
    ]
}
