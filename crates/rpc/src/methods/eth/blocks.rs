//! Methods for blocks and headers. An unknown block yields `null`, never an error.

use crate::{
    context::{RpcApi, json_conversion},
    error::{RpcError, RpcResult},
    methods::{
        eth::transactions::ReceiptResponse,
        method_metadata::{ResponseSizeLimit, RpcMethodProperties, block_read_at_param},
        params,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
    response::to_raw_json,
};
use alloy_eips::{BlockId, BlockNumberOrTag, eip2718::Encodable2718};
use alloy_primitives::{B256, Bytes, U64, U256};
use alloy_rpc_types_eth::{
    Block, BlockTransactions, Header as RpcHeader, Transaction as RpcTransaction,
};
use blockraft_api::Quantity;
use blockraft_primitives::SealedBlock;
use blockraft_storage::TransactionSelector;
use jsonrpsee::types::Params;
use serde::Serialize;
use serde_json::{Value, value::RawValue};

/// The maximum RLP size of a head block whose JSON is cached with its transactions.
const CACHED_FULL_BLOCK_BYTES_MAX: u64 = 512 * 1024;

pub(crate) fn register(module: &mut MethodRegistry) {
    let whole_block = RpcMethodProperties {
        response_limit: ResponseSizeLimit::WholeBlock,
        ..block_read_at_param(0)
    };
    let short_read = RpcMethodThreadPolicy::ShortReadIf(is_short_block_read);
    let block_read = RpcMethodThreadPolicy::BulkRead(is_short_or_cached_block_read);
    module.add(block_read, "eth_getBlockByNumber", whole_block, get_block_by_number);
    module.add(block_read, "eth_getBlockByHash", whole_block, get_block_by_hash);
    module.add(short_read, "eth_getHeaderByNumber", block_read_at_param(0), get_header_by_number);
    module.add(short_read, "eth_getHeaderByHash", block_read_at_param(0), get_header_by_hash);
    module.add(
        RpcMethodThreadPolicy::BulkRead(is_short_block_read),
        "eth_getBlockReceipts",
        whole_block,
        get_block_receipts,
    );
    let names = ["eth_getBlockTransactionCountByNumber", "eth_getBlockTransactionCountByHash"];
    module.add(short_read, names, block_read_at_param(0), get_block_transaction_count);
    let names = ["eth_getUncleCountByBlockNumber", "eth_getUncleCountByBlockHash"];
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        names,
        block_read_at_param(0),
        get_uncle_count,
    );
    let names = ["eth_getUncleByBlockNumberAndIndex", "eth_getUncleByBlockHashAndIndex"];
    module.add(RpcMethodThreadPolicy::LONG_BULK_READ, names, block_read_at_param(0), get_uncle);
    module.add(
        RpcMethodThreadPolicy::Read,
        "debug_getRawHeader",
        block_read_at_param(0),
        get_raw_header,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "debug_getRawBlock",
        whole_block,
        get_raw_block,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "debug_getRawReceipts",
        whole_block,
        get_raw_receipts,
    );
}

/// Returns whether the block named by the first parameter can be read in microseconds.
fn is_short_block_read(api: &RpcApi, params: &Params<'_>) -> bool {
    params::parse_first(params).is_ok_and(|id| api.is_small_block(id))
}

/// Returns whether [`is_short_block_read`] holds, or the request is for the head block with only
/// transaction hashes. Wallets poll that block, and its JSON is cached.
fn is_short_or_cached_block_read(api: &RpcApi, params: &Params<'_>) -> bool {
    params::parse_strict(params).is_ok_and(|(id, full): (BlockId, Option<bool>)| {
        let is_head = || {
            let header = api.stored_header(id).ok().flatten();
            header.is_some_and(|it| it.number == api.store.head_number())
        };
        (full != Some(true) && is_head()) || api.is_small_block(id)
    })
}

#[derive(Serialize)]
#[serde(untagged)]
enum BlockResponse {
    Full(Box<Block>),
    Encoded(Box<RawValue>),
    /// The pending block, which has `null` in fields where alloy's type does not allow it.
    Unsealed {
        #[serde(flatten)]
        fields: Value,
        transactions: BlockTransactions<RpcTransaction>,
    },
}

fn get_block_by_number(
    api: &RpcApi,
    (tag, full): (BlockNumberOrTag, Option<bool>),
) -> RpcResult<Option<BlockResponse>> {
    let full = full.unwrap_or(false);
    if tag == BlockNumberOrTag::Pending {
        return pending_block_response(api, full).map(Some);
    }
    sealed_block_response(api, tag.into(), full)
}

fn get_block_by_hash(
    api: &RpcApi,
    (hash, full): (B256, Option<bool>),
) -> RpcResult<Option<BlockResponse>> {
    sealed_block_response(api, hash.into(), full.unwrap_or(false))
}

fn sealed_block_response(
    api: &RpcApi,
    id: BlockId,
    full: bool,
) -> RpcResult<Option<BlockResponse>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let cache = &api.block_json_cache[usize::from(full)];
    if let Some((hash, json)) = &*cache.lock()
        && *hash == block.hash()
    {
        return Ok(Some(BlockResponse::Encoded(json.clone())));
    }

    let converted = to_block_response(api, &block, full);
    let is_small = converted.header.size.is_some_and(|size| size <= CACHED_FULL_BLOCK_BYTES_MAX);
    if full && !(is_small && block.number() == api.store.head_number()) {
        return Ok(Some(BlockResponse::Full(converted.into())));
    }
    let json = to_raw_json(&converted)?;
    *cache.lock() = Some((block.hash(), json.clone()));
    Ok(Some(BlockResponse::Encoded(json)))
}

fn get_header_by_number(api: &RpcApi, (tag,): (BlockNumberOrTag,)) -> RpcResult<Option<Value>> {
    if tag == BlockNumberOrTag::Pending {
        let header = json_conversion::to_rpc_header(&api.pending_block()?.header);
        return Ok(Some(if api.rules.seals_pending_block {
            to_json_value(&RpcHeader { hash: header.inner.hash_slow(), ..header })?
        } else {
            to_unsealed_fields(&header)?
        }));
    }
    api.header(tag.into())?
        .map(|header| to_json_value(&json_conversion::to_rpc_header(&header)))
        .transpose()
}

fn get_header_by_hash(api: &RpcApi, (hash,): (B256,)) -> RpcResult<Option<Value>> {
    api.header(hash.into())?
        .map(|header| to_json_value(&json_conversion::to_rpc_header(&header)))
        .transpose()
}

fn get_block_receipts(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Option<Vec<ReceiptResponse>>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let mut receipts = json_conversion::to_rpc_receipts(&api.chain_spec(), &block);
    if id.is_pending() {
        receipts.iter_mut().for_each(|receipt| receipt.block_hash = None);
    }
    Ok(Some(
        receipts.into_iter().map(|receipt| api.receipt_response(&block.header, receipt)).collect(),
    ))
}

fn get_block_transaction_count(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Option<U64>> {
    if id == BlockId::pending() {
        return Ok(Some(U64::from(api.pending_block()?.transactions.len())));
    }
    let Some(number) = api.resolve_block_id(id)? else { return Ok(None) };
    Ok(api
        .store
        .partial_block(number, TransactionSelector::Nothing)?
        .map(|it| U64::from(it.transaction_count)))
}

fn get_uncle_count(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Option<U64>> {
    if id == BlockId::pending() {
        return Ok(Some(U64::ZERO));
    }
    Ok(api.block(id)?.map(|block| U64::from(block.ommers.len())))
}

fn get_uncle(api: &RpcApi, (id, Quantity(index)): (BlockId, Quantity)) -> RpcResult<Option<Value>> {
    if id == BlockId::pending() {
        return Ok(None);
    }
    let Some(block) = api.block(id)? else { return Ok(None) };
    let ommer = usize::try_from(index).ok().and_then(|index| block.ommers.get(index));
    ommer.map(|ommer| to_json_value(&json_conversion::to_rpc_ommer(ommer))).transpose()
}

/// Converts a block to the form in which `eth_getBlockBy*` returns it.
fn to_block_response(api: &RpcApi, block: &SealedBlock, full: bool) -> Block {
    let mut converted = json_conversion::to_rpc_block(block, full);
    if api.rules.reports_total_difficulty && block.header.difficulty.is_zero() {
        converted.header.total_difficulty = Some(U256::ZERO);
    }
    converted
}

fn pending_block_response(api: &RpcApi, full: bool) -> RpcResult<BlockResponse> {
    let block = &api.pending_block()?;
    let mut converted = to_block_response(api, block, false);
    let indices = 0..block.transactions.len();
    let transactions = if full {
        let convert = |index| json_conversion::to_rpc_pending_block_transaction(block, index);
        BlockTransactions::Full(indices.map(convert).collect())
    } else {
        std::mem::take(&mut converted.transactions)
    };
    if api.rules.seals_pending_block {
        converted.header.hash = block.header.inner().hash_slow();
        return Ok(BlockResponse::Full(Box::new(Block { transactions, ..converted })));
    }
    // This variant leaves the field out.
    converted.transactions = BlockTransactions::Uncle;
    Ok(BlockResponse::Unsealed { fields: to_unsealed_fields(&converted)?, transactions })
}

/// Returns the fields of a pending block or header. As in geth, hash, nonce and miner are `null`.
fn to_unsealed_fields(block: &impl Serialize) -> RpcResult<Value> {
    let mut fields = to_json_value(block)?;
    for name in ["hash", "nonce", "miner"] {
        fields[name] = Value::Null;
    }
    Ok(fields)
}

fn get_raw_header(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Bytes> {
    let header = api.header(id)?.ok_or_else(RpcError::header_not_found)?;
    Ok(alloy_rlp::encode(header.inner()).into())
}

fn get_raw_block(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Bytes> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    Ok(block.to_rlp().into())
}

fn get_raw_receipts(api: &RpcApi, (id,): (BlockId,)) -> RpcResult<Vec<Bytes>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let indices = 0..block.receipts.len();
    Ok(indices
        .map(|i| json_conversion::to_consensus_receipt(&block, i).encoded_2718().into())
        .collect())
}

fn to_json_value(value: &impl Serialize) -> RpcResult<Value> {
    serde_json::to_value(value).map_err(RpcError::internal)
}
