//! Names of contracts, calls, events and errors, from the artifacts of a user's project.
//!
//! **Public API**: [`ContractProjectFile`] reads a project's files into [`ContractArtifact`]s. A
//! [`ContractCatalog`] indexes them, and returns the [`ContractNames`] of some addresses and
//! selectors. The terminal decodes with those, and `blockraft tx` and the live page fetch them over
//! RPC. [`CallTrace`] shows a transaction's calls by name.
//!
//! **Invariants**: names are hints, so nothing here affects the chain. This crate reads neither a
//! file nor a chain: its caller supplies the texts and each [`DeployedContract`].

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
mod revert_data;
#[cfg(test)]
mod tests;
mod well_known;

pub use artifact::{ArtifactError, ContractArtifact};
pub use call_trace::CallTrace;
pub use catalog::{ContractArtifactStore, ContractCatalog};
pub use deployed_contract::DeployedContract;
pub use entry::value_format::{format_abi_value, sanitize_for_terminal};
pub use identity::ContractIdentity;
pub use names::{ContractNameQuery, ContractNames};
pub use project_file::ContractProjectFile;
pub use revert_data::{revert_message, revert_reason};
pub use well_known::well_known_function_signature;
