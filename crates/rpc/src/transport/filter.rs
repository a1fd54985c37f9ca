//! HTTP below JSON-RPC: access checks, probes, and the headers that say which state a response
//! comes from.

use super::{
    forwarder::{MEMBERSHIP, membership_header},
    hosts::{is_allowed_host, is_allowed_origin, is_same_host},
};
use crate::{
    config::MetricsSource,
    context::{
        api::Api,
        head_event::CursorRelay,
        retry::stamp::{
            CLOCK, ClockReport, Deadlines, EXTENSION, are_deadlines_enforced, from_header,
            to_header,
        },
    },
    pages::{
        drain::Probes,
        health,
        response::{HttpResponse, page},
        ui::Ui,
    },
};
use blockraft_api::ProcessTime;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN, VARY},
};
use soketto::handshake::http::is_upgrade_request;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The response header with the number of this member's head block.
pub(crate) const BLOCK: HeaderName = HeaderName::from_static("x-blockraft-block");
/// The response header with this member's Raft term.
pub(crate) const TERM: HeaderName = HeaderName::from_static("x-blockraft-term");
/// The response header with this member's Raft role.
pub(crate) const ROLE: HeaderName = HeaderName::from_static("x-blockraft-role");
/// Header of `/readyz`: the maximum size of a request's body in bytes, which the forwarder adopts.
pub(super) const REQUEST_LIMIT: HeaderName = HeaderName::from_static("x-blockraft-request-limit");

/// Checks the host and origin of a port's requests, and serves its probes, metrics and web UI.
pub(crate) struct HttpFilter {
    pub(crate) api: Arc<Api>,
    pub(crate) probes: Arc<Probes>,
    pub(crate) hosts: Vec<String>,
    pub(crate) origins: Vec<String>,
    pub(crate) metrics: Option<Arc<MetricsSource>>,
    /// The web UI; `None` if it is disabled.
    pub(crate) ui: Option<Ui>,
    /// The deadlines of the requests that came through the cluster address, whose probes extend
    /// them.
    pub(crate) deadlines: Deadlines,
    /// The source of subscriptions that came through the cluster address.
    pub(crate) cursor_relay: Arc<CursorRelay>,
}

impl HttpFilter {
    /// Whether the node has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.probes.is_stopping()
    }

    /// Serves the web UI and its event stream, which ends when `closing` is cancelled. Another
    /// member's page may subscribe to the events, just as it may make calls.
    pub(crate) fn ui<B>(
        &self,
        request: &http::Request<B>,
        closing: &CancellationToken,
    ) -> Option<HttpResponse> {
        let ui = self.ui.as_ref().filter(|_| !is_upgrade_request(request))?;
        if self.refuse(request).is_some() {
            return None;
        }
        let mut response = ui.answer(request, closing)?;
        let origin = request.headers().get(ORIGIN);
        if let Some(origin) = origin
            && origin.to_str().is_ok_and(|origin| is_allowed_origin(&self.origins, origin))
        {
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            response.headers_mut().insert(VARY, HeaderValue::from_static("origin"));
        }
        Some(response)
    }

    /// Serves health probes and metrics. They skip the host check, because orchestrators connect by
    /// address or by any name.
    pub(crate) fn page<B>(&self, request: &http::Request<B>) -> Option<HttpResponse> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        match request.uri().path() {
            // The default probe of many load balancers.
            "/" if !is_upgrade_request(request) => Some(page(StatusCode::OK, "text/plain", "")),
            "/livez" => Some(page(StatusCode::OK, "application/json", r#"{"live":true}"#)),
            "/readyz" => {
                self.probes.record_probe(Instant::now());
                let health = health::check(&self.api, &self.probes);
                let status =
                    if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
                let body = serde_json::to_string(&health).expect("plain fields serialise");
                let mut response = page(status, "application/json", body);
                self.serve_forwarder(request.headers(), response.headers_mut());
                Some(response)
            }
            "/metrics" => {
                let render = self.metrics.as_ref()?;
                self.api.caches.record_sizes();
                metrics::gauge!("blockraft_ready")
                    .set(u8::from(health::check(&self.api, &self.probes).ready));
                Some(page(StatusCode::OK, "text/plain; version=0.0.4", render()))
            }
            _ => None,
        }
    }

    /// Serves the part of a probe that only the cluster address uses.
    fn serve_forwarder(&self, request: &HeaderMap, response: &mut HeaderMap) {
        if let Some(extension) = from_header(request, EXTENSION) {
            self.deadlines.extend(&extension);
        }
        response.insert(REQUEST_LIMIT, self.api.rules.request_bytes_max.into());
        let members = self.api.backend.raft_members();
        if !members.is_empty() {
            let cluster_id = self.api.store.identity().cluster_id;
            response.insert(MEMBERSHIP, membership_header(cluster_id, &members));
        }
        let are_deadlines_enforced = are_deadlines_enforced(&self.api.store);
        let clock = ClockReport { now: ProcessTime::now(), are_deadlines_enforced };
        response.insert(CLOCK, to_header(&clock));
    }

    /// Returns the refusal of a request whose host is not allowed. Browsers do not apply CORS to
    /// WebSockets, so the origin of an upgrade is checked here too.
    pub(crate) fn refuse<B>(&self, request: &http::Request<B>) -> Option<HttpResponse> {
        let host = request
            .headers()
            .get(HOST)
            .and_then(|value| value.to_str().ok())
            .or_else(|| request.uri().host());
        if host.is_some_and(|host| !self.knows(host)) {
            return Some(page(StatusCode::FORBIDDEN, "text/plain", "invalid host specified\n"));
        }
        let origin = request.headers().get(ORIGIN)?.to_str().ok()?;
        if is_upgrade_request(request) && !is_allowed_origin(&self.origins, origin) {
            return Some(page(StatusCode::FORBIDDEN, "text/plain", "origin not allowed\n"));
        }
        None
    }

    /// Returns whether `host` is allowed, or is the name at which the cluster advertises a member.
    fn knows(&self, host: &str) -> bool {
        is_allowed_host(&self.hosts, host) || {
            let cluster = self.api.cluster.borrow();
            cluster.members.iter().any(|member| is_same_host(&member.rpc_addr, host))
        }
    }

    /// Adds the headers with the head's number, the Raft term and this member's role.
    pub(crate) fn name_state(&self, response: &mut HttpResponse) {
        let head_number = self.api.store.settled_head_number();
        let (term, role) = {
            let cluster = self.api.cluster.borrow();
            (cluster.term, cluster.role)
        };
        let headers = response.headers_mut();
        headers.insert(BLOCK, HeaderValue::from(head_number));
        headers.insert(TERM, HeaderValue::from(term));
        headers.insert(ROLE, HeaderValue::from_static(role.name()));
    }
}
