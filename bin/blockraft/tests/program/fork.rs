//! Forks of another chain, and replays of its blocks. The other chain is a development node behind
//! a proxy.
#![expect(clippy::disallowed_methods, reason = "the proxy has threads, and waiting has an end")]

mod admin;
mod chain;
mod cluster;
mod failures;
mod harness;
mod key;
mod next_fork;
pub(crate) mod providers;
mod replay;
mod requests;
