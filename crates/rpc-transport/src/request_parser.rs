//! Reads the text of a request into jsonrpsee's types. Unlike the library's parser, it stops at the
//! limit of a batch and has geth's errors.

use crate::{
    error_objects::{INVALID_REQUEST_CODE, PARSE_ERROR_CODE, error_object},
    request_ids,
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
use std::{borrow::Cow, fmt};

/// One entry of a JSON-RPC request: a call, a notification, or an invalid request.
pub type JsonRpcRequestEntry<'a> = Result<BatchEntry<'a>, BatchEntryErr<'a>>;

/// A parsed JSON-RPC request: a single entry or a batch.
#[derive(Debug)]
pub enum ParsedRequest<'a> {
    /// A request that is not a batch, or a text that is refused as a whole.
    Single(JsonRpcRequestEntry<'a>),
    /// A batch within the limit.
    Batch(Vec<JsonRpcRequestEntry<'a>>),
    /// A batch with too many entries. As in geth, the response is an array of one error with the id
    /// of the first call.
    BatchTooLarge(BatchEntryErr<'a>),
}

impl<'a> ParsedRequest<'a> {
    /// Returns the JSON-RPC request's entries that will be executed.
    pub fn entries(&self) -> &[JsonRpcRequestEntry<'a>] {
        match self {
            Self::Single(entry) => std::slice::from_ref(entry),
            Self::Batch(entries) => entries,
            Self::BatchTooLarge(_) => &[],
        }
    }

    /// Rewrites the parameters of each call into their standard form.
    pub fn normalize_params(&mut self, normalize: fn(&str, &RawValue) -> Option<Box<RawValue>>) {
        for entry in self.entries_mut().iter_mut().flatten() {
            let (BatchEntry::Call(Request { method, params, .. })
            | BatchEntry::Notification(Notification { method, params, .. })) = entry;
            if let Some(standard) = params.as_deref().and_then(|given| normalize(method, given)) {
                *params = Some(Cow::Owned(standard));
            }
        }
    }

    /// Adds a value to the extensions of each call.
    pub fn insert_extension<T: Clone + Send + Sync + 'static>(&mut self, value: &T) {
        for entry in self.entries_mut().iter_mut().flatten() {
            entry.extensions_mut().insert(value.clone());
        }
    }

    fn entries_mut(&mut self) -> &mut [JsonRpcRequestEntry<'a>] {
        match self {
            Self::Single(entry) => std::slice::from_mut(entry),
            Self::Batch(entries) => entries,
            Self::BatchTooLarge(_) => &mut [],
        }
    }
}

/// Parses a request.
pub fn parse_request(text: &[u8]) -> ParsedRequest<'_> {
    let text = text.trim_ascii_start();
    if text.first() != Some(&b'[') {
        return ParsedRequest::Single(parse_entry(text));
    }
    let mut elements = RawBatchElements::default();
    let read = elements.read(text);
    let count = elements.0.len();
    let mut entries = elements.0.into_iter().map(|element| parse_entry(element.get().as_bytes()));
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

fn parse_entry(text: &[u8]) -> JsonRpcRequestEntry<'_> {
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
    let extensions = Extensions::new();
    match id.map(|id| request_ids::parse_request_id(id.get())) {
        Some(Some(id)) => Ok(BatchEntry::Call(Request { jsonrpc, id, method, params, extensions })),
        Some(None) => Err(invalid_request_error(None, "invalid request")),
        None => Ok(BatchEntry::Notification(Notification { jsonrpc, method, params, extensions })),
    }
}

fn invalid_request_error<'a>(id: Option<Id<'a>>, text: &str) -> BatchEntryErr<'a> {
    BatchEntryErr::new(id.unwrap_or(Id::Null), error_object(INVALID_REQUEST_CODE, text))
}

fn parse_error<'a>() -> BatchEntryErr<'a> {
    BatchEntryErr::new(Id::Null, error_object(PARSE_ERROR_CODE, "parse error"))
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
