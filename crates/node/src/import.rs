//! Imports external blocks, from exported chain files and from the public test suites.
//!
//! A block is accepted only after it has been validated against every rule of its hardfork,
//! executed, and its state root verified. [`import_chain`] imports a chain file into a data
//! directory, through a [`DataDirChainImporter`], and [`export_chain`] writes one;
//! [`InMemoryChainImporter`] keeps a tree of blocks in memory and follows the best branch;
//! [`execute_single_transaction`] runs single transactions.

mod chain_file;
mod chain_rules;
mod era1;
mod error;
mod export;
mod memory_chain;
mod multi_executor;
mod pipeline;
mod prepared_block;
mod record_reader;
mod settings_record;
mod side_branches;
mod single_transaction;
mod stage_times;
mod stored_chain;
mod verify;
mod write_behind;

pub use chain_file::{ChainFileReader, count_chain_file_blocks};
pub use error::{BlockImportError, ChainImportFailure, ImportFailureLocation};
pub use export::{ChainExportError, ChainExportSummary, export_chain, resolve_export_range};
pub use memory_chain::InMemoryChainImporter;
pub use multi_executor::ImportParallelism;
pub use pipeline::{ChainImportProgress, ChainImportSummary, import_chain};
pub use record_reader::{ChainFileBlock, ChainFileError};
pub use single_transaction::execute_single_transaction;
pub use stage_times::ImportStageTimes;
pub use stored_chain::DataDirChainImporter;
