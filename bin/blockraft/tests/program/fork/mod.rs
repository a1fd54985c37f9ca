//! Forks of another chain, and replays of its blocks. The other chain is a development node behind a proxy.
#![expect(clippy::disallowed_methods, reason = "the proxy has threads, and waiting has an end")]

mod chain;
mod failures;
mod harness;
mod replay;
mod requests;
