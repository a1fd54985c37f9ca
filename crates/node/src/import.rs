//! Imports external blocks, from exported chain files and from the public test suites.
//!
//! A block is accepted only after it has been validated against every rule of its hardfork,
//! executed, and its state root verified. [`import_chain`] imports a chain file into a data
//! directory, through a [`DataDirChainImporter`], and [`export_chain`] writes one;
//! [`InMemoryChainImporter`] keeps a tree of blocks in memory and follows the best branch;
//! [`execute_single_transaction`] runs single transactions.

mod alone;
mod branches;
mod durable;
mod era;
mod error;
mod export;
mod memory;
mod prepare;
mod record_reader;
mod rules;
mod run;
mod settings;
mod shares;
mod source;
mod stage_times;
mod verify;
mod write_behind;

pub use alone::execute_single_transaction;
pub use durable::DataDirChainImporter;
pub use error::{BlockImportError, ChainImportFailure, ImportFailureLocation};
pub use export::{ChainExportError, ChainExportSummary, export_chain, resolve_export_range};
pub use memory::InMemoryChainImporter;
pub use record_reader::{ChainFileBlock, ChainFileError};
pub use run::{ChainImportProgress, ChainImportSummary, import_chain};
pub use shares::ImportParallelism;
pub use source::{ChainFileReader, count_chain_file_blocks};
pub use stage_times::ImportStageTimes;
