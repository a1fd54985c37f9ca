//! The fallback for processors without SIMD support.

use crate::{
    accumulator_start_point::AccumulatorStartPoint,
    simd_inputs_outputs::{KeyRecoveryOutcome, KeyRecoveryTask},
};

/// An uninhabited stand-in for the SIMD implementation of signature recovery, on platforms without
/// one.
#[derive(Debug)]
pub(crate) enum SimdKeyRecoverer {}

impl SimdKeyRecoverer {
    pub(crate) fn new(_start_point: AccumulatorStartPoint) -> Option<Self> {
        None
    }

    pub(crate) fn recover(&self, _tasks: &[KeyRecoveryTask]) -> Option<Vec<KeyRecoveryOutcome>> {
        match *self {}
    }
}
