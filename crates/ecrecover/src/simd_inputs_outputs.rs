//! Inputs and results of the SIMD recovery.

use crate::scalar::{SCALAR_DIGIT_COUNT, WINDOWS_PER_HALF};
use alloy_primitives::U256;

/// A request to compute a signature's public key `u1 G + u2 R`, where R is the curve point with
/// coordinate `x`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyRecoveryTask {
    pub(crate) x: U256,
    /// Whether the y coordinate of the signature's curve point R is odd.
    pub(crate) is_y_odd: bool,
    /// The signed-window digits of both GLV halves of u1, the scalar that multiplies the generator.
    pub(crate) windows: [[i16; WINDOWS_PER_HALF]; 2],
    /// The base-8 digits of u2, the scalar that multiplies the signature's curve point.
    pub(crate) digits: [u8; SCALAR_DIGIT_COUNT],
}

/// The result of recovering one public key with SIMD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(all(target_arch = "x86_64", not(portable))),
    expect(dead_code, reason = "only the lanes find keys")
)]
pub(crate) enum KeyRecoveryOutcome {
    /// The recovered public key's x and y coordinates.
    Key(U256, U256),
    /// No point on the curve has this x coordinate.
    NoKey,
    /// An addition hit two curve points with the same x, so libsecp256k1 must recover this
    /// signature.
    ExceptionalAddition,
}
