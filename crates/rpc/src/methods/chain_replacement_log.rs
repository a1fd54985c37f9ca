//! Logs which key has reset, reverted or loaded the chain.

use super::registry::{MethodRegistry, RpcCallback};
use crate::context::RpcApi;
use blockraft_api::RequestContext;
use futures::FutureExt;
use std::sync::Arc;

/// The names of the test methods that replace blocks, without their namespaces.
const REPLACING_METHODS: [&str; 6] =
    ["reset", "revert", "rollback", "reorg", "setHead", "loadState"];

/// Makes the registered test methods that replace blocks log their successful calls.
pub(crate) fn install(module: &mut MethodRegistry) {
    module.wrap_callbacks(with_log_line);
}

fn with_log_line(api: &Arc<RpcApi>, name: &str, callback: RpcCallback) -> RpcCallback {
    let is_replacing = name.split_once('_').is_some_and(|(_, it)| REPLACING_METHODS.contains(&it));
    let (true, RpcCallback::Async(call)) = (is_replacing, callback.clone()) else {
        return callback;
    };

    let api = api.clone();
    let method: Arc<str> = name.into();
    RpcCallback::Async(Arc::new(move |id, params, bytes_max, extensions| {
        let key = RequestContext::with_current(|request| request.client_name.clone());
        let old_head = api.store.head();
        let response = call(id, params, bytes_max, extensions);
        let api = api.clone();
        let method = method.clone();
        async move {
            let response = response.await;
            if response.is_success() {
                let new_head = api.store.head();
                tracing::info!(
                    %method,
                    key = %key.unwrap_or_default(),
                    old_head = old_head.number,
                    old_hash = %old_head.hash(),
                    new_head = new_head.number,
                    new_hash = %new_head.hash(),
                    "a client has reset, reverted or loaded the chain"
                );
            }
            response
        }
        .boxed()
    }))
}
