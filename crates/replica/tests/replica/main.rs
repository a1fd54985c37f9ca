//! Scripted scenarios of a leader.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod leader_scenarios;
