//! A sender's transactions in the pool, and the nonce for which they wait.

use alloy_primitives::{Address, B256, U64};
use blockraft_host::rpc_client::is_refused_method;
use jsonrpsee::{core::client::ClientT, http_client::HttpClient};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of transactions that the text names. The JSON has all of them.
const LISTED_COUNT: usize = 10;

/// The transactions of one sender that are in the pool.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WaitingTransactions {
    sender: Address,
    /// The lowest unused nonce, if a transaction waits behind it and the client may read nonces.
    missing_nonce: Option<u64>,
    /// The hashes by nonce.
    transactions: BTreeMap<u64, B256>,
}

/// The fields of a transaction that identify it.
#[derive(Deserialize)]
pub(super) struct TxSummary {
    pub(super) hash: B256,
    pub(super) from: Address,
    nonce: U64,
}

/// The response of `txpool_contentFrom`.
#[derive(Default, Deserialize)]
struct SenderContent {
    pending: BTreeMap<String, TxSummary>,
    queued: BTreeMap<String, TxSummary>,
}

impl WaitingTransactions {
    /// Fetches the transactions of `sender`. Returns `None` if the node shows none.
    pub(super) async fn of_sender(
        client: &HttpClient,
        sender: Address,
    ) -> anyhow::Result<Option<Self>> {
        Self::fetch(client, sender, None).await
    }

    /// Fetches a pooled transaction and the others of its sender.
    pub(super) async fn with_transaction(
        client: &HttpClient,
        hash: B256,
    ) -> anyhow::Result<Option<Self>> {
        let tx: Option<TxSummary> = client.request("eth_getTransactionByHash", (hash,)).await?;
        match tx {
            Some(tx) => Self::fetch(client, tx.from, Some(tx)).await,
            None => Ok(None),
        }
    }

    async fn fetch(
        client: &HttpClient,
        sender: Address,
        known: Option<TxSummary>,
    ) -> anyhow::Result<Option<Self>> {
        // The node may withhold its pool, but still reports the next nonce.
        let content: SenderContent =
            client.request("txpool_contentFrom", (sender,)).await.unwrap_or_default();
        let pooled = content.pending.into_values().chain(content.queued.into_values());
        let transactions: BTreeMap<u64, B256> =
            pooled.chain(known).map(|tx| (tx.nonce.to(), tx.hash)).collect();
        let Some(&highest_nonce) = transactions.keys().next_back() else { return Ok(None) };

        let next_nonce: Option<U64> =
            match client.request("eth_getTransactionCount", (sender, "pending")).await {
                Err(error) if is_refused_method(&error) => None,
                nonce => nonce?,
            };
        let missing_nonce =
            next_nonce.map(|nonce| nonce.to::<u64>()).filter(|nonce| *nonce < highest_nonce);
        Ok(Some(Self { sender, missing_nonce, transactions }))
    }

    /// Returns the transaction with the lowest nonce.
    pub(super) fn first(&self) -> Option<B256> {
        self.transactions.values().next().copied()
    }

    /// Returns the first transaction behind the missing nonce.
    pub(super) fn first_behind_gap(&self) -> Option<B256> {
        self.transactions.range(self.missing_nonce?..).next().map(|(_, hash)| *hash)
    }

    /// Returns the lines that follow the transaction's status.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!("Waiting transactions of {}:", self.sender)];
        let listed = self.transactions.iter().take(LISTED_COUNT);
        lines.extend(listed.map(|(nonce, hash)| format!("  nonce {nonce}: {hash}")));
        if self.transactions.len() > LISTED_COUNT {
            lines.push(format!("  and {} more", self.transactions.len() - LISTED_COUNT));
        }

        if let Some(nonce) = self.missing_nonce {
            lines.push(format!(
                "Nonce {nonce} is missing: send a transaction with it. After a reset or a revert \
                 of the chain, make the wallet forget its stored nonce."
            ));
        }
        lines
    }
}
