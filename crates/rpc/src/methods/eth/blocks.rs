//! Methods for blocks and headers. An unknown block yields `null`, never an error.

use crate::{
    context::{api::Api, convert},
    error::{RpcError, RpcResult},
    methods::{
        declaration::{Declaration, ResponseLimit, block_at},
        module::{Module, Run, raw_json},
        params::{self},
    },
};
use alloy_eips::{BlockId, BlockNumberOrTag, eip2718::Encodable2718};
use alloy_primitives::{B256, Bytes, U64};
use alloy_rpc_types_eth::{Block, TransactionReceipt};
use blockraft_api::Quantity;
use blockraft_storage::Selector;
use jsonrpsee::types::Params;
use serde::Serialize;
use serde_json::{Value, value::RawValue};

pub(crate) fn register(module: &mut Module) {
    let whole_block = Declaration { response: ResponseLimit::WholeBlock, ..block_at(0) };
    let short_read = Run::ShortReadIf(is_short);
    let block_read = Run::Bulk(is_short_or_head_hashes);
    module.add(block_read, "eth_getBlockByNumber", whole_block, get_block_by_number);
    module.add(block_read, "eth_getBlockByHash", whole_block, get_block_by_hash);
    module.add(short_read, "eth_getHeaderByNumber", block_at(0), get_header_by_number);
    module.add(short_read, "eth_getHeaderByHash", block_at(0), get_header_by_hash);
    module.add(Run::Bulk(is_short), "eth_getBlockReceipts", whole_block, get_block_receipts);
    let names = ["eth_getBlockTransactionCountByNumber", "eth_getBlockTransactionCountByHash"];
    module.add(short_read, names, block_at(0), transaction_count);
    let names = ["eth_getUncleCountByBlockNumber", "eth_getUncleCountByBlockHash"];
    module.add(Run::BULK, names, block_at(0), uncle_count);
    let names = ["eth_getUncleByBlockNumberAndIndex", "eth_getUncleByBlockHashAndIndex"];
    module.add(Run::BULK, names, block_at(0), get_uncle);
    module.add(Run::Read, "debug_getRawHeader", block_at(0), raw_header);
    module.add(Run::BULK, "debug_getRawBlock", whole_block, raw_block);
    module.add(Run::BULK, "debug_getRawReceipts", whole_block, raw_receipts);
}

/// Returns whether the block named by the first parameter can be read in microseconds.
fn is_short(api: &Api, params: &Params<'_>) -> bool {
    params::first(params).is_ok_and(|id| api.is_short(id))
}

/// Returns whether [`is_short`] holds, or the request is for the head block with only transaction
/// hashes. Wallets poll that block, and its JSON is cached.
fn is_short_or_head_hashes(api: &Api, params: &Params<'_>) -> bool {
    params::parse(params).is_ok_and(|(id, full): (BlockId, Option<bool>)| {
        let is_head = || {
            let header = api.stored_header(id).ok().flatten();
            !id.is_pending() && header.is_some_and(|it| it.number == api.store.head_number())
        };
        (full != Some(true) && is_head()) || api.is_short(id)
    })
}

#[derive(Serialize)]
#[serde(untagged)]
enum BlockAnswer {
    Full(Box<Block>),
    WithHashes(Box<RawValue>),
    /// The pending block, which has `null` in fields where alloy's type does not allow it.
    Pending(Value),
}

fn get_block_by_number(
    api: &Api,
    (tag, full): (BlockNumberOrTag, Option<bool>),
) -> RpcResult<Option<BlockAnswer>> {
    let full = full.unwrap_or(false);
    if tag == BlockNumberOrTag::Pending {
        return Ok(Some(BlockAnswer::Pending(pending_block(api, full)?)));
    }
    sealed_block(api, tag.into(), full)
}

fn get_block_by_hash(
    api: &Api,
    (hash, full): (B256, Option<bool>),
) -> RpcResult<Option<BlockAnswer>> {
    sealed_block(api, hash.into(), full.unwrap_or(false))
}

fn sealed_block(api: &Api, id: BlockId, full: bool) -> RpcResult<Option<BlockAnswer>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    if full {
        return Ok(Some(BlockAnswer::Full(convert::block(&block, true).into())));
    }
    if let Some((hash, json)) = &*api.block_json.lock()
        && *hash == block.hash()
    {
        return Ok(Some(BlockAnswer::WithHashes(json.clone())));
    }
    let json = raw_json(&convert::block(&block, false))?;
    *api.block_json.lock() = Some((block.hash(), json.clone()));
    Ok(Some(BlockAnswer::WithHashes(json)))
}

fn get_header_by_number(api: &Api, (tag,): (BlockNumberOrTag,)) -> RpcResult<Option<Value>> {
    if tag == BlockNumberOrTag::Pending {
        let mut header = pending_block(api, false)?;
        if let Some(fields) = header.as_object_mut() {
            fields.retain(|name, _| !BODY_FIELDS.contains(&name.as_str()));
        }
        return Ok(Some(header));
    }
    api.header(tag.into())?.map(|header| json(&convert::header(&header))).transpose()
}

/// Fields that a block has and a header does not.
const BODY_FIELDS: [&str; 4] = ["transactions", "uncles", "withdrawals", "size"];

fn get_header_by_hash(api: &Api, (hash,): (B256,)) -> RpcResult<Option<Value>> {
    api.header(hash.into())?.map(|header| json(&convert::header(&header))).transpose()
}

fn get_block_receipts(api: &Api, (id,): (BlockId,)) -> RpcResult<Option<Vec<TransactionReceipt>>> {
    let Some(block) = api.block(id)? else { return Ok(None) };
    let mut receipts = convert::receipts(&api.spec(), &block);
    if id.is_pending() {
        receipts.iter_mut().for_each(|receipt| receipt.block_hash = None);
    }
    Ok(Some(receipts))
}

fn transaction_count(api: &Api, (id,): (BlockId,)) -> RpcResult<Option<U64>> {
    if id == BlockId::pending() {
        return Ok(Some(U64::from(api.pending_block()?.transactions.len())));
    }
    let Some(number) = api.known_number(id)? else { return Ok(None) };
    Ok(api.store.excerpt(number, Selector::Nothing)?.map(|it| U64::from(it.transaction_count)))
}

fn uncle_count(api: &Api, (id,): (BlockId,)) -> RpcResult<Option<U64>> {
    if id == BlockId::pending() {
        return Ok(Some(U64::ZERO));
    }
    Ok(api.block(id)?.map(|block| U64::from(block.ommers.len())))
}

fn get_uncle(api: &Api, (id, Quantity(index)): (BlockId, Quantity)) -> RpcResult<Option<Value>> {
    if id == BlockId::pending() {
        return Ok(None);
    }
    let Some(block) = api.block(id)? else { return Ok(None) };
    let ommer = usize::try_from(index).ok().and_then(|index| block.ommers.get(index));
    ommer.map(|ommer| json(&convert::ommer(ommer))).transpose()
}

/// Returns the JSON of the pending block. As in geth, hash, nonce and miner are `null`, unless the
/// rules seal it.
fn pending_block(api: &Api, full: bool) -> RpcResult<Value> {
    let block = &api.pending_block()?;
    let mut value = json(&convert::block(block, false))?;
    if let Some(fields) = value.as_object_mut() {
        if api.rules.seals_pending_block {
            fields.insert("hash".to_owned(), json(&block.header.inner().hash_slow())?);
        } else {
            fields.extend(["hash", "nonce", "miner"].map(|name| (name.to_owned(), Value::Null)));
        }
        if full {
            let indices = 0..block.transactions.len();
            let pending: Vec<_> =
                indices.map(|index| convert::pending_block_transaction(block, index)).collect();
            fields.insert("transactions".to_owned(), json(&pending)?);
        }
    }
    Ok(value)
}

fn raw_header(api: &Api, (id,): (BlockId,)) -> RpcResult<Bytes> {
    let header = api.header(id)?.ok_or_else(RpcError::header_not_found)?;
    Ok(alloy_rlp::encode(header.inner()).into())
}

fn raw_block(api: &Api, (id,): (BlockId,)) -> RpcResult<Bytes> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    Ok(block.rlp().into())
}

fn raw_receipts(api: &Api, (id,): (BlockId,)) -> RpcResult<Vec<Bytes>> {
    let block = api.block(id)?.ok_or_else(|| RpcError::server("block not found"))?;
    let indices = 0..block.receipts.len();
    Ok(indices.map(|i| convert::consensus_receipt(&block, i).encoded_2718().into()).collect())
}

fn json(value: &impl Serialize) -> RpcResult<Value> {
    serde_json::to_value(value).map_err(RpcError::internal)
}
