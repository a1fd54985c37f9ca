//! Placeholder.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod engine;
pub mod follow;
pub mod import;
pub mod replay;
mod work_units;

pub use work_units::ExternalBlockWorker;
