//! Runs Ethereum's public test suites for transactions, and compares intrinsic gas with revm's.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod intrinsic_gas;
mod public;
