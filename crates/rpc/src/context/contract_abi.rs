//! Names of contracts, calls, events and errors, from the artifacts of a user's project.
//!
//! Names are hints: nothing here affects the chain. A [`ContractCatalog`] indexes artifacts, and
//! returns the [`ContractNames`] of some addresses and selectors. The terminal decodes with those,
//! and `blockraft tx` and the live page fetch them over RPC.

mod address_book;
mod artifact;
mod call_trace;
mod catalog;
mod code_fingerprint;
mod deployed_contract;
mod deployment_record;
mod entry;
mod identity;
mod library_abi;
mod names;
mod project_file;
#[cfg(test)]
mod tests;
mod upstream_creations;
mod value_format;
mod well_known;

pub use artifact::{ArtifactError, ContractArtifact};
pub use call_trace::CallTrace;
pub use catalog::{ContractArtifactStore, ContractCatalog};
pub use names::{ContractNameQuery, ContractNames};
pub use project_file::ContractProjectFile;
pub(crate) use value_format::{format_abi_value, sanitize_for_terminal};
pub(crate) use well_known::well_known_function_signature;
