//! The RPC methods and the terminal output that only a development chain has: test methods such as
//! `evm_mine`, state dumps, the faucet, and a line for each transaction and block.
//!
//! **Public API**: [`TEST_METHODS`] goes into a server's configuration. [`print_block_activity`]
//! and [`StateDumpHandle`] work on a running server. [`declared_rpc_methods`] lists all methods,
//! built-in ones included, and [`classify_rpc_method`] returns the properties for a forwarder.
//!
//! **Invariants**: the `rpc` crate does not depend on this one. A test method changes the chain
//! through the Raft log, so every member applies the change. It declares the key that it requires,
//! and the server checks that key.

mod account_batches;
mod anvil_overrides;
mod chain_commands;
mod contract_names;
mod dev_console_log;
mod erc20_tokens;
mod faucet;
mod fork_reset;
mod load_pause;
mod method_table;
mod node_metadata;
mod preserved_records;
mod saved_block_loader;
mod state_dump;
mod state_dump_format;
mod state_dump_index;
mod state_dump_source;
mod state_files;
mod state_load;
mod tenderly;
mod test_methods;

pub use dev_console_log::print_block_activity;
pub use method_table::{TEST_METHODS, classify_rpc_method, declared_rpc_methods};
pub use preserved_records::PreservedRecords;
pub use saved_block_loader::StateLoadReport;
pub use state_dump_index::IndexedStateDump;
pub use state_files::StateDumpHandle;
