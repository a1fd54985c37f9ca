//! Integration tests of the crate's public API.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "all of this is tests, helpers included; clippy sees that only of functions marked so"
)]

mod amsterdam_tests;
mod block_generator;
mod blockchain_tests;
mod build_tests;
mod chain;
mod commit_tests;
mod contracts;
mod crypto_tests;
mod difficulty_tests;
mod extreme_value_tests;
mod fixtures;
mod mainnet_tests;
mod options_tests;
mod oversized_fee_tests;
mod parallel_tests;
mod retry_tests;
mod second_round_tests;
mod sender_tests;
mod settings_tests;
