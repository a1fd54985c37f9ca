//! Compatibility with the members of earlier releases.
//!
//! Members of release 0.2.0 (aead74f) can share a cluster with this one, and [`previous_release`]
//! has everything that only they need. Older members are refused: [`unsupported_release`]
//! recognises them. `blockraft_storage` migrates the stored data of every release.

pub(crate) mod legacy_head_check;
pub(crate) mod previous_release;
pub(crate) mod unsupported_release;
