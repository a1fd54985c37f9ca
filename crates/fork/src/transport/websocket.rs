//! One WebSocket connection, which is opened on demand and again after it breaks.

use super::{REDIRECT_COUNT_MAX, TransportError, tls_config};
use crate::{Call, RemoteError};
use blockraft_primitives::limits::UPSTREAM_RESPONSE_BYTES_MAX;
use futures::{
    future::ready,
    stream::{BoxStream, StreamExt},
};
use http::HeaderMap;
use jsonrpsee::{
    core::{
        ClientError,
        client::{ClientT, Subscription, SubscriptionClientT},
        traits::ToRpcParams,
    },
    ws_client::{WsClient, WsClientBuilder},
};
use serde_json::value::RawValue;
use std::{sync::Arc, time::Duration};
use tokio::sync::Mutex;
use url::Url;

pub(crate) struct WebSocket {
    url: Url,
    builder: WsClientBuilder,
    client: Mutex<Option<Arc<WsClient>>>,
}

impl ToRpcParams for &Call {
    fn to_rpc_params(self) -> Result<Option<Box<RawValue>>, serde_json::Error> {
        serde_json::value::to_raw_value(&self.params).map(Some)
    }
}

impl WebSocket {
    pub(crate) fn new(url: Url, headers: HeaderMap, timeout: Duration) -> Self {
        // jsonrpsee would send the headers to any host that a redirect names. Its count includes the first connection.
        let connections = if headers.is_empty() { 1 + REDIRECT_COUNT_MAX } else { 1 };
        let builder = WsClientBuilder::default()
            .set_headers(headers)
            .with_custom_cert_store(tls_config(&url))
            .max_response_size(UPSTREAM_RESPONSE_BYTES_MAX as u32)
            .max_redirections(connections)
            .request_timeout(timeout);
        Self { url, builder, client: Mutex::default() }
    }

    /// Makes one call, and returns the server's result or error.
    pub(crate) async fn call(
        &self,
        call: &Call,
    ) -> Result<Result<Box<RawValue>, RemoteError>, TransportError> {
        match self.connected().await?.request(&call.method, call).await {
            Ok(result) => Ok(Ok(result)),
            Err(ClientError::Call(error)) => Ok(Err(RemoteError {
                code: error.code(),
                message: error.message().to_owned(),
                data: error.data().and_then(|data| serde_json::from_str(data.get()).ok()),
            })),
            // jsonrpsee erases the type of this error.
            Err(error) if error.to_string().contains("too large") => Err(TransportError::TooLarge),
            Err(error) => Err(TransportError::of(&error)),
        }
    }

    /// Subscribes to `newHeads`. The stream ends with the connection.
    pub(crate) async fn subscribe_to_heads(&self) -> Option<BoxStream<'static, Box<RawValue>>> {
        let client = self.connected().await.ok()?;
        let heads: Subscription<Box<RawValue>> =
            client.subscribe("eth_subscribe", ["newHeads"], "eth_unsubscribe").await.ok()?;
        Some(heads.filter_map(|head| ready(head.ok())).boxed())
    }

    /// Drops the connection, unless it is being opened. Calls in progress keep it until they end.
    pub(crate) fn disconnect(&self) {
        if let Ok(mut client) = self.client.try_lock() {
            *client = None;
        }
    }

    async fn connected(&self) -> Result<Arc<WsClient>, TransportError> {
        let mut current = self.client.lock().await;
        if let Some(client) = current.clone().filter(|client| client.is_connected()) {
            return Ok(client);
        }
        let client = self.builder.clone().build(self.url.as_str()).await;
        Ok(current.insert(Arc::new(client.map_err(|error| TransportError::of(&error))?)).clone())
    }
}
