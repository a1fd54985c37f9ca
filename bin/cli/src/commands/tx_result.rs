//! The result and the calls of a transaction, as `blockraft tx` shows them.

use alloy_primitives::{B256, U64};
use blockraft_contract_abi::{CallTrace, ContractNames};
use jsonrpsee::{core::client::ClientT, http_client::HttpClient};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The result of an included transaction. Its texts are escaped for a terminal.
#[derive(Debug, Default, Serialize)]
pub(super) struct TxResultReport {
    /// `None` if the node has no receipt with a status.
    pub(super) succeeded: Option<bool>,
    /// The reason of a failure, if the node can trace the transaction.
    pub(super) failure: Option<String>,
    /// The lines of the call tree.
    pub(super) calls: Vec<String>,
}

#[derive(Deserialize)]
struct ReceiptStatus {
    status: Option<U64>,
}

impl TxResultReport {
    /// Fetches as much as the node serves. It may lack the receipt, the state for a trace, or
    /// names, none of which the transaction's path needs.
    pub(super) async fn fetch(client: &HttpClient, hash: B256) -> Self {
        let receipt = client.request("eth_getTransactionReceipt", (hash,)).await;
        let Ok(Some(ReceiptStatus { status })) = receipt else { return Self::default() };
        let succeeded = status.map(|status| !status.is_zero());

        let options = json!({ "tracer": "callTracer", "tracerConfig": { "withLog": true } });
        let trace = client.request::<CallTrace, _>("debug_traceTransaction", (hash, options)).await;
        let Ok(trace) = trace else { return Self { succeeded, ..Self::default() } };

        let query = trace.name_query();
        let names = client.request("blockraft_contractNames", (query.addresses, query.selectors));
        let names: ContractNames = names.await.unwrap_or_default();
        Self { succeeded, failure: trace.format_failure(&names), calls: trace.format_tree(&names) }
    }

    /// Returns the lines that precede the transaction's path.
    pub(super) fn lines(&self) -> Vec<String> {
        let failure = match &self.failure {
            Some(reason) => Some(format!("It failed: {reason}")),
            None if self.succeeded == Some(false) => Some("It failed.".to_owned()),
            None => None,
        };
        failure.into_iter().chain(self.calls.iter().cloned()).collect()
    }
}
