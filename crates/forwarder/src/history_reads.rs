//! Completes the response of a member that has pruned history, by repeating the affected reads at
//! members that retain more. They travel over HTTP, also for a client's WebSocket.
//!
//! A repeated read demands the shown position like any other, and a repeated poll starts from the
//! same cursor. The first response stands only if no member with more history is in sync. If a
//! primary with more history is lost during the repetition, the calls fail instead.

use super::{
    FAILOVER_BACKOFF, FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE,
    member_connections::{RpcForwarderBackends, has_connection_close, position_miss},
    proxy_headers::repeated_calls_head,
    request_attempts::RequestAttempts,
    routing::HistorySource,
};
use blockraft_rpc_transport::{
    connections::{ClientConnection, LARGE_BUFFER_BYTES},
    idempotent_requests::{RequestClass, fail_all_calls},
    protocol::{
        CURSORS_HEADER, MIN_POSITION_HEADER, POSITION_HEADER, POSITION_WAIT_MS_MAX,
        ReturnedCursors, STAMP_HEADER, from_json_header, to_json_header,
    },
    pruned_history::ServedCalls,
};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Body;
use std::{future::pending, sync::Arc};
use tokio::time::{Instant, sleep};

/// The calls of a request whose response may lack history, and the members that may have it.
pub(super) struct HistoryRead {
    calls: ServedCalls,
    sources: Vec<HistorySource>,
    /// The member that has served the request.
    first_member: usize,
    /// The member that would have served the request if it had not been divided.
    primary: usize,
}

/// The calls that are repeated at one member.
struct RepeatedCalls<'a> {
    members: &'a RpcForwarderBackends,
    client: &'a Arc<ClientConnection>,
    member: usize,
    request: Request<Bytes>,
    class: RequestClass,
}

/// The outcome of an attempt of [`RepeatedCalls`].
enum RepeatOutcome {
    Served(Bytes, ReturnedCursors),
    /// The member's access rules refuse the client, or it serves another chain.
    Refused,
    /// The member is behind or busy.
    Postponed,
}

impl HistoryRead {
    /// Examines a member's response. Returns `None` if no other member can add to it.
    pub(super) fn plan(
        members: &RpcForwarderBackends,
        member: usize,
        request: &[u8],
        response: &[u8],
    ) -> Option<Self> {
        let routing = members.routing.borrow();
        let history = routing.history(member)?;
        let sources =
            routing.history_sources(history, |member| members.telemetry.in_flight(member));
        let primary = routing.primary;
        drop(routing);
        if sources.is_empty() {
            return None;
        }

        let calls = ServedCalls::with_gaps(request, response, history, members.classify_method)?;
        let may_gain = sources.iter().any(|source| calls.may_gain_from(source.history));
        may_gain.then_some(Self { calls, sources, first_member: member, primary })
    }

    /// Returns the completed response, and updates the `cursors` that came with the first one.
    /// `head` is that of the client's request or handshake.
    pub(super) async fn run(
        mut self,
        members: &RpcForwarderBackends,
        client: &Arc<ClientConnection>,
        head: &Request<()>,
        attempts: &mut RequestAttempts,
        cursors: &mut ReturnedCursors,
    ) -> String {
        let mut unavailable_history = None;
        for HistorySource { member, history } in self.sources {
            self.calls.fail_unconfirmable_reads(history);
            let Some(body) = self.calls.request_for(history) else { continue };
            let repeated = RepeatedCalls::new(members, client, member, head, body);
            let is_ready = members.routing.borrow().members[member].is_ready();
            if let Some((response, returned)) = repeated.send(attempts).await {
                self.calls.record_response(history, is_ready, &response);
                cursors.extend(returned);
            } else if member == self.primary {
                unavailable_history = Some(history);
            }
        }

        if let Some(body) = self.calls.confirmation_request() {
            let repeated = RepeatedCalls::new(members, client, self.first_member, head, body);
            let (response, _) = repeated.send(attempts).await.unwrap_or_default();
            self.calls.record_confirmation(&response);
        }

        // The primary was lost, so the calls fail unless another member has made up for it.
        if let Some(history) = unavailable_history
            && let Some(body) = self.calls.request_for(history)
        {
            members.telemetry.report_unserved(None);
            let errors = fail_all_calls(body.as_bytes(), NO_MEMBER_MESSAGE);
            self.calls.record_response(history, true, errors.as_bytes());
        }
        self.calls.into_response()
    }
}

impl<'a> RepeatedCalls<'a> {
    fn new(
        members: &'a RpcForwarderBackends,
        client: &'a Arc<ClientConnection>,
        member: usize,
        head: &Request<()>,
        body: String,
    ) -> Self {
        let class = RequestClass::of_request(body.as_bytes(), members.classify_method);
        let request = repeated_calls_head(head).map(|()| body.into());
        Self { members, client, member, request, class }
    }

    /// Returns the member's response, or errors if it stays in sync without serving the calls.
    /// Returns `None` if its history is not available.
    async fn send(&self, attempts: &mut RequestAttempts) -> Option<(Bytes, ReturnedCursors)> {
        let Self { members, member, .. } = *self;
        let gives_up_at = Instant::now() + FAILOVER_TIMEOUT;
        while members.routing.borrow().is_in_sync(member, self.class.scope, Instant::now()) {
            if Instant::now() >= gives_up_at {
                members.telemetry.report_unserved(None);
                let errors = fail_all_calls(self.request.body(), NO_MEMBER_MESSAGE);
                return Some((errors.into(), ReturnedCursors::new()));
            }

            let outcome = tokio::select! {
                biased;
                outcome = self.attempt(attempts) => outcome,
                () = members.wait_for_routing(|routing| routing.is_down(member)) => None,
            };
            match outcome {
                Some(RepeatOutcome::Served(body, cursors)) => return Some((body, cursors)),
                Some(RepeatOutcome::Refused) => return None,
                Some(RepeatOutcome::Postponed) => {}
                None => {
                    members.report_failure(member);
                    members.telemetry.report_abandoned(&members.address(member), true);
                }
            }
            sleep(FAILOVER_BACKOFF).await;
        }
        None
    }

    /// Sends the calls once. Returns `None` if the connection fails.
    async fn attempt(&self, attempts: &mut RequestAttempts) -> Option<RepeatOutcome> {
        let Self { members, member, .. } = *self;
        let _in_flight = members.telemetry.start_attempt(member);
        let mut connection = members.acquire_connection(member).await?;
        let generation = connection.generation;
        if generation != attempts.generation {
            return Some(RepeatOutcome::Refused);
        }

        let requirement = members.routing.borrow().requirement(
            self.class.scope,
            POSITION_WAIT_MS_MAX,
            Instant::now(),
        )?;
        let issuer = &members.stamp_issuer;
        let (mut stamp, _) = issuer.stamp(member, issuer.next_id(), false);
        if let Some(filters) = &mut attempts.filters {
            // A member returns the cursor of every granted poll, also of one that it has not run.
            let (mut polls, records) = filters.start_attempt(generation);
            polls.retain(|id, _| self.class.filters.polled.contains(id));
            stamp.polls = Some(polls);
            stamp.filters = records;
        }
        let mut request = self.request.clone().map(Full::new);
        request.headers_mut().insert(STAMP_HEADER, to_json_header(&stamp));
        request
            .headers_mut()
            .insert(MIN_POSITION_HEADER, to_json_header(&requirement.min_position()));

        let (head, body) = connection.send(request, pending()).await?.into_parts();
        if let Some(miss) = position_miss(&head.headers) {
            members.record_miss(member, generation, requirement, miss);
            return Some(RepeatOutcome::Postponed);
        }
        if head.status.is_client_error() {
            return Some(RepeatOutcome::Refused);
        }
        if head.status != StatusCode::OK {
            return Some(RepeatOutcome::Postponed);
        }

        let length = body.size_hint().exact()? as usize;
        let is_large = length >= LARGE_BUFFER_BYTES;
        let reservation = if is_large { self.client.reserve_response(length).await } else { None };
        if is_large && reservation.is_none() {
            return Some(RepeatOutcome::Postponed);
        }
        let body = body.collect().await.ok()?.to_bytes();

        let position = from_json_header(&head.headers, POSITION_HEADER);
        members.record_position(member, generation, position, Some(requirement));
        members.telemetry.count_request(member);
        if !has_connection_close(&head.headers) {
            members.release_connection(member, connection);
        }
        let cursors = from_json_header(&head.headers, CURSORS_HEADER).unwrap_or_default();
        Some(RepeatOutcome::Served(body, cursors))
    }
}
