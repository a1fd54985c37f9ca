//! Runs development chains: one node, anvil's dialect, or a cluster on this machine.
//!
//! **Public API:** the commands [`single_node`], [`anvil`], [`devnet`] and [`artifact_upload`], and
//! what other commands need to know of a [`fork`] or a devnet.
//!
//! **Invariants:** a running chain prints banners and no results, so output that cannot be written
//! never ends it.
//!
//! **Terms:** a devnet's *supervisor* starts one process for each member, and serves the cluster
//! address.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod anvil;
pub mod artifact_upload;
mod datadir;
pub mod devnet;
pub mod devnet_backup;
pub mod devnet_rpc_fallback;
pub mod fork;
mod hardforks;
mod open_chain;
mod seeding;
pub mod single_node;
mod standalone_node;
mod startup_banner;
mod state_file;
mod team_key;
mod tx_block_printer;
