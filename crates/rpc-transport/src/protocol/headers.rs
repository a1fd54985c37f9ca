//! The encoding of messages in HTTP headers, and the headers and paths without a message type.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Serialize, de::DeserializeOwned};

/// The request header with which a proxy marks a retry.
pub const RETRY_HEADER: HeaderName = HeaderName::from_static("x-blockraft-retry");
/// The request header with the lowest head block number that the client accepts.
pub const MIN_BLOCK_HEADER: HeaderName = HeaderName::from_static("x-blockraft-min-block");
/// The request header that selects `local` or `linearizable` reads.
pub const CONSISTENCY_HEADER: HeaderName = HeaderName::from_static("x-blockraft-consistency");
/// Header of `/readyz`: the maximum size of a request's body in bytes, which the forwarder adopts.
pub const REQUEST_LIMIT_HEADER: HeaderName = HeaderName::from_static("x-blockraft-request-limit");
/// The path of the members' states and request counts, as JSON.
pub const FORWARDER_STATUS_PATH: &str = "/forwarder/status";

/// Encodes a message between forwarder and member as a JSON header value.
pub fn to_json_header(value: &impl Serialize) -> HeaderValue {
    let json = serde_json::to_string(value).expect("plain fields serialise");
    // A client's filter criteria may contain the one control character that JSON does not escape.
    let json = if json.contains('\x7f') { json.replace('\x7f', r"\u007f") } else { json };
    HeaderValue::try_from(json).expect("control characters are escaped")
}

/// Decodes the JSON value of a header; `None` if it is missing or malformed.
pub fn from_json_header<T: DeserializeOwned>(headers: &HeaderMap, name: HeaderName) -> Option<T> {
    serde_json::from_slice(headers.get(name)?.as_bytes()).ok()
}
