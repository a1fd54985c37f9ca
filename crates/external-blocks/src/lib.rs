//! Blocks that this cluster has not built from its pool.
//!
//! **Public API**: these folders, each of which imports only those before it, and
//! [`ExternalBlockWorker`], which executes other members' shares of such blocks.
//!
//! - [`import`] reads and writes chain files, and runs the public suites.
//! - [`engine`] is the task behind the Engine API: it validates payloads and moves the head.
//! - [`follow`] takes blocks from another chain, forwards transactions to it, and takes it over.
//! - [`replay`] executes one block of another chain on the members, without changing this chain.
//!
//! **Invariants**: a block joins the chain only after it has been executed and its state root has
//! been verified. A running cluster changes its head only through the log.
//!
//! **Terms**: a *payload* is a block of a consensus client; the *upstream* is the followed chain.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod engine;
pub mod follow;
pub mod import;
pub mod replay;
mod work_units;

pub use work_units::ExternalBlockWorker;
