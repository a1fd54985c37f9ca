//! Scripted scenarios, the bytes of messages, and the public suites.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod public;
mod scripts;
mod wire;
