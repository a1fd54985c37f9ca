//! End-to-end tests of the `blockraft` binary, and checks of the repository's conventions.

#![allow(clippy::disallowed_methods, reason = "tests write their own files")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod clients;
mod cluster;
mod cluster_folder;
mod conformance;
mod db_commands;
mod dropped_addresses;
mod fork;
mod hardforks;
mod import;
mod input_files;
mod keys;
mod methods;
mod operator_commands;
mod readiness_probes;
mod replay;
mod rpc_errors;
mod secrets;
mod signers;
mod test_node;
mod tidy;
mod tracers;
mod tutorial;

use std::{env, sync::LazyLock};

/// Returns the path of the program under test: `BLOCKRAFT_TESTED_PROGRAM`, or the one that cargo
/// has built.
fn binary_path() -> &'static str {
    static OVERRIDE: LazyLock<Option<String>> =
        LazyLock::new(|| env::var("BLOCKRAFT_TESTED_PROGRAM").ok());
    OVERRIDE.as_deref().unwrap_or(env!("CARGO_BIN_EXE_blockraft"))
}
