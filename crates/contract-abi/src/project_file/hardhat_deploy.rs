//! hardhat-deploy's `deployments/NETWORK/NAME.json`: an artifact with an address.

use super::{
    ArtifactError, ContractArtifact, ContractProjectFile, DeploymentRecord, deployment_artifact,
};
use crate::artifact::parse_project_json;
use alloy_primitives::{Address, B256, U64};
use serde::Deserialize;
use std::io;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeploymentJson {
    address: Option<Address>,
    transaction_hash: Option<B256>,
    receipt: Option<ReceiptJson>,
    /// The creating transaction as version 2 records it.
    transaction: Option<TransactionJson>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReceiptJson {
    transaction_hash: Option<B256>,
}

#[derive(Deserialize)]
struct TransactionJson {
    hash: Option<B256>,
}

/// The file `.chain` of version 2.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ChainJson {
    chain_id: U64,
}

/// Converts the artifact of a file to the record of a deployment, if the file has an address.
pub(super) fn bind_to_address(
    file: &ContractProjectFile<'_>,
    artifact: ContractArtifact,
) -> Result<ContractArtifact, ArtifactError> {
    if file.text.trim_start().starts_with('[') {
        return Ok(artifact);
    }
    let json: DeploymentJson = parse_project_json(file.text)?;
    let Some(address) = json.address else { return Ok(artifact) };

    let transaction_hash = json
        .transaction_hash
        .or_else(|| json.receipt?.transaction_hash)
        .or_else(|| json.transaction?.hash);
    let chain_id = read_chain_id(file)?;
    let name = file.name.rsplit_once('.').map_or(file.name, |(stem, _)| stem);
    let record = DeploymentRecord { address, chain_id, transaction_hash, code: None };
    deployment_artifact(name, record, Some(artifact))
}

fn read_chain_id(file: &ContractProjectFile<'_>) -> Result<Option<u64>, ArtifactError> {
    let parse_number = |text: &str| text.trim().parse::<u64>().map_err(io::Error::other);
    if let Some(chain_id) = file.parse_sibling(".chainId", parse_number)? {
        return Ok(Some(chain_id));
    }
    file.parse_sibling(".chain", |text| Ok(parse_project_json::<ChainJson>(text)?.chain_id.to()))
}
