//! Synchronisation primitives for the workers. Unit tests replace the standard library's with
//! shuttle's, which explores seeded thread interleavings.

#[cfg(test)]
pub(super) use shuttle::sync::{Mutex, MutexGuard, atomic};
#[cfg(not(test))]
pub(super) use std::sync::{Mutex, MutexGuard, atomic};
