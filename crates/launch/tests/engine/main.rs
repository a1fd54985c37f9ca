//! Tests the Engine API on real nodes: the responses to a consensus client, and the resulting
//! chain.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]
#![expect(clippy::disallowed_methods, reason = "tokens have an age, and waiting has an end")]

mod amsterdam;
mod client;
mod cluster;
mod harness;
mod invalid_payloads;
mod merge;
mod public_suites;
mod reorg;
mod single_node;
