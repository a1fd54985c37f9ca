//! Middleware that sends a fork's reads of the other chain's blocks to the upstream.
//!
//! Only the methods of [`route_of`] are forwarded, and all are read-only. Tags are resolved to numbers first. Upstream data above
//! the fork block is never returned, because the upstream chain has advanced since.

mod otterscan;
mod ranges;
mod search;

use super::{Service, as_call};
use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::module::Responder,
};
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::{B256, U64};
use blockraft_fork::{Base, Call, Retry};
use futures::{FutureExt, future::Either};
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, Notification, RpcServiceT},
    types::Request,
};
use ranges::OldFilters;
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use std::sync::Arc;

/// The part of a call that decides whether it goes to the upstream.
#[derive(Clone, Copy)]
enum Route {
    /// The parameter at this index names a state. Those before the forked block's are the upstream's.
    State(usize),
    /// The parameter at this index names a state whose true trie is needed, which exists up to the forked block.
    Proof(usize),
    /// The first parameter names a block.
    Block,
    /// The first parameter is a transaction's hash.
    Transaction,
    /// The method covers several blocks, see `ranges.rs`.
    Range,
    /// An explorer's method that names a block, see `otterscan.rs`.
    ExplorerBlock,
    /// An explorer's method that names a transaction.
    ExplorerTrace,
    /// An explorer's search for the transactions of an address.
    ExplorerSearch,
    /// The method would have to enumerate the upstream's state.
    Listing,
}

#[rustfmt::skip]
fn route_of(method: &str) -> Option<Route> {
    Some(match method {
        "eth_getBalance" | "eth_getTransactionCount" | "eth_getCode" | "eth_getAccountInfo" | "eth_getStorageValues"
        | "eth_call" | "eth_estimateGas" | "eth_createAccessList" | "eth_simulateV1" | "debug_traceCall"
        | "trace_callMany" => Route::State(1),
        "eth_getStorageAt" | "trace_call" => Route::State(2),
        "debug_executionWitness" => Route::Proof(0),
        "eth_getAccount" => Route::Proof(1),
        "eth_getProof" => Route::Proof(2),
        "eth_getBlockByNumber" | "eth_getBlockByHash" | "eth_getHeaderByNumber" | "eth_getHeaderByHash"
        | "eth_getBlockReceipts" | "eth_getBlockAccessList"
        | "eth_getBlockTransactionCountByNumber" | "eth_getBlockTransactionCountByHash"
        | "eth_getUncleCountByBlockNumber" | "eth_getUncleCountByBlockHash"
        | "eth_getUncleByBlockNumberAndIndex" | "eth_getUncleByBlockHashAndIndex"
        | "eth_getTransactionByBlockNumberAndIndex" | "eth_getTransactionByBlockHashAndIndex"
        | "eth_getRawTransactionByBlockNumberAndIndex" | "eth_getRawTransactionByBlockHashAndIndex"
        | "debug_getRawHeader" | "debug_getRawBlock" | "debug_getRawReceipts" | "debug_getRawBlockAccessList"
        | "debug_traceBlockByNumber" | "debug_traceBlockByHash" | "trace_block"
        | "trace_replayBlockTransactions" => Route::Block,
        "eth_getTransactionByHash" | "eth_getTransactionReceipt" | "eth_getRawTransactionByHash" | "debug_getRawTransaction"
        | "debug_traceTransaction" | "trace_transaction" | "trace_replayTransaction" | "trace_get" => Route::Transaction,
        "eth_getLogs" | "trace_filter" | "eth_feeHistory" | "eth_newFilter" | "eth_getFilterLogs"
        | "eth_getFilterChanges" => Route::Range,
        "erigon_getHeaderByNumber" | "ots_hasCode" | "ots_getBlockDetails" | "ots_getBlockDetailsByHash"
        | "ots_getBlockTransactions" => Route::ExplorerBlock,
        "ots_traceTransaction" | "ots_getInternalOperations" | "ots_getTransactionError" => Route::ExplorerTrace,
        "ots_searchTransactionsBefore" | "ots_searchTransactionsAfter" => Route::ExplorerSearch,
        "debug_accountRange" | "debug_storageRangeAt" => Route::Listing,
        _ => return None,
    })
}

#[derive(Clone)]
pub(super) struct Fork<S> {
    inner: S,
    api: Arc<Api>,
    old_filters: Arc<OldFilters>,
    response_bytes_max: usize,
}

/// The result of a call that is not answered as on any other chain.
type Routed = RpcResult<Option<Box<RawValue>>>;

impl<S: Service> Fork<S> {
    /// `inner` must serve only methods that `api` enables.
    pub(super) fn new(inner: S, api: Arc<Api>, response_bytes_max: usize) -> Self {
        Self { inner, api, old_filters: Arc::default(), response_bytes_max }
    }

    /// Parameters that do not parse are left to the local method, which has the error's text.
    async fn route(&self, base: &Base, route: Route, mut call: Call) -> Routed {
        let forked = base.origin().number;
        let (index, last) = match route {
            Route::State(index) => (index, forked.checked_sub(1)),
            Route::Proof(index) => (index, Some(forked)),
            Route::Block => (0, Some(forked)),
            Route::Transaction => return self.route_transaction(base, call).await,
            Route::Range => return self.route_range(base, call).await,
            Route::ExplorerBlock => return self.route_explorer_block(base, call).await,
            Route::ExplorerTrace => return self.route_explorer_trace(base, call).await,
            Route::ExplorerSearch => return self.route_explorer_search(base, call).await,
            Route::Listing => {
                return Err(RpcError::server(
                    "a fork cannot list the state of the chain that it continues",
                ));
            }
        };
        let Some(params) = call.params.as_array_mut().filter(|params| params.len() >= index) else {
            return Ok(None);
        };
        let Ok(id) = params.get(index).map_or(Ok(None), Option::<BlockId>::deserialize) else {
            return Ok(None);
        };
        let id = id.unwrap_or_default();
        let number = self.number_of(base, id).await?;
        let Some(number) = number.filter(|number| Some(*number) <= last) else {
            return match route {
                Route::Proof(_) => Err(RpcError::server(format!(
                    "a fork has no proofs above block {forked}, at which it begins"
                ))),
                _ => Ok(None),
            };
        };
        if let BlockId::Number(_) = id {
            params.resize(params.len().max(index + 1), Value::Null);
            params[index] = json!(U64::from(number));
        }
        Ok(Some(base.call_cached(call, |_| true).await?))
    }

    /// Returns the number of a block; `None` for the pending one, and for a hash that is neither local nor up to the forked block.
    async fn number_of(&self, base: &Base, id: BlockId) -> RpcResult<Option<u64>> {
        let hash = match id {
            BlockId::Number(BlockNumberOrTag::Pending) => return Ok(None),
            BlockId::Number(tag) => return Ok(Some(self.number_of_tag(tag))),
            BlockId::Hash(hash) => hash.block_hash,
        };
        if let Some(number) = self.api.store.number_of(&hash)? {
            return Ok(Some(number));
        }
        let block = Call::new("eth_getBlockByHash", json!([hash, false]));
        let block =
            base.call_cached(block, |block| old_number(base, block, "number").is_some()).await?;
        Ok(old_number(base, block.get(), "number"))
    }

    fn number_of_tag(&self, tag: BlockNumberOrTag) -> u64 {
        match tag {
            BlockNumberOrTag::Earliest => 0,
            tag => self.api.number(tag, self.api.store.head_number()),
        }
    }

    async fn route_transaction(&self, base: &Base, call: Call) -> Routed {
        let Ok(hash) = B256::deserialize(&call.params[0]) else { return Ok(None) };
        let is_pooled = self.api.pool.read().by_hash(&hash).is_some();
        if is_pooled || self.api.store.transaction(&hash)?.is_some() {
            return Ok(None);
        }
        // A receipt names its block, too, and saves a request.
        let locator = if call.method == "eth_getTransactionReceipt" {
            &call.method
        } else {
            "eth_getTransactionByHash"
        };
        let is_old = |found: &str| old_number(base, found, "blockNumber").is_some();
        // A transaction that a revert has removed is unknown, with or without the upstream.
        let is_local = base.is_local_transaction(&hash);
        let retry = if is_local { Retry::Brief } else { Retry::Full };
        let found =
            match base.call_cached_with(Call::new(locator, json!([hash])), retry, is_old).await {
                Err(_) if is_local => return Ok(None),
                found => found?,
            };
        Ok(match is_old(found.get()) {
            false => None,
            true if locator == call.method => Some(found),
            true => Some(base.call_cached(call, |_| true).await?),
        })
    }
}

/// Returns a number in the upstream's JSON, unless it lies above the forked block.
fn old_number(base: &Base, json: &str, key: &str) -> Option<u64> {
    let number = U64::deserialize(serde_json::from_str::<Value>(json).ok()?.get(key)?).ok()?;
    Some(number.to()).filter(|number| *number <= base.origin().number)
}

impl<S: Service> Service for Fork<S> {}

impl<S: Service> RpcServiceT for Fork<S> {
    type MethodResponse = MethodResponse;
    type NotificationResponse = ();
    type BatchResponse = Vec<MethodResponse>;

    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = MethodResponse> + Send + 'a {
        let is_served =
            |_: &_| self.api.serves(request.method.split('_').next().unwrap_or_default());
        let routed = self
            .api
            .fork()
            .filter(is_served)
            .and_then(|base| Some((base, route_of(&request.method)?)));
        let Some((base, route)) = routed else { return Either::Left(self.inner.call(request)) };
        let fork = self.clone();
        Either::Right(Box::pin(async move {
            let params =
                request.params.as_ref().and_then(|params| serde_json::from_str(params.get()).ok());
            let call = Call::new(&request.method, params.unwrap_or_else(|| json!([])));
            match fork.route(&base, route, call).await.transpose() {
                Some(result) => Responder::new(request.id, fork.response_bytes_max).respond(result),
                None => fork.inner.call(request).await,
            }
        }))
    }

    fn notification<'a>(
        &self,
        notification: Notification<'a>,
    ) -> impl Future<Output = ()> + Send + 'a {
        self.call(as_call(notification)).map(drop)
    }

    /// Passes a batch through: only writes are batched, and they are never forwarded.
    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<MethodResponse>> + Send + 'a {
        self.inner.batch(batch)
    }
}
