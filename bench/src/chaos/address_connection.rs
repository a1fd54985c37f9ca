//! A client's connection to the cluster address or to a member, which records how long its
//! requests wait.

use super::{address_history::AddressHistory, cluster_address::ForwarderPause};
use crate::{
    http_client::{HttpConnection, HttpEndpoint},
    rpc::parse_responses,
};
use anyhow::Context;
use jsonrpsee::{
    core::client::ClientT,
    ws_client::{WsClient, WsClientBuilder},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::{Mutex, watch};

/// How long a client waits for a response: longer than any request may take.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);

/// A client that connects again after a failure. Its clones share one WebSocket, and each has its
/// own HTTP connection.
#[derive(Debug)]
pub(crate) struct RecordedClient {
    pub(crate) history: watch::Sender<AddressHistory>,
    pauses: watch::Receiver<Vec<ForwarderPause>>,
    endpoint: HttpEndpoint,
    connection: Option<HttpConnection>,
    /// The shared WebSocket; `None` for a client that uses HTTP.
    socket: Option<Arc<Mutex<Option<Arc<WsClient>>>>>,
}

impl Clone for RecordedClient {
    fn clone(&self) -> Self {
        Self { socket: self.socket.clone(), ..self.over_http(self.endpoint.clone()) }
    }
}

impl RecordedClient {
    /// Creates an HTTP client with an empty history.
    pub(crate) fn new(
        endpoint: HttpEndpoint,
        pauses: watch::Receiver<Vec<ForwarderPause>>,
    ) -> Self {
        Self { history: watch::Sender::default(), pauses, endpoint, connection: None, socket: None }
    }

    /// Returns an HTTP client for `endpoint`, which shares this one's history.
    pub(crate) fn over_http(&self, endpoint: HttpEndpoint) -> Self {
        Self { history: self.history.clone(), ..Self::new(endpoint, self.pauses.clone()) }
    }

    /// Returns a client with a new WebSocket, which shares this one's history.
    pub(crate) fn over_websocket(&self) -> Self {
        Self { socket: Some(Arc::default()), ..self.clone() }
    }

    /// Returns the name of the client's transport.
    pub(crate) fn transport_name(&self) -> &'static str {
        if self.socket.is_some() { "WebSocket" } else { "HTTP" }
    }

    /// Returns the client's WebSocket, which is opened again if it was closed.
    pub(crate) async fn websocket(&self) -> anyhow::Result<Arc<WsClient>> {
        let mut socket = self
            .socket
            .as_ref()
            .context("cannot open a WebSocket: this client uses HTTP")?
            .lock()
            .await;
        if let Some(open) = socket.as_ref().filter(|socket| socket.is_connected()) {
            return Ok(open.clone());
        }
        let (host, port) = self.endpoint.host_and_port();
        let builder = WsClientBuilder::default().request_timeout(CLIENT_TIMEOUT);
        let opened = Arc::new(builder.build(format!("ws://{host}:{port}")).await?);
        Ok(socket.insert(opened).clone())
    }

    /// Calls a method. The text of an error includes the node's message.
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        method: &str,
        params: Vec<Value>,
    ) -> anyhow::Result<T> {
        let socket = if self.socket.is_some() { Some(self.websocket().await?) } else { None };
        let was_mixed = self.history.borrow().is_mixed;
        let sent_at = Instant::now();
        let result = match socket {
            Some(socket) => socket.request::<Value, _>(method, params).await.map_err(Into::into),
            None => self.post(method, params).await,
        };

        let now = Instant::now();
        let overlap = |pause: &ForwarderPause| {
            pause.until.unwrap_or(now).saturating_duration_since(pause.from.max(sent_at))
        };
        let paused: Duration = self.pauses.borrow().iter().map(overlap).sum();
        let wait = (now - sent_at).saturating_sub(paused);
        self.history.send_modify(|history| history.record_wait(method, wait, was_mixed));
        Ok(serde_json::from_value(result?)?)
    }

    async fn post(&mut self, method: &str, params: Vec<Value>) -> anyhow::Result<Value> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => HttpConnection::open(&self.endpoint).await?,
        };
        let body = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
        let body = body.to_string();
        let text = tokio::time::timeout(CLIENT_TIMEOUT, connection.post(body.as_bytes())).await??;
        let response = parse_responses(text)?.pop().context("the response is empty")?;
        if let Some(error) = response.error {
            return Err(error.into());
        }
        let result = serde_json::from_str(response.result.map_or("null", |it| it.get()))?;
        if !connection.is_closing() {
            self.connection = Some(connection);
        }
        Ok(result)
    }
}
