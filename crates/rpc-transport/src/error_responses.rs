//! The HTTP responses to requests that a port cannot read, serve or buffer.

use crate::{
    connection_draining::STOPPING_REASON,
    error_objects::{UNAVAILABLE_CODE, error_object, null_id_error_response, request_too_big},
    http_response::{HttpResponse, JSON_CONTENT_TYPE, new_http_response},
    idempotent_requests::{MethodClassifier, RequestClass, fail_all_calls},
    request_body::BodyReadError,
};
use http::StatusCode;
use jsonrpsee::types::ErrorObjectOwned;

/// The response to a new client while every connection is busy.
pub const CONNECTION_LIMIT_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// Returns the error response for a request whose body could not be read completely.
pub fn body_error_response(reason: &BodyReadError, bytes_max: usize) -> HttpResponse {
    match reason {
        BodyReadError::TooLarge => {
            http_error_response(StatusCode::PAYLOAD_TOO_LARGE, request_too_big(bytes_max))
        }
        BodyReadError::TimedOut => {
            let error = error_object(
                UNAVAILABLE_CODE,
                "timed out reading the request body: send the request again",
            );
            http_error_response(StatusCode::REQUEST_TIMEOUT, error)
        }
        BodyReadError::MemoryBudgetExhausted => memory_exhausted_response(),
        BodyReadError::Disconnected => new_http_response(StatusCode::BAD_REQUEST, "text/plain", ""),
    }
}

/// Returns the refusal of a request for which the port has no memory.
pub fn memory_exhausted_response() -> HttpResponse {
    let text = "request refused: the memory limit for slow clients is reached; try again";
    http_error_response(StatusCode::SERVICE_UNAVAILABLE, error_object(UNAVAILABLE_CODE, text))
}

/// Returns the error for a request that has run, and whose response exceeds the free memory.
pub fn response_dropped_error(request: &[u8], classify: MethodClassifier) -> HttpResponse {
    let cause = "the request ran, but its response was dropped because the memory limit for slow \
                 clients is reached";
    if RequestClass::of_request(request, classify).effect.is_repeatable() {
        let error = error_object(UNAVAILABLE_CODE, format!("{cause}; send the same request again"));
        return http_error_response(StatusCode::SERVICE_UNAVAILABLE, error);
    }
    // The status is 200, because clients repeat a request after 503.
    let message = format!("outcome unknown: {cause}; check the chain before repeating it");
    new_http_response(StatusCode::OK, JSON_CONTENT_TYPE, fail_all_calls(request, &message))
}

/// Returns an HTTP response with a JSON-RPC error that has a null id.
pub fn http_error_response(status: StatusCode, error: ErrorObjectOwned) -> HttpResponse {
    new_http_response(status, JSON_CONTENT_TYPE, null_id_error_response(error))
}

/// Returns the refusal of a WebSocket by a port that has closed its others.
pub fn stopping_response() -> HttpResponse {
    new_http_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{STOPPING_REASON}\n"))
}
