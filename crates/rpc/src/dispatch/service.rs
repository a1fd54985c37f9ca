//! The innermost service, which calls the registered methods. jsonrpsee's own has a private constructor.

use super::{
    Service, as_call,
    batches::{method, run_entry},
    follow,
};
use crate::{
    context::{admin_key::is_admin, api::Api, guests::is_guest},
    error::{RpcError, RpcResult, UNAUTHORIZED},
    methods::{eth::submit::SEND_RAW, module::Responder, params, perm},
};
use alloy_primitives::Bytes;
use blockraft_api::SubmitError;
use blockraft_fork::Call;
use blockraft_primitives::limits::RPC_BLOCK_RESPONSE_BYTES_MAX;
use futures::{
    FutureExt,
    future::{Either, join_all, ready},
};
use jsonrpsee::{
    ConnectionId, MethodCallback, MethodResponse, Methods,
    core::middleware::{Batch, BatchEntry, Notification, RpcServiceT},
    types::{Params, Request},
};
use std::{collections::BTreeSet, sync::Arc};

#[derive(Clone)]
pub(super) struct MethodService {
    api: Arc<Api>,
    methods: Methods,
    /// Methods that need no test key.
    public: Arc<BTreeSet<&'static str>>,
    response_bytes_max: usize,
}

impl MethodService {
    pub(super) fn new(
        api: Arc<Api>,
        methods: Methods,
        public: Arc<BTreeSet<&'static str>>,
        response_bytes_max: usize,
    ) -> Self {
        Self { api, methods, public, response_bytes_max }
    }

    /// Hands calls of `eth_sendRawTransaction` to the gateway as one submission. Each gets the response that it would get alone.
    async fn send_all(&self, batch: Batch<'_>) -> Vec<MethodResponse> {
        let mut raw = Vec::with_capacity(batch.len());
        let mut calls = Vec::with_capacity(batch.len());
        for entry in batch.into_iter().flatten() {
            let request = match entry {
                BatchEntry::Call(request) => request,
                BatchEntry::Notification(notification) => as_call(notification),
            };
            let parsed = params::parse(&request.params()).map(|(bytes,): (Bytes,)| raw.push(bytes));
            calls.push((Responder::new(request.id, self.response_bytes_max), parsed));
        }
        // A node that is stopping may have no verdict on the last ones.
        let mut verdicts = self.api.submit_all(raw).await.into_iter();
        let mut verdict =
            || -> RpcResult<_> { Ok(verdicts.next().unwrap_or(Err(SubmitError::ShuttingDown))?) };
        calls
            .into_iter()
            .map(|(responder, parsed)| responder.respond(parsed.and_then(|()| verdict())))
            .collect()
    }
}

/// Whether a method returns the transactions, receipts or logs of a whole block. A client cannot ask for less than one block, so
/// these have a higher limit. Queries of several blocks have their own limits.
fn returns_block_data(method: &str) -> bool {
    matches!(
        method,
        "eth_getBlockByHash"
            | "eth_getBlockByNumber"
            | "eth_getBlockReceipts"
            | "eth_getFilterChanges"
            | "eth_getFilterLogs"
            | "eth_getLogs"
            | "eth_getTransactionReceipt"
            | "debug_getRawBlock"
            | "debug_getRawReceipts"
    )
}

impl Service for MethodService {}

impl RpcServiceT for MethodService {
    type MethodResponse = MethodResponse;
    type NotificationResponse = ();
    type BatchResponse = Vec<MethodResponse>;

    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = MethodResponse> + Send + 'a {
        let Request { id, method, params, extensions, .. } = request;
        let params = Params::new(params.as_deref().map(|params| params.get()));
        let bytes_max = match returns_block_data(&method) {
            true => self.response_bytes_max.max(RPC_BLOCK_RESPONSE_BYTES_MAX),
            false => self.response_bytes_max,
        };
        let needs_admin_key = method.starts_with(perm::PREFIX);
        match self.methods.method(&method) {
            Some(_) if needs_admin_key && !is_admin() => {
                let error = RpcError::new(UNAUTHORIZED, "Unauthorized");
                Either::Left(ready(MethodResponse::error(id, error)))
            }
            Some(_) if is_guest() && !needs_admin_key && !self.public.contains(&*method) => {
                let text = format!(
                    "{method} needs this node's test key: at the end of the URL, or as `Authorization: Bearer KEY`"
                );
                Either::Left(ready(MethodResponse::error(id, RpcError::server(text))))
            }
            Some(MethodCallback::Sync(call)) => {
                Either::Left(ready(call(id, params, bytes_max, extensions)))
            }
            Some(MethodCallback::Async(call)) => {
                let (id, params) = (id.into_owned(), params.into_owned());
                let route =
                    follow::route_of(&method).filter(|_| self.api.backend.follower().is_some());
                let forwarded = route.map(|route| {
                    let params = params.parse::<Vec<_>>().unwrap_or_default();
                    let call = Call::new(&method, serde_json::Value::Array(params));
                    ((route, call), Responder::new(id.clone(), bytes_max))
                });
                let local = call(id, params, ConnectionId::default(), bytes_max, extensions);
                Either::Right(match forwarded {
                    Some((call, responder)) => {
                        follow::respond(self.api.clone(), call, local, responder).boxed()
                    }
                    None => local,
                })
            }
            // Subscriptions are ordinary methods here: jsonrpsee's sink cannot carry a memory reservation.
            Some(MethodCallback::Subscription(_) | MethodCallback::Unsubscription(_)) | None => {
                Either::Left(ready(MethodResponse::error(id, RpcError::method_not_found(&method))))
            }
        }
    }

    fn notification<'a>(
        &self,
        notification: Notification<'a>,
    ) -> impl Future<Output = ()> + Send + 'a {
        self.call(as_call(notification)).map(drop)
    }

    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<MethodResponse>> + Send + 'a {
        let service = self.clone();
        async move {
            let are_sends = batch.iter().all(|entry| method(entry) == SEND_RAW);
            // A grouped submission accepts known transactions.
            if are_sends
                && !service.api.rules.rejects_known_transactions
                && service.methods.method(SEND_RAW).is_some()
            {
                return service.send_all(batch).await;
            }
            let calls: Vec<_> = batch.into_iter().map(|entry| run_entry(&service, entry)).collect();
            join_all(calls).await
        }
    }
}
