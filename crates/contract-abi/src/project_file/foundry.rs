//! Foundry's `broadcast/SCRIPT/CHAIN/run-*.json`: the transactions that `forge script` has sent.

use super::{
    ArtifactError, ContractProjectFile, DeploymentRecord, ParsedContracts, deployment_artifact,
};
use crate::artifact::parse_project_json;
use alloy_primitives::{Address, B256, U64};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Default, Deserialize)]
#[serde(default)]
struct BroadcastJson {
    chain: Option<u64>,
    transactions: Vec<BroadcastTransaction>,
    receipts: Vec<BroadcastReceipt>,
    /// The broadcasts of a script that deploys to several chains.
    deployments: Vec<Self>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BroadcastTransaction {
    /// `None` in a dry run, and until the transaction is sent.
    hash: Option<B256>,
    transaction_type: String,
    contract_name: Option<String>,
    contract_address: Option<Address>,
    transaction: BroadcastRequest,
    /// The contracts that the transaction's code has created.
    additional_contracts: Vec<AdditionalContract>,
}

#[derive(Default, Deserialize)]
struct BroadcastRequest {
    from: Option<Address>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdditionalContract {
    contract_name: Option<String>,
    address: Address,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BroadcastReceipt {
    transaction_hash: B256,
    from: Option<Address>,
    block_number: Option<U64>,
    transaction_index: Option<U64>,
}

/// Returns the contracts that a broadcast has created; none if the file is no broadcast.
pub(super) fn read_broadcast(
    file: &ContractProjectFile<'_>,
) -> Result<ParsedContracts, ArtifactError> {
    if !file.text.contains(r#""transactionType""#) {
        return Ok(Vec::new());
    }
    let mut json: BroadcastJson = parse_project_json(file.text)?;
    let mut broadcasts = std::mem::take(&mut json.deployments);
    broadcasts.push(json);

    let mut contracts = Vec::new();
    for mut broadcast in broadcasts {
        broadcast.take_hashes_from_receipts();
        let chain_id = broadcast.chain.or_else(|| file.dir_name.parse().ok());
        for tx in broadcast.transactions.iter().filter(|tx| tx.hash.is_some()) {
            for (name, address) in tx.created_contracts() {
                let record =
                    DeploymentRecord { address, chain_id, transaction_hash: tx.hash, code: None };
                contracts.push(deployment_artifact(name, record, None));
            }
        }
    }
    Ok(contracts)
}

impl BroadcastJson {
    /// Corrects the hashes of each sender that has all its receipts. forge sends concurrently, and
    /// assigns the hashes in the order of the responses. The chain has the order of the script.
    fn take_hashes_from_receipts(&mut self) {
        self.receipts.sort_by_key(|receipt| (receipt.block_number, receipt.transaction_index));
        let mut senders = BTreeMap::<Address, (Vec<&mut BroadcastTransaction>, Vec<B256>)>::new();
        for tx in self.transactions.iter_mut().filter(|tx| tx.hash.is_some()) {
            if let Some(sender) = tx.transaction.from {
                senders.entry(sender).or_default().0.push(tx);
            }
        }
        for receipt in &self.receipts {
            if let Some(sender) = receipt.from {
                senders.entry(sender).or_default().1.push(receipt.transaction_hash);
            }
        }

        for (transactions, hashes) in senders.into_values() {
            if transactions.len() == hashes.len() {
                transactions.into_iter().zip(hashes).for_each(|(tx, hash)| tx.hash = Some(hash));
            }
        }
    }
}

impl BroadcastTransaction {
    /// Returns the name and the address of each created contract. An unknown name is empty.
    fn created_contracts(&self) -> impl Iterator<Item = (&str, Address)> {
        let own = self.contract_address.filter(|_| self.transaction_type.starts_with("CREATE"));
        let own = own.map(|address| (&self.contract_name, address));
        let additional = self.additional_contracts.iter().map(|it| (&it.contract_name, it.address));
        own.into_iter().chain(additional).map(|(name, address)| {
            // A contract that is built with several compilers is `Name.0.8.30`.
            let name = name.as_deref().and_then(|name| name.split('.').next());
            (name.unwrap_or_default(), address)
        })
    }
}
