//! What a command reaches outside its process: files, data directories, ports, signals, threads and
//! running nodes.
//!
//! **Public API:** one module for each of these, and the program's [`version`].
//!
//! **Invariants:** nothing here knows a command or its options. An output file gets its name only
//! when it is complete.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod datadir;
pub mod datadir_owner;
pub mod genesis_reader;
pub mod host_address;
pub mod network_names;
pub mod output_file;
pub mod ports;
pub mod restore_report;
pub mod rpc_client;
pub mod running_program;
pub mod runtimes;
pub mod signal_cleanup;
pub mod signals;
pub mod text_file;
pub mod thread_count;
pub mod version;
