//! SIMD key recovery: four signatures at once, one in each 64-bit lane of the AVX2 registers.

#![expect(
    unsafe_code,
    reason = "calls of functions compiled for AVX2, behind a run-time check, and loads and stores of whole registers"
)]

mod batch_recovery;
#[cfg(test)]
mod extreme_limb_tests;
mod field_arithmetic;
mod generator_table;
mod jacobian_points;
#[cfg(test)]
mod overflow_proof;
mod point_table;

use crate::{
    accumulator_start_point::AccumulatorStartPoint,
    simd_inputs_outputs::{KeyRecoveryOutcome, KeyRecoveryTask},
};
use std::arch::x86_64::{__m256i, _mm256_loadu_si256, _mm256_storeu_si256};

/// The AVX2 implementation of ECDSA public key recovery, with its precomputed tables. A value
/// exists only if the processor has AVX2.
#[derive(Debug)]
pub(crate) struct SimdKeyRecoverer(batch_recovery::PrecomputedCurvePoints);

impl SimdKeyRecoverer {
    /// Builds the tables of precomputed curve points. Returns `None` on a processor without AVX2.
    pub(crate) fn new(anchor: AccumulatorStartPoint) -> Option<Self> {
        let has_avx2 = std::arch::is_x86_feature_detected!("avx2");
        has_avx2.then(|| {
            Self(batch_recovery::PrecomputedCurvePoints {
                generator_multiples: generator_table::generator_multiples(),
                anchor,
            })
        })
    }

    /// Returns the result of each public key recovery, or `None` if an inverse does not exist,
    /// which provably cannot happen.
    pub(crate) fn recover(&self, tasks: &[KeyRecoveryTask]) -> Option<Vec<KeyRecoveryOutcome>> {
        // SAFETY: `Self` is constructed only if the processor has AVX2, which is the function's
        // only requirement.
        unsafe { batch_recovery::recover_batch(&self.0, tasks) }
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn load_register(words: &[i32; 8]) -> __m256i {
    // SAFETY: the reference points to 32 readable bytes, and the load needs no alignment.
    unsafe { _mm256_loadu_si256(words.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn store_register(words: &mut [i32; 8], register: __m256i) {
    // SAFETY: the exclusive reference points to 32 writable bytes, and the store needs no
    // alignment.
    unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), register) };
}

#[cfg(test)]
mod tests {
    use super::extreme_limb_tests;

    #[test]
    fn curve_formulas_are_correct_for_extreme_limb_values() {
        if !std::arch::is_x86_feature_detected!("avx2") {
            println!("no AVX2 here: lanes are not used and not tested");
            return;
        }
        // SAFETY: the processor has AVX2, as just detected, which is the functions' only
        // requirement.
        unsafe {
            extreme_limb_tests::check_products();
            extreme_limb_tests::check_roots_and_inverses();
        }
    }
}
