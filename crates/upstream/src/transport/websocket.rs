//! One WebSocket connection, which is opened on demand and again after it breaks.

use super::{REDIRECT_COUNT_MAX, UpstreamTransportError};
use crate::{UpstreamCall, UpstreamRpcError};
use blockraft_dialler::{connect_to_host, tls::public_client_config};
use blockraft_primitives::limits::UPSTREAM_RESPONSE_BYTES_MAX;
use futures::{
    future::ready,
    stream::{BoxStream, StreamExt},
};
use http::HeaderMap;
use jsonrpsee::{
    core::{
        ClientError,
        client::{ClientT, ReceivedMessage, Subscription, SubscriptionClientT, TransportReceiverT},
        traits::ToRpcParams,
    },
    ws_client::{WsClient, WsClientBuilder},
};
use jsonrpsee_client_transport::ws::{WsHandshakeError, WsTransportClientBuilder};
use serde_json::{Value, value::RawValue};
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Mutex,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use url::Url;

pub(crate) struct WebSocketTransport {
    url: Url,
    headers: HeaderMap,
    tls: TlsConnector,
    timeout: Duration,
    client: Mutex<Option<Arc<WsClient>>>,
}

/// A connection with or without TLS.
trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

impl ToRpcParams for &UpstreamCall {
    fn to_rpc_params(self) -> Result<Option<Box<RawValue>>, serde_json::Error> {
        Ok(Some(self.params.clone()))
    }
}

impl WebSocketTransport {
    pub(crate) fn new(url: Url, headers: HeaderMap, timeout: Duration) -> Self {
        let tls = TlsConnector::from(Arc::new(public_client_config()));
        Self { tls, url, headers, timeout, client: Mutex::default() }
    }

    /// Makes one JSON-RPC call over the WebSocket, and returns the server's result or error.
    pub(crate) async fn call(
        &self,
        call: &UpstreamCall,
    ) -> Result<Result<Box<RawValue>, UpstreamRpcError>, UpstreamTransportError> {
        match self.get_or_connect().await?.request(&call.method, call).await {
            Ok(result) => Ok(Ok(result)),
            Err(ClientError::Call(error)) => Ok(Err(UpstreamRpcError {
                code: error.code(),
                message: error.message().to_owned(),
                data: error.data().and_then(|data| serde_json::from_str(data.get()).ok()),
            })),
            // jsonrpsee erases the type of this error.
            Err(error) if error.to_string().contains("too large") => {
                Err(UpstreamTransportError::ResponseTooLarge)
            }
            Err(error) => Err(UpstreamTransportError::from_root_cause(&error)),
        }
    }

    /// Subscribes to `newHeads`. The stream ends with the connection.
    pub(crate) async fn subscribe_to_heads(&self) -> Option<BoxStream<'static, Box<RawValue>>> {
        let client = self.get_or_connect().await.ok()?;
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

    async fn get_or_connect(&self) -> Result<Arc<WsClient>, UpstreamTransportError> {
        let mut current = self.client.lock().await;
        if let Some(client) = current.clone().filter(|client| client.is_connected()) {
            return Ok(client);
        }
        let client = self.connect().await?;
        Ok(current.insert(Arc::new(client)).clone())
    }

    /// Opens a WebSocket, and follows redirects unless they would receive the configured headers.
    async fn connect(&self) -> Result<WsClient, UpstreamTransportError> {
        let mut url = self.url.clone();
        for _ in 0..=REDIRECT_COUNT_MAX {
            let stream = self.dial(&url).await;
            let stream = stream.map_err(|error| UpstreamTransportError::from_root_cause(&error))?;
            let handshake = WsTransportClientBuilder::default()
                .set_headers(self.headers.clone())
                .max_response_size(UPSTREAM_RESPONSE_BYTES_MAX as u32)
                .build_with_stream(url.clone(), stream);

            match handshake.await {
                Ok((sender, receiver)) => {
                    let builder = WsClientBuilder::default().request_timeout(self.timeout);
                    let receiver = LenientWebSocketReceiver(receiver);
                    return Ok(builder.build_with_transport(sender, receiver));
                }
                Err(WsHandshakeError::Redirected { location, .. }) if self.headers.is_empty() => {
                    let target = url.join(&location);
                    url =
                        target.map_err(|error| UpstreamTransportError::from_root_cause(&error))?;
                }
                Err(WsHandshakeError::Redirected { .. }) => {
                    let reason = "a WebSocket with credentials or headers follows no redirect: \
                                  give the final URL";
                    return Err(UpstreamTransportError::Connection(reason.to_owned()));
                }
                Err(error) => return Err(UpstreamTransportError::from_root_cause(&error)),
            }
        }
        Err(UpstreamTransportError::Connection(format!(
            "more than {REDIRECT_COUNT_MAX} redirects: check the URL"
        )))
    }

    /// Connects to the host of a URL. jsonrpsee would wait for each of its addresses in turn.
    async fn dial(&self, url: &Url) -> io::Result<Box<dyn ByteStream>> {
        let host_and_port = url.host_str().zip(url.port_or_known_default());
        let (host, port) = host_and_port.ok_or_else(|| io::Error::other("the URL has no host"))?;
        let socket = connect_to_host(&format!("{host}:{port}")).await?;
        socket.set_nodelay(true)?;
        if url.scheme() != "wss" {
            return Ok(Box::new(socket));
        }

        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        Ok(Box::new(self.tls.connect(name.map_err(io::Error::other)?, socket).await?))
    }
}

/// Removes non-standard fields from errors, such as ganache's `stack`. jsonrpsee closes the
/// connection when it meets one.
struct LenientWebSocketReceiver<R>(R);

impl<R: TransportReceiverT + Send> TransportReceiverT for LenientWebSocketReceiver<R> {
    type Error = R::Error;

    async fn receive(&mut self) -> Result<ReceivedMessage, R::Error> {
        let message = self.0.receive().await?;
        let standard = match &message {
            ReceivedMessage::Text(text) => strip_nonstandard_error_fields(text.as_bytes()),
            ReceivedMessage::Bytes(bytes) => strip_nonstandard_error_fields(bytes),
            ReceivedMessage::Pong => None,
        };
        Ok(standard.map_or(message, ReceivedMessage::Text))
    }
}

/// Returns a response with only the standard fields of its error, or `None` if it has no error.
fn strip_nonstandard_error_fields(response: &[u8]) -> Option<String> {
    let fields: BTreeMap<&str, &RawValue> = serde_json::from_slice(response).ok()?;
    let mut error: Value = serde_json::from_str(fields.get("error")?.get()).ok()?;
    error.as_object_mut()?.retain(|key, _| ["code", "message", "data"].contains(&key.as_str()));
    Some(format!(r#"{{"jsonrpc":"2.0","id":{},"error":{error}}}"#, fields.get("id")?))
}
