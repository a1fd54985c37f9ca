//! Registers the test methods that only edit accounts, such as `anvil_setBalance`. Neighbouring
//! calls in a batch can share one log entry, and each still has its own response.

use super::{
    method_metadata::TEST_COMMAND,
    params::{FromParams, parse_with_server_rules},
    registry::{AccountEditDecoder, MethodRegistry, RpcCallback, RpcMethodNames},
};
use crate::{context::RpcApi, error::RpcResult, response::ResponseEncoder};
use blockraft_primitives::AccountEdit;
use futures::{FutureExt, future::BoxFuture};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Logs edits as one entry, and returns once this node has applied it. If it refuses the edits, it
/// fails with the code of invalid parameters, and has changed nothing.
type ApplyAccountEdits = fn(Arc<RpcApi>, Vec<AccountEdit>) -> BoxFuture<'static, RpcResult<()>>;

/// The edits of neighbouring calls, each of which has this in its extensions. The first call logs
/// them, and the others take its result.
pub(crate) struct SharedAccountEdits {
    edits: Vec<AccountEdit>,
    result: OnceCell<RpcResult<()>>,
}

impl SharedAccountEdits {
    pub(crate) fn new(edits: Vec<AccountEdit>) -> Self {
        Self { edits, result: OnceCell::new() }
    }

    /// Applies the edits, unless an earlier call has. Returns `None` if they were refused: each
    /// call must then run alone, so that only those fail that cause the refusal.
    async fn apply_once(
        &self,
        api: &Arc<RpcApi>,
        apply: ApplyAccountEdits,
    ) -> Option<RpcResult<()>> {
        match self.result.get_or_init(|| apply(api.clone(), self.edits.clone())).await {
            Err(error) if error.is_invalid_params() => None,
            result => Some(result.clone()),
        }
    }
}

impl MethodRegistry {
    /// Adds a test method whose edits follow from its parameters alone, and which returns `result`.
    /// All such methods must have the same `apply`.
    pub fn add_account_edit<P: FromParams + 'static>(
        &mut self,
        names: impl RpcMethodNames,
        result: Option<bool>,
        apply: ApplyAccountEdits,
        to_edits: fn(P) -> RpcResult<Vec<AccountEdit>>,
    ) {
        let decode: Arc<AccountEditDecoder> =
            Arc::new(move |api, params| to_edits(parse_with_server_rules(api, params)?));
        for &name in names.names() {
            let decode_call = decode.clone();
            self.add_callback::<P>(name, TEST_COMMAND, move |services| {
                account_edit_callback(services.api().clone(), decode_call.clone(), apply, result)
            });
            self.set_edit_decoder(name, decode.clone());
        }
    }
}

fn account_edit_callback(
    api: Arc<RpcApi>,
    decode: Arc<AccountEditDecoder>,
    apply: ApplyAccountEdits,
    result: Option<bool>,
) -> RpcCallback {
    RpcCallback::Async(Arc::new(move |id, params, bytes_max, extensions| {
        let api = api.clone();
        let decode = decode.clone();
        let applied = async move {
            if let Some(shared) = extensions.get::<Arc<SharedAccountEdits>>()
                && let Some(applied) = shared.apply_once(&api, apply).await
            {
                return applied;
            }
            let edits = decode(&api, &params)?;
            drop(params);
            apply(api, edits).await
        };
        let responder = ResponseEncoder::new(id, bytes_max);
        async move { responder.respond(applied.await.map(|()| result)) }.boxed()
    }))
}
