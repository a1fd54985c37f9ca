//! Authentication of the Engine API: every HTTP request, and the upgrade to a WebSocket, carries a token.

use super::{calls::EngineCall, jwt::JwtSecret};
use crate::transport::{HttpResponse, page};
use http::{
    HeaderValue, StatusCode,
    header::{AUTHORIZATION, X_CONTENT_TYPE_OPTIONS},
};
use std::{fmt, net::SocketAddr, sync::Arc};
use tokio::sync::mpsc;

/// Reads the wall clock: seconds since 1970.
pub type UnixClock = dyn Fn() -> u64 + Send + Sync;

/// The configuration of the Engine API.
#[derive(Clone)]
pub struct EngineConfig {
    /// Its own port.
    pub listen: SocketAddr,
    /// What node and consensus client share.
    pub secret: JwtSecret,
    /// Names by which clients may address this port, beside the local ones; `*` for any.
    pub hosts: Vec<String>,
    /// Tokens have an age.
    pub clock: Arc<UnixClock>,
    /// Takes the calls, in the order in which they came.
    pub calls: mpsc::Sender<EngineCall>,
    /// The commit that the node was built from, as `engine_getClientVersionV1` names it: `0x` and eight digits.
    pub commit: String,
}

impl fmt::Debug for EngineConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineConfig")
            .field("listen", &self.listen)
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

/// The check of a request's token.
pub(crate) struct TokenCheck {
    pub(crate) secret: JwtSecret,
    pub(crate) clock: Arc<UnixClock>,
}

impl TokenCheck {
    /// The refusal of a request without a good token.
    pub(crate) fn refuse<B>(&self, request: &http::Request<B>) -> Option<HttpResponse> {
        let authorization = request.headers().get(AUTHORIZATION);
        let authorization = authorization.and_then(|value| value.to_str().ok());
        self.secret.admits(authorization, (self.clock)()).err().map(unauthorized)
    }
}

/// A response in the form of Go's `http.Error`.
fn unauthorized(text: &str) -> HttpResponse {
    let text = format!("{text}\n");
    let mut response = page(StatusCode::UNAUTHORIZED, "text/plain; charset=utf-8", text);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
