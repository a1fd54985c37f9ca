//! The bytes of messages and log entries.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod wire;
