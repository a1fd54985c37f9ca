//! SIMD keccak256: hashes several messages at once, one in each 64-bit lane.
//!
//! A trie hashes thousands of nodes with only a few distinct lengths, so messages with the same
//! block count are common. Hashing four of them with AVX2 costs little more than half as much as
//! with alloy's assembly keccak256. AVX-512 halves that again: it rotates in one instruction
//! instead of three, and has enough registers for the whole state. Without AVX2 there is one lane,
//! and callers hash one by one.
//!
//! 512-bit registers hold eight messages, which cuts the time by a further factor of 0.7. On older
//! processors, however, using one slows the whole core by a third for most of a millisecond, so
//! those hash four at once. Compilers use wide registers on their own to clear and copy memory, so
//! on those processors only the permutation is compiled for AVX-512.
//!
//! A single message is hashed with one row of the state in each 512-bit register, which takes 0.7
//! times as long as alloy's.

#![expect(
    unsafe_code,
    reason = "calling functions compiled for AVX2 and AVX-512, behind run-time checks: the only unsafe calls of this crate"
)]

use crate::padding::RATE_BYTES;
use alloy_primitives::{B256, keccak256};

/// The maximum number of messages that any processor hashes at once with SIMD Keccak.
pub(crate) const LANES_MAX: usize = 8;

/// Returns the keccak256 of one message, using the fastest implementation that the processor
/// supports.
pub fn keccak256_single(message: impl AsRef<[u8]>) -> B256 {
    if has_fast_avx512() {
        // SAFETY: `has_fast_avx512` has just detected AVX-512F, which is the function's only
        // requirement.
        return unsafe { single_message::digest(message.as_ref()) };
    }
    keccak256(message)
}

/// Returns how many messages [`hash_padded`] accepts on this processor; 1 if SIMD is unavailable.
pub(crate) fn lane_count() -> usize {
    if !std::arch::is_x86_feature_detected!("avx2") {
        1
    } else if has_fast_avx512() {
        8
    } else {
        4
    }
}

/// Returns whether 512-bit registers are available without slowing down the core. VBMI2 arrived
/// with the first server processors for which that holds.
fn has_fast_avx512() -> bool {
    std::arch::is_x86_feature_detected!("avx512f")
        && std::arch::is_x86_feature_detected!("avx512vbmi2")
}

/// Returns the cost of one SIMD batch, measured in individually computed hashes.
pub(crate) fn batch_cost_in_hashes() -> usize {
    if std::arch::is_x86_feature_detected!("avx512vl") { 1 } else { 2 }
}

/// Hashes messages that were padded by [`pad_message`](crate::padding::pad_message). The longest
/// message determines the cost.
///
/// # Panics
/// Panics if there are more messages than [`lane_count`].
pub(crate) fn hash_padded(messages: &[&[u8]]) -> [B256; LANES_MAX] {
    assert!(messages.len() <= lane_count() && lane_count() > 1, "more messages than lanes");
    let message = |lane: usize| messages.get(lane).copied().unwrap_or_default();
    let mut hashes = [B256::ZERO; LANES_MAX];
    if messages.len() <= 4 {
        // SAFETY: the assertion above implies AVX2, which is the function's only requirement.
        let four = unsafe { four_lanes::digest(std::array::from_fn(message)) };
        hashes[..4].copy_from_slice(&four);
    } else {
        // SAFETY: with more than four messages the assertion above implies AVX-512F, the function's
        // only requirement.
        hashes = unsafe { eight_lanes::digest(std::array::from_fn(message)) };
    }
    hashes
}

static ROUND_CONSTANTS: [u64; 24] = [
    0x0000_0000_0000_0001,
    0x0000_0000_0000_8082,
    0x8000_0000_0000_808a,
    0x8000_0000_8000_8000,
    0x0000_0000_0000_808b,
    0x0000_0000_8000_0001,
    0x8000_0000_8000_8081,
    0x8000_0000_0000_8009,
    0x0000_0000_0000_008a,
    0x0000_0000_0000_0088,
    0x0000_0000_8000_8009,
    0x0000_0000_8000_000a,
    0x0000_0000_8000_808b,
    0x8000_0000_0000_008b,
    0x8000_0000_0000_8089,
    0x8000_0000_0000_8003,
    0x8000_0000_0000_8002,
    0x8000_0000_0000_0080,
    0x0000_0000_0000_800a,
    0x8000_0000_8000_000a,
    0x8000_0000_8000_8081,
    0x8000_0000_0000_8080,
    0x0000_0000_8000_0001,
    0x8000_0000_8000_8008,
];

/// Defines the Keccak sponge for one SIMD register type, using the helper functions of the
/// enclosing module.
macro_rules! sponge {
    ($register:ident, $lanes:literal, $feature:literal) => {
        /// Returns the keccak256 of one padded message per SIMD lane. An empty lane yields a zero
        /// hash.
        #[target_feature(enable = $feature)]
        pub(super) fn digest(lanes: [&[u8]; $lanes]) -> [B256; $lanes] {
            let mut state = [splat(0); 25];
            let mut hashes = [B256::ZERO; $lanes];
            let longest = lanes.iter().map(|lane| lane.len()).max().unwrap_or(0);
            for start in (0..longest).step_by(RATE_BYTES) {
                let end = start + RATE_BYTES;
                let blocks = lanes.map(|lane| block_at(lane, start));
                for (index, lane) in state[..RATE_BYTES / 8].iter_mut().enumerate() {
                    *lane = xor(*lane, gather(blocks.map(|block| word_at(block, 8 * index))));
                }
                permute(&mut state);
                for (lane, hash) in hashes.iter_mut().enumerate() {
                    if lanes[lane].len() == end {
                        for (index, register) in state[..4].iter().enumerate() {
                            let word = scatter(*register)[lane].to_le_bytes();
                            hash[8 * index..8 * index + 8].copy_from_slice(&word);
                        }
                    }
                }
            }
            hashes
        }

        #[inline]
        #[target_feature(enable = $feature)]
        fn chi(row: [$register; 5]) -> [$register; 5] {
            let [a, e, i, o, u] = row;
            [
                xor(a, and_not(e, i)),
                xor(e, and_not(i, o)),
                xor(i, and_not(o, u)),
                xor(o, and_not(u, a)),
                xor(u, and_not(a, e)),
            ]
        }

        #[inline]
        #[target_feature(enable = $feature)]
        fn xor_row(a: [$register; 5], b: [$register; 5]) -> [$register; 5] {
            [xor(a[0], b[0]), xor(a[1], b[1]), xor(a[2], b[2]), xor(a[3], b[3]), xor(a[4], b[4])]
        }
    };
}

/// Keccak-f1600; lane (x, y) of the standard is at `5 * y + x`. It is instantiated for each
/// instruction set, because a shared function would be compiled for the weakest one.
///
/// Column parities (theta) are summed up row by row as a round yields them: the state does not fit
/// into the registers of AVX2, and so is read once a round instead of twice.
macro_rules! permutation {
    ($name:ident, $register:ident, $feature:literal) => {
        #[target_feature(enable = $feature)]
        pub(super) fn $name(state: &mut [$register; 25]) {
            let mut s = *state;
            let row = |y: usize| [s[5 * y], s[5 * y + 1], s[5 * y + 2], s[5 * y + 3], s[5 * y + 4]];
            let mut parity = row(0);
            for y in 1..5 {
                parity = xor_row(parity, row(y));
            }
            for constant in &ROUND_CONSTANTS {
                let [c0, c1, c2, c3, c4] = parity;
                let d0 = xor(c4, rotate::<1, 63>(c1));
                let d1 = xor(c0, rotate::<1, 63>(c2));
                let d2 = xor(c1, rotate::<1, 63>(c3));
                let d3 = xor(c2, rotate::<1, 63>(c4));
                let d4 = xor(c3, rotate::<1, 63>(c0));
                // Rho and pi gather a row, chi mixes it.
                let mut row_0 = chi([
                    xor(s[0], d0),
                    rotate::<44, 20>(xor(s[6], d1)),
                    rotate::<43, 21>(xor(s[12], d2)),
                    rotate::<21, 43>(xor(s[18], d3)),
                    rotate::<14, 50>(xor(s[24], d4)),
                ]);
                row_0[0] = xor(row_0[0], splat(*constant));
                let row_1 = chi([
                    rotate::<28, 36>(xor(s[3], d3)),
                    rotate::<20, 44>(xor(s[9], d4)),
                    rotate::<3, 61>(xor(s[10], d0)),
                    rotate::<45, 19>(xor(s[16], d1)),
                    rotate::<61, 3>(xor(s[22], d2)),
                ]);
                parity = xor_row(row_0, row_1);
                let row_2 = chi([
                    rotate::<1, 63>(xor(s[1], d1)),
                    rotate::<6, 58>(xor(s[7], d2)),
                    rotate::<25, 39>(xor(s[13], d3)),
                    rotate::<8, 56>(xor(s[19], d4)),
                    rotate::<18, 46>(xor(s[20], d0)),
                ]);
                parity = xor_row(parity, row_2);
                let row_3 = chi([
                    rotate::<27, 37>(xor(s[4], d4)),
                    rotate::<36, 28>(xor(s[5], d0)),
                    rotate::<10, 54>(xor(s[11], d1)),
                    rotate::<15, 49>(xor(s[17], d2)),
                    rotate::<56, 8>(xor(s[23], d3)),
                ]);
                parity = xor_row(parity, row_3);
                let row_4 = chi([
                    rotate::<62, 2>(xor(s[2], d2)),
                    rotate::<55, 9>(xor(s[8], d3)),
                    rotate::<39, 25>(xor(s[14], d4)),
                    rotate::<41, 23>(xor(s[15], d0)),
                    rotate::<2, 62>(xor(s[21], d1)),
                ]);
                parity = xor_row(parity, row_4);
                for (y, row) in [row_0, row_1, row_2, row_3, row_4].into_iter().enumerate() {
                    s[5 * y..5 * y + 5].copy_from_slice(&row);
                }
            }
            *state = s;
        }
    };
}

/// Returns the 136-byte Keccak block of `message` at `start`, or zeros if the message has ended.
#[inline(always)]
fn block_at(message: &[u8], start: usize) -> &[u8; RATE_BYTES] {
    message.get(start..).and_then(|rest| rest.first_chunk()).unwrap_or(&[0; RATE_BYTES])
}

#[inline(always)]
fn word_at(block: &[u8; RATE_BYTES], at: usize) -> i64 {
    i64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"))
}

/// Hashes four messages at once in 256-bit registers.
mod four_lanes {
    use super::{RATE_BYTES, ROUND_CONSTANTS, block_at, word_at};
    use alloy_primitives::B256;
    use std::arch::x86_64::{
        __m256i, _mm256_andnot_si256, _mm256_extract_epi64, _mm256_or_si256, _mm256_set_epi64x,
        _mm256_set1_epi64x, _mm256_slli_epi64, _mm256_srli_epi64, _mm256_xor_si256,
    };

    sponge!(__m256i, 4, "avx2");
    permutation!(permute_with_avx2, __m256i, "avx2");
    permutation!(permute_with_avx512, __m256i, "avx512vl");

    /// Applies the Keccak-f1600 permutation with the processor's fastest instructions.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn permute(state: &mut [__m256i; 25]) {
        if std::arch::is_x86_feature_detected!("avx512vl") {
            // SAFETY: AVX-512VL has just been detected, and is the function's only requirement.
            return unsafe { permute_with_avx512(state) };
        }
        permute_with_avx2(state);
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn splat(word: u64) -> __m256i {
        _mm256_set1_epi64x(word as i64)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn gather([a, b, c, d]: [i64; 4]) -> __m256i {
        _mm256_set_epi64x(d, c, b, a)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn scatter(x: __m256i) -> [i64; 4] {
        [
            _mm256_extract_epi64::<0>(x),
            _mm256_extract_epi64::<1>(x),
            _mm256_extract_epi64::<2>(x),
            _mm256_extract_epi64::<3>(x),
        ]
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn rotate<const LEFT: i32, const RIGHT: i32>(x: __m256i) -> __m256i {
        _mm256_or_si256(_mm256_slli_epi64::<LEFT>(x), _mm256_srli_epi64::<RIGHT>(x))
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn xor(a: __m256i, b: __m256i) -> __m256i {
        _mm256_xor_si256(a, b)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn and_not(a: __m256i, b: __m256i) -> __m256i {
        _mm256_andnot_si256(a, b)
    }
}

/// Hashes eight messages at once in 512-bit registers.
mod eight_lanes {
    use super::{RATE_BYTES, ROUND_CONSTANTS, block_at, word_at};
    use alloy_primitives::B256;
    use std::arch::x86_64::{
        __m512i, _mm256_extract_epi64, _mm512_andnot_si512, _mm512_extracti64x4_epi64,
        _mm512_rol_epi64, _mm512_set_epi64, _mm512_set1_epi64, _mm512_xor_si512,
    };

    sponge!(__m512i, 8, "avx512f");
    permutation!(permute, __m512i, "avx512f");

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn splat(word: u64) -> __m512i {
        _mm512_set1_epi64(word as i64)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    pub(super) fn gather([a, b, c, d, e, f, g, h]: [i64; 8]) -> __m512i {
        _mm512_set_epi64(h, g, f, e, d, c, b, a)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    pub(super) fn scatter(x: __m512i) -> [i64; 8] {
        let low = _mm512_extracti64x4_epi64::<0>(x);
        let high = _mm512_extracti64x4_epi64::<1>(x);
        [
            _mm256_extract_epi64::<0>(low),
            _mm256_extract_epi64::<1>(low),
            _mm256_extract_epi64::<2>(low),
            _mm256_extract_epi64::<3>(low),
            _mm256_extract_epi64::<0>(high),
            _mm256_extract_epi64::<1>(high),
            _mm256_extract_epi64::<2>(high),
            _mm256_extract_epi64::<3>(high),
        ]
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn rotate<const LEFT: i32, const RIGHT: i32>(x: __m512i) -> __m512i {
        _mm512_rol_epi64::<LEFT>(x)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn xor(a: __m512i, b: __m512i) -> __m512i {
        _mm512_xor_si512(a, b)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn and_not(a: __m512i, b: __m512i) -> __m512i {
        _mm512_andnot_si512(a, b)
    }
}

/// Hashes a single message with one row of the state in each 512-bit register: lane (x, y) of the
/// standard is element `x` of register `y`.
mod single_message {
    use super::{
        ROUND_CONSTANTS,
        eight_lanes::{gather, scatter},
    };
    use crate::padding::{RATE_BYTES, padded_last_block};
    use alloy_primitives::B256;
    use std::arch::x86_64::{
        __m512i, _mm512_mask_mov_epi64, _mm512_mask_permutexvar_epi64, _mm512_maskz_set1_epi64,
        _mm512_permutex2var_epi64, _mm512_permutexvar_epi64, _mm512_rol_epi64, _mm512_rolv_epi64,
        _mm512_setzero_si512, _mm512_ternarylogic_epi64, _mm512_unpackhi_epi64,
        _mm512_unpacklo_epi64, _mm512_xor_si512,
    };

    /// Returns the keccak256 of an unpadded message.
    #[target_feature(enable = "avx512f")]
    pub(super) fn digest(message: &[u8]) -> B256 {
        let mut rows = [_mm512_setzero_si512(); 5];
        let (blocks, rest) = message.as_chunks::<RATE_BYTES>();
        for block in blocks {
            absorb(&mut rows, block);
        }
        absorb(&mut rows, &padded_last_block(rest));
        let mut hash = B256::ZERO;
        let (parts, _) = hash.as_chunks_mut();
        parts.iter_mut().zip(scatter(rows[0])).for_each(|(part, word)| *part = word.to_le_bytes());
        hash
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn absorb(rows: &mut [__m512i; 5], block: &[u8; RATE_BYTES]) {
        let (words, _) = block.as_chunks();
        for (row, words) in rows.iter_mut().zip(words.chunks(5)) {
            let mut lanes = [0; 8];
            lanes.iter_mut().zip(words).for_each(|(lane, word)| *lane = i64::from_le_bytes(*word));
            *row = _mm512_xor_si512(*row, gather(lanes));
        }
        permute(rows);
    }

    /// Applies the Keccak-f1600 permutation.
    #[target_feature(enable = "avx512f")]
    fn permute(rows: &mut [__m512i; 5]) {
        let to_right = gather([4, 0, 1, 2, 3, 0, 0, 0]);
        let to_left = gather([1, 2, 3, 4, 0, 0, 0, 0]);
        let rotations = [
            gather([0, 1, 62, 28, 27, 0, 0, 0]),
            gather([36, 44, 6, 55, 20, 0, 0, 0]),
            gather([3, 10, 43, 25, 39, 0, 0, 0]),
            gather([41, 45, 15, 21, 8, 0, 0, 0]),
            gather([18, 2, 61, 56, 14, 0, 0, 0]),
        ];
        // Pi moves the element of row y at x = y + 3 * to into row `to`, at position y.
        let source = |y: i64| gather([y, y + 3, y + 6, y + 9, y + 12, 0, 0, 0].map(|x| x % 5));
        let sources = [source(0), source(1), source(2), source(3), source(4)];
        // Permutation indices that rebuild the first two rows, the next two and the last from the
        // column pairs and the last column.
        let first = gather([0, 1, 8, 9, 14, 0, 0, 0]);
        let next = gather([2, 3, 10, 11, 15, 0, 0, 0]);
        let last = gather([4, 5, 12, 13, 0, 0, 0, 0]);
        let even = gather([0, 0, 0, 0, 0, 0, 0, 2]);
        let odd = gather([0, 0, 0, 0, 0, 0, 1, 3]);
        let [mut a, mut b, mut c, mut d, mut e] = *rows;
        for constant in &ROUND_CONSTANTS {
            let parity = xor(xor(a, b, c), d, e);
            let left = _mm512_permutexvar_epi64(to_right, parity);
            let right = _mm512_rol_epi64::<1>(_mm512_permutexvar_epi64(to_left, parity));
            let column = |row, y: usize| {
                let rotated = _mm512_rolv_epi64(xor(row, left, right), rotations[y]);
                _mm512_permutexvar_epi64(sources[y], rotated)
            };
            // Each register now holds a column, so chi needs no data from other lanes.
            let p = column(a, 0);
            let q = column(b, 1);
            let r = column(c, 2);
            let s = column(d, 3);
            let t = column(e, 4);
            let iota = _mm512_maskz_set1_epi64(1, *constant as i64);
            let [p, q, r, s, t] = [
                _mm512_xor_si512(chi(p, q, r), iota),
                chi(q, r, s),
                chi(r, s, t),
                chi(s, t, p),
                chi(t, p, q),
            ];
            let pq = _mm512_unpacklo_epi64(p, q);
            let rs = _mm512_unpacklo_epi64(r, s);
            let rst = _mm512_mask_permutexvar_epi64(rs, 0b1100_0000, even, t);
            a = _mm512_permutex2var_epi64(pq, first, rst);
            c = _mm512_permutex2var_epi64(pq, next, rst);
            e = _mm512_mask_mov_epi64(_mm512_permutex2var_epi64(pq, last, rst), 0b1_0000, t);
            let pq = _mm512_unpackhi_epi64(p, q);
            let rs = _mm512_unpackhi_epi64(r, s);
            let rst = _mm512_mask_permutexvar_epi64(rs, 0b1100_0000, odd, t);
            b = _mm512_permutex2var_epi64(pq, first, rst);
            d = _mm512_permutex2var_epi64(pq, next, rst);
        }
        *rows = [a, b, c, d, e];
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn xor(a: __m512i, b: __m512i, c: __m512i) -> __m512i {
        _mm512_ternarylogic_epi64::<0b1001_0110>(a, b, c)
    }

    /// Computes Keccak's chi step, `a ^ (!b & c)`.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn chi(a: __m512i, b: __m512i, c: __m512i) -> __m512i {
        _mm512_ternarylogic_epi64::<0b1101_0010>(a, b, c)
    }
}

#[cfg(test)]
mod tests {
    use super::{four_lanes, hash_padded, keccak256_single, lane_count};
    use crate::padding::pad_message;
    use alloy_primitives::{B256, keccak256};
    use std::{arch::x86_64::__m256i, mem::transmute};

    /// Asserts that SIMD hashing of messages of these lengths matches hashing them individually.
    fn assert_hashed(lens: &[usize]) {
        let message = |(lane, len): (usize, &usize)| -> Vec<u8> {
            (0..*len).map(|i| (i * 31 + lane * 101 + lens[0]) as u8).collect()
        };
        let messages: Vec<Vec<u8>> = lens.iter().enumerate().map(message).collect();
        let expected: Vec<B256> = messages.iter().map(keccak256).collect();
        let padded: Vec<Vec<u8>> = messages
            .into_iter()
            .map(|mut message| {
                pad_message(&mut message);
                message
            })
            .collect();
        let padded: Vec<&[u8]> = padded.iter().map(Vec::as_slice).collect();
        assert_eq!(hash_padded(&padded)[..lens.len()], expected, "{lens:?}");
    }

    #[test]
    fn simd_keccak_matches_scalar_keccak_for_every_length() {
        if lane_count() == 1 {
            println!("no AVX2 here: keccak in lanes is not used and not tested");
            return;
        }
        for len in 0..600 {
            let lens = [len, 599 - len, len / 2, 3 * len, len, 0, 599, len / 3];
            for count in [1, 3, 4, lane_count()] {
                assert_hashed(&vec![len; count]);
                assert_hashed(&lens[..count]);
            }
        }
    }

    #[test]
    fn single_message_keccak_is_correct_for_every_length() {
        let message: Vec<u8> = (0..600_usize).map(|i| (i * 31) as u8).collect();
        for len in 0..message.len() {
            assert_eq!(keccak256_single(&message[..len]), keccak256(&message[..len]), "{len}");
        }
    }

    #[test]
    fn avx2_and_avx512_permutations_agree() {
        if !std::arch::is_x86_feature_detected!("avx512vl") {
            println!("no AVX-512 here: there is one permutation, which the other tests test");
            return;
        }
        let numbers: [u64; 100] =
            std::array::from_fn(|n| (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let permuted = |permute: unsafe fn(&mut [__m256i; 25])| {
            // SAFETY: the processor has AVX-512VL and so AVX2, as just detected; registers and
            // numbers are plain bytes.
            unsafe {
                let mut state = transmute::<[u64; 100], [__m256i; 25]>(numbers);
                permute(&mut state);
                transmute::<[__m256i; 25], [u64; 100]>(state)
            }
        };
        assert_eq!(
            permuted(four_lanes::permute_with_avx2),
            permuted(four_lanes::permute_with_avx512)
        );
    }
}
