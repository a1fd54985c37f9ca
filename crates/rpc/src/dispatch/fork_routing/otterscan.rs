//! Otterscan's methods for the forked block and those below it. Few providers have them, so their
//! results are composed from standard methods.

use super::{
    ForkRoutingLayer, ForkRoutingResult, InnerRpcService, block_ranges::decode_partial_response,
};
use crate::{
    error::RpcResult,
    methods::{
        method_metadata::{OtterscanBlockQuery, OtterscanTraceQuery},
        otterscan,
    },
    response::to_raw_json,
};
use alloy_eips::BlockId;
use alloy_primitives::{U64, U256};
use alloy_rpc_types_trace::parity::LocalizedTransactionTrace;
use blockraft_api::Quantity;
use blockraft_upstream::{ForkBackend, UpstreamCall};
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

/// The length of a function selector in hexadecimal, including `0x`.
const SELECTOR_HEX_LEN: usize = 10;

impl<S: InnerRpcService> ForkRoutingLayer<S> {
    /// Serves the Otterscan methods that take a block, from the upstream node if the block precedes
    /// the fork.
    pub(super) async fn route_explorer_block(
        &self,
        base: &ForkBackend,
        wanted: OtterscanBlockQuery,
        call: UpstreamCall,
    ) -> ForkRoutingResult {
        let fork_block = base.origin().number;
        let params = call.decode_params();
        let block_param = &params[usize::from(wanted == OtterscanBlockQuery::HasCode)];
        let id = BlockId::deserialize(block_param)
            .or_else(|_| Quantity::deserialize(block_param).map(|number| number.0.into()));
        let Ok(id) = id else { return Ok(None) };
        let Some(number) =
            self.resolve_block_id(base, id).await?.filter(|number| *number <= fork_block)
        else {
            return Ok(None);
        };
        let block = |is_full: bool| {
            fetch_from_upstream(base, "eth_getBlockByNumber", json!([U64::from(number), is_full]))
        };
        let result = match wanted {
            // The state at the forked block is this chain's.
            OtterscanBlockQuery::HasCode if number == fork_block => return Ok(None),
            OtterscanBlockQuery::HasCode => {
                json!(
                    fetch_from_upstream(base, "eth_getCode", json!([params[0], U64::from(number)]))
                        .await?
                        != "0x"
                )
            }
            OtterscanBlockQuery::Header => {
                without_fields(block(false).await?, &["transactions", "uncles", "withdrawals"])
            }
            OtterscanBlockQuery::Transactions => {
                let paging = [1, 2].map(|index| Quantity::deserialize(&params[index]).ok());
                let [Some(page), Some(size)] = paging else { return Ok(None) };
                compose_transactions_page(base, block(true).await?, page.0, size.0).await?
            }
            OtterscanBlockQuery::Details => compose_block_details(base, block(true).await?).await?,
        };
        to_raw_json(&result).map(Some)
    }

    /// Serves the Otterscan methods that take a transaction hash, from the upstream's
    /// `trace_transaction`.
    pub(super) async fn route_explorer_trace(
        &self,
        base: &ForkBackend,
        wanted: OtterscanTraceQuery,
        call: UpstreamCall,
    ) -> ForkRoutingResult {
        let traced = self
            .route_transaction(
                base,
                UpstreamCall::with_encoded_params("trace_transaction", call.params),
                false,
            )
            .await?;
        let Some(traced) = traced else { return Ok(None) };
        let Some(calls) =
            decode_partial_response::<Option<Vec<LocalizedTransactionTrace>>>(traced.get())?
        else {
            return Ok(Some(traced));
        };
        match wanted {
            OtterscanTraceQuery::Calls => {
                let entries =
                    calls.into_iter().filter_map(|call| otterscan::to_trace_entry(call.trace));
                to_raw_json(&entries.collect::<Vec<_>>())
            }
            OtterscanTraceQuery::InternalOperations => to_raw_json(
                &otterscan::to_internal_operations(calls.iter().map(|call| &call.trace)),
            ),
            OtterscanTraceQuery::RevertData => {
                let top = calls.into_iter().next().map(|call| call.trace);
                let failed = top.filter(|top| top.error.is_some());
                to_raw_json(
                    &failed
                        .and_then(|top| top.result)
                        .map(|result| result.into_output())
                        .unwrap_or_default(),
                )
            }
        }
        .map(Some)
    }
}

/// Returns the result of `ots_getBlockDetails`. The issuance is zero, because the upstream chain's
/// rewards are unknown.
async fn compose_block_details(base: &ForkBackend, mut block: Value) -> RpcResult<Value> {
    if !block.is_object() {
        return Ok(Value::Null);
    }
    let receipts = fetch_receipts(base, &block, 0..block_transactions(&block).len()).await?;
    let number = |value: &Value| U256::deserialize(value).ok();
    let fee = |(tx, receipt): (&Value, &Value)| {
        let price = number(&receipt["effectiveGasPrice"]).or_else(|| number(&tx["gasPrice"]))?;
        Some(number(&receipt["gasUsed"])?.saturating_mul(price))
    };
    let fees = block_transactions(&block)
        .iter()
        .zip(&receipts)
        .filter_map(fee)
        .fold(U256::ZERO, U256::saturating_add);
    block["transactionCount"] = json!(receipts.len());
    let issuance = json!({ "blockReward": "0x0", "uncleReward": "0x0", "issuance": "0x0" });
    Ok(
        json!({ "block": without_fields(block, &["transactions"]), "issuance": issuance, "totalFees": fees }),
    )
}

/// Returns the result of `ots_getBlockTransactions`. Page 0 has the last transactions.
async fn compose_transactions_page(
    base: &ForkBackend,
    mut block: Value,
    page: u64,
    size: u64,
) -> RpcResult<Value> {
    if !block.is_object() {
        return Ok(Value::Null);
    }
    let count = block_transactions(&block).len();
    let end = (count as u64).saturating_sub(page.saturating_mul(size));
    let range = end.saturating_sub(size) as usize..end as usize;
    let mut receipts = fetch_receipts(base, &block, range.clone()).await?;
    let timestamp = U64::deserialize(&block["timestamp"]).ok().map(|time| time.to::<u64>());
    for receipt in receipts.iter_mut().filter(|receipt| receipt.is_object()) {
        receipt["logs"] = Value::Null;
        receipt["logsBloom"] = Value::Null;
        receipt["timestamp"] = json!(timestamp);
    }
    let mut page_transactions = block_transactions(&block)[range].to_vec();
    for tx in &mut page_transactions {
        // The page shows only the function's selector.
        if let Some(selector) = tx["input"].as_str().and_then(|input| input.get(..SELECTOR_HEX_LEN))
        {
            tx["input"] = json!(selector);
        }
    }
    block["transactions"] = json!(page_transactions);
    block["transactionCount"] = json!(count);
    Ok(json!({ "fullblock": block, "receipts": receipts }))
}

/// Returns the receipts of some of a block's transactions; one by one if the upstream lacks
/// `eth_getBlockReceipts`.
async fn fetch_receipts(
    base: &ForkBackend,
    block: &Value,
    range: std::ops::Range<usize>,
) -> RpcResult<Vec<Value>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let all = fetch_from_upstream(base, "eth_getBlockReceipts", json!([block["number"]]))
        .await
        .unwrap_or_default();
    if let Some(receipts) = all.as_array().and_then(|all| all.get(range.clone())) {
        return Ok(receipts.to_vec());
    }
    let mut calls = Vec::new();
    for tx in &block_transactions(block)[range] {
        calls.push(fetch_from_upstream(base, "eth_getTransactionReceipt", json!([tx["hash"]])));
    }
    try_join_all(calls).await
}

fn block_transactions(block: &Value) -> &[Value] {
    block["transactions"].as_array().map_or(&[], Vec::as_slice)
}

fn without_fields(mut object: Value, keys: &[&str]) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| !keys.contains(&key.as_str()));
    }
    object
}

async fn fetch_from_upstream(base: &ForkBackend, method: &str, params: Value) -> RpcResult<Value> {
    decode_partial_response(
        base.call_cached(UpstreamCall::new(method, params), |_| true).await?.get(),
    )
}
