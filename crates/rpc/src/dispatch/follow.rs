//! Completes the local response of a following node with data that only its upstream has: the pool
//! and the fee suggestions.

use crate::{
    context::api::Api,
    methods::{declaration::FollowerRoute, module::Responder},
};
use alloy_primitives::U64;
use blockraft_api::FollowBackend;
use blockraft_upstream::Call;
use jsonrpsee::MethodResponse;
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

/// Returns whether a method's result may come from the upstream. The gateway forwards submissions.
pub(super) fn may_ask_upstream(route: FollowerRoute) -> bool {
    !matches!(route, FollowerRoute::Local | FollowerRoute::Submission)
}

/// Returns the upstream's result where the route calls for it and the upstream responds, and the
/// local response otherwise.
pub(super) async fn respond(
    api: Arc<Api>,
    route: FollowerRoute,
    call: Call,
    local: impl Future<Output = MethodResponse>,
    responder: Responder<'static>,
) -> MethodResponse {
    let local = local.await;
    let Some(follower) = api.backend.follower().filter(|_| local.is_success()) else {
        return local;
    };
    let local_result =
        serde_json::from_str::<Value>(local.as_ref()).unwrap_or_default()["result"].take();
    let result = match route {
        FollowerRoute::PendingNonce if call.params[1] == "pending" => {
            pending_nonce(follower, call, &local_result).await
        }
        FollowerRoute::UnknownTransaction if local_result.is_null() => {
            follower.ask(call).await.map(as_pending)
        }
        FollowerRoute::Fee => fee(&api, follower, call).await,
        FollowerRoute::PendingNonce
        | FollowerRoute::UnknownTransaction
        | FollowerRoute::Local
        | FollowerRoute::Submission => None,
    };
    result.map_or(local, |result| responder.respond(Ok(result)))
}

/// Returns the upstream's nonce, unless a lagging upstream reports one below the local nonce.
async fn pending_nonce(
    follower: &dyn FollowBackend,
    call: Call,
    local_result: &Value,
) -> Option<Value> {
    let upstream_nonce = follower.ask(call).await?;
    (U64::deserialize(&upstream_nonce).ok()? > U64::deserialize(local_result).ok()?)
        .then_some(upstream_nonce)
}

/// Sets a transaction's block and index fields to null, because that block has not been validated
/// here.
fn as_pending(mut transaction: Value) -> Value {
    for field in ["blockHash", "blockNumber", "blockTimestamp", "transactionIndex"] {
        if let Some(value) = transaction.get_mut(field) {
            *value = Value::Null;
        }
    }
    transaction
}

/// Returns the upstream's fee suggestion, which is requested once for each head.
async fn fee(api: &Api, follower: &dyn FollowBackend, call: Call) -> Option<Value> {
    let head = api.store.head().hash();
    let method = call.method.clone();
    let cached = api.upstream_fees.lock().get(&method).filter(|(hash, _)| *hash == head).cloned();
    if let Some((_, fee)) = cached {
        return Some(fee);
    }
    let fee = follower.ask(call).await.filter(Value::is_string)?;
    api.upstream_fees.lock().insert(method, (head, fee.clone()));
    Some(fee)
}
