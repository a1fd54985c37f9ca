//! Rewrites the responses of the ordinary methods into anvil's.

use super::errors;
use crate::{context::RpcApi, error::RpcErrorKind, methods::registry::ResponseEncoder};
use alloy_primitives::{B256, U64, U128, map::IndexMap};
use futures::FutureExt;
use jsonrpsee::{MethodCallback, MethodResponse, types::Id};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{
    Map, Value,
    value::{RawValue, to_raw_value},
};
use std::sync::Arc;

/// A function that converts a method's result to anvil's form; it returns `None` if that is the
/// same.
type ResultRewriteFn = fn(&RpcApi, &str) -> Option<Box<RawValue>>;

/// The fields of a JSON object. They keep their order, which snapshots in test suites compare.
type OrderedJsonFields = IndexMap<String, Box<RawValue>>;

/// The order of a block's fields in anvil. geth sorts them by name.
const BLOCK_FIELD_ORDER: &str = "hash parentHash sha3Uncles miner stateRoot transactionsRoot receiptsRoot logsBloom difficulty number \
    gasLimit gasUsed timestamp extraData mixHash nonce baseFeePerGas withdrawalsRoot blobGasUsed excessBlobGas \
    parentBeaconBlockRoot requestsHash blockAccessListHash slotNumber totalDifficulty size uncles transactions withdrawals";

/// The methods whose results differ in anvil.
const RESULT_REWRITES: [(&str, ResultRewriteFn); 9] = [
    ("eth_getTransactionReceipt", rewrite_receipts),
    ("eth_getBlockReceipts", rewrite_receipts),
    ("eth_sendTransactionSync", rewrite_receipts),
    ("eth_sendRawTransactionSync", rewrite_receipts),
    ("eth_getBlockByNumber", rewrite_block),
    ("eth_getBlockByHash", rewrite_block),
    ("eth_getTransactionByHash", rewrite_pooled_gas_price),
    ("txpool_content", lowercase_txpool_addresses),
    ("txpool_inspect", lowercase_txpool_addresses),
];

/// Wraps a method's callback so that it returns anvil's errors, and the fields that anvil adds to
/// its result.
pub(super) fn with_anvil_responses(
    api: &Arc<RpcApi>,
    name: &str,
    method: MethodCallback,
) -> MethodCallback {
    let rewrite = RESULT_REWRITES
        .iter()
        .find(|(rewritten_method, _)| *rewritten_method == name)
        .map(|(_, rewrite)| *rewrite);
    let api = api.clone();
    match method {
        MethodCallback::Sync(call) => {
            MethodCallback::Sync(Arc::new(move |id, params, bytes_max, extensions| {
                let response = call(id.clone(), params, bytes_max, extensions);
                rewrite_response(&api, response, rewrite, id, bytes_max)
            }))
        }
        MethodCallback::Async(call) => {
            MethodCallback::Async(Arc::new(move |id, params, connection, bytes_max, extensions| {
                let api = api.clone();
                let response = call(id.clone(), params, connection, bytes_max, extensions);
                async move { rewrite_response(&api, response.await, rewrite, id, bytes_max) }
                    .boxed()
            }))
        }
        subscription => subscription,
    }
}

fn rewrite_response(
    api: &RpcApi,
    response: MethodResponse,
    rewrite: Option<ResultRewriteFn>,
    id: Id<'_>,
    bytes_max: usize,
) -> MethodResponse {
    #[derive(Deserialize)]
    struct ResponseWithResult<'a> {
        #[serde(borrow)]
        result: Option<&'a RawValue>,
    }
    if response.is_error() {
        let error = response
            .extensions()
            .get::<RpcErrorKind>()
            .and_then(|kind| errors::to_anvil_error(api, kind));
        return error.map_or(response, |error| MethodResponse::error(id, error));
    }
    let rewritten = rewrite.and_then(|rewrite| {
        let decoded: ResponseWithResult<'_> =
            serde_json::from_str(response.as_json().get()).ok()?;
        rewrite(api, decoded.result?.get())
    });
    rewritten
        .map_or(response, |rewritten| ResponseEncoder::new(id, bytes_max).respond(Ok(rewritten)))
}

/// Decodes a field of a JSON object; `None` if it is absent or null.
fn decode_field<T: DeserializeOwned>(fields: &OrderedJsonFields, name: &str) -> Option<T> {
    serde_json::from_str(fields.get(name)?.get()).ok()
}

/// Sets a field of a JSON object, keeping its position. A new field goes before the field `next`,
/// or to the end.
fn set_field(
    fields: &mut OrderedJsonFields,
    name: &str,
    value: impl Serialize,
    next: Option<&str>,
) {
    let value = to_raw_value(&value).expect("a number is JSON");
    let index = fields.get_index_of(name).or_else(|| fields.get_index_of(next?));
    fields.insert_before(index.unwrap_or(fields.len()), name.to_owned(), value);
}

/// Adds the block's timestamp and blob gas price to a receipt or a list of receipts.
fn rewrite_receipts(api: &RpcApi, result: &str) -> Option<Box<RawValue>> {
    let is_list = result.starts_with('[');
    let mut receipts: Vec<OrderedJsonFields> = if is_list {
        serde_json::from_str(result).ok()?
    } else {
        vec![serde_json::from_str(result).ok()?]
    };
    let header = match decode_field::<B256>(receipts.first()?, "blockHash") {
        // The block may have been unwound since.
        Some(hash) => api.header(hash.into()).ok()??.into_inner(),
        None => api.next_header(&api.store.head()),
    };
    let blob_fee =
        api.chain_spec().blob_params(header.timestamp).and_then(|params| header.blob_fee(params));
    for receipt in &mut receipts {
        set_field(receipt, "blobGasPrice", U128::from(blob_fee.unwrap_or(1)), Some("from"));
        set_field(receipt, "blockTimestamp", header.timestamp, None);
    }
    if is_list { to_raw_value(&receipts) } else { to_raw_value(&receipts[0]) }.ok()
}

/// Adds `totalDifficulty` to a post-merge block, and sorts the fields in anvil's order.
fn rewrite_block(_: &RpcApi, result: &str) -> Option<Box<RawValue>> {
    let mut block: OrderedJsonFields = serde_json::from_str(result).ok()?;
    if decode_field(&block, "difficulty") == Some(U64::ZERO) {
        set_field(&mut block, "totalDifficulty", U64::ZERO, None);
    }
    block.sort_by_cached_key(|name, _| {
        BLOCK_FIELD_ORDER.split(' ').position(|known| known == name).unwrap_or(usize::MAX)
    });
    to_raw_value(&block).ok()
}

/// Sets a pooled transaction's `gasPrice` to the price that it would pay in the next block, instead
/// of its fee cap.
fn rewrite_pooled_gas_price(api: &RpcApi, result: &str) -> Option<Box<RawValue>> {
    let mut tx: OrderedJsonFields = serde_json::from_str(result).ok()?;
    if decode_field::<B256>(&tx, "blockHash").is_some() {
        return None;
    }
    let cap: U128 = decode_field(&tx, "maxFeePerGas")?;
    let tip: U128 = decode_field(&tx, "maxPriorityFeePerGas")?;
    let price = tip.saturating_add(U128::from(api.next_base_fee().unwrap_or(0))).min(cap);
    set_field(&mut tx, "gasPrice", price, None);
    to_raw_value(&tx).ok()
}

/// Converts the addresses in a `txpool_` result to lower case.
fn lowercase_txpool_addresses(_: &RpcApi, result: &str) -> Option<Box<RawValue>> {
    let mut pool: Value = serde_json::from_str(result).ok()?;
    let subpools = pool.as_object_mut()?.values_mut();
    for senders in subpools.filter_map(Value::as_object_mut) {
        for (sender, mut by_nonce) in std::mem::take(senders) {
            for entry in by_nonce.as_object_mut().into_iter().flat_map(Map::values_mut) {
                if let Value::String(summary) = entry {
                    summary.make_ascii_lowercase();
                }
            }
            senders.insert(sender.to_ascii_lowercase(), by_nonce);
        }
    }
    to_raw_value(&pool).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::methods::BUILT_IN_METHODS;

    #[test]
    fn result_amendments_name_registered_methods() {
        for (name, _) in RESULT_REWRITES {
            assert!(BUILT_IN_METHODS.get(name).is_some(), "{name}");
        }
    }
}
