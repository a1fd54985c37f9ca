//! Reads the text of a request into jsonrpsee's types. Unlike the library's parser, it stops at the
//! limit of a batch and has geth's errors.

use super::{JsonRpcRequestEntry, request_ids};
use crate::{
    context::{rpc_rules::NormalizeParamsFn, websocket_session::WebSocketMessageContext},
    error::{INVALID_REQUEST_CODE, PARSE_ERROR_CODE, RpcError},
};
use blockraft_primitives::limits::RPC_BATCH_LEN_MAX;
use jsonrpsee::{
    core::middleware::{BatchEntry, BatchEntryErr, Notification},
    types::{Extensions, Id, Request, TwoPointZero},
};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IgnoredAny, SeqAccess, Visitor},
};
use serde_json::value::RawValue;
use std::{borrow::Cow, fmt, sync::Arc};

/// A parsed JSON-RPC request: a single entry or a batch.
pub(super) enum ParsedRequest<'a> {
    /// A request that is not a batch, or a text that is refused as a whole.
    Single(JsonRpcRequestEntry<'a>),
    Batch(Vec<JsonRpcRequestEntry<'a>>),
    /// A batch with too many entries. As in geth, the response is an array of one error with the id
    /// of the first call.
    BatchTooLarge(BatchEntryErr<'a>),
}

impl<'a> ParsedRequest<'a> {
    /// Returns the JSON-RPC request's entries that will be executed.
    pub(super) fn entries(&self) -> &[JsonRpcRequestEntry<'a>] {
        match self {
            Self::Single(entry) => std::slice::from_ref(entry),
            Self::Batch(entries) => entries,
            Self::BatchTooLarge(_) => &[],
        }
    }

    /// Rewrites the parameters of each call into their standard form.
    pub(super) fn normalize_params(&mut self, normalize: NormalizeParamsFn) {
        let entries = match self {
            Self::Single(entry) => std::slice::from_mut(entry),
            Self::Batch(entries) => entries.as_mut_slice(),
            Self::BatchTooLarge(_) => return,
        };
        for entry in entries.iter_mut().flatten() {
            let (BatchEntry::Call(Request { method, params, .. })
            | BatchEntry::Notification(Notification { method, params, .. })) = entry;
            if let Some(standard) = params.as_deref().and_then(|given| normalize(method, given)) {
                *params = Some(Cow::Owned(standard));
            }
        }
    }
}

/// Parses a request. Its calls carry `message` in their extensions.
pub(super) fn parse_request<'a>(
    text: &'a [u8],
    message: Option<&Arc<WebSocketMessageContext>>,
) -> ParsedRequest<'a> {
    let text = text.trim_ascii_start();
    if text.first() != Some(&b'[') {
        return ParsedRequest::Single(parse_entry(text, message));
    }
    let mut elements = RawBatchElements::default();
    let read = elements.read(text);
    let count = elements.0.len();
    let mut entries =
        elements.0.into_iter().map(|element| parse_entry(element.get().as_bytes(), message));
    if count > RPC_BATCH_LEN_MAX as usize {
        let id = entries.find_map(|entry| match entry {
            Ok(BatchEntry::Call(call)) => Some(call.id),
            _ => None,
        });
        return ParsedRequest::BatchTooLarge(invalid_request_error(id, "batch too large"));
    }
    match read {
        Err(_) => ParsedRequest::Single(Err(parse_error())),
        Ok(()) if count == 0 => {
            ParsedRequest::Single(Err(invalid_request_error(None, "empty batch")))
        }
        Ok(()) => ParsedRequest::Batch(entries.collect()),
    }
}

#[derive(Deserialize)]
struct RawRequestFields<'a> {
    #[serde(borrow)]
    jsonrpc: Cow<'a, str>,
    #[serde(borrow, default, deserialize_with = "deserialize_some")]
    id: Option<&'a RawValue>,
    #[serde(borrow)]
    method: Cow<'a, str>,
    #[serde(borrow, default)]
    params: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct RawRequestId<'a> {
    #[serde(borrow)]
    id: &'a RawValue,
}

fn parse_entry<'a>(
    text: &'a [u8],
    message: Option<&Arc<WebSocketMessageContext>>,
) -> JsonRpcRequestEntry<'a> {
    let fields = serde_json::from_slice::<RawRequestFields<'_>>(text).ok();
    let Some(RawRequestFields { id, method, params, .. }) =
        fields.filter(|fields| fields.jsonrpc == "2.0")
    else {
        let id = serde_json::from_slice::<RawRequestId<'_>>(text).ok();
        if id.is_none() && serde_json::from_slice::<IgnoredAny>(text).is_err() {
            return Err(parse_error());
        }
        return Err(invalid_request_error(
            id.and_then(|field| request_ids::parse_request_id(field.id.get())),
            "invalid request",
        ));
    };
    let jsonrpc = TwoPointZero;
    let params = params.map(Cow::Borrowed);
    let mut extensions = Extensions::new();
    if let Some(message) = message {
        extensions.insert(message.clone());
    }
    match id.map(|id| request_ids::parse_request_id(id.get())) {
        Some(Some(id)) => Ok(BatchEntry::Call(Request { jsonrpc, id, method, params, extensions })),
        Some(None) => Err(invalid_request_error(None, "invalid request")),
        None => Ok(BatchEntry::Notification(Notification { jsonrpc, method, params, extensions })),
    }
}

fn invalid_request_error<'a>(id: Option<Id<'a>>, text: &str) -> BatchEntryErr<'a> {
    BatchEntryErr::new(id.unwrap_or(Id::Null), RpcError::new(INVALID_REQUEST_CODE, text).into())
}

fn parse_error<'a>() -> BatchEntryErr<'a> {
    BatchEntryErr::new(Id::Null, RpcError::new(PARSE_ERROR_CODE, "parse error").into())
}

/// Keeps `"id": null` distinct from a missing id.
fn deserialize_some<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// The elements of a batch. Reading stops at the first one beyond the limit.
#[derive(Default)]
struct RawBatchElements<'a>(Vec<&'a RawValue>);

impl<'a> RawBatchElements<'a> {
    fn read(&mut self, text: &'a [u8]) -> serde_json::Result<()> {
        let mut deserializer = serde_json::Deserializer::from_slice(text);
        deserializer.deserialize_seq(self)?;
        deserializer.end()
    }
}

impl<'de> Visitor<'de> for &mut RawBatchElements<'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a batch")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while let Some(element) = elements.next_element()? {
            self.0.push(element);
            if self.0.len() > RPC_BATCH_LEN_MAX as usize {
                return Err(A::Error::custom("batch too large"));
            }
        }
        Ok(())
    }
}
