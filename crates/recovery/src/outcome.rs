//! What goes into the lanes, and what comes out.

use crate::scalar::{DIGITS, WINDOWS};
use alloy_primitives::U256;

/// The key `u1 G + u2 R`, where R is the point with this x.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Task {
    pub(crate) x: U256,
    /// Whether the y of R is odd.
    pub(crate) is_odd: bool,
    /// Of u1.
    pub(crate) windows: [[i16; WINDOWS]; 2],
    /// Of u2.
    pub(crate) digits: [u8; DIGITS],
}

/// The result of a [`Task`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(all(target_arch = "x86_64", not(portable))),
    expect(dead_code, reason = "only the lanes find keys")
)]
pub(crate) enum Outcome {
    /// x and y of the key.
    Key(U256, U256),
    /// No point has the x.
    NoKey,
    /// An addition met two points with the same x: libsecp256k1 has to say.
    Exceptional,
}
