//! The fallback for processors without SIMD support.

use crate::{
    anchor::Anchor,
    outcome::{Outcome, Task},
};

/// An uninhabited stand-in for the SIMD implementation.
#[derive(Debug)]
pub(crate) enum Lanes {}

impl Lanes {
    pub(crate) fn new(_anchor: Anchor) -> Option<Self> {
        None
    }

    pub(crate) fn recover(&self, _tasks: &[Task]) -> Option<Vec<Outcome>> {
        match *self {}
    }
}
