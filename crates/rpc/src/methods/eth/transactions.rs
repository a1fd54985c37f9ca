//! Transactions and their receipts. What is not there is `null`, never an error.

use crate::{
    context::{api::Api, convert},
    error::RpcResult,
    methods::{args::Args, registry::Registry},
};
use alloy_consensus::Transaction as _;
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_primitives::{Address, B256, Bytes};
use alloy_rpc_types_eth::{Transaction as RpcTransaction, TransactionReceipt};
use blockraft_primitives::SealedBlock;
use std::sync::Arc;

pub(crate) fn register(registry: &mut Registry) {
    registry.block_read("eth_getTransactionByHash", 1, is_in_short_block, |api, args| {
        api.transaction_by_hash(&args.required(0)?)
    });
    registry.read("eth_getTransactionByBlockHashAndIndex", 2, by_index);
    registry.read("eth_getTransactionByBlockNumberAndIndex", 2, by_index);
    registry.read("eth_getTransactionBySenderAndNonce", 2, by_sender_and_nonce);
    registry.read("eth_pendingTransactions", 0, |api, _| Ok(pending_transactions(api)));
    registry.block_read("eth_getTransactionReceipt", 1, is_in_short_block, |api, args| {
        api.receipt(&args.required(0)?)
    });
    registry.read("eth_getRawTransactionByHash", 1, |api, args| raw(api, &args.required(0)?));
    registry.read("eth_getRawTransactionByBlockHashAndIndex", 2, raw_at);
    registry.read("eth_getRawTransactionByBlockNumberAndIndex", 2, raw_at);
    registry.read("debug_getRawTransaction", 1, |api, args| raw(api, &args.required(0)?));
}

/// Whether the block of the transaction that the first argument names is short, or there is none.
fn is_in_short_block(api: &Api, args: &Args) -> bool {
    let location = args.required(0).and_then(|hash| Ok(api.store.transaction(&hash)?));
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

    /// The pool is asked first: a transaction leaves it only after its block is visible, so one that moves
    /// from pool to chain meanwhile is found in one of them.
    fn transaction_by_hash(&self, hash: &B256) -> RpcResult<Option<RpcTransaction>> {
        let pooled = self.pool.read().by_hash(hash).map(|(_, tx)| tx.clone());
        if let Some((block, index)) = self.locate(hash)? {
            return Ok(Some(convert::transaction(&block, index)));
        }
        Ok(pooled.as_ref().map(convert::pending_transaction))
    }
}

/// Block number or hash, and index.
fn at(api: &Api, args: &Args) -> RpcResult<Option<(Arc<SealedBlock>, usize)>> {
    let block: BlockId = args.required(0)?;
    let index = args.quantity(1)?;
    let Some(block) = api.block(block)? else { return Ok(None) };
    let index = usize::try_from(index).ok().filter(|i| *i < block.transactions.len());
    Ok(index.map(|index| (block, index)))
}

fn by_index(api: &Api, args: &Args) -> RpcResult<Option<RpcTransaction>> {
    Ok(at(api, args)?.map(|(block, index)| convert::transaction(&block, index)))
}

fn by_sender_and_nonce(api: &Api, args: &Args) -> RpcResult<Option<RpcTransaction>> {
    let (sender, nonce): (Address, _) = (args.required(0)?, args.quantity(1)?);
    let content = api.pool.read().content_from(sender);
    if let Some((block, index)) = api.locate_by_nonce(sender, nonce)? {
        return Ok(Some(convert::transaction(&block, index)));
    }
    let mut pooled = content.executable.iter().chain(&content.queued);
    Ok(pooled.find(|tx| tx.nonce() == nonce).map(convert::pending_transaction))
}

/// All of the pool that could go into the next block.
fn pending_transactions(api: &Api) -> Vec<RpcTransaction> {
    let content = api.pool.read().content();
    let executable = content.values().flat_map(|sender| &sender.executable);
    executable.map(convert::pending_transaction).collect()
}

fn raw(api: &Api, hash: &B256) -> RpcResult<Option<Bytes>> {
    let pooled = api.pool.read().by_hash(hash).map(|(_, tx)| tx.encoded_2718().into());
    match api.locate(hash)? {
        Some((block, index)) => Ok(Some(block.transactions[index].encoded_2718().into())),
        None => Ok(pooled),
    }
}

fn raw_at(api: &Api, args: &Args) -> RpcResult<Option<Bytes>> {
    Ok(at(api, args)?.map(|(block, index)| block.transactions[index].encoded_2718().into()))
}
