//! HTTP below JSON-RPC: access checks, probes, and the headers that say which state a response
//! comes from.

use super::probe_disclosure::ProbeDisclosure;
use crate::{
    context::{
        RpcApi,
        allowed_hosts::{is_allowed_host, is_allowed_origin, is_same_host},
        config::MetricsSource,
        member_profile::member_profile,
        proxy_retry::idempotency_key::RequestDeadlines,
    },
    pages::{readiness, web_ui::WebUi},
};
use blockraft_api::ProcessClockTime;
use blockraft_rpc_transport::{
    connection_draining::DrainState,
    connections::{ClientConnection, ClientCredentials},
    http_response::{HttpResponse, new_http_response},
    protocol::{
        CLOCK_HEADER, ClockReport, DEADLINE_EXTENSION_HEADER, FORWARDER_STATUS_PATH,
        MEMBERSHIP_HEADER, ORIGIN_HEADER, POSITION_HEADER, PROFILE_HEADER, REQUEST_LIMIT_HEADER,
        from_json_header, membership_header, to_json_header,
    },
};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN, VARY},
};
use soketto::handshake::http::is_upgrade_request;
use std::sync::{Arc, atomic::Ordering::Relaxed};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The response header with the number of this member's head block.
pub(crate) const HEAD_BLOCK_HEADER: HeaderName = HeaderName::from_static("x-blockraft-block");
/// The response header with this member's Raft term.
pub(crate) const RAFT_TERM_HEADER: HeaderName = HeaderName::from_static("x-blockraft-term");
/// The response header with this member's Raft role.
pub(crate) const RAFT_ROLE_HEADER: HeaderName = HeaderName::from_static("x-blockraft-role");

/// Checks the `Host` and `Origin` of a port's HTTP requests, and serves its health probes, metrics
/// and web UI.
pub(crate) struct HttpAccessMiddleware {
    pub(crate) api: Arc<RpcApi>,
    pub(crate) drain_state: Arc<DrainState>,
    pub(crate) allowed_hosts: Vec<String>,
    pub(crate) allowed_origins: Vec<String>,
    pub(crate) metrics: Option<Arc<MetricsSource>>,
    /// The web UI; `None` if it is disabled.
    pub(crate) ui: Option<WebUi>,
    /// The deadlines of the requests that came through the forwarder, whose health probes
    /// extend them.
    pub(crate) deadlines: RequestDeadlines,
}

impl HttpAccessMiddleware {
    /// Whether the node has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.drain_state.is_stopping()
    }

    /// Serves the web UI and its event stream, which ends when `closing` is cancelled. Another
    /// member's page may subscribe to the events, just as it may make calls.
    pub(crate) fn serve_ui<B>(
        &self,
        request: &http::Request<B>,
        client: &ClientCredentials,
        closing: &CancellationToken,
    ) -> Option<HttpResponse> {
        let ui = self.ui.as_ref().filter(|_| !is_upgrade_request(request))?;
        if self.refuse_if_forbidden(request, false).is_some() {
            return None;
        }
        let mut response = ui.respond(request, client, closing)?;
        let origin = request.headers().get(ORIGIN);
        if let Some(origin) = origin
            && origin.to_str().is_ok_and(|origin| is_allowed_origin(&self.allowed_origins, origin))
        {
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            response.headers_mut().insert(VARY, HeaderValue::from_static("origin"));
        }
        Some(response)
    }

    /// Serves health probes and metrics. They skip the host check, because orchestrators connect by
    /// address or by any name.
    pub(crate) fn serve_probe_or_metrics<B>(
        &self,
        request: &http::Request<B>,
        connection: &ClientConnection,
        may_inspect: bool,
    ) -> Option<HttpResponse> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        match request.uri().path() {
            // The default probe of many load balancers.
            "/" if !is_upgrade_request(request) => {
                Some(new_http_response(StatusCode::OK, "text/plain", ""))
            }
            "/livez" => {
                Some(new_http_response(StatusCode::OK, "application/json", r#"{"live":true}"#))
            }
            "/readyz" => {
                self.drain_state.record_probe(Instant::now());
                let health = readiness::check_readiness(&self.api, &self.drain_state);
                let status =
                    if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
                let body = serde_json::to_string(&health).expect("plain fields serialise");
                let mut response = new_http_response(status, "application/json", body);
                let disclosure =
                    ProbeDisclosure::for_request(request.headers(), may_inspect, || {
                        self.is_known_peer(connection)
                    });
                self.serve_forwarder_probe(request.headers(), disclosure, response.headers_mut());
                Some(response)
            }
            // The live page requests this wherever it is served.
            FORWARDER_STATUS_PATH => {
                let status = r#"{"balancing":false,"members":[]}"#;
                Some(new_http_response(StatusCode::OK, "application/json", status))
            }
            "/metrics" if may_inspect => {
                let render = self.metrics.as_ref()?;
                self.api.caches.record_sizes();
                metrics::gauge!("blockraft_ready")
                    .set(u8::from(readiness::check_readiness(&self.api, &self.drain_state).ready));
                Some(new_http_response(StatusCode::OK, "text/plain; version=0.0.4", render()))
            }
            _ => None,
        }
    }

    /// Returns whether a connection's peer may learn the members' addresses.
    fn is_known_peer(&self, connection: &ClientConnection) -> bool {
        connection.is_own_or_admitted.load(Relaxed)
            || connection.peer_ip.get().is_some_and(|peer| {
                self.api.access.is_operator_address(*peer)
                    || self.api.backend.is_member_machine(*peer)
            })
    }

    /// Handles the headers of a `/readyz` probe that only the forwarder uses.
    fn serve_forwarder_probe(
        &self,
        request: &HeaderMap,
        disclosure: ProbeDisclosure,
        response: &mut HeaderMap,
    ) {
        if let Some(extension) = from_json_header(request, DEADLINE_EXTENSION_HEADER) {
            self.deadlines.extend(&extension);
        }
        response.insert(REQUEST_LIMIT_HEADER, self.api.rules.request_bytes_max.into());
        let members = self.api.backend.raft_members();
        if disclosure != ProbeDisclosure::Readiness && !members.is_empty() {
            let cluster_id = self.api.store.identity().cluster_id;
            response.insert(MEMBERSHIP_HEADER, membership_header(cluster_id, &members));
            response.insert(ORIGIN_HEADER, to_json_header(&self.api.backend.cluster_origin()));
        }
        let clock = ClockReport { now: ProcessClockTime::now() };
        response.insert(CLOCK_HEADER, to_json_header(&clock));

        if let Some(position) = self.api.backend.visible_position() {
            response.insert(POSITION_HEADER, to_json_header(&position));
            if disclosure != ProbeDisclosure::Readiness && request.contains_key(PROFILE_HEADER) {
                let profile = member_profile(&self.api, disclosure == ProbeDisclosure::Addresses);
                response.insert(PROFILE_HEADER, to_json_header(&profile));
            }
        }
    }

    /// Returns the refusal of a request whose host is not allowed. Browsers do not apply CORS to
    /// WebSockets, so the origin of an upgrade is checked here too, unless a key decides it.
    pub(crate) fn refuse_if_forbidden<B>(
        &self,
        request: &http::Request<B>,
        has_key: bool,
    ) -> Option<HttpResponse> {
        let host = request
            .headers()
            .get(HOST)
            .and_then(|value| value.to_str().ok())
            .or_else(|| request.uri().host());
        if host.is_some_and(|host| !self.is_known_host(host)) {
            return Some(new_http_response(
                StatusCode::FORBIDDEN,
                "text/plain",
                "invalid host specified\n",
            ));
        }
        let origin = request.headers().get(ORIGIN)?.to_str().ok()?;
        if !has_key
            && is_upgrade_request(request)
            && !is_allowed_origin(&self.allowed_origins, origin)
        {
            return Some(new_http_response(
                StatusCode::FORBIDDEN,
                "text/plain",
                "origin not allowed\n",
            ));
        }
        None
    }

    /// Returns whether `host` is allowed, or is the name at which the cluster advertises a member.
    fn is_known_host(&self, host: &str) -> bool {
        is_allowed_host(&self.allowed_hosts, host) || {
            let cluster = self.api.cluster_status.borrow();
            cluster.members.iter().any(|member| is_same_host(&member.rpc_addr, host))
        }
    }

    /// Adds the headers with the head's number, the Raft term, and this member's role and position.
    pub(crate) fn add_state_headers(&self, response: &mut HttpResponse) {
        let head_number = self.api.store.stable_head_number();
        let (term, role) = {
            let cluster = self.api.cluster_status.borrow();
            (cluster.term, cluster.role)
        };
        let headers = response.headers_mut();
        headers.insert(HEAD_BLOCK_HEADER, HeaderValue::from(head_number));
        headers.insert(RAFT_TERM_HEADER, HeaderValue::from(term));
        headers.insert(RAFT_ROLE_HEADER, HeaderValue::from_static(role.name()));
        if let Some(position) = self.api.backend.visible_position() {
            headers.insert(POSITION_HEADER, to_json_header(&position));
        }
    }
}
