//! The commands that run the public test suites.

pub(crate) mod blocktest;
pub(crate) mod fixtures;
pub(crate) mod statetest;
