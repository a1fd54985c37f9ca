//! keccak256 of many messages at once, using SIMD lanes.
//!
//! **Public API**: [`hash_all`] hashes items of any length, [`hash_short`] hashes short ones
//! without allocating, and [`hash_one`] hashes a single message. [`HashBatch`] batches messages
//! that arrive one at a time.
//!
//! **Invariants**: every hash equals alloy's keccak256, on any processor. The only unsafe code is
//! the calls in `lanes.rs`.

mod batch;
#[cfg(all(target_arch = "x86_64", not(portable)))]
mod lanes;
#[cfg(not(all(target_arch = "x86_64", not(portable))))]
#[path = "portable.rs"]
mod lanes;
mod padding;

pub use batch::{HashBatch, hash_all, hash_short};
pub use lanes::hash_one;
