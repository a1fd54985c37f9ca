//! Compatibility with the members of earlier releases.
//!
//! Members that support cluster version 7 (release 0.6.0 and later) can share a cluster with this
//! one. Older members are refused: [`unsupported_release`] recognises them. `blockraft_storage`
//! migrates the stored data of every release.

pub mod unsupported_release;
