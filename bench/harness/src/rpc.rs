//! A JSON-RPC client for the requests that are not part of a load, such as status, heights and
//! receipts.

use crate::http_client::{HttpConnection, HttpEndpoint};
use anyhow::{Context, anyhow, ensure};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json, value::RawValue};
use std::time::Duration;

mod error;

pub use error::{JsonRpcError, JsonRpcErrorKind};

/// Timeout of a request. Writes wait up to ten seconds for a leader (`NO_LEADER_TIMEOUT_MS`).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for fetching a block's receipts. anvil's time is quadratic in the number of
/// transactions, and reaches tens of seconds for a few thousand. This request is not part of the
/// measurement.
const RECEIPTS_TIMEOUT: Duration = Duration::from_secs(180);

/// A JSON-RPC response with an unparsed result.
#[derive(Debug, Deserialize)]
pub struct RawRpcResponse<'a> {
    /// The request id; `None` if the node could not parse the request.
    #[serde(default)]
    pub id: Option<u64>,
    /// The unparsed result of a successful call.
    #[serde(borrow, default)]
    pub result: Option<&'a RawValue>,
    /// The error of a failed call.
    #[serde(default)]
    pub error: Option<JsonRpcError>,
}

/// Parses a body that holds a single response or a batch.
pub fn parse_responses(body: &[u8]) -> serde_json::Result<Vec<RawRpcResponse<'_>>> {
    if body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(body)
    } else {
        Ok(vec![serde_json::from_slice(body)?])
    }
}

/// A JSON-RPC client for one node, which reconnects when necessary.
#[derive(Debug)]
pub struct JsonRpcClient {
    endpoint: HttpEndpoint,
    extra_headers: &'static str,
    connection: Option<HttpConnection>,
}

impl JsonRpcClient {
    /// Creates a client, which connects on its first call.
    pub fn new(endpoint: HttpEndpoint) -> Self {
        Self { endpoint, extra_headers: "", connection: None }
    }

    /// Adds HTTP header lines to every call. Each line must include its line ending.
    pub fn with_extra_headers(mut self, lines: &'static str) -> Self {
        self.extra_headers = lines;
        self
    }

    /// Returns the endpoint of the node.
    pub fn endpoint(&self) -> &HttpEndpoint {
        &self.endpoint
    }

    /// Calls a method and deserializes its result.
    pub async fn call<T: DeserializeOwned>(
        &mut self,
        method: &str,
        params: Value,
    ) -> anyhow::Result<T> {
        let mut results = self.call_batch(method, vec![params]).await?;
        results.pop().with_context(|| format!("the node did not respond to the {method} request"))
    }

    /// Calls one method with many parameter lists in one request; results are in the order of
    /// `params`. Fails if any of the calls fails.
    pub async fn call_batch<T: DeserializeOwned>(
        &mut self,
        method: &str,
        params: Vec<Value>,
    ) -> anyhow::Result<Vec<T>> {
        let calls: Vec<_> = params.into_iter().map(|params| (method, params)).collect();
        self.call_methods(&calls).await
    }

    /// Makes calls of any methods in one request. Fails if any of them fails.
    pub async fn call_methods<T: DeserializeOwned>(
        &mut self,
        calls: &[(&str, Value)],
    ) -> anyhow::Result<Vec<T>> {
        self.send(calls, parse_results).await
    }

    /// Calls one method with many parameter lists in one request, and returns each result or error
    /// in the order of `params`.
    pub async fn try_call_batch(
        &mut self,
        method: &str,
        params: Vec<Value>,
    ) -> anyhow::Result<Vec<Result<Value, JsonRpcError>>> {
        let calls: Vec<_> = params.into_iter().map(|params| (method, params)).collect();
        self.send(&calls, parse_results_or_errors).await
    }

    async fn send<T>(
        &mut self,
        calls: &[(&str, Value)],
        parse: fn(&[u8], usize) -> anyhow::Result<Vec<T>>,
    ) -> anyhow::Result<Vec<T>> {
        let Some(&(method, _)) = calls.first() else { return Ok(Vec::new()) };
        let count = calls.len();
        let calls = calls.iter().enumerate().map(|(id, (method, params))| {
            json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params })
        });
        let body = match count {
            1 => calls.map(|call| call.to_string()).collect(),
            _ => Value::from_iter(calls).to_string(),
        };
        let call_description = format!("{method} at {}", self.endpoint);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => HttpConnection::open_with_headers(&self.endpoint, self.extra_headers)
                .await
                .with_context(|| call_description.clone())?,
        };
        let timeout =
            if method == "eth_getBlockReceipts" { RECEIPTS_TIMEOUT } else { REQUEST_TIMEOUT };
        let response = tokio::time::timeout(timeout, connection.post(body.as_bytes()))
            .await
            .map_err(|_| anyhow!("the RPC request received no response within {timeout:?}"))
            .and_then(|response| response.map_err(Into::into))
            .with_context(|| call_description.clone())?;
        let results = parse(response, count).with_context(|| call_description.clone());
        if !connection.is_closing() {
            self.connection = Some(connection);
        }
        results
    }
}

fn parse_results<T: DeserializeOwned>(body: &[u8], count: usize) -> anyhow::Result<Vec<T>> {
    let mut results: Vec<Option<T>> = (0..count).map(|_| None).collect();
    for response in parse_responses(body)? {
        if let Some(error) = response.error {
            return Err(error.into());
        }
        let id = response.id.context("a JSON-RPC response has no id")? as usize;
        ensure!(id < count, "a JSON-RPC response has an unknown id: {id}");
        let result = response.result.map_or("null", RawValue::get);
        results[id] = Some(serde_json::from_str(result)?);
    }
    let missing = || "the batch response is missing the result of a call";
    results.into_iter().map(|result| result.with_context(missing)).collect()
}

fn parse_results_or_errors(
    body: &[u8],
    count: usize,
) -> anyhow::Result<Vec<Result<Value, JsonRpcError>>> {
    let mut responses = parse_responses(body)?;
    responses.sort_by_key(|response| response.id);
    let ids = responses.iter().map(|response| response.id);
    ensure!(
        ids.eq((0..count as u64).map(Some)),
        "the JSON-RPC responses do not match the requests in the batch"
    );
    let outcome = |response: RawRpcResponse<'_>| match response.error {
        Some(error) => Ok(Err(error)),
        None => Ok(Ok(serde_json::from_str(response.result.map_or("null", RawValue::get))?)),
    };
    responses.into_iter().map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_responses_are_sorted_into_request_order() {
        let body =
            br#"[{"jsonrpc":"2.0","id":1,"result":"b"},{"jsonrpc":"2.0","id":0,"result":"a"}]"#;
        assert_eq!(parse_results::<String>(body, 2).unwrap(), ["a", "b"]);
    }

    #[test]
    fn rpc_errors_and_missing_responses_are_reported() {
        for (body, expected) in [
            (
                r#"{"jsonrpc":"2.0","id":0,"error":{"code":-32002,"message":"no leader"}}"#,
                "error -32002: no leader",
            ),
            ("[]", "the batch response is missing the result of a call"),
            (r#"{"jsonrpc":"2.0","id":5,"result":1}"#, "a JSON-RPC response has an unknown id: 5"),
        ] {
            let error = parse_results::<Value>(body.as_bytes(), 1).unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }
}
