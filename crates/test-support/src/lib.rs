//! Shared code of the workspace's tests. `tests/support.py` is its counterpart for Python scripts.
//!
//! **Public API:** [`packs`] reads the public suites, [`skip()`] reports a skipped test,
//! [`free_ports`] reserves ports, [`Process`] guards a child process, [`NodeProcess`] starts a node
//! and waits for it, [`RpcClient`] and [`http_get`] send requests, [`until`] and [`eventually`]
//! poll, and [`ForeignFiles`] detects deleted files. [`shell_lines`] and [`run_script`] run the
//! shell blocks of a page, and [`PowerDisk`] drops unflushed writes.
//!
//! **Invariants:** this crate is only a development dependency. It depends on no other crate of the
//! workspace, so the tests of a low crate never wait for a higher one to compile. Functions fail
//! the calling test by panicking.

#![expect(clippy::disallowed_methods, reason = "tests read clocks and spawn threads")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod client;
mod foreign_files;
mod node;
pub mod packs;
mod pages;
mod poll;
mod ports;
mod power;
mod process;
mod skip;
mod transactions;

pub use client::{RpcClient, http_get};
pub use foreign_files::ForeignFiles;
pub use node::NodeProcess;
pub use pages::{run_script, shell_lines};
pub use poll::{TIMEOUT, eventually, until};
pub use ports::{free_ports, has_loopback_aliases};
pub use power::PowerDisk;
pub use process::{Process, signal, wait_for_pid};
pub use skip::skip;
pub use transactions::{CHAIN_ID, sender, transfer, unsigned_transaction};
