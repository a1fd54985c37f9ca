//! Simulated clusters: seeds that must pass, and planted bugs that must be found.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod follow;
mod mutants;
mod recovery;
mod seeds;
