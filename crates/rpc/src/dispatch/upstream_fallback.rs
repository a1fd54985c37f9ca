//! Completes the local response of a following node with data that only its upstream has: the pool
//! and the fee suggestions.

use crate::{
    context::RpcApi,
    methods::method_metadata::UpstreamRpcRouting,
    response::{CallResponse, ResponseEncoder},
};
use alloy_primitives::U64;
use blockraft_api::ChainFollowBackend;
use blockraft_rpc_transport::idempotent_requests::is_pending_tag;
use blockraft_upstream::UpstreamCall;
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

/// Returns whether a node that follows another chain may take a method's result from its upstream
/// node. The gateway forwards submissions.
pub(super) fn may_query_upstream(route: UpstreamRpcRouting) -> bool {
    !matches!(route, UpstreamRpcRouting::Local | UpstreamRpcRouting::Submission)
}

/// Returns the upstream's result if the method's `UpstreamRpcRouting` requires it and the upstream
/// responds, and the local response otherwise.
pub(super) async fn respond_with_upstream_fallback(
    api: Arc<RpcApi>,
    route: UpstreamRpcRouting,
    call: UpstreamCall,
    local: impl Future<Output = CallResponse>,
    responder: ResponseEncoder<'static>,
) -> CallResponse {
    let local = local.await;
    let Some(follower) = api.backend.follow_backend().filter(|_| local.is_success()) else {
        return local;
    };
    let local_result =
        serde_json::from_str::<Value>(local.as_json()).unwrap_or_default()["result"].take();
    let result = match route {
        UpstreamRpcRouting::PendingNonce
            if call.decode_params()[1].as_str().is_some_and(is_pending_tag) =>
        {
            upstream_pending_nonce(follower, call, &local_result).await
        }
        UpstreamRpcRouting::UnknownTransaction if local_result.is_null() => {
            follower.query_upstream(call).await.map(clear_block_fields)
        }
        UpstreamRpcRouting::FeeSuggestion => upstream_fee_suggestion(&api, follower, call).await,
        UpstreamRpcRouting::PendingNonce
        | UpstreamRpcRouting::UnknownTransaction
        | UpstreamRpcRouting::Local
        | UpstreamRpcRouting::Submission => None,
    };
    result.map_or(local, |result| responder.respond(Ok(result)))
}

/// Returns an account's pending nonce from the upstream node, unless a lagging upstream reports one
/// below the local nonce.
async fn upstream_pending_nonce(
    follower: &dyn ChainFollowBackend,
    call: UpstreamCall,
    local_result: &Value,
) -> Option<Value> {
    let upstream_nonce = follower.query_upstream(call).await?;
    (U64::deserialize(&upstream_nonce).ok()? > U64::deserialize(local_result).ok()?)
        .then_some(upstream_nonce)
}

/// Sets a transaction's block and index fields to null, because the upstream's block has not been
/// validated here.
fn clear_block_fields(mut transaction: Value) -> Value {
    for field in ["blockHash", "blockNumber", "blockTimestamp", "transactionIndex"] {
        if let Some(value) = transaction.get_mut(field) {
            *value = Value::Null;
        }
    }
    transaction
}

/// Returns the upstream's fee suggestion, which is requested once for each head.
async fn upstream_fee_suggestion(
    api: &RpcApi,
    follower: &dyn ChainFollowBackend,
    call: UpstreamCall,
) -> Option<Value> {
    let head = api.store.head().hash();
    let method = call.method.clone();
    let cached =
        api.upstream_fee_cache.lock().get(&method).filter(|(hash, _)| *hash == head).cloned();
    if let Some((_, fee)) = cached {
        return Some(fee);
    }
    let fee = follower.query_upstream(call).await.filter(Value::is_string)?;
    api.upstream_fee_cache.lock().insert(method, (head, fee.clone()));
    Some(fee)
}
