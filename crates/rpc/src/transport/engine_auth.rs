//! Authentication of the Engine API: every HTTP request, and the upgrade to a WebSocket, carries a
//! token.

use crate::context::{config::UnixClock, jwt::JwtSecret};
use blockraft_rpc_transport::http_response::{HttpResponse, new_http_response};
use http::{
    HeaderValue, StatusCode,
    header::{AUTHORIZATION, X_CONTENT_TYPE_OPTIONS},
};
use std::sync::Arc;

/// Verifies the JWT of each Engine API request.
pub(crate) struct EngineJwtAuth {
    pub(crate) secret: JwtSecret,
    pub(crate) clock: Arc<UnixClock>,
}

impl EngineJwtAuth {
    /// Returns a 401 response if the request lacks a valid token; `None` if it is authorised.
    pub(crate) fn refuse_if_unauthorized<B>(
        &self,
        request: &http::Request<B>,
    ) -> Option<HttpResponse> {
        let authorization = request.headers().get(AUTHORIZATION);
        let authorization = authorization.and_then(|value| value.to_str().ok());
        self.secret.verify_token(authorization, (self.clock)()).err().map(unauthorized_response)
    }
}

/// Returns a 401 response in the format of Go's `http.Error`.
fn unauthorized_response(text: &str) -> HttpResponse {
    let text = format!("{text}\n");
    let mut response =
        new_http_response(StatusCode::UNAUTHORIZED, "text/plain; charset=utf-8", text);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
