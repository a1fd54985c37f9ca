//! Forwards the HTTP requests of one client to a member, and retries them where that is safe.

use super::{
    NO_MEMBER, RETRY_PAUSE, RETRY_TIME, bridge,
    headers::{head_for_member, remove_hop_by_hop},
    members::{Link, Members, is_closing},
    routing::{Health, Routing},
    stamps::outcome_unknown,
    upstream::Upstream,
};
use crate::{
    config::Timeouts,
    context::{
        abandonment::CHECK_INTERVAL,
        connections::{Connection, LONG_BYTES},
        retry::RETRY,
        retry::stamp::{RequestId, STAMP, to_header},
        session::resumption::RESUMABLE,
    },
    dispatch::repeatable::is_repeatable,
    error::{RpcError, UNAVAILABLE},
    pages::response::{HttpResponse, ResponseBody, page, with_close},
    transport::{
        body::{HttpRequest, RequestText},
        port::{JSON, body_error_response, failure, response_dropped},
    },
};
use bytes::Bytes;
use futures::{StreamExt, future::ready};
use http::{
    HeaderValue, Method, Request, Response, StatusCode, header::ACCESS_CONTROL_ALLOW_ORIGIN,
};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::{Body, Incoming},
    upgrade::{OnUpgrade, Upgraded},
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use soketto::handshake::http::is_upgrade_request;
use std::{
    mem::take,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::time::{Instant, sleep, timeout};

/// Forwards the HTTP requests of one client connection to the current member.
pub(super) struct Relay {
    members: Arc<Members>,
    client: Arc<Connection>,
    websocket: Mutex<Option<AcceptedHandshake>>,
}

/// A WebSocket handshake that a member has accepted.
struct AcceptedHandshake {
    request: Request<()>,
    member: usize,
    generation: Option<u64>,
    upgrade: OnUpgrade,
    /// `false` if the member runs an earlier release.
    is_resumable: bool,
}

/// Why an attempt to forward a request to a member produced no response.
enum AttemptError {
    NotSent,
    /// The member may have executed the request.
    OutcomeUnknown {
        has_enforced_deadline: bool,
    },
}

impl Relay {
    pub(super) fn new(members: Arc<Members>, client: Arc<Connection>) -> Self {
        Self { members, client, websocket: Mutex::default() }
    }

    /// Reads a request, and returns a member's response.
    pub(super) async fn respond(&self, mut request: HttpRequest) -> HttpResponse {
        self.client.record_request();
        let head = head_for_member(&request);
        if is_upgrade_request(&request) {
            *self.client.upgrade.lock() = Some(hyper::upgrade::on(&mut request));
        }
        let bytes_max = self.members.request_bytes_max();
        let read_timeout = Timeouts::default().request_body;
        // `text` keeps the body's memory reservation until the response.
        let mut text = match RequestText::read(request, bytes_max, read_timeout, &self.client).await
        {
            Ok(text) => text,
            Err(reason) => {
                self.client.has_unread_body.store(true, Relaxed);
                return with_close(for_any_origin(body_error_response(&reason, bytes_max)));
            }
        };
        let _busy = self.client.begin_call();
        self.deliver(head.map(|()| take(&mut text.bytes).into())).await
    }

    /// Serves the client's WebSocket, if a member has accepted one.
    pub(super) async fn serve_websocket(&self) {
        let upgrades = (self.client.upgrade.lock().take(), self.websocket.lock().take());
        let (Some(client), Some(accepted)) = upgrades else { return };
        let AcceptedHandshake { request, member, generation, upgrade, is_resumable } = accepted;
        let (Ok(client), Ok(socket)) = (client.await, upgrade.await) else { return };
        if is_resumable {
            let member_socket = Upstream { member, generation, socket };
            bridge::serve(
                self.members.clone(),
                self.client.clone(),
                client,
                request,
                member_socket,
            )
            .await;
        } else {
            self.tunnel(member, client, socket).await;
        }
    }

    /// Copies the bytes of a WebSocket to a member of an earlier release and back, until one side
    /// closes or the member changes.
    async fn tunnel(&self, member: usize, client: Upgraded, server: Upgraded) {
        // Frames are not parsed, so any WebSocket may be a subscriber, which is evicted last.
        self.client.set_has_subscriptions(true);
        let mut client = TokioIo::new(client);
        let mut server = TokioIo::new(server);
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            () = self.members.until(|routing| routing.current != member) => {}
        }
    }

    async fn deliver(&self, mut request: Request<Bytes>) -> HttpResponse {
        let is_call = request.method() == Method::POST;
        let may_repeat = !is_call || is_repeatable(request.body());
        let mut id = self.members.stamps.next_id();
        let mut failing_since = None;
        loop {
            let member = self.members.routing.borrow().current;
            let error = match self.attempt(member, &request, id, may_repeat).await {
                Ok(response) => return response,
                Err(error) => error,
            };
            self.members.suspect(member);
            match error {
                AttemptError::NotSent => {}
                AttemptError::OutcomeUnknown { .. } if may_repeat => {
                    id.attempt += 1;
                    request.headers_mut().insert(RETRY, HeaderValue::from_static("1"));
                }
                AttemptError::OutcomeUnknown { has_enforced_deadline } => {
                    self.members.stamps.record_loss(request.body());
                    let errors = outcome_unknown(request.body(), has_enforced_deadline);
                    // The status is 200, because clients repeat a request after 502 or 503.
                    return for_any_origin(page(StatusCode::OK, JSON, errors));
                }
            }
            let waited = failing_since.get_or_insert_with(Instant::now).elapsed();
            let are_all_down =
                self.members.routing.borrow().health.iter().all(|it| *it <= Health::Stopping);
            // Health checks and pages do not wait for a restart.
            if waited > RETRY_TIME || (are_all_down && !is_call) {
                if id.attempt > 0 {
                    self.members.stamps.record_loss(request.body());
                }
                let error = RpcError::new(UNAVAILABLE, NO_MEMBER);
                return for_any_origin(failure(StatusCode::SERVICE_UNAVAILABLE, error));
            }
            let changed = self.members.until(|routing| routing.current != member);
            let _elapsed = timeout(RETRY_PAUSE, changed).await;
        }
    }

    async fn attempt(
        &self,
        member: usize,
        request: &Request<Bytes>,
        id: RequestId,
        may_repeat: bool,
    ) -> Result<HttpResponse, AttemptError> {
        let connect = async {
            let mut connection = if request.method() == Method::POST || is_upgrade_request(request)
            {
                self.members.synced_link(member).await?
            } else {
                self.members.link(member).await?
            };
            // Check liveness first, so that the only attempt of an unrepeatable request is not
            // spent on a member that failed after its last probe.
            (may_repeat || connection.is_alive().await).then_some(connection)
        };
        let mut connection = tokio::select! {
            biased;
            connection = connect => connection.ok_or(AttemptError::NotSent)?,
            () = self.members.until(|routing| routing.current != member) => return Err(AttemptError::NotSent),
        };
        let (stamp, lease) = self.members.stamps.stamp(member, id, may_repeat);
        let exchange = async {
            let mut stamped = request.clone().map(Full::new);
            if request.method() == Method::POST {
                stamped.headers_mut().insert(STAMP, to_header(&stamp));
            }
            let response = connection.send(stamped, self.input_closed(request.body())).await?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Some(self.accept_handshake(member, &connection, request, response));
            }
            // A stopping member fails the calls that wait for its cluster. A running one also
            // closes the connection when it refuses a request without reading its body.
            let may_be_stopping =
                is_closing(response.headers()) && !response.status().is_client_error();
            if may_be_stopping
                && may_repeat
                && request.method() == Method::POST
                && !self.members.is_alive(member).await
            {
                return None;
            }
            self.receive(member, connection, response).await
        };
        let is_abandoned = |routing: &Routing| {
            routing.current != member && (may_repeat || routing.health[member] == Health::Down)
        };
        let response = tokio::select! {
            biased;
            response = exchange => response,
            () = self.members.until(is_abandoned) => None,
        };
        self.members.note_write_at(member);
        let has_enforced_deadline = lease.is_some_and(|lease| lease.is_enforced);
        response.ok_or(AttemptError::OutcomeUnknown { has_enforced_deadline })
    }

    /// Stores the member's side of a new WebSocket, and returns the response that completes the
    /// client's handshake.
    fn accept_handshake(
        &self,
        member: usize,
        connection: &Link,
        request: &Request<Bytes>,
        mut response: Response<Incoming>,
    ) -> HttpResponse {
        *self.websocket.lock() = Some(AcceptedHandshake {
            request: request.clone().map(drop),
            member,
            generation: connection.generation,
            upgrade: hyper::upgrade::on(&mut response),
            is_resumable: response.headers_mut().remove(RESUMABLE).is_some(),
        });
        response.map(|_| ResponseBody::default())
    }

    /// Completes when the client has closed its sending side, and the whole `body` has been sent to
    /// the member.
    async fn input_closed(&self, body: &Bytes) {
        // hyper holds a reference to the body until it has written the last byte.
        while self.client.input_closed_at.get().is_none() || body.is_empty() || !body.is_unique() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns a member's response for the client; `None` if the connection fails before the body
    /// is complete.
    async fn receive(
        &self,
        member: usize,
        connection: Link,
        response: Response<Incoming>,
    ) -> Option<HttpResponse> {
        let (mut head, body) = response.into_parts();
        let is_reusable = !is_closing(&head.headers);
        remove_hop_by_hop(&mut head.headers);
        let Some(length) = body.size_hint().exact() else {
            // Only the live page's event stream has no length.
            let members = self.members.clone();
            let changed = async move { members.until(|routing| routing.current != member).await };
            let events = body.into_data_stream().scan(connection, |_, event| ready(event.ok()));
            return Some(Response::from_parts(
                head,
                ResponseBody::events(events.take_until(changed)),
            ));
        };
        let body = if length < LONG_BYTES as u64 {
            ResponseBody::short(body.collect().await.ok()?.to_bytes())
        } else {
            let Some(reservation) = self.client.hold_answer(length as usize).await else {
                return Some(for_any_origin(response_dropped()));
            };
            ResponseBody::long(body.collect().await.ok()?.to_bytes(), reservation)
        };
        if is_reusable {
            self.members.release(member, connection);
        }
        Some(Response::from_parts(head, body))
    }
}

/// Lets browsers read one of the forwarder's own errors, which contain no chain data. A page would
/// otherwise see a network failure, after which libraries repeat the request.
fn for_any_origin(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    response
}
