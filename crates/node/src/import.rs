//! Imports external blocks, from exported chain files and from the public test suites.
//!
//! A block is accepted only after it has been validated against every rule of its hardfork,
//! executed, and its state root verified. [`import_chain`] imports a chain file into a data
//! directory, through a [`StoredChain`], and [`export_chain`] writes one; [`MemoryChain`] keeps a
//! tree of blocks in memory and follows the best branch; [`execute_alone`] runs single
//! transactions.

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

pub use alone::execute_alone;
pub use durable::StoredChain;
pub use error::{FailedBlock, ImportError, ImportFailure};
pub use export::{ExportError, ExportSummary, export_chain, export_range};
pub use memory::MemoryChain;
pub use record_reader::{RawBlock, SourceError};
pub use run::{ImportProgress, ImportSummary, import_chain};
pub use shares::Workers;
pub use source::{ChainSource, count_blocks};
pub use stage_times::ImportStages;
