//! Scripted scenarios of a leader, and the encoding of peer messages and log entries.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod leader_scenarios;
mod wire;
