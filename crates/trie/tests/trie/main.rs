//! Tests the trie against roots that are computed from scratch, and against the public suite.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod common;
mod memory_limit;
mod proofs;
mod random_states;
mod raw_tries;
mod reference_trie;
mod subtries;
mod trie_tests;
