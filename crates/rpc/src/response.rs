//! The encoded response to a call.
//!
//! jsonrpsee's `MethodResponse` parses its own text once more, which costs as much as writing it.
//! That type therefore carries only errors here.

use crate::error::{RpcError, RpcErrorKind, RpcResult};
use blockraft_rpc_transport::request_ids::restore_request_id;
use jsonrpsee::{
    MethodResponse,
    types::{ErrorObjectOwned, Id},
};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use std::io::{self, Write};

/// The initial capacity of a response, which holds a hash or a quantity.
const INITIAL_CAPACITY_BYTES: usize = 128;

/// The JSON text of the response to one call.
#[derive(Debug)]
pub(crate) struct CallResponse {
    json: String,
    is_success: bool,
    /// The kind of a method's error, from which an outer layer can render it differently.
    pub(crate) error_kind: Option<RpcErrorKind>,
}

/// The result of an RPC method. Only a type that writes its JSON directly implements this itself.
pub trait RpcMethodResult {
    /// Appends the value's JSON.
    ///
    /// # Errors
    /// The text has exceeded its limit, or the value has no JSON form.
    fn write_json(&self, out: &mut BoundedJson) -> serde_json::Result<()>;
}

/// JSON text that refuses to grow beyond a limit.
#[derive(Debug)]
pub struct BoundedJson {
    bytes: Vec<u8>,
    bytes_max: usize,
}

/// Encodes the response to one call.
#[derive(Clone)]
pub(crate) struct ResponseEncoder<'a> {
    pub(crate) id: Id<'a>,
    pub(crate) bytes_max: usize,
}

impl CallResponse {
    pub(crate) fn error(id: Id<'_>, error: impl Into<ErrorObjectOwned>) -> Self {
        MethodResponse::error(id, error).into()
    }

    pub(crate) const fn is_success(&self) -> bool {
        self.is_success
    }

    pub(crate) fn as_json(&self) -> &str {
        &self.json
    }

    /// Returns the text for the client, with the id as the client wrote it.
    pub(crate) fn into_text(self) -> String {
        restore_request_id(self.json)
    }
}

impl RpcError {
    /// Converts the error to a JSON-RPC response in geth's form. It carries the error's kind, so
    /// that an outer layer can render it differently.
    pub(crate) fn into_response(self, id: Id<'_>) -> CallResponse {
        CallResponse { error_kind: Some(self.kind().clone()), ..CallResponse::error(id, self) }
    }
}

impl From<MethodResponse> for CallResponse {
    fn from(response: MethodResponse) -> Self {
        let is_success = response.is_success();
        let json = Box::<str>::from(response.into_json()).into_string();
        Self { json, is_success, error_kind: None }
    }
}

impl<T: Serialize> RpcMethodResult for T {
    fn write_json(&self, out: &mut BoundedJson) -> serde_json::Result<()> {
        serde_json::to_writer(out, self)
    }
}

impl Write for BoundedJson {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> ResponseEncoder<'a> {
    pub(crate) fn new(id: Id<'a>, bytes_max: usize) -> Self {
        Self { id, bytes_max }
    }

    /// Encodes a result as a response. Encoding stops as soon as the response exceeds its size
    /// limit.
    pub(crate) fn respond(&self, result: RpcResult<impl RpcMethodResult>) -> CallResponse {
        match result {
            Ok(value) => self.success_response(&value),
            Err(error) => self.error_response(error),
        }
    }

    pub(crate) fn error_response(&self, error: RpcError) -> CallResponse {
        error.into_response(self.id.clone())
    }

    fn success_response(&self, value: &dyn RpcMethodResult) -> CallResponse {
        let bytes = Vec::with_capacity(INITIAL_CAPACITY_BYTES);
        let mut out = BoundedJson { bytes, bytes_max: self.bytes_max };
        match self.write_success(value, &mut out) {
            Ok(()) => {
                let json = String::from_utf8(out.bytes).expect("JSON is UTF-8");
                CallResponse { json, is_success: true, error_kind: None }
            }
            Err(error) if error.is_io() => {
                self.error_response(RpcError::response_too_large(self.bytes_max))
            }
            Err(error) => {
                tracing::error!(%error, "cannot encode an RPC result; please report this as a bug");
                self.error_response(RpcError::internal(error))
            }
        }
    }

    fn write_success(
        &self,
        value: &dyn RpcMethodResult,
        out: &mut BoundedJson,
    ) -> serde_json::Result<()> {
        out.write_all(br#"{"jsonrpc":"2.0","id":"#).map_err(serde_json::Error::io)?;
        self.id.write_json(out)?;
        out.write_all(br#","result":"#).map_err(serde_json::Error::io)?;
        value.write_json(out)?;
        out.write_all(b"}").map_err(serde_json::Error::io)
    }
}

/// Encodes a value as JSON without a size limit. The caller must have bounded its size.
pub(crate) fn to_raw_json(value: &impl Serialize) -> RpcResult<Box<RawValue>> {
    to_raw_value(value).map_err(RpcError::internal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use jsonrpsee::ResponsePayload;
    use serde_json::json;

    #[test]
    fn successful_response_has_the_text_of_jsonrpsee() {
        for id in [Id::Null, Id::Number(7), Id::Str("a\"\0é".into())] {
            for result in [json!(null), json!("0x1"), json!({"text": "\n€", "list": [1, 0.5]})] {
                let expected =
                    MethodResponse::response(id.clone(), ResponsePayload::success(&result), 100);
                let bytes = expected.as_json().get().len();
                let respond = |bytes| ResponseEncoder::new(id.clone(), bytes).respond(Ok(&result));
                assert_eq!(respond(bytes).as_json(), expected.as_json().get());
                assert!(respond(bytes).is_success());
                assert!(!respond(bytes - 1).is_success());
            }
        }
    }

    #[test]
    fn response_encoding_stops_at_the_size_limit() {
        struct InfiniteSequence;
        impl Serialize for InfiniteSequence {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(std::iter::repeat("0x00"))
            }
        }
        let response = ResponseEncoder::new(Id::Number(7), 1000).respond(Ok(InfiniteSequence));
        let error = r#"{"code":-32003,"message":"response too large: more than 1000 bytes"}"#;
        assert_eq!(response.as_json(), format!(r#"{{"jsonrpc":"2.0","id":7,"error":{error}}}"#));
    }
}
