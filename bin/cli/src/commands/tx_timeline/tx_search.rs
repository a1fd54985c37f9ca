//! Finds a transaction with the methods that the client may call. The operators' networks always
//! have the group `inspect`, but `read` only while the public has it.

use super::waiting_transactions::{TxSummary, WaitingTransactions};
use alloy_primitives::{Address, B256, U64};
use anyhow::Context;
use blockraft_api::TxStatus;
use blockraft_host::rpc_client::is_refused_method;
use jsonrpsee::{core::client::ClientT, http_client::HttpClient, rpc_params};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The status of a transaction, as far as the client may learn it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "status", rename_all = "camelCase")]
pub(super) enum VisibleTxStatus {
    /// The pool lists the transaction as queued, and the reason needs the group `read`.
    Queued,
    #[serde(untagged)]
    Known(TxStatus),
}

/// The response of `txpool_content`.
#[derive(Deserialize)]
struct PoolContent {
    pending: BTreeMap<Address, BTreeMap<String, TxSummary>>,
    queued: BTreeMap<Address, BTreeMap<String, TxSummary>>,
}

/// Returns the hash of a sender's first transaction behind a missing nonce, or else of its latest
/// in a block, or else of its first in the pool.
pub(super) async fn select_tx_of_sender(
    client: &HttpClient,
    sender: Address,
) -> anyhow::Result<B256> {
    let waiting = WaitingTransactions::of_sender(client, sender).await?;
    if let Some(hash) = waiting.as_ref().and_then(WaitingTransactions::first_behind_gap) {
        return Ok(hash);
    }

    let first_pooled = waiting.and_then(|waiting| waiting.first());
    let count: U64 = match client.request("eth_getTransactionCount", (sender, "latest")).await {
        Err(error) if is_refused_method(&error) => {
            return first_pooled.with_context(|| {
                format!(
                    "the pool has no transaction from {sender}, and finding one in a block needs \
                     a key that allows `read`: specify its hash, or append such a key to --rpc"
                )
            });
        }
        count => count?,
    };
    let latest: Option<TxSummary> = match count.to::<u64>().checked_sub(1) {
        Some(nonce) => {
            client.request("eth_getTransactionBySenderAndNonce", (sender, U64::from(nonce))).await?
        }
        None => None,
    };
    latest.map(|tx| tx.hash).or(first_pooled).with_context(|| {
        format!(
            "no block has a transaction from {sender}, and the node shows none in its pool: send \
             one, or specify a transaction hash"
        )
    })
}

/// Searches the pool's content for a transaction. Returns its status and its sender.
pub(super) async fn find_in_pool(
    client: &HttpClient,
    hash: B256,
) -> Option<(VisibleTxStatus, Address)> {
    let content: PoolContent = client.request("txpool_content", rpc_params![]).await.ok()?;
    let pending = (VisibleTxStatus::Known(TxStatus::Pending), content.pending);
    for (status, senders) in [pending, (VisibleTxStatus::Queued, content.queued)] {
        if let Some(tx) = senders.values().flat_map(BTreeMap::values).find(|tx| tx.hash == hash) {
            return Some((status, tx.from));
        }
    }
    None
}
