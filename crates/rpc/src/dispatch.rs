//! Turns the text of a request into the text of its response.
//!
//! Every call passes a stack of middleware:
//!
//! ```text
//! parse -> access -> batches -> metrics -> read permits -> fork routing -> the method's callback
//! ```
//!
//! No layer matches on the name of a method: each reads the method's declaration.

mod batch_edits;
mod batch_requests;
mod batch_submissions;
mod call_admission;
mod fork_routing;
mod method_routes;
mod method_service;
mod metrics;
mod peer_forwarded_calls;
mod txpool_read_barrier;
mod upstream_fallback;
mod websocket_backpressure;

pub use peer_forwarded_calls::ForwardedRpcHandler;

use self::metrics::MetricsLayer;
use crate::{
    context::{RpcApi, access::ClientGrant, websocket_session::WebSocketMessageContext},
    methods::{
        filters::ReplicatedEthFilters, method_groups::RequiredAccess, registry::MethodRegistry,
    },
    response::CallResponse,
};
use batch_requests::BatchLayer;
use blockraft_primitives::AccessGroup;
use blockraft_rpc_transport::{
    connections::ClientConnection,
    error_objects::invalid_request_response,
    request_ids::into_response_text,
    request_parser::{JsonRpcRequestEntry, ParsedRequest, parse_request},
};
use fork_routing::ForkRoutingLayer;
use jsonrpsee::{
    core::middleware::{Batch, BatchEntry, Notification},
    types::{Id, Request},
};
use method_routes::MethodRoutes;
use method_service::RpcMethodService;
use std::{sync::Arc, time::Duration};
use websocket_backpressure::ReadConcurrencyLimitLayer;

/// A middleware layer or service below [`BatchLayer`].
trait InnerRpcService: Clone + Send + Sync + 'static {
    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = CallResponse> + Send + 'a;

    /// Runs calls that may run together, and returns one response for each, in order.
    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<CallResponse>> + Send + 'a;
}

/// Dispatches a port's JSON-RPC requests through its middleware to its methods.
pub(crate) struct RpcDispatcher {
    service:
        BatchLayer<MetricsLayer<ReadConcurrencyLimitLayer<ForkRoutingLayer<RpcMethodService>>>>,
    api: Arc<RpcApi>,
    routes: Arc<MethodRoutes>,
}

impl RpcDispatcher {
    pub(crate) fn new(
        module: MethodRegistry,
        filters: Arc<ReplicatedEthFilters>,
        response_bytes_max: usize,
        batch_timeout: Duration,
    ) -> Self {
        let api = module.api().clone();
        let routes = Arc::new(method_routes::build_method_routes(&module, response_bytes_max));
        let service = RpcMethodService::new(api.clone(), routes.clone(), response_bytes_max);
        let service = ForkRoutingLayer::new(
            service,
            api.clone(),
            routes.clone(),
            filters,
            response_bytes_max,
        );
        let service =
            MetricsLayer::new(ReadConcurrencyLimitLayer::new(service, routes.clone()), &routes);
        let service = BatchLayer::new(
            service,
            api.clone(),
            routes.clone(),
            response_bytes_max,
            batch_timeout,
        );
        Self { service, api, routes }
    }

    /// Returns whether a request calls a test method.
    pub(crate) fn calls_test_method(&self, text: &[u8]) -> bool {
        let test = Some(RequiredAccess::Group(AccessGroup::Test));
        let request = parse_request(text);
        let mut calls = request.entries().iter().flatten();
        calls.any(|call| call_admission::required_access(call, &self.routes) == test)
    }

    /// Returns the response to a call or batch; `None` if there are only notifications.
    ///
    /// `connection` is charged for the memory of a batch. `message` is the WebSocket message that
    /// brought the request. Only a call that another member has checked lacks a `grant`.
    pub(crate) async fn respond(
        &self,
        text: &[u8],
        grant: Option<&ClientGrant>,
        connection: Option<&Arc<ClientConnection>>,
        message: Option<&Arc<WebSocketMessageContext>>,
    ) -> Option<String> {
        let mut parsed = parse_request(text);
        if let Some(message) = message {
            parsed.insert_extension(message);
        }
        if let Some(normalize) = self.api.rules.normalize_params {
            parsed.normalize_params(normalize);
        }
        if let Some(grant) = grant {
            parsed = call_admission::admit_calls(parsed, &self.routes, grant)?;
        }
        if txpool_read_barrier::must_apply_pending_admissions(&self.api, &self.routes, &parsed) {
            self.api.backend.apply_logged_entries().await;
        }
        match parsed {
            ParsedRequest::Single(Ok(BatchEntry::Call(request))) => {
                Some(self.service.call(request).await.into_text())
            }
            // The other futures are boxed: every single call would move them otherwise.
            ParsedRequest::Single(Ok(BatchEntry::Notification(notification))) => {
                Box::pin(self.service.call(notification_to_call(notification))).await;
                None
            }
            ParsedRequest::Single(Err(invalid)) => {
                Some(into_response_text(invalid_request_response(invalid)))
            }
            ParsedRequest::Batch(entries) => {
                let mut batch = Batch::from(entries);
                if let Some(connection) = connection {
                    batch.extensions_mut().insert(connection.clone());
                }
                Box::pin(self.service.batch(batch)).await
            }
            ParsedRequest::BatchTooLarge(invalid) => {
                Some(format!("[{}]", into_response_text(invalid_request_response(invalid))))
            }
        }
    }
}

/// Converts a notification to a call with a null id, so that it can be executed.
fn notification_to_call(notification: Notification<'_>) -> Request<'_> {
    let Notification { jsonrpc, method, params, extensions } = notification;
    Request { jsonrpc, id: Id::Null, method, params, extensions }
}

/// Runs one entry of a JSON-RPC batch. A notification has a response too, which is not sent.
async fn run_batch_entry(
    service: &impl InnerRpcService,
    entry: JsonRpcRequestEntry<'_>,
) -> CallResponse {
    let request = match entry {
        Ok(BatchEntry::Call(request)) => request,
        Ok(BatchEntry::Notification(notification)) => notification_to_call(notification),
        Err(invalid) => return invalid_request_response(invalid).into(),
    };
    service.call(request).await
}

/// Returns the method name of a batch entry; empty for an invalid one.
fn entry_method_name<'a>(entry: &'a JsonRpcRequestEntry<'_>) -> &'a str {
    entry.as_ref().map_or("", BatchEntry::method_name)
}
