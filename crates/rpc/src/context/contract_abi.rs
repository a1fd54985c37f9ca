//! Names of contracts, calls, events and errors, from the artifacts of a user's project.
//!
//! Names are hints: nothing here affects the chain. A [`ContractCatalog`] indexes artifacts, and
//! returns the [`ContractNames`] of some addresses and selectors. The terminal decodes with those,
//! and `blockraft tx` and the live page fetch them over RPC.

mod artifact;
mod call_trace;
mod catalog;
mod code_fingerprint;
mod entry;
mod names;
#[cfg(test)]
mod tests;
mod value_format;
mod well_known;

pub use artifact::{ArtifactError, ContractArtifact};
pub use call_trace::CallTrace;
pub use catalog::{ContractArtifactStore, ContractCatalog};
pub use names::{ContractNameQuery, ContractNames};
pub(crate) use value_format::{format_abi_value, sanitize_for_terminal};
pub(crate) use well_known::well_known_function_signature;

use super::shared_state::RpcApi;
use crate::error::RpcResult;
use alloy_eips::BlockId;
use blockraft_primitives::StateReader;

impl RpcApi {
    /// Returns the names that this node's artifacts have for a query. Contracts are recognised by
    /// their latest code. Blocking.
    pub(crate) fn contract_names(&self, query: &ContractNameQuery) -> RpcResult<ContractNames> {
        let catalog = self.dev_chain.artifacts.as_ref().map(|store| store.catalog());
        let Some(catalog) = catalog.filter(|catalog| !catalog.is_empty()) else {
            return Ok(ContractNames::default());
        };

        let view = self.state_at(BlockId::latest())?.view;
        let mut contracts = Vec::new();
        for address in &query.addresses {
            if let Some(account) = view.account(*address)?.filter(|account| account.has_code()) {
                contracts.push((*address, view.code(account.code_hash)?));
            }
        }
        Ok(catalog.names(&contracts, &query.selectors))
    }
}
