//! Tests of the encoding of peer messages and log entries.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod wire;
