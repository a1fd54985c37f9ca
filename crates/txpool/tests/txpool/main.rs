//! Runs Ethereum's public test suites for transactions.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod public;
