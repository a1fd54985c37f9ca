//! Middleware that makes reads over a WebSocket wait for a permit. A client can send many calls
//! without reading a response, so the permits bound the memory that it holds.

use super::{InnerRpcService, method_routes::MethodRoutes};
use crate::{context::websocket_session::WebSocketMessageContext, response::CallResponse};
use futures::future::Either;
use jsonrpsee::{core::middleware::Batch, types::Request};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct ReadConcurrencyLimitLayer<S> {
    inner: S,
    routes: Arc<MethodRoutes>,
}

impl<S> ReadConcurrencyLimitLayer<S> {
    pub(super) fn new(inner: S, routes: Arc<MethodRoutes>) -> Self {
        Self { inner, routes }
    }
}

impl<S: InnerRpcService> InnerRpcService for ReadConcurrencyLimitLayer<S> {
    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = CallResponse> + Send + 'a {
        let message = request.extensions.get::<Arc<WebSocketMessageContext>>();
        let needs_permit =
            || self.routes.get(&*request.method).is_some_and(|route| route.needs_read_permit);
        let Some(message) = message.filter(|_| needs_permit()).cloned() else {
            return Either::Left(self.inner.call(request));
        };
        let inner = self.inner.clone();
        Either::Right(Box::pin(async move {
            message.acquire_read_permit().await;
            inner.call(request).await
        }))
    }

    /// Passes a batch to the inner service: only writes are batched, and they need no read permit.
    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<CallResponse>> + Send + 'a {
        self.inner.batch(batch)
    }
}
