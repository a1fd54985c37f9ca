//! Middleware that routes reads of pre-fork blocks, those up to the fork block, to the upstream.
//!
//! Each method declares its [`ForkRpcRouting`], and only reads have one. Tags are resolved to
//! numbers first. Upstream data above the fork block is never returned, because the upstream chain
//! has advanced since.

mod address_search;
mod block_ranges;
mod otterscan;

use super::{InnerRpcService, method_routes::MethodRoutes};
use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult},
    methods::{
        filters::ReplicatedEthFilters,
        method_metadata::{BlockParamLocation, ForkRpcRouting, RpcMethodProperties},
        param_array_limits::{JsonDecodeMemoryCosts, TOO_MANY_ITEMS_MESSAGE},
        params::{check_param_count, is_unprefixed_hex, json_field, param_json_at},
    },
    response::{CallResponse, ResponseEncoder},
};
use alloy_consensus::Header;
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::{B256, Bytes, U64};
use alloy_rlp::Decodable;
use block_ranges::UnpolledPreForkFilters;
use blockraft_upstream::{ForkBackend, UpstreamCall, UpstreamRetryPolicy};
use futures::future::Either;
use jsonrpsee::{core::middleware::Batch, types::Request};
use serde::Deserialize;
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};
use std::sync::Arc;

/// The middleware layer that serves a forked chain's pre-fork blocks from the upstream.
#[derive(Clone)]
pub(super) struct ForkRoutingLayer<S> {
    inner: S,
    api: Arc<RpcApi>,
    routes: Arc<MethodRoutes>,
    filters: Arc<ReplicatedEthFilters>,
    unpolled_filters: Arc<UnpolledPreForkFilters>,
    response_bytes_max: usize,
}

/// The JSON result of a call that a fork's upstream node has served; `None` if the local method
/// must serve it.
type ForkRoutingResult = RpcResult<Option<Box<RawValue>>>;

impl<S: InnerRpcService> ForkRoutingLayer<S> {
    pub(super) fn new(
        inner: S,
        api: Arc<RpcApi>,
        routes: Arc<MethodRoutes>,
        filters: Arc<ReplicatedEthFilters>,
        response_bytes_max: usize,
    ) -> Self {
        Self { inner, api, routes, filters, unpolled_filters: Arc::default(), response_bytes_max }
    }

    /// Serves a call locally or from the fork's upstream node, according to its method's
    /// [`ForkRpcRouting`]. Parameters that do not parse are left to the local method, which reports
    /// the error.
    async fn route(
        &self,
        base: &ForkBackend,
        declaration: RpcMethodProperties,
        mut method: &str,
        params: &str,
    ) -> ForkRoutingResult {
        let RpcMethodProperties { block_param, fork_route: route, .. } = declaration;
        let fork_block = base.origin().number;
        let call = || self.decode_call(method, params);
        // The last block for which the upstream serves the call.
        let last_upstream_block = match route {
            ForkRpcRouting::Local => return Ok(None),
            ForkRpcRouting::StateOrTxIndex(index, key)
                if has_transaction_index(params, index, key) =>
            {
                Some(fork_block)
            }
            ForkRpcRouting::State
            | ForkRpcRouting::StateOrTxIndex(..)
            | ForkRpcRouting::StateEnumeration => fork_block.checked_sub(1),
            ForkRpcRouting::Block | ForkRpcRouting::Proof => Some(fork_block),
            ForkRpcRouting::BlockAlias(standard) => {
                method = standard;
                Some(fork_block)
            }
            ForkRpcRouting::EncodedBlock => return route_encoded_block(base, call()?).await,
            ForkRpcRouting::BlockPair => return self.route_block_pair(base, call()?).await,
            ForkRpcRouting::Transaction => {
                return self.route_transaction(base, call()?, false).await;
            }
            ForkRpcRouting::Receipt => return self.route_transaction(base, call()?, true).await,
            ForkRpcRouting::SplitRange(range) => {
                return self.route_range(base, range, call()?).await;
            }
            ForkRpcRouting::OtterscanBlock(result) => {
                return self.route_explorer_block(base, result, call()?).await;
            }
            ForkRpcRouting::OtterscanTrace(result) => {
                return self.route_explorer_trace(base, result, call()?).await;
            }
            ForkRpcRouting::OtterscanSearch(direction) => {
                return self.route_explorer_search(base, direction, call()?).await;
            }
        };
        // The other parameters may be large, and are read here only for the upstream.
        let Some(id) = self.requested_block(params, block_param) else { return Ok(None) };
        let number = self.resolve_block_id(base, id).await?;
        let Some(number) = number.filter(|number| Some(*number) <= last_upstream_block) else {
            return match route {
                ForkRpcRouting::Proof => Err(RpcError::server(format!(
                    "proofs are not available after block {fork_block}, at which this chain was \
                     forked: request that block or an earlier one"
                ))),
                ForkRpcRouting::StateEnumeration => Err(RpcError::server(
                    "a forked chain cannot list accounts or storage, because it fetches the \
                     original chain's state only on demand",
                )),
                _ => Ok(None),
            };
        };
        let tag_number = matches!(id, BlockId::Number(_)).then_some(number);
        let params = self.upstream_params(params, block_param, tag_number)?;
        Ok(Some(
            base.call_cached(UpstreamCall::with_encoded_params(method, params), |_| true).await?,
        ))
    }

    /// Returns parameters in the form that the fork's upstream node accepts, with `number` as their
    /// block. A parameter with too many JSON items to decode is passed on unchanged.
    fn upstream_params(
        &self,
        params: &str,
        block: BlockParamLocation,
        number: Option<u64>,
    ) -> RpcResult<Box<RawValue>> {
        check_param_count(params)?;
        let mut params: Vec<Box<RawValue>> =
            serde_json::from_str(params).map_err(RpcError::invalid_params)?;
        let (block_index, key) = match block {
            BlockParamLocation::Index(index) => (index, None),
            BlockParamLocation::Field(index, key) => (index, Some(key)),
            BlockParamLocation::None | BlockParamLocation::Range(_) => (0, None),
        };
        if number.is_some() && params.len() == block_index {
            params.push(RawValue::NULL.to_owned());
        }
        for (index, param) in params.iter_mut().enumerate() {
            let number = number.filter(|_| index == block_index);
            if number.is_some() {
                JsonDecodeMemoryCosts::FREE_FORM.check_density(index, param.get())?;
            } else if JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(param.get()) {
                continue;
            }
            let Some(mut value) = self.decode_value(param.get()) else { continue };
            match (number, key) {
                (Some(number), Some(key)) => value[key] = json!(U64::from(number)),
                (Some(number), None) => value = json!(U64::from(number)),
                (None, _) => {}
            }
            *param = to_raw_value(&value).map_err(RpcError::internal)?;
        }
        to_raw_value(&params).map_err(RpcError::internal)
    }

    /// Decodes a call's parameters into the form that the fork's upstream node accepts.
    fn decode_call(&self, method: &str, params: &str) -> RpcResult<UpstreamCall> {
        if JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(params) {
            return Err(RpcError::invalid_params(TOO_MANY_ITEMS_MESSAGE));
        }
        Ok(UpstreamCall::new(method, self.decode_value(params).unwrap_or_else(|| json!([]))))
    }

    /// Returns the block that a call names; `None` if its parameters have another shape.
    fn requested_block(&self, params: &str, block: BlockParamLocation) -> Option<BlockId> {
        let json = match block {
            BlockParamLocation::Index(index) => param_json_at(params, index)?,
            BlockParamLocation::Field(index, key) => {
                json_field(param_json_at(params, index)?, key)?
            }
            BlockParamLocation::None | BlockParamLocation::Range(_) => return None,
        };
        if JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(json) {
            return None;
        }
        let id = Option::<BlockId>::deserialize(self.decode_value(json)?).ok()?;
        Some(id.unwrap_or_default())
    }

    fn decode_value(&self, json: &str) -> Option<Value> {
        let mut value = serde_json::from_str(json).ok()?;
        if !self.api.rules.requires_hex_prefix {
            add_hex_prefixes(&mut value);
        }
        Some(value)
    }

    /// Routes a method whose first two parameters are the ends of a block range. The second is
    /// optional.
    async fn route_block_pair(&self, base: &ForkBackend, call: UpstreamCall) -> ForkRoutingResult {
        let mut numbers = Vec::new();
        let mut params = call.decode_params();
        let ends = params.as_array_mut().into_iter().flatten().take(2);
        for block_param in ends.filter(|block_param| !block_param.is_null()) {
            let id = block_param
                .as_u64()
                .map(BlockId::from)
                .or_else(|| BlockId::deserialize(&*block_param).ok());
            let Some(id) = id else { return Ok(None) };
            let Some(number) = self.resolve_block_id(base, id).await? else { return Ok(None) };
            if let BlockId::Number(_) = id {
                *block_param = json!(number);
            }
            numbers.push(number);
        }
        let fork_block = base.origin().number;
        match numbers[..] {
            [last] | [_, last] if last <= fork_block => {
                Ok(Some(base.call_cached(UpstreamCall::new(&call.method, params), |_| true).await?))
            }
            [first, _] if first < fork_block => Err(RpcError::invalid_params(format!(
                "the range cannot span block {fork_block}, at which this chain was forked: request \
                 the blocks up to it and after it separately"
            ))),
            _ => Ok(None),
        }
    }

    /// Returns the number of a block; `None` for the pending one, and for a hash that is neither of
    /// a local block nor of an upstream block up to the fork point.
    async fn resolve_block_id(&self, base: &ForkBackend, id: BlockId) -> RpcResult<Option<u64>> {
        let hash = match id {
            BlockId::Number(BlockNumberOrTag::Pending) => return Ok(None),
            BlockId::Number(tag) => return Ok(Some(self.resolve_block_tag(tag))),
            BlockId::Hash(hash) => hash.block_hash,
        };
        if let Some(number) = self.api.store.block_number_by_hash(&hash)? {
            return Ok(Some(number));
        }
        let block = UpstreamCall::new("eth_getBlockByHash", json!([hash, false]));
        let block = base
            .call_cached(block, |block| pre_fork_block_number(base, block, "number").is_some())
            .await?;
        Ok(pre_fork_block_number(base, block.get(), "number"))
    }

    fn resolve_block_tag(&self, tag: BlockNumberOrTag) -> u64 {
        match tag {
            BlockNumberOrTag::Earliest => 0,
            tag => self.api.resolve_block_tag(tag, self.api.store.head_number()),
        }
    }

    /// Routes a method whose first parameter is a transaction hash. `result_has_block_number` is
    /// true if the call's result has a `blockNumber`, which saves a request.
    async fn route_transaction(
        &self,
        base: &ForkBackend,
        call: UpstreamCall,
        result_has_block_number: bool,
    ) -> ForkRoutingResult {
        let Ok(hash) = B256::deserialize(&call.decode_params()[0]) else { return Ok(None) };
        let is_pooled = self.api.pool.read().get_by_hash(&hash).is_some();
        if is_pooled || self.api.store.transaction_location(&hash)?.is_some() {
            return Ok(None);
        }
        let lookup_method =
            if result_has_block_number { &call.method } else { "eth_getTransactionByHash" };
        let is_pre_fork = |found: &str| pre_fork_block_number(base, found, "blockNumber").is_some();
        // A transaction that a revert has removed is unknown, with or without the upstream.
        let is_local = base.is_local_transaction(&hash);
        let retry = if is_local { UpstreamRetryPolicy::Brief } else { UpstreamRetryPolicy::Full };
        let found = match base
            .call_cached_with_retry(
                UpstreamCall::new(lookup_method, json!([hash])),
                retry,
                is_pre_fork,
            )
            .await
        {
            Err(_) if is_local => return Ok(None),
            found => found?,
        };
        if !is_pre_fork(found.get()) {
            return Ok(None);
        }
        if lookup_method == call.method {
            return Ok(Some(found));
        }
        Ok(Some(base.call_cached(call, |_| true).await?))
    }
}

async fn route_encoded_block(base: &ForkBackend, call: UpstreamCall) -> ForkRoutingResult {
    let number = Bytes::deserialize(&call.decode_params()[0]).ok().and_then(|rlp| {
        let mut fields = alloy_rlp::Header::decode_bytes(&mut &rlp[..], true).ok()?;
        Some(Header::decode(&mut fields).ok()?.number)
    });
    if number.is_none_or(|number| number > base.origin().number) {
        return Ok(None);
    }
    Ok(Some(base.call_cached(call, |_| true).await?))
}

/// Returns whether a field of a parameter is the index of a transaction. -1 stands for the end of
/// the block.
fn has_transaction_index(params: &str, index: usize, key: &str) -> bool {
    let json = param_json_at(params, index).and_then(|param| json_field(param, key));
    json.is_some_and(|json| serde_json::from_str::<U64>(json).is_ok())
}

/// Adds `0x` to hex strings that lack it, because the upstream may require it.
fn add_hex_prefixes(value: &mut Value) {
    match value {
        Value::String(text) if is_unprefixed_hex(text) => text.insert_str(0, "0x"),
        Value::Array(items) => items.iter_mut().for_each(add_hex_prefixes),
        Value::Object(fields) => {
            let typed = fields.iter_mut().filter(|(key, _)| *key != "tracerConfig");
            typed.for_each(|(_, field)| add_hex_prefixes(field));
        }
        _ => {}
    }
}

/// Returns the block number at `key` in the upstream's JSON, unless it lies above the forked block.
fn pre_fork_block_number(base: &ForkBackend, json: &str, key: &str) -> Option<u64> {
    let number = U64::deserialize(serde_json::from_str::<Value>(json).ok()?.get(key)?).ok()?;
    Some(number.to()).filter(|number| *number <= base.origin().number)
}

impl<S: InnerRpcService> InnerRpcService for ForkRoutingLayer<S> {
    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = CallResponse> + Send + 'a {
        let routed = self.api.fork_backend().and_then(|base| {
            let route = self.routes.get(&*request.method)?;
            // The local method refuses a call with too many items.
            let is_routed = route.declaration.fork_route != ForkRpcRouting::Local
                && route.check_list_limits(&request).is_ok();
            is_routed.then_some((base, route))
        });
        let Some((base, route)) = routed else { return Either::Left(self.inner.call(request)) };
        let layer = self.clone();
        let declaration = route.declaration;
        let bytes_max = route.response_bytes_max;
        Either::Right(Box::pin(async move {
            let params = request.params.as_deref().map_or("[]", RawValue::get);
            let routed = layer.route(&base, declaration, &request.method, params).await;
            match routed.transpose() {
                Some(result) => ResponseEncoder::new(request.id, bytes_max).respond(result),
                None => layer.inner.call(request).await,
            }
        }))
    }

    /// Passes a batch to the inner service: only writes are batched, and they never go to the
    /// fork's upstream.
    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<CallResponse>> + Send + 'a {
        self.inner.batch(batch)
    }
}
