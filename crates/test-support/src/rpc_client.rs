//! HTTP and JSON-RPC requests. Each uses a new connection, so a client stays valid when its node
//! restarts.

use crate::WAIT_TIMEOUT;
use http_body_util::BodyExt;
use hyper::{Request, client::conn::http1, http::request::Builder};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::{error::Error, thread};
use tokio::{net::TcpStream, runtime, time::timeout};

type HttpRequestError = Box<dyn Error + Send + Sync>;

/// A blocking JSON-RPC client that exposes responses as plain JSON.
#[derive(Clone, Debug)]
pub struct RpcClient {
    url: String,
    token: Option<String>,
}

impl RpcClient {
    /// Creates a client for an `http://` URL.
    pub fn new(url: &str) -> Self {
        Self { url: url.to_owned(), token: None }
    }

    /// Creates a client for a port on the loopback interface.
    pub fn localhost(port: u16) -> Self {
        Self::new(&format!("http://127.0.0.1:{port}"))
    }

    /// Returns a client that appends a path segment to the URL.
    pub fn with_path(&self, segment: &str) -> Self {
        Self { url: format!("{}/{segment}", self.url), token: self.token.clone() }
    }

    /// Returns a client that sends a bearer token.
    pub fn with_token(&self, token: &str) -> Self {
        Self { url: self.url.clone(), token: Some(token.to_owned()) }
    }

    /// Posts a request or a batch verbatim, and returns the response. Fails unless it is JSON with
    /// HTTP status 200.
    pub fn post(&self, body: &str) -> Result<Value, HttpRequestError> {
        let mut request =
            Request::builder().method("POST").header("content-type", "application/json");
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        match send_blocking(&self.url, request, body)? {
            (200, body) => Ok(serde_json::from_str(&body)?),
            (status, body) => Err(format!("HTTP status {status}: {body}").into()),
        }
    }

    /// Calls a method, and returns the whole response with its `result` or `error`.
    pub fn call_raw(&self, method: &str, params: Value) -> Result<Value, HttpRequestError> {
        let mut request = json!({ "jsonrpc": "2.0", "id": 1, "method": method });
        request["params"] = params;
        self.post(&request.to_string())
    }

    /// Calls a method, and returns its result or the text of any failure.
    pub fn try_call(&self, method: &str, params: Value) -> Result<Value, String> {
        let mut response = self.call_raw(method, params).map_err(|error| error.to_string())?;
        match response.get("error") {
            Some(error) => Err(error.to_string()),
            None => response.get_mut("result").map(Value::take).ok_or_else(|| response.to_string()),
        }
    }

    /// Calls a method that must succeed, and returns its result.
    #[track_caller]
    pub fn call(&self, method: &str, params: Value) -> Value {
        match self.try_call(method, params) {
            Ok(result) => result,
            Err(error) => panic!("{method} at {}: {error}", self.url),
        }
    }
}

/// Sends a GET request, and returns the status and the body of the response.
pub fn http_get(url: &str) -> Result<(u16, String), HttpRequestError> {
    send_blocking(url, Request::builder(), "")
}

/// Sends an HTTP request, and returns the response's status and body. It runs on its own thread,
/// because the caller may be inside a runtime.
fn send_blocking(
    url: &str,
    request: Builder,
    body: &str,
) -> Result<(u16, String), HttpRequestError> {
    let run = || -> Result<_, HttpRequestError> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        // One call may execute a full block of the benchmark suite.
        runtime.block_on(async {
            timeout(5 * WAIT_TIMEOUT, send_http_request(url, request, body)).await
        })?
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap())
}

async fn send_http_request(
    url: &str,
    request: Builder,
    body: &str,
) -> Result<(u16, String), HttpRequestError> {
    let url = url.trim_start_matches("http://");
    let (host, path) = url.split_once('/').unwrap_or((url, ""));
    let request =
        request.uri(format!("/{path}")).header("host", host).header("connection", "close");
    let stream = TokioIo::new(TcpStream::connect(host).await?);
    let (mut sender, connection) = http1::handshake::<_, String>(stream).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request.body(body.to_owned())?).await?.into_parts();
    Ok((head.status.as_u16(), String::from_utf8(body.collect().await?.to_bytes().into())?))
}
