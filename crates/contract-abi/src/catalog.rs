//! The index of a node's artifacts, by address, by code and by selector.

use super::{
    ContractArtifact, ContractNames,
    code_fingerprint::{metadata_hash, split_metadata},
    deployed_contract::DeployedContract,
    deployment_record::DeploymentRecord,
    identity::ContractIdentity,
    names::ProxyImplementation,
};
use crate::entry::NamedAbiEntry;
use alloy_primitives::{Address, B256, Selector};
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt,
    sync::Arc,
};

/// The source of a node's artifacts, which the program implements with directories. Both methods
/// are blocking.
pub trait ContractArtifactStore: fmt::Debug + Send + Sync {
    /// Returns the index of the current artifacts.
    fn catalog(&self) -> Arc<ContractCatalog>;

    /// Stores uploaded artifacts durably, and returns the number of those that are new.
    fn save_upload(
        &self,
        artifacts: Vec<ContractArtifact>,
    ) -> Result<usize, Box<dyn Error + Send + Sync>>;
}

/// An index of artifacts. Its maps hold positions in the list of artifacts.
#[derive(Debug, Default)]
pub struct ContractCatalog {
    artifacts: Vec<Arc<ContractArtifact>>,
    by_address: BTreeMap<Address, Vec<usize>>,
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
            if let Some(record) = &artifact.deployment {
                catalog.by_address.entry(record.address).or_default().push(position);
            } else if let Some(code) = &artifact.code {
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

    /// Returns the names of contracts, and the ABI entries of selectors.
    pub fn names(
        &self,
        contracts: &[DeployedContract],
        selectors: &BTreeSet<Selector>,
    ) -> ContractNames {
        let mut names = ContractNames::default();
        let mut deployments = BTreeMap::<usize, Vec<Address>>::new();
        for contract in contracts {
            let identity = self.identify(contract);
            names.contracts.extend(identity.name().map(|name| (contract.address, name)));
            let mut positions = identity.artifact_positions;
            if let Some(target) = identity.implementation {
                let named = ProxyImplementation { address: target.address, name: target.name() };
                names.implementations.insert(contract.address, named);
                positions.extend(target.artifact_positions);
            }
            for position in positions {
                deployments.entry(position).or_default().push(contract.address);
            }
        }

        for selector in selectors {
            names.entries.extend(self.entries_of(selector, &deployments));
        }
        names
    }

    /// Returns the records and the compiled artifacts that describe a contract.
    pub fn identify(&self, contract: &DeployedContract) -> ContractIdentity<'_> {
        let recorded: Vec<_> = self
            .records(contract.chain_id, contract.address)
            .filter(|(position, record)| record.describes(contract, &self.artifacts[*position].abi))
            .map(|(position, _)| position)
            .collect();
        let compiled = self.recognize(&contract.code);
        ContractIdentity {
            address: contract.address,
            recorded_names: ContractIdentity::without_aliases(&self.names_at(&recorded)),
            compiled_names: self.names_at(&compiled),
            artifact_positions: [recorded, compiled].concat(),
            implementation: contract.implementation.as_ref().map(|it| Box::new(self.identify(it))),
        }
    }

    /// Returns the distinct names and addresses of a chain's records, in alphabetical order.
    pub fn recorded_addresses(&self, chain_id: u64) -> Vec<(&str, Address)> {
        let records = self.by_address.keys().flat_map(|address| self.records(chain_id, *address));
        let mut named: Vec<_> = records
            .map(|(position, record)| (self.artifacts[position].name.as_str(), record.address))
            .collect();
        named.sort_by_cached_key(|it| (it.0.is_empty(), it.0.to_ascii_lowercase(), *it));
        named.dedup();
        named
    }

    /// Returns the creating transactions that the records of an address name.
    pub fn recorded_transactions(&self, chain_id: u64, address: Address) -> BTreeSet<B256> {
        self.records(chain_id, address).filter_map(|(_, record)| record.transaction_hash).collect()
    }

    /// Returns the records of an address that may apply to a chain, with their positions. A fork or
    /// a loaded chain has transactions of another chain id, so the id decides only without one.
    fn records(
        &self,
        chain_id: u64,
        address: Address,
    ) -> impl Iterator<Item = (usize, &DeploymentRecord)> {
        let positions = self.by_address.get(&address).into_iter().flatten().copied();
        positions
            .filter_map(|position| Some((position, self.artifacts[position].deployment.as_ref()?)))
            .filter(move |(position, record)| {
                record.transaction_hash.is_some()
                    || !self.artifacts[*position].is_of_another_chain(chain_id)
            })
    }

    fn names_at(&self, positions: &[usize]) -> BTreeSet<&str> {
        positions.iter().map(|position| self.artifacts[*position].name.as_str()).collect()
    }

    /// Returns the artifacts of deployed code: those with its metadata hash, or else those with the
    /// same code if they agree on the name.
    fn recognize(&self, code: &[u8]) -> Vec<usize> {
        let source_hash = metadata_hash(code);
        if let Some(positions) = source_hash.and_then(|it| self.by_metadata_hash.get(&it)) {
            return positions.clone();
        }

        let (body, _) = split_metadata(code);
        let fingerprint = |position: &usize| self.artifacts[*position].code.as_ref();
        let mut positions = self.by_code_len.get(&body.len()).cloned().unwrap_or_default();
        positions.retain(|it| fingerprint(it).is_some_and(|it| it.matches(body)));
        if positions.is_empty() && source_hash.is_none() {
            let shorter = self.by_code_len.range(..code.len()).flat_map(|(_, list)| list);
            positions.extend(shorter.filter(|it| {
                fingerprint(it).is_some_and(|it| it.matches_with_appended_immutables(code))
            }));
        }
        if self.names_at(&positions).len() == 1 { positions } else { Vec::new() }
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
