//! Public keys and addresses from signatures over secp256k1, many at a time.
//!
//! **Public API**: [`SignatureRecoverer`] takes slices of [`SignedHash`] and returns their
//! [keys](SignatureRecoverer::recover_keys) or [addresses](SignatureRecoverer::recover_addresses).
//! [`SignedHash::recover_key`] recovers a single signature.
//!
//! Where the processor has AVX2, four signatures go through the same steps at once, one in each
//! 64-bit lane, and a batch shares its inversions. Very small batches, and all signatures on other
//! processors, use libsecp256k1.
//!
//! **Invariants**: every result equals libsecp256k1's, bit for bit, whatever the signature, the
//! processor and the seed. No number in the lanes overflows its word, however often a formula is
//! repeated (`lanes/overflow_proof.rs`). The only unsafe code is in `lanes.rs`.
//!
//! **Terms**: R is the point whose x coordinate a signature gives; its key is `u1 G + u2 R` with
//! `u1 = -hash / r` and `u2 = s / r`; an *exceptional* lane hit an addition that the formulas
//! cannot handle, and falls back to libsecp256k1.

mod accumulator_start_point;
#[cfg(all(target_arch = "x86_64", not(portable)))]
mod lanes;
#[cfg(not(all(target_arch = "x86_64", not(portable))))]
#[path = "portable.rs"]
mod lanes;
mod montgomery;
#[cfg(all(target_arch = "x86_64", not(portable)))]
mod prime_field;
mod recoverer;
mod scalar;
mod self_test;
mod signed_hash;
mod simd_inputs_outputs;

pub use recoverer::SignatureRecoverer;
pub use signed_hash::SignedHash;
