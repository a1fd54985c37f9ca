//! keccak256 of many messages at once, using SIMD lanes.
//!
//! **Public API**: [`keccak256_batch`] hashes items of any length, [`keccak256_short_batch`] hashes
//! short ones without allocating, and [`keccak256_single`] hashes a single message.
//! [`KeccakBatcher`] batches messages that arrive one at a time.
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

pub use batch::{KeccakBatcher, keccak256_batch, keccak256_short_batch};
pub use lanes::keccak256_single;
