//! Placeholder.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod accept;
pub mod apply;
mod blocking_task;
pub mod chain;
pub mod clock;
mod error;
pub mod execute;
pub mod modes;
pub mod observe;
pub mod peers;
pub mod pick;
pub mod prefetch;
pub mod propose;
pub mod replicate;
pub mod state_root;
mod threads;
mod wait;

pub use blocking_task::run_blocking_task;
pub use error::ChainError;
