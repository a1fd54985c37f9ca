//! Forks of another chain, and replays of its blocks. The other chain is a development node behind
//! a proxy.
#![expect(clippy::disallowed_methods, reason = "the proxy has threads, and waiting has an end")]

mod chain;
mod cluster;
mod contract_names;
mod harness;
pub(crate) mod providers;
mod replay;
mod request_counts;
mod shared_testnet;
mod test_key;
mod unknown_hardfork;
mod upstream_failures;
