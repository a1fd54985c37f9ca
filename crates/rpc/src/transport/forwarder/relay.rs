//! Relays the requests of one client, and retries them where that is safe.

use super::{
    bridge,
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
use blockraft_primitives::limits::FORWARDER_RETRY_MS;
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
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Pause before another attempt at the same member.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a request or a WebSocket waits for a member after its first failure.
pub(super) const RETRY_TIME: Duration = Duration::from_millis(FORWARDER_RETRY_MS);
/// The error after that time.
pub(super) const NO_MEMBER: &str = "no member of the cluster is available";

/// The forwarder's side of a client's connection.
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

/// Why an attempt has no response.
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
        let time = Timeouts::default().request_body;
        // `text` keeps the body's memory reservation until the response.
        let mut text = match RequestText::read(request, bytes_max, time, &self.client).await {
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
            let upstream = Upstream { member, generation, socket };
            bridge::serve(self.members.clone(), self.client.clone(), client, request, upstream)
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
        let link = async {
            let mut link = if request.method() == Method::POST || is_upgrade_request(request) {
                self.members.synced_link(member).await?
            } else {
                self.members.link(member).await?
            };
            // A request that has only one attempt is not spent on a member that failed after its
            // last probe.
            (may_repeat || link.is_alive().await).then_some(link)
        };
        let mut link = tokio::select! {
            biased;
            link = link => link.ok_or(AttemptError::NotSent)?,
            () = self.members.until(|routing| routing.current != member) => return Err(AttemptError::NotSent),
        };
        let (stamp, lease) = self.members.stamps.stamp(member, id, may_repeat);
        let exchange = async {
            let mut stamped = request.clone().map(Full::new);
            if request.method() == Method::POST {
                stamped.headers_mut().insert(STAMP, to_header(&stamp));
            }
            let response = link.send(stamped, self.input_closed(request.body())).await?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Some(self.accept_handshake(member, &link, request, response));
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
            self.receive(member, link, response).await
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

    /// Keeps a member's side of a new WebSocket, and returns the response that completes the
    /// client's handshake.
    fn accept_handshake(
        &self,
        member: usize,
        link: &Link,
        request: &Request<Bytes>,
        mut response: Response<Incoming>,
    ) -> HttpResponse {
        *self.websocket.lock() = Some(AcceptedHandshake {
            request: request.clone().map(drop),
            member,
            generation: link.generation,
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

    /// Returns a member's response for the client; `None` if its body breaks off.
    async fn receive(
        &self,
        member: usize,
        link: Link,
        response: Response<Incoming>,
    ) -> Option<HttpResponse> {
        let (mut head, body) = response.into_parts();
        let is_reusable = !is_closing(&head.headers);
        remove_hop_by_hop(&mut head.headers);
        let Some(length) = body.size_hint().exact() else {
            // Only the live page's event stream has no length.
            let members = self.members.clone();
            let changed = async move { members.until(|routing| routing.current != member).await };
            let events = body.into_data_stream().scan(link, |_, event| ready(event.ok()));
            return Some(Response::from_parts(
                head,
                ResponseBody::events(events.take_until(changed)),
            ));
        };
        let body = if length < LONG_BYTES as u64 {
            ResponseBody::short(body.collect().await.ok()?.to_bytes())
        } else {
            let Some(held) = self.client.hold_answer(length as usize).await else {
                return Some(for_any_origin(response_dropped()));
            };
            ResponseBody::long(body.collect().await.ok()?.to_bytes(), held)
        };
        if is_reusable {
            self.members.release(member, link);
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
