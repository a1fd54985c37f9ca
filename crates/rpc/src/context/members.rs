//! What a member asks of the others for its clients: calls that only one of them can answer, and how new its state must be.

use crate::{
    context::api::Api,
    dispatch::calls::Calls,
    error::{RpcError, RpcResult, UNAVAILABLE},
};
use blockraft_primitives::limits::RPC_BLOCK_WAIT_MS;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};
use std::{fmt, sync::Weak, time::Duration};

/// Completes when this member has applied all that was committed before the call; the error says why that is not known.
pub type BarrierSource = dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync;

/// `(number of a member, JSON-RPC request)` to the member's answer; `None` if it does not answer.
pub type MemberSource = dyn Fn(u64, String) -> BoxFuture<'static, Option<String>> + Send + Sync;

/// Methods that members answer for one another.
const FOR_MEMBERS: [&str; 3] = ["eth_getFilterChanges", "eth_getFilterLogs", "eth_uninstallFilter"];

/// The methods for callers that are no clients: other members, and the program that runs this one.
#[derive(Clone)]
pub struct MemberCalls(pub(crate) Weak<Calls>);

impl fmt::Debug for MemberCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberCalls").finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
struct Method<'a> {
    method: &'a str,
}

impl MemberCalls {
    /// The answer to a JSON-RPC request; `None` if it is none that members have for one another.
    pub async fn answer(&self, request: &str) -> Option<String> {
        let Method { method } = serde_json::from_str(request).ok()?;
        if !FOR_MEMBERS.contains(&method) {
            return None;
        }
        self.0.upgrade()?.answer(request.as_bytes(), None, None).await
    }

    /// Calls any method for the program that runs the node. The error is the method's.
    pub async fn call(&self, method: &str, params: Value) -> Result<Value, String> {
        let calls = self.0.upgrade().ok_or("the node is shutting down")?;
        let answer = calls.answer(request(method, &params).as_bytes(), None, None).await;
        match serde_json::from_str(&answer.unwrap_or_default())
            .map_err(|error| error.to_string())?
        {
            Answer { error: Some(error), .. } => Err(error.to_string()),
            Answer { result, .. } => {
                let result = result.map(|result| serde_json::from_str(result.get()));
                Ok(result.and_then(Result::ok).unwrap_or_default())
            }
        }
    }
}

/// A JSON-RPC answer.
#[derive(Deserialize)]
struct Answer {
    result: Option<Box<RawValue>>,
    error: Option<RpcError>,
}

fn request(method: &str, params: &impl Serialize) -> String {
    json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }).to_string()
}

/// Has another member answer a call; `None` if it does not.
pub(crate) async fn ask_member(
    api: &Api,
    member: u64,
    method: &str,
    params: &(impl Serialize + Sync),
) -> Option<RpcResult<Box<RawValue>>> {
    let answer = (api.members)(member, request(method, params)).await?;
    let Answer { result, error } = serde_json::from_str(&answer).ok()?;
    match error {
        Some(error) => Some(Err(error)),
        None => result.map(Ok),
    }
}

/// How new the state has to be that answers a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Freshness {
    /// `x-blockraft-min-block`: the state of this block, or a later one.
    min_block: Option<u64>,
    /// `x-blockraft-consistency: linearizable`: everything that was committed before the request.
    linearizable: bool,
}

/// The headers of a [`Freshness`].
pub(crate) const MIN_BLOCK: HeaderName = HeaderName::from_static("x-blockraft-min-block");
pub(crate) const CONSISTENCY: HeaderName = HeaderName::from_static("x-blockraft-consistency");

impl Freshness {
    /// What a request asks for; the error names a header that cannot be read.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Self, String> {
        let text = |value: &HeaderValue| value.to_str().unwrap_or("?").trim().to_owned();
        let min_block = match headers.get(MIN_BLOCK).map(text) {
            None => None,
            Some(text) => Some(
                number(&text).ok_or_else(|| format!("{MIN_BLOCK}: `{text}` is no block number"))?,
            ),
        };
        let linearizable = match headers.get(CONSISTENCY).map(text).as_deref() {
            None | Some("local") => false,
            Some("linearizable") => true,
            Some(other) => {
                return Err(format!(
                    "{CONSISTENCY}: `{other}` is neither `linearizable` nor `local`"
                ));
            }
        };
        Ok(Self { min_block, linearizable })
    }

    /// Completes when this member's state is new enough; the error says why it is not.
    pub(crate) async fn reach(self, api: &Api) -> Result<(), String> {
        let reached = async {
            if self.linearizable {
                (api.barrier)().await?;
            }
            if let Some(number) = self.min_block {
                let mut heads = api.heads.subscribe();
                while api.store.head_number() < number {
                    // Messages that were missed are no less a reason to look again.
                    let _ = heads.recv().await;
                }
            }
            Ok(())
        };
        match tokio::time::timeout(Duration::from_millis(RPC_BLOCK_WAIT_MS), reached).await {
            Ok(reached) => reached,
            Err(_) => Err(format!("this node is still at block {}", api.store.head_number())),
        }
    }
}

fn number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

/// The answer to a request that asks for a newer state than there is here.
pub(crate) fn stale_state_error(reason: &str) -> RpcError {
    RpcError::new(UNAVAILABLE, format!("the state is not new enough: {reason}"))
}
