//! Forwards the HTTP requests of one client to a member, and retries them where that is safe.

use super::{
    FAILOVER_BACKOFF,
    health_probes::PROBE_TIMEOUT,
    member_connections::{MemberHttpConnection, RpcForwarderBackends, has_connection_close},
    member_websocket::{MemberWebSocket, knows_positions},
    proxy_headers::{forwarded_request_head, remove_hop_by_hop_headers},
    request_attempts::RequestAttempts,
    routing::{ForwarderRouting, Placement, Route},
    telemetry::FORWARDER_METRICS_PATH,
    websocket_bridge,
};
use blockraft_rpc_transport::{
    connections::{ABANDONMENT_CHECK_INTERVAL, ClientConnection, LARGE_BUFFER_BYTES},
    error_objects::{UNAVAILABLE_CODE, error_object},
    error_responses::{body_error_response, http_error_response, response_dropped_error},
    http_response::{
        HttpResponse, HttpResponseBody, JSON_CONTENT_TYPE, new_http_response, with_connection_close,
    },
    idempotent_requests::RequestClass,
    protocol::{
        BEHIND_HEADER, CONSISTENCY_HEADER, CURSORS_HEADER, FORWARDER_STATUS_PATH, MIN_BLOCK_HEADER,
        MIN_POSITION_HEADER, MinPosition, POSITION_HEADER, RESUMABLE_HEADER, RETRY_HEADER,
        STAMP_HEADER, from_json_header, to_json_header,
    },
    request_body::{HttpRequest, RequestBuffer},
    timeouts::RpcTimeouts,
};
use bytes::Bytes;
use futures::{StreamExt, future::ready};
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_LENGTH},
};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::{Body, Incoming},
    upgrade::OnUpgrade,
};
use parking_lot::Mutex;
use soketto::handshake::http::is_upgrade_request;
use std::{
    mem::take,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Forwards the HTTP requests of one client connection to the members.
pub(super) struct HttpRelay {
    members: Arc<RpcForwarderBackends>,
    client: Arc<ClientConnection>,
    websocket: Mutex<Option<AcceptedWebSocketHandshake>>,
}

/// A WebSocket handshake that a member has accepted.
struct AcceptedWebSocketHandshake {
    request: Request<()>,
    member: usize,
    generation: Option<u64>,
    upgrade: OnUpgrade,
    knows_positions: bool,
}

/// Why an attempt to forward a request to a member produced no response.
enum ForwardAttemptError {
    NotSent,
    /// The member has not reached this position in time, and has run no call.
    Behind(MinPosition),
    /// A member other than the primary has refused the request, and has run no call.
    Refused,
    /// The member has failed or was replaced, and may have executed the request.
    Lost,
    /// The member hangs, no other has taken its place in time, and it may execute the request.
    TimedOut,
}

impl HttpRelay {
    pub(super) fn new(members: Arc<RpcForwarderBackends>, client: Arc<ClientConnection>) -> Self {
        Self { members, client, websocket: Mutex::default() }
    }

    /// Reads a client's HTTP request, forwards it to a member, and returns that member's response.
    pub(super) async fn respond(&self, mut request: HttpRequest) -> HttpResponse {
        if let Some(page) = self.own_page(&request) {
            return page;
        }

        let head = forwarded_request_head(&request);
        if is_upgrade_request(&request) {
            *self.client.upgrade.lock() = Some(hyper::upgrade::on(&mut request));
        }
        let bytes_max = self.members.request_bytes_max();
        let read_timeout = RpcTimeouts::default().request_body;
        // `text` keeps the body's memory reservation until the response.
        let mut text =
            match RequestBuffer::read(request, bytes_max, read_timeout, &self.client).await {
                Ok(text) => text,
                Err(reason) => {
                    self.client.has_unread_body.store(true, Relaxed);
                    return with_connection_close(allow_any_origin(body_error_response(
                        &reason, bytes_max,
                    )));
                }
            };
        let _busy = self.client.start_call();
        self.forward_with_retries(head.map(|()| take(&mut text.bytes).into())).await
    }

    /// Serves the client's WebSocket, if a member has accepted one.
    pub(super) async fn serve_websocket(&self) {
        let upgrades = (self.client.upgrade.lock().take(), self.websocket.lock().take());
        let (Some(client), Some(accepted)) = upgrades else { return };
        let AcceptedWebSocketHandshake { request, member, generation, upgrade, knows_positions } =
            accepted;
        let (Ok(client), Ok(socket)) = (client.await, upgrade.await) else { return };
        let member_socket = MemberWebSocket { member, generation, knows_positions, socket };
        websocket_bridge::bridge_websocket(
            self.members.clone(),
            self.client.clone(),
            client,
            request,
            member_socket,
        )
        .await;
    }

    /// Serves the forwarder's status and metrics, which need no member.
    fn own_page(&self, request: &HttpRequest) -> Option<HttpResponse> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let RpcForwarderBackends { telemetry, routing, .. } = &*self.members;
        let (content_type, page) = match request.uri().path() {
            FORWARDER_STATUS_PATH => {
                (JSON_CONTENT_TYPE, telemetry.render_status(&routing.borrow()))
            }
            FORWARDER_METRICS_PATH => {
                ("text/plain; version=0.0.4", telemetry.render_metrics(&routing.borrow()))
            }
            _ => return None,
        };
        Some(new_http_response(StatusCode::OK, content_type, page))
    }

    async fn forward_with_retries(&self, mut request: Request<Bytes>) -> HttpResponse {
        let RpcForwarderBackends { stamp_issuer: issuer, telemetry, routing, .. } = &*self.members;
        let is_call = request.method() == Method::POST;
        let class = if is_call {
            RequestClass::of_request(request.body(), self.members.classify_method)
        } else {
            RequestClass::PAGE
        };
        // A proxy in front of the forwarder has lost a response.
        if request.headers().contains_key(RETRY_HEADER) {
            self.members.cursors.forget(&class.polled_filters);
        }
        let mut attempts =
            RequestAttempts::new(issuer, class.effect).with_cursors(&self.members.cursors, &class);

        // A member fails a request whose own freshness header it cannot meet.
        let has_freshness_header = [MIN_BLOCK_HEADER, CONSISTENCY_HEADER]
            .iter()
            .any(|it| request.headers().contains_key(it));
        let mut placement = if !class.is_balanced || has_freshness_header {
            Placement::Primary
        } else if class.signed_transaction_count == 1 {
            Placement::Leader
        } else {
            Placement::LeastBusy
        };

        while Instant::now() < attempts.gives_up_at() {
            if attempts.is_held(issuer) {
                sleep(FAILOVER_BACKOFF).await;
                continue;
            }

            let route =
                routing.borrow().route(placement, class.reads_pool, |it| telemetry.in_flight(it));
            let member = route.member;
            let error = match self.forward_once(route, &request, &mut attempts).await {
                Ok(response) => {
                    attempts.finish(issuer, member);
                    // The refusal of a retry says nothing about the earlier attempt.
                    if response.status() != StatusCode::OK
                        && attempts.unconfirmed_receiver().is_some()
                    {
                        break;
                    }
                    return response;
                }
                Err(ForwardAttemptError::Behind(missed)) => {
                    attempts.finish(issuer, member);
                    self.members.record_behind(member, missed);
                    if placement != Placement::Primary {
                        placement = Placement::Freshest { except: member };
                    }
                    continue;
                }
                Err(ForwardAttemptError::Refused) => {
                    telemetry.report_abandoned(&self.members.address(member), true);
                    attempts.finish(issuer, member);
                    placement = Placement::Primary;
                    continue;
                }
                Err(error) => error,
            };

            self.members.report_failure(member);
            placement = Placement::Primary;
            if !matches!(error, ForwardAttemptError::NotSent) {
                if attempts.is_write() {
                    self.members.record_possible_write(member);
                }
                telemetry.report_abandoned(&self.members.address(member), attempts.may_repeat());
                if let Some(errors) = attempts.abandon(issuer, member, request.body()) {
                    // The status is 200, because clients repeat a request after 502 or 503.
                    let response = new_http_response(StatusCode::OK, JSON_CONTENT_TYPE, errors);
                    return allow_any_origin(response);
                }
                request.headers_mut().insert(RETRY_HEADER, HeaderValue::from_static("1"));
            }
            // Health checks and pages do not wait for a restart.
            if matches!(error, ForwardAttemptError::TimedOut)
                || (!is_call && self.members.routing.borrow().are_all_down())
            {
                break;
            }
            let changed = self.members.wait_for_routing(|routing| routing.primary != member);
            let _elapsed = timeout(FAILOVER_BACKOFF, changed).await;
        }

        if is_call {
            self.members.report_unserved(&attempts);
        }
        let error = error_object(UNAVAILABLE_CODE, attempts.give_up());
        allow_any_origin(http_error_response(StatusCode::SERVICE_UNAVAILABLE, error))
    }

    async fn forward_once(
        &self,
        route: Route,
        request: &Request<Bytes>,
        attempts: &mut RequestAttempts,
    ) -> Result<HttpResponse, ForwardAttemptError> {
        let member = route.member;
        let _in_flight = self.members.telemetry.start_attempt(member);
        let may_repeat = attempts.may_repeat();
        let mut silent = pin!(async {
            if request.method() == Method::POST {
                return self.members.wait_until_silent(member).await;
            }
            // Health checks and pages wait only as long as a probe does.
            sleep(PROBE_TIMEOUT).await;
            self.members.wait_for_routing(ForwarderRouting::are_all_down).await;
        });

        let connect = async {
            let reads_chain = request.method() == Method::POST || is_upgrade_request(request);
            let mut connection = if reads_chain && !route.is_divided {
                self.members.acquire_synced_connection(member).await?
            } else {
                self.members.acquire_connection(member).await?
            };
            // Check liveness first, so that the only attempt of an unrepeatable request is not
            // spent on a member that failed after its last probe.
            (may_repeat || connection.is_alive().await).then_some(connection)
        };
        let connection = tokio::select! {
            biased;
            connection = connect => connection.ok_or(ForwardAttemptError::NotSent)?,
            () = self.members.wait_for_routing(|routing| !routing.permits(route)) => return Err(ForwardAttemptError::NotSent),
            () = sleep_until(attempts.gives_up_at()) => return Err(ForwardAttemptError::NotSent),
            () = &mut silent => return Err(ForwardAttemptError::NotSent),
        };
        // The probe of a new connection may have found a restarted member with other flags.
        if !self.members.routing.borrow().permits(route) {
            return Err(ForwardAttemptError::NotSent);
        }

        let replaced =
            self.members.wait_for_routing(|routing| routing.must_abandon(member, may_repeat));
        tokio::select! {
            biased;
            response = self.exchange(route, connection, request, attempts) => response,
            () = replaced => Err(ForwardAttemptError::Lost),
            () = silent => Err(ForwardAttemptError::TimedOut),
        }
    }

    /// Sends an attempt on a connection, and returns the response for the client.
    async fn exchange(
        &self,
        Route { member, is_divided, min_position }: Route,
        mut connection: MemberHttpConnection,
        request: &Request<Bytes>,
        attempts: &mut RequestAttempts,
    ) -> Result<HttpResponse, ForwardAttemptError> {
        let is_call = request.method() == Method::POST;
        let mut stamped = request.clone().map(Full::new);
        if is_call {
            let stamp = attempts.start(&self.members.stamp_issuer, member);
            stamped.headers_mut().insert(STAMP_HEADER, to_json_header(&stamp));
            if let Some(min_position) = &min_position {
                stamped.headers_mut().insert(MIN_POSITION_HEADER, to_json_header(min_position));
            }
        }
        let response = connection.send(stamped, self.wait_for_input_closed(request.body())).await;
        let response = response.ok_or(ForwardAttemptError::Lost)?;

        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self.accept_handshake(member, &connection, request, response));
        }
        if let Some(missed) =
            min_position.filter(|_| response.headers().contains_key(BEHIND_HEADER))
        {
            if !has_connection_close(response.headers()) {
                self.members.release_connection(member, connection);
            }
            return Err(ForwardAttemptError::Behind(missed));
        }
        // Only the primary's refusals reach clients.
        if is_divided && status.is_client_error() {
            return Err(ForwardAttemptError::Refused);
        }
        if is_divided && status != StatusCode::OK {
            return Err(ForwardAttemptError::Lost);
        }
        // A stopping member fails the calls that wait for its cluster. A running one also closes
        // the connection when it refuses a request without reading its body.
        let may_be_stopping = has_connection_close(response.headers()) && !status.is_client_error();
        if may_be_stopping
            && is_call
            && attempts.may_repeat()
            && !self.members.is_alive(member).await
        {
            return Err(ForwardAttemptError::Lost);
        }

        let generation = connection.generation;
        let position = from_json_header(response.headers(), POSITION_HEADER);
        let response = self.read_response(member, connection, request, attempts, response).await;
        let mut response = response.ok_or(ForwardAttemptError::Lost)?;
        response.headers_mut().remove(POSITION_HEADER);
        if status == StatusCode::OK && is_call {
            self.members.record_position(member, generation, position, min_position);
            self.members.telemetry.count_request(member);
        } else if status == StatusCode::OK && position.is_some() {
            self.members.record_position(member, generation, position, None);
        }
        Ok(response)
    }

    /// Stores the member's side of a new WebSocket, and returns the response that completes the
    /// client's handshake.
    fn accept_handshake(
        &self,
        member: usize,
        connection: &MemberHttpConnection,
        request: &Request<Bytes>,
        mut response: Response<Incoming>,
    ) -> HttpResponse {
        let knows_positions = knows_positions(response.headers());
        if response.headers_mut().remove(RESUMABLE_HEADER).is_none() {
            let text = "WebSockets at the cluster address need members of release 0.4.0 or later\n";
            return new_http_response(StatusCode::BAD_GATEWAY, "text/plain", text);
        }
        *self.websocket.lock() = Some(AcceptedWebSocketHandshake {
            request: request.clone().map(drop),
            member,
            generation: connection.generation,
            upgrade: hyper::upgrade::on(&mut response),
            knows_positions,
        });
        response.map(|_| HttpResponseBody::default())
    }

    /// Completes when the client has closed its sending side, and the whole `body` has been sent to
    /// the member.
    async fn wait_for_input_closed(&self, body: &Bytes) {
        self.client.wait_for_input_closed().await;
        // hyper holds a reference to the body until it has written the last byte.
        while body.is_empty() || !body.is_unique() {
            sleep(ABANDONMENT_CHECK_INTERVAL).await;
        }
    }

    /// Returns a member's response for the client; `None` if the connection fails before the body
    /// is complete.
    async fn read_response(
        &self,
        member: usize,
        connection: MemberHttpConnection,
        request: &Request<Bytes>,
        attempts: &mut RequestAttempts,
        response: Response<Incoming>,
    ) -> Option<HttpResponse> {
        let (mut head, body) = response.into_parts();
        let is_reusable = !has_connection_close(&head.headers);
        remove_hop_by_hop_headers(&mut head.headers);
        let Some(length) = body.size_hint().exact() else {
            // Only the live page's event stream has no length.
            let members = self.members.clone();
            let changed =
                async move { members.wait_for_routing(|routing| routing.primary != member).await };
            let events = body.into_data_stream().scan(connection, |_, event| ready(event.ok()));
            return Some(Response::from_parts(
                head,
                HttpResponseBody::event_stream(events.take_until(changed)),
            ));
        };
        let is_metrics_page = request.method() == Method::GET
            && request.uri().path() == "/metrics"
            && head.status == StatusCode::OK;
        let body = if is_metrics_page {
            let of_member = body.collect().await.ok()?.to_bytes();
            let own = self.members.telemetry.render_metrics(&self.members.routing.borrow());
            head.headers.remove(CONTENT_LENGTH);
            HttpResponseBody::unreserved([&of_member, own.as_bytes()].concat())
        } else if length < LARGE_BUFFER_BYTES as u64 {
            HttpResponseBody::unreserved(body.collect().await.ok()?.to_bytes())
        } else {
            let Some(reservation) = self.client.reserve_response(length as usize).await else {
                return Some(allow_any_origin(response_dropped_error(
                    request.body(),
                    self.members.classify_method,
                )));
            };
            HttpResponseBody::reserved(body.collect().await.ok()?.to_bytes(), reservation)
        };

        if head.status == StatusCode::OK {
            attempts.deliver(from_json_header(&head.headers, CURSORS_HEADER).unwrap_or_default());
            head.headers.remove(CURSORS_HEADER);
        }
        if is_reusable {
            self.members.release_connection(member, connection);
        }
        Some(Response::from_parts(head, body))
    }
}

/// Lets browsers read one of the forwarder's own errors, which contain no chain data. A page would
/// otherwise see a network failure, after which libraries repeat the request.
fn allow_any_origin(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    response
}
