//! The JSON-RPC errors that arise outside of any method, with geth's codes.

use crate::request_ids::into_response_text;
use jsonrpsee::{
    MethodResponse,
    core::middleware::BatchEntryErr,
    types::{ErrorObjectOwned, Id},
};

/// No leader, or the outcome is not known: the request may be sent again.
pub const UNAVAILABLE_CODE: i32 = -32002;
/// Besu: the request lacks the key that its method requires.
pub const UNAUTHORIZED_CODE: i32 = -40100;
/// The request exceeds the size limit.
const OVERSIZED_REQUEST_CODE: i32 = -32007;
/// The request is not valid JSON.
pub const PARSE_ERROR_CODE: i32 = -32700;
/// The JSON is not a valid request.
pub const INVALID_REQUEST_CODE: i32 = -32600;

/// Returns an error without data.
pub fn error_object(code: i32, message: impl Into<String>) -> ErrorObjectOwned {
    ErrorObjectOwned::owned(code, message, None::<()>)
}

/// Returns the error for a request that exceeds the size limit.
pub fn request_too_big(bytes_max: usize) -> ErrorObjectOwned {
    error_object(OVERSIZED_REQUEST_CODE, format!("request is too big: more than {bytes_max} bytes"))
}

/// Returns an error response with a null id, for a request whose id is not known.
pub fn null_id_error_response(error: ErrorObjectOwned) -> String {
    into_response_text(MethodResponse::error(Id::Null, error))
}

/// Returns the response to an entry that is not a valid request.
pub fn invalid_request_response(invalid: BatchEntryErr<'_>) -> MethodResponse {
    let (error, id) = invalid.into_parts();
    MethodResponse::error(id, error)
}
