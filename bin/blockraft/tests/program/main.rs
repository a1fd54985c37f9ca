//! End-to-end tests of the `blockraft` binary, and checks of the repository's conventions.

#![allow(clippy::disallowed_methods, reason = "tests write their own files")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod clients;
mod cluster;
mod conformance;
mod db;
mod errors;
mod fork;
mod hardforks;
mod import;
mod methods;
mod operator;
mod probes;
mod replay;
mod signers;
mod tidy;
mod tracers;
mod tutorial;
