//! Imports external blocks, from exported chain files and from the public test suites.
//!
//! A block is accepted only after it has been validated against every rule of its hardfork,
//! executed, and its state root verified. [`import_chain`] imports a chain file into a data
//! directory, through a [`DataDirChainImporter`], and [`export_chain`] writes one;
//! [`InMemoryChainImporter`] keeps a tree of blocks in memory and follows the best branch;
//! [`execute_single_transaction`] runs single transactions.

pub(crate) mod block_checks;
mod block_preprocessing;
mod chain_file;
mod chain_file_records;
mod chain_file_settings;
mod chain_rules;
mod datadir_import;
mod era1;
mod error;
mod export;
mod in_memory_chain;
mod in_process_cluster;
mod pipeline;
mod side_branches;
mod stage_times;
mod state_test_transaction;
mod verify;
mod write_behind;

pub use chain_file::{ChainFileReader, count_chain_file_blocks};
pub use chain_file_records::{ChainFileBlock, ChainFileError};
pub use datadir_import::DataDirChainImporter;
pub use error::{BlockImportError, ChainImportFailure, ImportFailureLocation};
pub use export::{ChainExportError, ChainExportSummary, export_chain, resolve_export_range};
pub use in_memory_chain::InMemoryChainImporter;
pub use in_process_cluster::ImportParallelism;
pub use pipeline::{ChainImportProgress, ChainImportSummary, import_chain};
pub use stage_times::ImportStageTimes;
pub use state_test_transaction::execute_single_transaction;
