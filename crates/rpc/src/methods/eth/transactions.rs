//! Methods for transactions and receipts. An unknown transaction yields `null`, never an error.

use crate::{
    context::{api::Api, convert},
    error::RpcResult,
    methods::{
        module::{Module, Run},
        params::{self},
    },
};
use alloy_consensus::Transaction as _;
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_primitives::{Address, B256, Bytes};
use alloy_rpc_types_eth::{Transaction as RpcTransaction, TransactionReceipt};
use blockraft_api::Quantity;
use blockraft_primitives::SealedBlock;
use jsonrpsee::types::Params;
use std::sync::Arc;

pub(crate) fn register(module: &mut Module) {
    let short = Run::ShortReadIf(is_in_short_block);
    module.add(short, "eth_getTransactionByHash", |api, (hash,): (B256,)| {
        api.transaction_by_hash(&hash)
    });
    module.add(short, "eth_getTransactionReceipt", |api, (hash,): (B256,)| api.receipt(&hash));
    let names =
        ["eth_getTransactionByBlockHashAndIndex", "eth_getTransactionByBlockNumberAndIndex"];
    module.add(Run::Read, names, by_index);
    module.add(Run::Read, "eth_getTransactionBySenderAndNonce", by_sender_and_nonce);
    module.add(Run::Read, "eth_pendingTransactions", |api, ()| Ok(pending_transactions(api)));
    module.add(Run::Read, ["eth_getRawTransactionByHash", "debug_getRawTransaction"], raw);
    let names =
        ["eth_getRawTransactionByBlockHashAndIndex", "eth_getRawTransactionByBlockNumberAndIndex"];
    module.add(Run::Read, names, raw_at);
}

/// Returns whether the block of the transaction named by the first parameter is cheap to read, or there is no such block.
fn is_in_short_block(api: &Api, params: &Params<'_>) -> bool {
    let location = params::first(params).and_then(|hash| Ok(api.store.transaction(&hash)?));
    location.is_ok_and(|location| location.is_none_or(|at| api.is_short(at.block.into())))
}

impl Api {
    /// The block that includes the transaction, and its place there.
    pub(crate) fn locate(&self, hash: &B256) -> RpcResult<Option<(Arc<SealedBlock>, usize)>> {
        let Some(location) = self.store.transaction(hash)? else { return Ok(None) };
        Ok(self.store.block(location.block)?.map(|block| (block, location.index)))
    }

    /// The receipt; `None` for a transaction that no block includes.
    pub(crate) fn receipt(&self, hash: &B256) -> RpcResult<Option<TransactionReceipt>> {
        let Some((block, index)) = self.locate(hash)? else { return Ok(None) };
        let first_log = block.first_log_index(index);
        Ok(Some(convert::receipt(&self.spec(), &block, index, first_log)))
    }

    /// Looks up a transaction in the pool and then in the chain. A transaction leaves the pool only after its block is visible, so
    /// this order cannot miss one that is included concurrently.
    fn transaction_by_hash(&self, hash: &B256) -> RpcResult<Option<RpcTransaction>> {
        let pooled = self.pool.read().by_hash(hash).map(|(_, tx)| tx.clone());
        if let Some((block, index)) = self.locate(hash)? {
            return Ok(Some(convert::transaction(&block, index)));
        }
        Ok(pooled.as_ref().map(convert::pending_transaction))
    }
}

/// Returns the block and the index, if the block has a transaction there.
fn at(
    api: &Api,
    (block, Quantity(index)): (BlockId, Quantity),
) -> RpcResult<Option<(Arc<SealedBlock>, usize)>> {
    let Some(block) = api.block(block)? else { return Ok(None) };
    let index = usize::try_from(index).ok().filter(|i| *i < block.transactions.len());
    Ok(index.map(|index| (block, index)))
}

fn by_index(api: &Api, position: (BlockId, Quantity)) -> RpcResult<Option<RpcTransaction>> {
    Ok(at(api, position)?.map(|(block, index)| convert::transaction(&block, index)))
}

fn by_sender_and_nonce(
    api: &Api,
    (sender, Quantity(nonce)): (Address, Quantity),
) -> RpcResult<Option<RpcTransaction>> {
    let content = api.pool.read().content_from(sender);
    if let Some((block, index)) = api.locate_by_nonce(sender, nonce)? {
        return Ok(Some(convert::transaction(&block, index)));
    }
    let mut pooled = content.executable.iter().chain(&content.queued);
    Ok(pooled.find(|tx| tx.nonce() == nonce).map(convert::pending_transaction))
}

/// Returns the pool's executable transactions.
fn pending_transactions(api: &Api) -> Vec<RpcTransaction> {
    let content = api.pool.read().content();
    let executable = content.values().flat_map(|sender| &sender.executable);
    executable.map(convert::pending_transaction).collect()
}

fn raw(api: &Api, (hash,): (B256,)) -> RpcResult<Option<Bytes>> {
    let pooled = api.pool.read().by_hash(&hash).map(|(_, tx)| tx.encoded_2718().into());
    match api.locate(&hash)? {
        Some((block, index)) => Ok(Some(block.transactions[index].encoded_2718().into())),
        None => Ok(pooled),
    }
}

fn raw_at(api: &Api, position: (BlockId, Quantity)) -> RpcResult<Option<Bytes>> {
    Ok(at(api, position)?.map(|(block, index)| block.transactions[index].encoded_2718().into()))
}
