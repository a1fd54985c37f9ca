//! Methods for transactions and receipts. An unknown transaction yields `null`, never an error.

use crate::{
    context::{api::Api, block_id::SHORT_BLOCK_GAS_MAX, convert, search::Located},
    error::RpcResult,
    methods::{
        declaration::{
            Declaration, FollowerRoute, ForkRoute, MINED_TRANSACTION, POOL_READ, PoolRead,
            ResponseLimit, block_at,
        },
        module::{Module, Run},
        params::{self},
    },
};
use alloy_consensus::Transaction as _;
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_primitives::{Address, B256, Bytes};
use alloy_rpc_types_eth::{Transaction as RpcTransaction, TransactionReceipt};
use blockraft_api::Quantity;
use jsonrpsee::types::Params;

pub(crate) fn register(module: &mut Module) {
    let lookup = Declaration {
        follower: FollowerRoute::UnknownTransaction,
        pool: PoolRead::UnknownHash,
        ..MINED_TRANSACTION
    };
    let receipt = Declaration {
        fork: ForkRoute::Receipt,
        response: ResponseLimit::WholeBlock,
        ..MINED_TRANSACTION
    };
    let short = Run::Excerpt(is_short);
    let stored = Run::Excerpt(|_, _| false);
    module.add(short, "eth_getTransactionByHash", lookup, |api, (hash,): (B256,)| {
        api.transaction_by_hash(&hash)
    });
    module.add(short, "eth_getTransactionReceipt", receipt, |api, (hash,): (B256,)| {
        api.receipt(&hash)
    });
    let names =
        ["eth_getTransactionByBlockHashAndIndex", "eth_getTransactionByBlockNumberAndIndex"];
    module.add(stored, names, block_at(0), by_index);
    module.add(Run::Read, "eth_getTransactionBySenderAndNonce", POOL_READ, by_sender_and_nonce);
    module.add(Run::BULK, "eth_pendingTransactions", POOL_READ, |api, ()| {
        Ok(pending_transactions(api))
    });
    module.add(stored, ["eth_getRawTransactionByHash", "debug_getRawTransaction"], lookup, raw);
    let names =
        ["eth_getRawTransactionByBlockHashAndIndex", "eth_getRawTransactionByBlockNumberAndIndex"];
    module.add(stored, names, block_at(0), raw_at);
}

/// Returns whether the transaction named by the first parameter is pooled, or is a small one of a
/// block in memory.
fn is_short(api: &Api, params: &Params<'_>) -> bool {
    params::first(params).is_ok_and(|hash| match api.store.recent_transaction(&hash) {
        Some((block, index)) => block.gas_used_by(index) <= SHORT_BLOCK_GAS_MAX,
        None => api.pool.read().by_hash(&hash).is_some(),
    })
}

impl Api {
    /// Returns a transaction's receipt, or `None` if no block includes it.
    pub(crate) fn receipt(&self, hash: &B256) -> RpcResult<Option<TransactionReceipt>> {
        Ok(self
            .locate(hash)?
            .map(|(header, included)| convert::receipt_in(&self.spec(), &header, included)))
    }

    /// Looks up a transaction in the pool and then in the chain. A transaction leaves the pool only
    /// after its block is visible, so this order cannot miss one that is included concurrently.
    fn transaction_by_hash(&self, hash: &B256) -> RpcResult<Option<RpcTransaction>> {
        let pooled = self.pool.read().by_hash(hash).map(|(_, tx)| tx.clone());
        Ok(self
            .locate(hash)?
            .map(to_json)
            .or_else(|| pooled.as_ref().map(convert::pending_transaction)))
    }
}

/// Returns the transaction at an index of a block, if there is one.
fn at(api: &Api, block: BlockId, index: Quantity) -> RpcResult<Option<RpcTransaction>> {
    let index = usize::try_from(index.0).unwrap_or(usize::MAX);
    if block.is_pending() {
        let pending = api.pending_block()?;
        let exists = index < pending.transactions.len();
        return Ok(exists.then(|| convert::pending_block_transaction(&pending, index)));
    }
    let Some(number) = api.known_number(block)? else { return Ok(None) };
    Ok(api.locate_at(number, index)?.map(to_json))
}

fn to_json(located: Located) -> RpcTransaction {
    let (header, included) = located;
    convert::transaction_in(&header, included.index, &included.transaction)
}

fn to_raw(located: Located) -> Bytes {
    let (_, included) = located;
    included.transaction.encoded_2718().into()
}

fn by_index(api: &Api, (block, index): (BlockId, Quantity)) -> RpcResult<Option<RpcTransaction>> {
    at(api, block, index)
}

fn by_sender_and_nonce(
    api: &Api,
    (sender, Quantity(nonce)): (Address, Quantity),
) -> RpcResult<Option<RpcTransaction>> {
    let content = api.pool.read().content_from(sender);
    if let Some(located) = api.locate_by_nonce(sender, nonce)? {
        return Ok(Some(to_json(located)));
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
    Ok(api.locate(&hash)?.map(to_raw).or(pooled))
}

fn raw_at(api: &Api, (block, index): (BlockId, Quantity)) -> RpcResult<Option<Bytes>> {
    Ok(at(api, block, index)?.map(|tx| tx.inner.encoded_2718().into()))
}
