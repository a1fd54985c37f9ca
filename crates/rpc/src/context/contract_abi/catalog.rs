//! The index of a node's artifacts, by code and by selector.

use super::{
    ContractArtifact, ContractNames,
    code_fingerprint::{metadata_hash, split_metadata},
    names::NamedAbiEntry,
};
use alloy_primitives::{Address, B256, Bytes, Selector};
use blockraft_api::RpcBackendError;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

/// The source of a node's artifacts, which the program implements with directories. Both methods
/// are blocking.
pub trait ContractArtifactStore: fmt::Debug + Send + Sync {
    /// Returns the index of the current artifacts.
    fn catalog(&self) -> Arc<ContractCatalog>;

    /// Stores uploaded artifacts durably, and returns the number of those that are new.
    fn save_upload(&self, artifacts: Vec<ContractArtifact>) -> Result<usize, RpcBackendError>;
}

/// An index of artifacts. Its maps hold positions in the list of artifacts.
#[derive(Debug, Default)]
pub struct ContractCatalog {
    artifacts: Vec<Arc<ContractArtifact>>,
    by_metadata_hash: BTreeMap<B256, Vec<usize>>,
    by_code_len: BTreeMap<usize, Vec<usize>>,
    /// The positions of an artifact and of an entry in its ABI. Topics count by their first bytes.
    by_selector: BTreeMap<Selector, Vec<(usize, usize)>>,
}

impl ContractCatalog {
    /// Indexes artifacts. Where they differ only in the names of parameters, the first one counts.
    pub fn new(artifacts: Vec<Arc<ContractArtifact>>) -> Self {
        let mut catalog = Self::default();
        for (position, artifact) in artifacts.iter().enumerate() {
            if let Some(code) = &artifact.code {
                catalog.by_code_len.entry(code.len).or_default().push(position);
                if let Some(hash) = code.metadata_hash {
                    catalog.by_metadata_hash.entry(hash).or_default().push(position);
                }
            }
            for (index, entry) in artifact.abi.iter().enumerate() {
                let selector = Selector::from_slice(&entry.selector()[..4]);
                catalog.by_selector.entry(selector).or_default().push((position, index));
            }
        }
        Self { artifacts, ..catalog }
    }

    /// Returns whether there are no artifacts.
    pub fn is_empty(&self) -> bool {
        self.artifacts.is_empty()
    }

    /// Returns the names of contracts, which are given with their code, and the ABI entries of
    /// selectors.
    pub fn names(
        &self,
        contracts: &[(Address, Bytes)],
        selectors: &BTreeSet<Selector>,
    ) -> ContractNames {
        let mut names = ContractNames::default();
        let mut deployments = BTreeMap::<usize, Vec<Address>>::new();
        for (address, code) in contracts {
            for position in self.recognize(code) {
                let name = &self.artifacts[position].name;
                names.contracts.entry(*address).or_insert_with(|| name.clone());
                deployments.entry(position).or_default().push(*address);
            }
        }

        for selector in selectors {
            names.entries.extend(self.entries_of(selector, &deployments));
        }
        names
    }

    /// Returns the artifacts of deployed code: those with its metadata hash, or else those with the
    /// same code if they agree on the name.
    fn recognize(&self, code: &[u8]) -> Vec<usize> {
        if let Some(positions) = metadata_hash(code).and_then(|it| self.by_metadata_hash.get(&it)) {
            return positions.clone();
        }

        let (body, _) = split_metadata(code);
        let mut positions = self.by_code_len.get(&body.len()).cloned().unwrap_or_default();
        positions.retain(|it| self.artifacts[*it].code.as_ref().is_some_and(|it| it.matches(body)));
        let names: BTreeSet<_> = positions.iter().map(|it| &self.artifacts[*it].name).collect();
        if names.len() == 1 { positions } else { Vec::new() }
    }

    /// Returns a selector's entries in the deployed artifacts, and one entry of each other layout.
    fn entries_of(
        &self,
        selector: &Selector,
        deployments: &BTreeMap<usize, Vec<Address>>,
    ) -> Vec<NamedAbiEntry> {
        let mut places = self.by_selector.get(selector).cloned().unwrap_or_default();
        places.sort_by_key(|(position, _)| !deployments.contains_key(position));

        let mut entries: Vec<NamedAbiEntry> = Vec::new();
        for (position, index) in places {
            let abi = &self.artifacts[position].abi[index];
            let declared_by = deployments.get(&position).cloned().unwrap_or_default();
            if let Some(equal) = entries.iter_mut().find(|known| known.abi == *abi) {
                equal.declared_by.extend(declared_by);
            } else if !declared_by.is_empty()
                || !entries.iter().any(|known| known.abi.has_same_layout(abi))
            {
                entries.push(NamedAbiEntry {
                    selector: abi.selector(),
                    declared_by,
                    abi: abi.clone(),
                });
            }
        }
        entries
    }
}
