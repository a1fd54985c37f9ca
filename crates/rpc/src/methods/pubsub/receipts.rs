//! The `transactionReceipts` subscription, which sends one list of receipts for each block.

use super::to_json_string;
use crate::{
    context::{
        RpcApi, json_conversion,
        websocket_session::{SubscriptionEndReason, SubscriptionSender},
    },
    error::{RpcError, RpcResult},
};
use alloy_primitives::{B256, map::B256Set};
use blockraft_primitives::{
    SealedBlock, limits::RPC_SUBSCRIPTION_TX_HASH_COUNT_MAX, receipt_json_bytes_max,
};
use serde::Deserialize;

/// The second parameter of a subscription to receipts.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReceiptQuery {
    /// The capitalised key is the name of the field in geth's Go client.
    #[serde(alias = "TransactionHashes")]
    transaction_hashes: Option<Vec<B256>>,
}

/// The filter of a subscription to receipts.
pub(super) struct ReceiptSubscription {
    /// The transactions whose receipts are sent. An empty set selects all.
    hashes: B256Set,
}

impl ReceiptSubscription {
    pub(super) fn new(query: ReceiptQuery) -> RpcResult<Self> {
        let hashes = query.transaction_hashes.unwrap_or_default();
        if hashes.len() > RPC_SUBSCRIPTION_TX_HASH_COUNT_MAX {
            return Err(RpcError::invalid_params(
                "exceed max number of transaction hashes allowed per transactionReceipts subscription",
            ));
        }
        Ok(Self { hashes: hashes.into_iter().collect() })
    }

    /// Sends the block's selected receipts, if there are any.
    pub(super) async fn notify(
        &self,
        api: &RpcApi,
        subscriber: &SubscriptionSender,
        block: &SealedBlock,
    ) -> Result<(), SubscriptionEndReason> {
        let mut selected = Vec::new();
        let mut first_log = 0;
        let mut bytes = 0;
        for (index, receipt) in block.receipts.iter().enumerate() {
            if self.hashes.is_empty() || self.hashes.contains(block.transactions[index].tx_hash()) {
                selected.push((index, first_log));
                bytes += receipt_json_bytes_max(receipt);
            }
            first_log += receipt.logs.len();
        }
        if selected.is_empty() {
            return Ok(());
        }

        let encode = || {
            let spec = api.chain_spec();
            let receipts = selected.into_iter().map(|(index, first_log)| {
                json_conversion::to_rpc_receipt(&spec, block, index, first_log)
            });
            to_json_string(&receipts.collect::<Vec<_>>())
        };
        subscriber.notify(bytes, encode).await
    }
}
