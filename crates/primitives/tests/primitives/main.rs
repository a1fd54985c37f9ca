//! Tests of genesis files, settings and the encoding of log entries.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod allowlists;
mod genesis;
mod genesis_files;
mod hardforks;
mod log_entry_encoding;
mod poa_genesis;
mod sender_recovery;
mod settings;
