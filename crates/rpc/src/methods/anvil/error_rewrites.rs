//! Rewrites the errors of the ordinary methods into anvil's.

use super::errors;
use crate::{context::RpcApi, methods::registry::RpcCallback, response::CallResponse};
use futures::FutureExt;
use jsonrpsee::types::Id;
use std::sync::Arc;

/// Wraps a method's callback so that it returns anvil's errors.
pub(super) fn with_anvil_errors(api: &Arc<RpcApi>, _: &str, method: RpcCallback) -> RpcCallback {
    let api = api.clone();
    match method {
        RpcCallback::Sync(call) => {
            RpcCallback::Sync(Arc::new(move |id, params, bytes_max, extensions| {
                let response = call(id.clone(), params, bytes_max, extensions);
                rewrite_error(&api, response, id)
            }))
        }
        RpcCallback::Async(call) => {
            RpcCallback::Async(Arc::new(move |id, params, bytes_max, extensions| {
                let api = api.clone();
                let response = call(id.clone(), params, bytes_max, extensions);
                async move { rewrite_error(&api, response.await, id) }.boxed()
            }))
        }
    }
}

fn rewrite_error(api: &RpcApi, response: CallResponse, id: Id<'_>) -> CallResponse {
    let error = response.error_kind.as_ref().and_then(|kind| errors::to_anvil_error(api, kind));
    error.map_or(response, |error| CallResponse::error(id, error))
}
