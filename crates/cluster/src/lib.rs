//! Placeholder.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod compat;
pub mod health;
pub mod maintenance;
pub mod membership;
pub mod settings;
pub mod state_sync;
