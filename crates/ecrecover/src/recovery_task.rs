//! Inputs and results of the SIMD recovery.

use crate::scalar::{SCALAR_DIGIT_COUNT, WINDOWS_PER_HALF};
use alloy_primitives::U256;

/// A request to compute the key `u1 G + u2 R`, where R is the point with coordinate `x`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyRecoveryTask {
    pub(crate) x: U256,
    /// Whether the y coordinate of the point R is odd.
    pub(crate) is_y_odd: bool,
    /// The signed windows of both halves of u1.
    pub(crate) windows: [[i16; WINDOWS_PER_HALF]; 2],
    /// The base-8 digits of the scalar u2.
    pub(crate) digits: [u8; SCALAR_DIGIT_COUNT],
}

/// The result of a [`KeyRecoveryTask`].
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
    /// An addition hit two points with the same x, so libsecp256k1 must recover this signature.
    ExceptionalAddition,
}
