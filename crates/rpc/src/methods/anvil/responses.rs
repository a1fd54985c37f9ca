//! Rewrites the responses of the ordinary methods into anvil's.

use super::errors;
use crate::{context::api::Api, methods::module::Responder};
use alloy_primitives::{B256, U64, U128};
use futures::FutureExt;
use jsonrpsee::{
    MethodCallback, MethodResponse,
    types::{ErrorObjectOwned, Id},
};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::sync::Arc;

/// Changes the result of a method.
type Amend = fn(&Api, &mut Value);

/// Returns the method with anvil's errors, and with the fields that anvil adds to its result.
pub(super) fn translated(api: &Arc<Api>, name: &str, method: &MethodCallback) -> MethodCallback {
    let amend: Option<Amend> = match name {
        "eth_getTransactionReceipt"
        | "eth_getBlockReceipts"
        | "eth_sendTransactionSync"
        | "eth_sendRawTransactionSync" => Some(receipts),
        "eth_getBlockByNumber" | "eth_getBlockByHash" => Some(block),
        "eth_getTransactionByHash" => Some(pooled_price),
        "txpool_content" | "txpool_inspect" => Some(pool),
        _ => None,
    };
    let api = api.clone();
    match method.clone() {
        MethodCallback::Sync(call) => {
            MethodCallback::Sync(Arc::new(move |id, params, bytes_max, extensions| {
                let response = call(id.clone(), params, bytes_max, extensions);
                translate(&api, response, amend, (id, bytes_max))
            }))
        }
        MethodCallback::Async(call) => {
            MethodCallback::Async(Arc::new(move |id, params, connection, bytes_max, extensions| {
                let (api, response) =
                    (api.clone(), call(id.clone(), params, connection, bytes_max, extensions));
                async move { translate(&api, response.await, amend, (id, bytes_max)) }.boxed()
            }))
        }
        subscription => subscription,
    }
}

fn translate(
    api: &Api,
    response: MethodResponse,
    amend: Option<Amend>,
    (id, bytes_max): (Id<'_>, usize),
) -> MethodResponse {
    #[derive(Deserialize)]
    struct Parts {
        result: Option<Value>,
        error: Option<ErrorObjectOwned>,
    }
    if response.is_success() && amend.is_none() {
        return response;
    }
    match (serde_json::from_str(response.as_json().get()), amend) {
        (Ok(Parts { error: Some(error), .. }), _) => {
            MethodResponse::error(id, errors::translate(error))
        }
        (Ok(Parts { result: Some(mut result), .. }), Some(amend)) => {
            amend(api, &mut result);
            Responder::new(id, bytes_max).respond(Ok(result))
        }
        _ => response,
    }
}

/// Adds the time of their block and its price of blob gas to one receipt or several.
fn receipts(api: &Api, result: &mut Value) {
    let receipts = match result {
        Value::Array(receipts) => receipts,
        receipt => std::slice::from_mut(receipt),
    };
    let hash = receipts.first().and_then(|receipt| B256::deserialize(&receipt["blockHash"]).ok());
    // The block may have been unwound since.
    let Some(Ok(Some(header))) = hash.map(|hash| api.header(hash.into())) else { return };
    let blob_fee =
        api.spec().blob_params(header.timestamp).and_then(|params| header.blob_fee(params));
    for receipt in receipts {
        receipt["blockTimestamp"] = header.timestamp.into();
        receipt["blobGasPrice"] = format!("{:#x}", blob_fee.unwrap_or(1)).into();
    }
}

fn block(_: &Api, block: &mut Value) {
    if U64::deserialize(&block["difficulty"]).is_ok_and(|difficulty| difficulty.is_zero()) {
        block["totalDifficulty"] = "0x0".into();
    }
}

/// Gives a transaction in the pool the price that it would pay in the next block, and not its fee cap.
fn pooled_price(api: &Api, tx: &mut Value) {
    let fee = |name| U128::deserialize(&tx[name]).ok();
    if let (true, Some(cap), Some(tip)) =
        (tx["blockHash"].is_null(), fee("maxFeePerGas"), fee("maxPriorityFeePerGas"))
    {
        let price = tip.saturating_add(U128::from(api.next_base_fee().unwrap_or(0))).min(cap);
        tx["gasPrice"] = format!("{price:#x}").into();
    }
}

/// Writes addresses in lower case.
fn pool(_: &Api, pool: &mut Value) {
    let halves = pool.as_object_mut().into_iter().flat_map(Map::values_mut);
    for senders in halves.filter_map(Value::as_object_mut) {
        for (sender, mut by_nonce) in std::mem::take(senders) {
            for entry in by_nonce.as_object_mut().into_iter().flat_map(Map::values_mut) {
                if let Value::String(summary) = entry {
                    summary.make_ascii_lowercase();
                }
            }
            senders.insert(sender.to_ascii_lowercase(), by_nonce);
        }
    }
}
