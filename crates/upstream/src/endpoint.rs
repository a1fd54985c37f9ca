//! One address of the upstream: sends a single request, and turns the response into an outcome for
//! each call.

use crate::{
    EndpointUrl, UpstreamCall, UpstreamCallResult, UpstreamChainIdentity, UpstreamError,
    UpstreamOptions, UpstreamRpcError,
    adaptive_batching::EndpointBatchLimit,
    error::sanitize_provider_message,
    transport::{
        HttpTransport, RawHttpResponse, UpstreamTransportError, WebSocketTransport,
        exchange_over_ipc,
    },
};
use base64::{Engine, prelude::BASE64_STANDARD};
use blockraft_primitives::limits::{UPSTREAM_BATCH_LEN_MAX, UPSTREAM_RESPONSE_BYTES_MAX};
use futures::{future::BoxFuture, stream::BoxStream};
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json, value::RawValue};
use std::{collections::VecDeque, path::PathBuf, time::Duration};
use tokio::time::timeout;
use url::Url;

/// The number of verified chain identities that an endpoint retains. A replay reads the states of
/// several blocks at a time.
const VERIFIED_IDENTITY_COUNT_MAX: usize = 32;

pub(crate) struct UpstreamEndpoint {
    pub(crate) url: EndpointUrl,
    pub(crate) batch_limit: Mutex<EndpointBatchLimit>,
    transport: EndpointTransport,
    timeout: Duration,
    secrets: Vec<String>,
    /// The chain identities that this endpoint is known to have, oldest first.
    verified_identities: Mutex<VecDeque<UpstreamChainIdentity>>,
}

enum EndpointTransport {
    Http(Box<HttpTransport>),
    WebSocket(Box<WebSocketTransport>),
    Ipc(PathBuf),
}

#[derive(Deserialize)]
struct UpstreamRpcResponse {
    #[serde(default)]
    id: Value,
    /// The JSON-RPC response's `result`. `None` means that the field is absent, since `null` is a
    /// valid result.
    #[serde(default, deserialize_with = "deserialize_present_field")]
    result: Option<Box<RawValue>>,
    error: Option<Value>,
    /// A top-level error code. Some gateways send `code` and `message` without the envelope.
    code: Option<Value>,
    message: Option<Value>,
}

fn deserialize_present_field<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

impl UpstreamRpcResponse {
    fn error(&self) -> Option<UpstreamRpcError> {
        let error = match (&self.error, &self.result, &self.message) {
            (Some(error), ..) => error.clone(),
            (None, None, Some(message)) => {
                json!({ "code": self.code.clone().unwrap_or_else(|| json!(0)), "message": message })
            }
            _ => return None,
        };
        Some(UpstreamRpcError::deserialize(&error).unwrap_or_else(|_| {
            let message = error.as_str().map_or_else(|| error.to_string(), str::to_owned);
            UpstreamRpcError { code: 0, message, data: None }
        }))
    }
}

impl UpstreamEndpoint {
    pub(crate) fn new(
        url: EndpointUrl,
        mut headers: HeaderMap,
        options: &UpstreamOptions,
    ) -> Result<Self, UpstreamError> {
        let target = move_credentials_to_header(url.0.clone(), &mut headers);
        let secrets = url.secrets(&headers);
        let timeout = options.timeout;
        let transport = match url.ipc_path() {
            Some(path) => EndpointTransport::Ipc(path),
            None if target.scheme().starts_with("ws") => EndpointTransport::WebSocket(Box::new(
                WebSocketTransport::new(target, headers, timeout),
            )),
            None => EndpointTransport::Http(Box::new(
                HttpTransport::new(target, headers, options.uses_proxy)
                    .map_err(|error| redacted_transport_error(&url, &secrets, error))?,
            )),
        };
        // Calls on a WebSocket share the connection anyway.
        let len_max = if matches!(transport, EndpointTransport::WebSocket(_)) {
            1
        } else {
            UPSTREAM_BATCH_LEN_MAX
        };
        let batch_limit = Mutex::new(EndpointBatchLimit::new(len_max));
        let verified_identities = Mutex::default();
        Ok(Self { url, batch_limit, transport, timeout, secrets, verified_identities })
    }

    /// Sends the calls in one request, and returns an outcome for each.
    pub(crate) async fn send(&self, calls: &[&UpstreamCall]) -> Vec<UpstreamCallResult> {
        let outcomes =
            timeout(self.timeout, self.exchange_boxed(calls)).await.unwrap_or_else(|_| {
                // The connection may be dead without having been closed.
                if let EndpointTransport::WebSocket(socket) = &self.transport {
                    socket.disconnect();
                }
                let reason = format!("no response within {} ms", self.timeout.as_millis());
                Err(UpstreamError::Unreachable { host: self.url.to_string(), reason })
            });
        outcomes.unwrap_or_else(|error| vec![Err(error); calls.len()])
    }

    /// Subscribes to `newHeads`. Returns `None` if this is no WebSocket, or the subscription fails.
    pub(crate) async fn subscribe_to_heads(&self) -> Option<BoxStream<'static, Box<RawValue>>> {
        let EndpointTransport::WebSocket(socket) = &self.transport else { return None };
        timeout(self.timeout, socket.subscribe_to_heads()).await.ok()?
    }

    pub(crate) fn is_verified(&self, identity: &UpstreamChainIdentity) -> bool {
        self.verified_identities.lock().contains(identity)
    }

    pub(crate) fn mark_verified(&self, identity: UpstreamChainIdentity) {
        let mut checked = self.verified_identities.lock();
        checked.retain(|other| *other != identity);
        if checked.len() == VERIFIED_IDENTITY_COUNT_MAX {
            checked.pop_front();
        }
        checked.push_back(identity);
    }

    pub(crate) fn redact(&self, text: &str) -> String {
        redact_secrets(&self.secrets, text)
    }

    pub(crate) fn malformed_response_error(&self, reason: &str) -> UpstreamError {
        UpstreamError::Malformed {
            host: self.url.to_string(),
            reason: sanitize_provider_message(&self.redact(reason)),
        }
    }

    /// Sends a request to the endpoint behind a boxed future, which hides the future's type.
    /// Otherwise every crate that checks an endpoint would compile the transports again.
    fn exchange_boxed<'a>(
        &'a self,
        calls: &'a [&UpstreamCall],
    ) -> BoxFuture<'a, Result<Vec<UpstreamCallResult>, UpstreamError>> {
        Box::pin(self.exchange(calls))
    }

    async fn exchange(
        &self,
        calls: &[&UpstreamCall],
    ) -> Result<Vec<UpstreamCallResult>, UpstreamError> {
        let failed = |error| redacted_transport_error(&self.url, &self.secrets, error);
        let body = match &self.transport {
            EndpointTransport::Http(http) => self
                .http_body_or_error(http.post(encode_rpc_request(calls)).await.map_err(failed)?)?,
            EndpointTransport::Ipc(path) => {
                exchange_over_ipc(path, encode_rpc_request(calls)).await.map_err(failed)?
            }
            EndpointTransport::WebSocket(socket) => {
                assert_eq!(calls.len(), 1, "a WebSocket has a batch limit of 1");
                let outcome = socket.call(calls[0]).await.map_err(failed)?;
                return Ok(vec![outcome.map_err(|error| self.redacted_rpc_error(error))]);
            }
        };
        self.parse_results(&body, calls.len())
    }

    /// Returns the body of a successful HTTP response, or an error with the provider's reason.
    fn http_body_or_error(
        &self,
        RawHttpResponse { status, retry_after, body }: RawHttpResponse,
    ) -> Result<Vec<u8>, UpstreamError> {
        if (200..300).contains(&status) {
            return Ok(body);
        }
        let error = parse_rpc_responses(&body)
            .ok()
            .and_then(|all| all.iter().find_map(UpstreamRpcResponse::error));
        let text = String::from_utf8_lossy(&body);
        let reason = error.as_ref().map_or_else(|| text.trim(), |error| error.message.as_str());
        // An HTML page has no reason in its first lines.
        let reason = if reason.starts_with('<') {
            String::new()
        } else {
            sanitize_provider_message(&self.redact(reason))
        };
        let host = self.url.to_string();
        let by_status = match status {
            401 | 403 => UpstreamError::Refused { host, status, reason },
            _ => UpstreamError::Status { host, status, retry_after, reason },
        };
        // Providers send ordinary JSON-RPC errors with all kinds of status.
        let is_more_specific = |error: &UpstreamRpcError| {
            matches!(status, 400 | 404 | 413 | 422)
                || error.is_call_specific()
                || (error.is_transient() && !by_status.is_transient())
        };
        Err(error
            .filter(is_more_specific)
            .map_or(by_status, |error| self.redacted_rpc_error(error)))
    }

    fn parse_results(
        &self,
        body: &[u8],
        count: usize,
    ) -> Result<Vec<UpstreamCallResult>, UpstreamError> {
        let responses = parse_rpc_responses(body)
            .map_err(|error| self.malformed_response_error(&error.to_string()))?;
        let mut outcomes: Vec<Option<UpstreamCallResult>> = vec![None; count];
        let mut unmatched = None;
        for response in responses {
            let index = if count == 1 { Some(0) } else { response.id.as_u64() };
            let outcome = match response.error() {
                Some(error) => Err(self.redacted_rpc_error(error)),
                None => response.result.ok_or_else(|| {
                    self.malformed_response_error("it has neither result nor error")
                }),
            };
            match index.and_then(|index| outcomes.get_mut(usize::try_from(index).ok()?)) {
                Some(place) => *place = Some(outcome),
                None => unmatched = outcome.err(),
            }
        }
        let missing = || {
            Err(unmatched.clone().unwrap_or_else(|| {
                self.malformed_response_error("a request in the batch has no response")
            }))
        };
        Ok(outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(missing)).collect())
    }

    fn redacted_rpc_error(&self, mut error: UpstreamRpcError) -> UpstreamError {
        error.message = self.redact(&error.message);
        let redact = |data: Value| serde_json::from_str(&self.redact(&data.to_string())).ok();
        error.data = error.data.and_then(redact);
        UpstreamError::Remote { host: self.url.to_string(), error: Box::new(error) }
    }
}

/// Moves a URL's username and password into the `Authorization` header.
fn move_credentials_to_header(mut url: Url, headers: &mut HeaderMap) -> Url {
    if !url.username().is_empty() || url.password().is_some() {
        let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let credentials =
            BASE64_STANDARD.encode(percent_decode_str(&credentials).collect::<Vec<u8>>());
        let value = HeaderValue::try_from(format!("Basic {credentials}")).expect("base64 is ASCII");
        headers.entry(AUTHORIZATION).or_insert(value);
        url.set_username("").and_then(|()| url.set_password(None)).expect("it has a host");
    }
    url
}

fn redact_secrets(secrets: &[String], text: &str) -> String {
    secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, "[hidden]"))
}

fn redacted_transport_error(
    url: &EndpointUrl,
    secrets: &[String],
    error: UpstreamTransportError,
) -> UpstreamError {
    let host = url.to_string();
    match error {
        UpstreamTransportError::Connection(reason) => UpstreamError::Unreachable {
            host,
            reason: sanitize_provider_message(&redact_secrets(secrets, &reason)),
        },
        UpstreamTransportError::ResponseTooLarge => UpstreamError::Malformed {
            host,
            reason: format!("it exceeds the limit of {} MiB", UPSTREAM_RESPONSE_BYTES_MAX >> 20),
        },
    }
}

fn encode_rpc_request(calls: &[&UpstreamCall]) -> String {
    #[derive(Serialize)]
    struct UpstreamRpcRequest<'a> {
        jsonrpc: &'static str,
        id: usize,
        method: &'a str,
        params: &'a RawValue,
    }
    let mut requests = Vec::with_capacity(calls.len());
    for (id, call) in calls.iter().enumerate() {
        let params = &*call.params;
        requests.push(UpstreamRpcRequest { jsonrpc: "2.0", id, method: &call.method, params });
    }
    let json = match &requests[..] {
        [request] => serde_json::to_string(request),
        _ => serde_json::to_string(&requests),
    };
    json.expect("plain fields serialise")
}

/// Parses one response or an array of them.
fn parse_rpc_responses(body: &[u8]) -> serde_json::Result<Vec<UpstreamRpcResponse>> {
    if body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(body)
    } else {
        serde_json::from_slice(body).map(|response| vec![response])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint() -> UpstreamEndpoint {
        let url = "http://me:password%2D1@a/v2/0123456789?key=abcdefghij".parse().unwrap();
        UpstreamEndpoint::new(url, HeaderMap::new(), &UpstreamOptions::default()).unwrap()
    }

    #[test]
    fn provider_api_keys_are_redacted() {
        assert_eq!(
            endpoint()
                .redact("bad 0123456789, abcdefghij, password-1 or bWU6cGFzc3dvcmQtMQ== in v2"),
            "bad [hidden], [hidden], [hidden] or [hidden]== in v2"
        );
    }

    #[test]
    fn provider_errors_keep_their_message_and_are_classified() {
        let endpoint = endpoint();
        let error = |code: i32, message: &str| {
            json!({ "id": 0, "error": { "code": code, "message": message } }).to_string()
        };
        for (status, body, text, is_transient) in [
            (403, error(-32000, "not enabled"), "HTTP 403: not enabled", false),
            (403, "<html>".to_owned(), "HTTP 403: check the key in its URL or headers", false),
            (403, error(-32000, "rate limit"), "error -32000: rate limit", true),
            (
                402,
                "pay for 0123456789\n\u{1b}[0m".to_owned(),
                r"HTTP 402: pay for [hidden]\n\u{1b}[0m",
                false,
            ),
            (429, r#"{"error":"slow down"}"#.to_owned(), "HTTP 429: slow down", true),
            (500, format!("[{}]", error(31, "3 calls")), "HTTP 500: 3 calls", true),
            (500, error(-32601, "no such method"), "error -32601: no such method", false),
            (200, error(-32000, "header not found"), "error -32000: header not found", true),
            (200, error(-32005, "limit exceeded"), "error -32005: limit exceeded", true),
            (200, error(-32005, "more than 10000 results"), "more than 10000 results", false),
            (200, error(3, "reverted: rate limit\n"), r"error 3: reverted: rate limit\n", false),
            (200, r#"{"code":1008,"message":"busy"}"#.to_owned(), "error 1008: busy", true),
        ] {
            let response = RawHttpResponse { status, retry_after: None, body: body.into_bytes() };
            let outcome = endpoint
                .http_body_or_error(response)
                .and_then(|body| endpoint.parse_results(&body, 1)?.remove(0));
            let error = outcome.unwrap_err();
            assert!(error.to_string().ends_with(text), "{error}");
            assert_eq!(error.is_transient(), is_transient, "{error}");
        }
    }

    #[test]
    fn partial_batch_results_are_kept() {
        let body = br#"[{"id":2,"result":null},{"id":null,"error":{"code":1,"message":"too long"}},{"id":0,"result":7}]"#;
        let text = |outcome: UpstreamCallResult| {
            outcome.map_or_else(|error| error.to_string(), |raw| raw.get().to_owned())
        };
        let texts: Vec<_> =
            endpoint().parse_results(body, 3).unwrap().into_iter().map(text).collect();
        assert_eq!(texts, ["7", "http://a responded with error 1: too long", "null"]);
    }
}
