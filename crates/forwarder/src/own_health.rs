//! The probes of balancers and orchestrators that the forwarder serves without a member.

use super::member_connections::RpcForwarderBackends;
use blockraft_rpc_transport::{
    connection_draining::{DrainState, STOPPING_REASON},
    http_response::{HttpResponse, new_http_response},
    request_body::HttpRequest,
};
use http::{HeaderName, Method, StatusCode};
use parking_lot::Mutex;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// The header with which a probe of `/readyz` requests the forwarder's readiness instead of the
/// primary's. A balancer would otherwise cut or move its clients during a failover.
const OWN_READINESS_HEADER: HeaderName = HeaderName::from_static("x-blockraft-own-readiness");
/// How long the forwarder stays ready without a ready member. This covers an election.
const READINESS_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The state behind the forwarder's `/livez` and `/readyz`.
#[derive(Default)]
pub(super) struct ForwarderHealth {
    pub(super) drain: DrainState,
    /// When a probe last found a ready member.
    member_ready_at: Mutex<Option<Instant>>,
}

impl ForwarderHealth {
    /// Responds to a probe. Returns `None` for any request that a member serves.
    pub(super) fn serve_probe(
        &self,
        request: &HttpRequest,
        members: &RpcForwarderBackends,
    ) -> Option<HttpResponse> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        match request.uri().path() {
            "/livez" => {
                Some(new_http_response(StatusCode::OK, "application/json", r#"{"live":true}"#))
            }
            "/readyz" => self.serve_readiness(request, members),
            _ => None,
        }
    }

    fn serve_readiness(
        &self,
        request: &HttpRequest,
        members: &RpcForwarderBackends,
    ) -> Option<HttpResponse> {
        let now = Instant::now();
        self.drain.record_probe(now);
        if self.drain.is_stopping() {
            return Some(readiness_response(&[STOPPING_REASON]));
        }
        if !request.headers().contains_key(OWN_READINESS_HEADER) {
            return None;
        }

        let mut ready_at = self.member_ready_at.lock();
        if members.routing.borrow().members.iter().any(|member| member.is_ready()) {
            *ready_at = Some(now);
        }
        let is_ready = ready_at.is_some_and(|ready_at| now - ready_at < READINESS_GRACE_PERIOD);
        Some(readiness_response(if is_ready { &[] } else { &["no member is ready"] }))
    }
}

fn readiness_response(reasons: &[&str]) -> HttpResponse {
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({ "ready": reasons.is_empty(), "reasons": reasons });
    new_http_response(status, "application/json", body.to_string())
}
