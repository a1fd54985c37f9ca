//! Otterscan's methods for the forked block and those below it. Few providers have them, so their
//! results are composed from standard methods.

use super::{Fork, Routed, Service, ranges::decode};
use crate::{
    error::RpcResult,
    methods::{
        declaration::{ExplorerBlock, ExplorerTrace},
        module::raw_json,
        ots,
    },
};
use alloy_eips::BlockId;
use alloy_primitives::{U64, U256};
use alloy_rpc_types_trace::parity::LocalizedTransactionTrace;
use blockraft_api::Quantity;
use blockraft_upstream::{Base, Call};
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

/// The length of `0x` and four bytes in hexadecimal.
const SELECTOR_TEXT_LEN: usize = 10;

impl<S: Service> Fork<S> {
    /// Serves the Otterscan methods that take a block.
    pub(super) async fn route_explorer_block(
        &self,
        base: &Base,
        wanted: ExplorerBlock,
        call: Call,
    ) -> Routed {
        let fork_block = base.origin().number;
        let block_param = &call.params[usize::from(wanted == ExplorerBlock::HasCode)];
        let id = BlockId::deserialize(block_param)
            .or_else(|_| Quantity::deserialize(block_param).map(|number| number.0.into()));
        let Ok(id) = id else { return Ok(None) };
        let Some(number) = self.number_of(base, id).await?.filter(|number| *number <= fork_block)
        else {
            return Ok(None);
        };
        let block = |is_full: bool| {
            fetch(base, "eth_getBlockByNumber", json!([U64::from(number), is_full]))
        };
        let result = match wanted {
            // The state at the forked block is this chain's.
            ExplorerBlock::HasCode if number == fork_block => return Ok(None),
            ExplorerBlock::HasCode => {
                json!(
                    fetch(base, "eth_getCode", json!([call.params[0], U64::from(number)])).await?
                        != "0x"
                )
            }
            ExplorerBlock::Header => {
                without(block(false).await?, &["transactions", "uncles", "withdrawals"])
            }
            ExplorerBlock::Transactions => {
                let paging = [1, 2].map(|index| Quantity::deserialize(&call.params[index]).ok());
                let [Some(page), Some(size)] = paging else { return Ok(None) };
                transactions_page(base, block(true).await?, page.0, size.0).await?
            }
            ExplorerBlock::Details => details(base, block(true).await?).await?,
        };
        raw_json(&result).map(Some)
    }

    /// Serves the Otterscan methods that take a transaction hash, from the upstream's
    /// `trace_transaction`.
    pub(super) async fn route_explorer_trace(
        &self,
        base: &Base,
        wanted: ExplorerTrace,
        call: Call,
    ) -> Routed {
        let traced = self
            .route_transaction(base, Call::new("trace_transaction", call.params), false)
            .await?;
        let Some(traced) = traced else { return Ok(None) };
        let Some(calls) = decode::<Option<Vec<LocalizedTransactionTrace>>>(traced.get())? else {
            return Ok(Some(traced));
        };
        match wanted {
            ExplorerTrace::Calls => {
                let entries = calls.into_iter().filter_map(|call| ots::entry(call.trace));
                raw_json(&entries.collect::<Vec<_>>())
            }
            ExplorerTrace::Operations => raw_json(&ots::operations(calls)),
            ExplorerTrace::Error => {
                let top = calls.into_iter().next().map(|call| call.trace);
                let failed = top.filter(|top| top.error.is_some());
                raw_json(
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

/// Returns the result of `ots_getBlockDetails`. The issuance is zero, because the other chain's
/// rewards are unknown.
async fn details(base: &Base, mut block: Value) -> RpcResult<Value> {
    if !block.is_object() {
        return Ok(Value::Null);
    }
    let receipts = receipts(base, &block, 0..transactions(&block).len()).await?;
    let number = |value: &Value| U256::deserialize(value).ok();
    let fee = |(tx, receipt): (&Value, &Value)| {
        let price = number(&receipt["effectiveGasPrice"]).or_else(|| number(&tx["gasPrice"]))?;
        Some(number(&receipt["gasUsed"])?.saturating_mul(price))
    };
    let fees = transactions(&block)
        .iter()
        .zip(&receipts)
        .filter_map(fee)
        .fold(U256::ZERO, U256::saturating_add);
    block["transactionCount"] = json!(receipts.len());
    let issuance = json!({ "blockReward": "0x0", "uncleReward": "0x0", "issuance": "0x0" });
    Ok(
        json!({ "block": without(block, &["transactions"]), "issuance": issuance, "totalFees": fees }),
    )
}

/// Returns the result of `ots_getBlockTransactions`. Page 0 has the last transactions.
async fn transactions_page(
    base: &Base,
    mut block: Value,
    page: u64,
    size: u64,
) -> RpcResult<Value> {
    if !block.is_object() {
        return Ok(Value::Null);
    }
    let count = transactions(&block).len();
    let end = (count as u64).saturating_sub(page.saturating_mul(size));
    let range = end.saturating_sub(size) as usize..end as usize;
    let mut receipts = receipts(base, &block, range.clone()).await?;
    let timestamp = U64::deserialize(&block["timestamp"]).ok().map(|time| time.to::<u64>());
    for receipt in receipts.iter_mut().filter(|receipt| receipt.is_object()) {
        receipt["logs"] = Value::Null;
        receipt["logsBloom"] = Value::Null;
        receipt["timestamp"] = json!(timestamp);
    }
    let mut page_transactions = transactions(&block)[range].to_vec();
    for tx in &mut page_transactions {
        // The page shows only the function's selector.
        if let Some(selector) =
            tx["input"].as_str().and_then(|input| input.get(..SELECTOR_TEXT_LEN))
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
async fn receipts(
    base: &Base,
    block: &Value,
    range: std::ops::Range<usize>,
) -> RpcResult<Vec<Value>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let all =
        fetch(base, "eth_getBlockReceipts", json!([block["number"]])).await.unwrap_or_default();
    if let Some(receipts) = all.as_array().and_then(|all| all.get(range.clone())) {
        return Ok(receipts.to_vec());
    }
    let mut calls = Vec::new();
    for tx in &transactions(block)[range] {
        calls.push(fetch(base, "eth_getTransactionReceipt", json!([tx["hash"]])));
    }
    try_join_all(calls).await
}

fn transactions(block: &Value) -> &[Value] {
    block["transactions"].as_array().map_or(&[], Vec::as_slice)
}

fn without(mut object: Value, keys: &[&str]) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| !keys.contains(&key.as_str()));
    }
    object
}

async fn fetch(base: &Base, method: &str, params: Value) -> RpcResult<Value> {
    decode(base.call_cached(Call::new(method, params), |_| true).await?.get())
}
