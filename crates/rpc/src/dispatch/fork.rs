//! Middleware that routes reads of pre-fork blocks, those up to the fork block, to the upstream.
//!
//! Each method declares its [`ForkRoute`], and only reads have one. Tags are resolved to numbers
//! first. Upstream data above the fork block is never returned, because the upstream chain has
//! advanced since.

mod otterscan;
mod ranges;
mod search;

use super::{Service, as_call, routes::Routes};
use crate::{
    context::api::Api,
    error::{RpcError, RpcResult},
    methods::{
        declaration::{BlockParam, Declaration, ForkRoute},
        lists::{TOO_MANY_ITEMS, Weights},
        module::Responder,
        params::{check_count, is_bare_bytes, json_at, json_field},
    },
};
use alloy_consensus::Header;
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::{B256, Bytes, U64};
use alloy_rlp::Decodable;
use blockraft_upstream::{Base, Call, Retry};
use futures::{FutureExt, future::Either};
use jsonrpsee::{
    MethodResponse,
    core::middleware::{Batch, Notification, RpcServiceT},
    types::Request,
};
use ranges::OldFilters;
use serde::Deserialize;
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};
use std::sync::Arc;

/// The middleware layer that serves a forked chain's pre-fork blocks from the upstream.
#[derive(Clone)]
pub(super) struct Fork<S> {
    inner: S,
    api: Arc<Api>,
    routes: Arc<Routes>,
    old_filters: Arc<OldFilters>,
    response_bytes_max: usize,
}

/// The JSON result of a call that fork routing has served; `None` if the local method must serve
/// it.
type Routed = RpcResult<Option<Box<RawValue>>>;

impl<S: Service> Fork<S> {
    pub(super) fn new(
        inner: S,
        api: Arc<Api>,
        routes: Arc<Routes>,
        response_bytes_max: usize,
    ) -> Self {
        Self { inner, api, routes, old_filters: Arc::default(), response_bytes_max }
    }

    /// Routes a call according to its method's [`ForkRoute`]. Parameters that do not parse are left
    /// to the local method, which reports the error.
    async fn route(
        &self,
        base: &Base,
        declaration: Declaration,
        mut method: &str,
        params: &str,
    ) -> Routed {
        let Declaration { block, fork: route, .. } = declaration;
        let fork_block = base.origin().number;
        let call = || self.decode_call(method, params);
        // The last block for which the upstream serves the call.
        let last_upstream_block = match route {
            ForkRoute::Local => return Ok(None),
            ForkRoute::StateOrPosition(index, key) if has_position(params, index, key) => {
                Some(fork_block)
            }
            ForkRoute::State | ForkRoute::StateOrPosition(..) | ForkRoute::Listing => {
                fork_block.checked_sub(1)
            }
            ForkRoute::Block | ForkRoute::Proof => Some(fork_block),
            ForkRoute::BlockAs(standard) => {
                method = standard;
                Some(fork_block)
            }
            ForkRoute::EncodedBlock => return route_encoded_block(base, call()?).await,
            ForkRoute::BlockPair => return self.route_block_pair(base, call()?).await,
            ForkRoute::Transaction => return self.route_transaction(base, call()?, false).await,
            ForkRoute::Receipt => return self.route_transaction(base, call()?, true).await,
            ForkRoute::Range(range) => return self.route_range(base, range, call()?).await,
            ForkRoute::ExplorerBlock(result) => {
                return self.route_explorer_block(base, result, call()?).await;
            }
            ForkRoute::ExplorerTrace(result) => {
                return self.route_explorer_trace(base, result, call()?).await;
            }
            ForkRoute::ExplorerSearch(direction) => {
                return self.route_explorer_search(base, direction, call()?).await;
            }
        };
        // The other parameters may be large, and are read here only for the upstream.
        let Some(id) = self.named_block(params, block) else { return Ok(None) };
        let number = self.number_of(base, id).await?;
        let Some(number) = number.filter(|number| Some(*number) <= last_upstream_block) else {
            return match route {
                ForkRoute::Proof => Err(RpcError::server(format!(
                    "a fork has no proofs above block {fork_block}, at which it begins"
                ))),
                ForkRoute::Listing => Err(RpcError::server(
                    "a fork cannot list the state of the chain that it continues",
                )),
                _ => Ok(None),
            };
        };
        let tag_number = matches!(id, BlockId::Number(_)).then_some(number);
        let params = self.upstream_params(params, block, tag_number)?;
        Ok(Some(base.call_cached(Call::encoded(method, params), |_| true).await?))
    }

    /// Returns parameters in the form that the upstream takes, with `number` as their block. A
    /// parameter with too many JSON items to decode is passed on unchanged.
    fn upstream_params(
        &self,
        params: &str,
        block: BlockParam,
        number: Option<u64>,
    ) -> RpcResult<Box<RawValue>> {
        check_count(params)?;
        let mut params: Vec<Box<RawValue>> =
            serde_json::from_str(params).map_err(RpcError::invalid_params)?;
        let (block_index, key) = match block {
            BlockParam::At(index) => (index, None),
            BlockParam::Field(index, key) => (index, Some(key)),
            BlockParam::None | BlockParam::Range(_) => (0, None),
        };
        if number.is_some() && params.len() == block_index {
            params.push(RawValue::NULL.to_owned());
        }
        for (index, param) in params.iter_mut().enumerate() {
            let number = number.filter(|_| index == block_index);
            if number.is_some() {
                Weights::FREE_FORM.check(index, param.get())?;
            } else if Weights::FREE_FORM.is_too_dense(param.get()) {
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

    /// Returns a call in the form that the upstream takes.
    fn decode_call(&self, method: &str, params: &str) -> RpcResult<Call> {
        if Weights::FREE_FORM.is_too_dense(params) {
            return Err(RpcError::invalid_params(TOO_MANY_ITEMS));
        }
        Ok(Call::new(method, self.decode_value(params).unwrap_or_else(|| json!([]))))
    }

    /// Returns the block that a call names; `None` if its parameters have another shape.
    fn named_block(&self, params: &str, block: BlockParam) -> Option<BlockId> {
        let json = match block {
            BlockParam::At(index) => json_at(params, index)?,
            BlockParam::Field(index, key) => json_field(json_at(params, index)?, key)?,
            BlockParam::None | BlockParam::Range(_) => return None,
        };
        if Weights::FREE_FORM.is_too_dense(json) {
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

    /// Routes a method whose first two parameters are the ends of a range. The second is optional.
    async fn route_block_pair(&self, base: &Base, mut call: Call) -> Routed {
        let mut numbers = Vec::new();
        let ends = call.params.as_array_mut().into_iter().flatten().take(2);
        for block_param in ends.filter(|block_param| !block_param.is_null()) {
            let id = block_param
                .as_u64()
                .map(BlockId::from)
                .or_else(|| BlockId::deserialize(&*block_param).ok());
            let Some(id) = id else { return Ok(None) };
            let Some(number) = self.number_of(base, id).await? else { return Ok(None) };
            if let BlockId::Number(_) = id {
                *block_param = json!(number);
            }
            numbers.push(number);
        }
        let fork_block = base.origin().number;
        match numbers[..] {
            [last] | [_, last] if last <= fork_block => {
                Ok(Some(base.call_cached(call, |_| true).await?))
            }
            [first, _] if first < fork_block => Err(RpcError::invalid_params(format!(
                "the range cannot span block {fork_block}, at which this fork begins"
            ))),
            _ => Ok(None),
        }
    }

    /// Returns the number of a block; `None` for the pending one, and for a hash that is neither
    /// local nor up to the forked block.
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

    /// Routes a method whose first parameter is a transaction hash. `result_has_block_number` is
    /// true if the call's result has a `blockNumber`, which saves a request.
    async fn route_transaction(
        &self,
        base: &Base,
        call: Call,
        result_has_block_number: bool,
    ) -> Routed {
        let Ok(hash) = B256::deserialize(&call.params[0]) else { return Ok(None) };
        let is_pooled = self.api.pool.read().by_hash(&hash).is_some();
        if is_pooled || self.api.store.transaction(&hash)?.is_some() {
            return Ok(None);
        }
        let lookup_method =
            if result_has_block_number { &call.method } else { "eth_getTransactionByHash" };
        let is_pre_fork = |found: &str| old_number(base, found, "blockNumber").is_some();
        // A transaction that a revert has removed is unknown, with or without the upstream.
        let is_local = base.is_local_transaction(&hash);
        let retry = if is_local { Retry::Brief } else { Retry::Full };
        let found = match base
            .call_cached_with(Call::new(lookup_method, json!([hash])), retry, is_pre_fork)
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

async fn route_encoded_block(base: &Base, call: Call) -> Routed {
    let number = Bytes::deserialize(&call.params[0]).ok().and_then(|rlp| {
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
fn has_position(params: &str, index: usize, key: &str) -> bool {
    let json = json_at(params, index).and_then(|param| json_field(param, key));
    json.is_some_and(|json| serde_json::from_str::<U64>(json).is_ok())
}

/// Adds `0x` to bytes that lack it, because the upstream may require it.
fn add_hex_prefixes(value: &mut Value) {
    match value {
        Value::String(text) if is_bare_bytes(text) => text.insert_str(0, "0x"),
        Value::Array(items) => items.iter_mut().for_each(add_hex_prefixes),
        Value::Object(fields) => {
            let typed = fields.iter_mut().filter(|(key, _)| *key != "tracerConfig");
            typed.for_each(|(_, field)| add_hex_prefixes(field));
        }
        _ => {}
    }
}

/// Returns the block number at `key` in the upstream's JSON, unless it lies above the forked block.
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
        let routed = self.api.fork().and_then(|base| {
            let route = self.routes.get(&*request.method)?;
            // The local method refuses a call without its key, or with too many items.
            let is_routed =
                route.declaration.fork != ForkRoute::Local && route.check(&request).is_ok();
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
                Some(result) => Responder::new(request.id, bytes_max).respond(result),
                None => layer.inner.call(request).await,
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
