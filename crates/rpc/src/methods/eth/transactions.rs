//! Methods for transactions and receipts. An unknown transaction yields `null`, never an error.

use crate::{
    context::{
        RpcApi, block_id::SMALL_BLOCK_GAS_MAX, json_conversion,
        transaction_search::LocatedTransaction,
    },
    error::RpcResult,
    methods::{
        method_metadata::{
            ForkRpcRouting, MINED_TX_READ, POOL_READ, PoolReadCondition, ResponseSizeLimit,
            RpcMethodProperties, UpstreamRpcRouting, block_read_at_param,
        },
        params,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Header, Transaction as _};
use alloy_eips::{BlockId, eip2718::Encodable2718};
use alloy_primitives::{Address, B256, Bytes};
use alloy_rpc_types_eth::{Transaction as RpcTransaction, TransactionReceipt};
use blockraft_api::Quantity;
use blockraft_primitives::Transaction;
use jsonrpsee::types::Params;
use serde::Serialize;

pub(crate) fn register(module: &mut MethodRegistry) {
    let lookup = RpcMethodProperties {
        follower_route: UpstreamRpcRouting::UnknownTransaction,
        pool_read_condition: PoolReadCondition::IfUnknownHash,
        ..MINED_TX_READ
    };
    let receipt = RpcMethodProperties {
        fork_route: ForkRpcRouting::Receipt,
        response_limit: ResponseSizeLimit::WholeBlock,
        ..MINED_TX_READ
    };
    let short = RpcMethodThreadPolicy::TransactionRead(is_short_transaction_read);
    let stored = RpcMethodThreadPolicy::TransactionRead(|_, _| false);
    module.add(short, "eth_getTransactionByHash", lookup, |api, (hash,): (B256,)| {
        api.transaction_by_hash(&hash)
    });
    module.add(short, "eth_getTransactionReceipt", receipt, |api, (hash,): (B256,)| {
        api.receipt(&hash)
    });
    let names =
        ["eth_getTransactionByBlockHashAndIndex", "eth_getTransactionByBlockNumberAndIndex"];
    module.add(stored, names, block_read_at_param(0), get_transaction_by_index);
    module.add(
        RpcMethodThreadPolicy::Read,
        "eth_getTransactionBySenderAndNonce",
        POOL_READ,
        get_transaction_by_sender_and_nonce,
    );
    module.add(
        RpcMethodThreadPolicy::LONG_BULK_READ,
        "eth_pendingTransactions",
        POOL_READ,
        |api, ()| Ok(pending_transactions(api)),
    );
    module.add(
        stored,
        ["eth_getRawTransactionByHash", "debug_getRawTransaction"],
        lookup,
        get_raw_transaction,
    );
    let names =
        ["eth_getRawTransactionByBlockHashAndIndex", "eth_getRawTransactionByBlockNumberAndIndex"];
    module.add(stored, names, block_read_at_param(0), get_raw_transaction_by_index);
}

/// Returns whether the transaction named by the first parameter is pooled, or is a small one of a
/// block in memory.
fn is_short_transaction_read(api: &RpcApi, params: &Params<'_>) -> bool {
    params::parse_first(params).is_ok_and(|hash| match api.store.recent_transaction(&hash) {
        Some((block, index)) => block.transaction_gas_used(index) <= SMALL_BLOCK_GAS_MAX,
        None => api.pool.read().get_by_hash(&hash).is_some(),
    })
}

/// A receipt in the form in which the `eth_` methods return it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReceiptResponse {
    #[serde(flatten)]
    receipt: TransactionReceipt,
    #[serde(skip_serializing_if = "Option::is_none")]
    block_timestamp: Option<u64>,
}

impl RpcApi {
    /// Adds the fields of its block to a receipt, if the rules ask for them.
    pub(crate) fn receipt_response(
        &self,
        header: &Header,
        mut receipt: TransactionReceipt,
    ) -> ReceiptResponse {
        if !self.rules.receipts_have_block_fields {
            return ReceiptResponse { receipt, block_timestamp: None };
        }
        let blob_params = self.chain_spec().blob_params(header.timestamp);
        receipt.blob_gas_price = blob_params.and_then(|params| header.blob_fee(params)).or(Some(1));
        ReceiptResponse { receipt, block_timestamp: Some(header.timestamp) }
    }

    /// Returns a transaction's receipt, or `None` if no block includes it.
    pub(crate) fn receipt(&self, hash: &B256) -> RpcResult<Option<ReceiptResponse>> {
        Ok(self.find_transaction(hash)?.map(|(header, included)| {
            let receipt =
                json_conversion::to_rpc_receipt_with_header(&self.chain_spec(), &header, included);
            self.receipt_response(&header, receipt)
        }))
    }

    /// Looks up a transaction in the pool and then in the chain. A transaction leaves the pool only
    /// after its block is visible, so this order cannot miss one that is included concurrently.
    fn transaction_by_hash(&self, hash: &B256) -> RpcResult<Option<RpcTransaction>> {
        let pooled = self.pool.read().get_by_hash(hash).map(|(_, tx)| tx.clone());
        Ok(self
            .find_transaction(hash)?
            .map(to_rpc_transaction)
            .or_else(|| pooled.map(|tx| self.pooled_transaction_response(&tx))))
    }

    fn pooled_transaction_response(&self, tx: &Transaction) -> RpcTransaction {
        let mut converted = json_conversion::to_rpc_pool_transaction(tx);
        if self.rules.prices_pooled_transactions {
            let base_fee = self.next_base_fee().unwrap_or(0);
            converted.effective_gas_price = Some(tx.effective_gas_price(Some(base_fee)));
        }
        converted
    }
}

/// Returns the transaction at an index of a block, if there is one.
fn get_transaction_by_index(
    api: &RpcApi,
    (block, index): (BlockId, Quantity),
) -> RpcResult<Option<RpcTransaction>> {
    let index = usize::try_from(index.0).unwrap_or(usize::MAX);
    if block.is_pending() {
        let pending = api.pending_block()?;
        let exists = index < pending.transactions.len();
        return Ok(
            exists.then(|| json_conversion::to_rpc_pending_block_transaction(&pending, index))
        );
    }
    let Some(number) = api.resolve_block_id(block)? else { return Ok(None) };
    Ok(api.find_transaction_at(number, index)?.map(to_rpc_transaction))
}

fn to_rpc_transaction(located: LocatedTransaction) -> RpcTransaction {
    let (header, included) = located;
    json_conversion::to_rpc_transaction_with_header(&header, included.index, &included.transaction)
}

fn to_raw_transaction(located: LocatedTransaction) -> Bytes {
    let (_, included) = located;
    included.transaction.encoded_2718().into()
}

fn get_transaction_by_sender_and_nonce(
    api: &RpcApi,
    (sender, Quantity(nonce)): (Address, Quantity),
) -> RpcResult<Option<RpcTransaction>> {
    let content = api.pool.read().content_from(sender);
    if let Some(located) = api.find_transaction_by_nonce(sender, nonce)? {
        return Ok(Some(to_rpc_transaction(located)));
    }
    let mut pooled = content.executable.iter().chain(&content.queued);
    Ok(pooled.find(|tx| tx.nonce() == nonce).map(json_conversion::to_rpc_pool_transaction))
}

/// Returns the pool's executable transactions.
fn pending_transactions(api: &RpcApi) -> Vec<RpcTransaction> {
    let content = api.pool.read().content();
    let executable = content.values().flat_map(|sender| &sender.executable);
    executable.map(json_conversion::to_rpc_pool_transaction).collect()
}

fn get_raw_transaction(api: &RpcApi, (hash,): (B256,)) -> RpcResult<Option<Bytes>> {
    let pooled = api.pool.read().get_by_hash(&hash).map(|(_, tx)| tx.encoded_2718().into());
    Ok(api.find_transaction(&hash)?.map(to_raw_transaction).or(pooled))
}

fn get_raw_transaction_by_index(
    api: &RpcApi,
    (block, index): (BlockId, Quantity),
) -> RpcResult<Option<Bytes>> {
    Ok(get_transaction_by_index(api, (block, index))?.map(|tx| tx.inner.encoded_2718().into()))
}
