//! The innermost service, which calls the registered methods.

use super::{
    InnerRpcService, entry_method_name, method_routes::MethodRoutes, notification_to_call,
    run_batch_entry, upstream_fallback,
};
use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult},
    methods::registry::RpcCallback,
    methods::{
        eth::send_transaction::SEND_RAW_TRANSACTION_METHOD,
        param_array_limits::JsonDecodeMemoryCosts, params,
    },
    response::{CallResponse, ResponseEncoder},
};
use alloy_primitives::Bytes;
use blockraft_api::TxSubmitError;
use blockraft_upstream::UpstreamCall;
use futures::{
    FutureExt,
    future::{Either, join_all, ready},
};
use jsonrpsee::{
    core::middleware::{Batch, BatchEntry},
    types::{Params, Request},
};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct RpcMethodService {
    api: Arc<RpcApi>,
    routes: Arc<MethodRoutes>,
    response_bytes_max: usize,
}

impl RpcMethodService {
    pub(super) fn new(
        api: Arc<RpcApi>,
        routes: Arc<MethodRoutes>,
        response_bytes_max: usize,
    ) -> Self {
        Self { api, routes, response_bytes_max }
    }

    /// Hands calls of `eth_sendRawTransaction` to the gateway as one submission. Each gets the
    /// response that it would get alone.
    async fn submit_batch(&self, batch: Batch<'_>) -> Vec<CallResponse> {
        let mut raw = Vec::with_capacity(batch.len());
        let mut calls = Vec::with_capacity(batch.len());
        for entry in batch.into_iter().flatten() {
            let request = match entry {
                BatchEntry::Call(request) => request,
                BatchEntry::Notification(notification) => notification_to_call(notification),
            };
            let parsed = params::parse_with_server_rules(&self.api, &request.params())
                .map(|(bytes,): (Bytes,)| raw.push(bytes));
            calls.push((ResponseEncoder::new(request.id, self.response_bytes_max), parsed));
        }
        // A node that is stopping may return no result for the last transactions.
        let mut results = self.api.submit_transactions(raw).await.into_iter();
        let mut next_result =
            || -> RpcResult<_> { Ok(results.next().unwrap_or(Err(TxSubmitError::ShuttingDown))?) };
        calls
            .into_iter()
            .map(|(responder, parsed)| responder.respond(parsed.and_then(|()| next_result())))
            .collect()
    }
}

impl InnerRpcService for RpcMethodService {
    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = CallResponse> + Send + 'a {
        let refuse = |id, error: RpcError| Either::Left(ready(CallResponse::error(id, error)));
        let Some(route) = self.routes.get(&*request.method) else {
            return refuse(request.id, RpcError::method_not_found(&request.method));
        };
        if let Err(error) = route.check_list_limits(&request) {
            return refuse(request.id, error);
        }
        let Request { id, method, params, extensions, .. } = request;
        let params = Params::new(params.as_deref().map(|params| params.get()));
        let bytes_max = route.response_bytes_max;
        match &route.callback {
            RpcCallback::Sync(call) => Either::Left(ready(call(id, params, bytes_max, extensions))),
            RpcCallback::Async(call) => {
                let id = id.into_owned();
                let params = params.into_owned();
                let follower_route = route.declaration.follower_route;
                let may_forward = upstream_fallback::may_query_upstream(follower_route)
                    && self.api.backend.follow_backend().is_some()
                    && !params
                        .as_str()
                        .is_some_and(|json| JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(json));
                let forwarded = may_forward.then(|| {
                    let params = params.parse::<Vec<_>>().unwrap_or_default();
                    let call = UpstreamCall::new(&method, serde_json::Value::Array(params));
                    (call, ResponseEncoder::new(id.clone(), bytes_max))
                });
                let local = call(id, params, bytes_max, extensions);
                Either::Right(match forwarded {
                    Some((call, responder)) => {
                        let api = self.api.clone();
                        upstream_fallback::respond_with_upstream_fallback(
                            api,
                            follower_route,
                            call,
                            local,
                            responder,
                        )
                        .boxed()
                    }
                    None => local,
                })
            }
        }
    }

    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<CallResponse>> + Send + 'a {
        let service = self.clone();
        async move {
            let are_submissions =
                batch.iter().all(|entry| entry_method_name(entry) == SEND_RAW_TRANSACTION_METHOD);
            // A grouped submission accepts known transactions.
            if are_submissions
                && !service.api.rules.refuses_known_transactions
                && service.routes.contains_key(SEND_RAW_TRANSACTION_METHOD)
            {
                return service.submit_batch(batch).await;
            }
            let calls: Vec<_> =
                batch.into_iter().map(|entry| run_batch_entry(&service, entry)).collect();
            join_all(calls).await
        }
    }
}
