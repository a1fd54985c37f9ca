//! Keeps a client's WebSocket open while its member changes.
//!
//! The bridge sends the client's requests to the primary, and keeps each until its response
//! arrives. After a failure it repeats the client's handshake at the next member, resumes the
//! subscriptions, and retries requests by the same rules as over HTTP.
//!
//! A former member that still runs may finish the requests that cannot be repeated. Reads and
//! subscriptions move on at once, while later writes are held so that they do not overtake.
//!
//! It reads from the member only while the client's buffer has capacity, so a client that does not
//! read slows its member down instead of filling the forwarder's memory.

use super::{
    FAILOVER_BACKOFF, FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE, STOP_TIMEOUT,
    history_reads::HistoryRead,
    member_connections::RpcForwarderBackends,
    member_websocket::{
        MemberHandshakeError, MemberMessageStream, MemberSocketEndReason, MemberWebSocket,
        malformed_message,
    },
    request_attempts::{AttemptFailure, RequestAttempts},
    routing::{ForwarderRouting, ReadRequirement},
    subscriptions::SubscriptionTracker,
};
use alloy_primitives::U128;
use blockraft_primitives::limits::{
    RPC_CONNECTION_BUFFER_BYTES_MAX, RPC_FORWARDER_DEADLINE_MS, RPC_WEBSOCKET_MESSAGE_COUNT_MAX,
    RPC_WEBSOCKET_READ_COUNT_MAX,
};
use blockraft_rpc_transport::{
    connections::{ClientConnection, LARGE_BUFFER_BYTES, RunningCallGuard},
    idempotent_requests::{RequestClass, fail_all_calls},
    protocol::{
        CONSISTENCY_HEADER, ForwarderControlLine, MIN_BLOCK_HEADER, MemberControlLine,
        PositionMiss, ReturnedCursors, SubscriptionChanges, VisibleLogPosition,
    },
    request_body::RequestBuffer,
    websocket::{
        CAPACITY_POLL_INTERVAL, CLOSE_INTERNAL_ERROR, CLOSE_POLICY_VIOLATION,
        CLOSE_SERVICE_RESTART, CLOSE_TRY_AGAIN_LATER, CloseFrame, WebSocketSender,
        run_websocket_loop,
    },
};
use bytes::Bytes;
use futures::FutureExt;
use http::Request;
use hyper::upgrade::Upgraded;
use std::{
    collections::{BTreeMap, VecDeque},
    future::pending,
    mem::take,
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

const CLUSTER_CHANGED_MESSAGE: &str = "the cluster address now serves a different chain";

/// Serves a client's WebSocket, after the member behind `member_socket` has accepted its
/// `handshake`.
pub(super) async fn bridge_websocket(
    members: Arc<RpcForwarderBackends>,
    client: Arc<ClientConnection>,
    socket: Upgraded,
    mut handshake: Request<()>,
    member_socket: MemberWebSocket,
) {
    // These apply to the first handshake only: after a revert, a minimum block may never be reached
    // again.
    handshake.headers_mut().remove(MIN_BLOCK_HEADER);
    handshake.headers_mut().remove(CONSISTENCY_HEADER);
    let (queue, queued) = mpsc::channel(RPC_WEBSOCKET_MESSAGE_COUNT_MAX);
    let session = WebSocketSender { connection: client.clone(), queue };
    // `run_websocket_loop` limits the number and the size of in-flight requests.
    let (requests, incoming) = mpsc::unbounded_channel();
    let bridge = WebSocketBridge {
        members: members.clone(),
        session: session.clone(),
        handshake,
        generation: member_socket.generation,
        incoming,
        unsent: VecDeque::new(),
        held_writes: VecDeque::new(),
        writes_held_until: Instant::now(),
        sent: BTreeMap::new(),
        finishing: BTreeMap::new(),
        history_reads: JoinSet::new(),
        history_permits: Arc::new(Semaphore::new(RPC_WEBSOCKET_READ_COUNT_MAX)),
        subscriptions: SubscriptionTracker::default(),
    };
    let mut bridge = AbortOnDropHandle::new(members.tasks.spawn(bridge.run(member_socket)));
    let stopping = members.shutdown.websockets.child_token();
    let closing = async {
        match stopping.run_until_cancelled(&mut bridge).await {
            Some(Ok(close)) => close,
            Some(Err(_)) => CloseFrame::new(CLOSE_INTERNAL_ERROR, ""),
            None => CloseFrame::new(CLOSE_SERVICE_RESTART, "").after_calls(STOP_TIMEOUT),
        }
    };
    let on_message = |mut text: RequestBuffer| {
        let (done_sender, done_receiver) = oneshot::channel();
        let body = Bytes::from(take(&mut text.bytes));
        let class = RequestClass::of_request(&body, members.classify_method);
        let _closing = requests.send(InFlightRequest {
            attempts: RequestAttempts::new(&members, class, false),
            body,
            _memory: text,
            _busy: client.start_call(),
            _done_sender: done_sender,
        });
        done_receiver.map(drop)
    };
    run_websocket_loop(socket, &session, queued, members.request_bytes_max(), closing, on_message)
        .await;
}

/// A client's message that has no response yet.
struct InFlightRequest {
    attempts: RequestAttempts,
    body: Bytes,
    _memory: RequestBuffer,
    _busy: RunningCallGuard,
    /// Dropped to notify the client's WebSocket loop that the request is finished.
    _done_sender: oneshot::Sender<()>,
}

/// The requests and subscriptions of a client's WebSocket, which survive a failover to another
/// member.
struct WebSocketBridge {
    members: Arc<RpcForwarderBackends>,
    /// The WebSocket session with the client.
    session: WebSocketSender,
    handshake: Request<()>,
    /// The generation in which the client's WebSocket was opened.
    generation: Option<u64>,
    incoming: mpsc::UnboundedReceiver<InFlightRequest>,
    unsent: VecDeque<InFlightRequest>,
    /// The writes that wait until an earlier one can no longer take effect, in order.
    held_writes: VecDeque<InFlightRequest>,
    /// The deadline of the last write that was abandoned and is not repeated.
    writes_held_until: Instant,
    /// The requests sent to the primary that await a response, by sequence number.
    sent: BTreeMap<u64, InFlightRequest>,
    /// The requests that a former member is finishing, by sequence number. No write is sent while
    /// there are any, so they all have the same member.
    finishing: BTreeMap<u64, InFlightRequest>,
    /// The tasks that complete responses with pruned history, and deliver them.
    history_reads: JoinSet<()>,
    /// Limits the running history reads, each of which has a connection and a response.
    history_permits: Arc<Semaphore>,
    subscriptions: SubscriptionTracker,
}

/// The progress of the pings on the forwarder's WebSocket to the primary.
#[derive(Default)]
struct MemberPings {
    /// The sequence number of the last request that arrived before the running ping. No request is
    /// sent until the member has acknowledged that ping.
    pending_sequence: Option<u64>,
    /// The sequence number of the last request that arrived before an acknowledged ping.
    confirmed_sequence: Option<u64>,
}

/// A client that closes its socket abandons the writes that are still running.
impl Drop for WebSocketBridge {
    fn drop(&mut self) {
        let mut running = self.sent.values().chain(self.finishing.values());
        if running.any(|request| request.attempts.is_write()) {
            // The leases end first, so that no deadline is extended beyond the hold.
            self.sent.clear();
            self.finishing.clear();
            self.members.stamp_issuer.record_abandoned_write();
        }
    }
}

impl WebSocketBridge {
    /// Relays messages between the client and the members until the client's WebSocket has to be
    /// closed, and returns the frame that closes it.
    async fn run(mut self, mut member_socket: MemberWebSocket) -> CloseFrame {
        let mut former = None;
        let close = loop {
            let mut stream =
                MemberMessageStream::new(member_socket, self.session.connection.clone());
            let member = stream.member;
            let end = self.relay_to_member(&mut stream, &mut former).await;

            // Without an end, the member was replaced and its connection still works.
            if end.is_none() && self.sent.values().any(|request| !request.attempts.may_repeat()) {
                self.finishing.extend(self.sent.extract_if(.., |_, it| !it.attempts.may_repeat()));
                former = Some(stream);
            } else {
                drop(stream);
            }
            let sent = take(&mut self.sent);
            self.abandon(member, sent).await;
            if let Some(MemberSocketEndReason::Close(close)) = end {
                break close;
            }

            match timeout(FAILOVER_TIMEOUT, self.reconnect(member)).await {
                Ok(Ok(next)) => member_socket = next,
                Ok(Err(close)) => break close,
                Err(_) => break CloseFrame::new(CLOSE_TRY_AGAIN_LATER, NO_MEMBER_MESSAGE),
            }
        };

        self.abandon_former(&mut former).await;
        self.release_held_writes();
        self.incoming.close();
        while let Some(request) = self.unsent.pop_front().or_else(|| self.incoming.try_recv().ok())
        {
            self.fail_request(request).await;
        }
        close
    }

    /// Relays messages over one connection to a member, and receives the responses of a `former`
    /// one. Returns why the connection has ended, or `None` if another member has taken over.
    async fn relay_to_member(
        &mut self,
        stream: &mut MemberMessageStream,
        former: &mut Option<MemberMessageStream>,
    ) -> Option<MemberSocketEndReason> {
        let close =
            |code, reason| Some(MemberSocketEndReason::Close(CloseFrame::new(code, reason)));
        let member = stream.member;
        let members = self.members.clone();
        let mut routing = members.routing.subscribe();
        let mut silent = pin!(members.wait_until_silent(member));
        let mut pings = MemberPings::default();
        let mut queue_checks = interval(FAILOVER_BACKOFF);
        queue_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for (line, params) in self.subscriptions.resume_messages() {
            stream.send(line, params);
        }

        loop {
            let is_former_down = {
                let routing = routing.borrow_and_update();
                if Some(routing.identity.generation) != self.generation {
                    return close(CLOSE_SERVICE_RESTART, CLUSTER_CHANGED_MESSAGE);
                }
                if routing.primary != member {
                    return routing.is_down(member).then_some(MemberSocketEndReason::Failover);
                }
                self.send_unsent(stream, &mut pings, &routing);
                former.as_ref().is_some_and(|it| routing.must_abandon(it.member, false))
            };
            if is_former_down {
                self.abandon_former(former).await;
            }

            let has_queue = !self.unsent.is_empty() || !self.held_writes.is_empty();
            let former_message = async {
                match former.as_mut() {
                    Some(former) => former.receive().await,
                    None => pending().await,
                }
            };
            let result = tokio::select! {
                _ = routing.changed() => continue,
                () = &mut silent => return close(CLOSE_TRY_AGAIN_LATER, NO_MEMBER_MESSAGE),
                Some(request) = self.incoming.recv() => {
                    self.unsent.push_back(request);
                    continue;
                }
                _ = queue_checks.tick(), if has_queue => {
                    self.check_queues().await;
                    continue;
                }
                message = former_message => self.on_former_message(stream, former, message).await,
                message = stream.receive() => match message {
                    Ok((line, body)) => self.on_message(member, &mut pings, line, body).await,
                    Err(end) => Err(end),
                },
            };
            if let Err(end) = result {
                return Some(end);
            }
        }
    }

    /// Sends the client's waiting requests to the member, in order. A ping precedes a request that
    /// has only one attempt, which is not spent on a member that failed after its last probe.
    fn send_unsent(
        &mut self,
        stream: &MemberMessageStream,
        pings: &mut MemberPings,
        routing: &ForwarderRouting,
    ) {
        while pings.pending_sequence.is_none()
            && let Some(mut request) = self.unsent.pop_front()
        {
            if request.attempts.is_write()
                && (!self.held_writes.is_empty() || self.must_hold(&request))
            {
                self.held_writes.push_back(request);
                continue;
            }

            // A hanging member would hold the request until the socket closes. The next check of
            // the queue fails it instead.
            if routing.is_down(stream.member) && request.attempts.is_overdue(routing) {
                return self.unsent.push_front(request);
            }

            let sequence = request.attempts.sequence();
            let is_confirmed = Some(sequence) <= pings.confirmed_sequence;
            if !request.attempts.may_repeat() && !is_confirmed {
                self.unsent.push_front(request);
                pings.pending_sequence = self.unsent.iter().map(|it| it.attempts.sequence()).max();
                return stream.send(ForwarderControlLine::Ping {}, Bytes::new());
            }

            let min_position = request.attempts.prepare(routing, self.generation);
            let stamp = request.attempts.start(&self.members.stamp_issuer, stream.member);
            let line = match min_position {
                Some(min_position) => ForwarderControlLine::RequestAt(stamp, min_position),
                None => ForwarderControlLine::Request(stamp),
            };
            stream.send(line, request.body.clone());
            self.sent.insert(sequence, request);
        }
    }

    /// Returns whether a write would overtake an earlier one that may still take effect.
    fn must_hold(&self, write: &InFlightRequest) -> bool {
        !self.finishing.is_empty()
            || Instant::now() < self.writes_held_until
            || write.attempts.is_held(&self.members.stamp_issuer)
    }

    /// Puts the held writes back at the front of the queue.
    fn release_held_writes(&mut self) {
        self.held_writes.append(&mut self.unsent);
        self.unsent = take(&mut self.held_writes);
    }

    /// Releases the held writes if their time has come, and fails the requests that have waited too
    /// long for a member.
    async fn check_queues(&mut self) {
        if !self.finishing.is_empty() {
            self.held_writes.iter_mut().for_each(|write| write.attempts.restart_timeout());
        }
        let members = self.members.clone();
        let is_overdue =
            |request: &InFlightRequest| request.attempts.is_overdue(&members.routing.borrow());
        if self.held_writes.front().is_some_and(|write| is_overdue(write) || !self.must_hold(write))
        {
            self.release_held_writes();
        }

        if self.unsent.iter().any(is_overdue) {
            let (overdue, waiting): (VecDeque<_>, _) =
                take(&mut self.unsent).into_iter().partition(is_overdue);
            self.unsent = waiting;
            for request in overdue {
                self.fail_request(request).await;
            }
        }
    }

    async fn on_message(
        &mut self,
        member: usize,
        pings: &mut MemberPings,
        line: MemberControlLine,
        body: String,
    ) -> Result<(), MemberSocketEndReason> {
        match line {
            MemberControlLine::Response { sequence, changes, position, cursors } => {
                let request = self.sent.remove(&sequence).ok_or_else(malformed_message)?;
                self.on_response(member, request, changes, position, cursors, body).await?;
            }
            MemberControlLine::Behind { sequence, miss } => {
                let request = self.sent.remove(&sequence).ok_or_else(malformed_message)?;
                self.on_miss(member, request, miss).await;
            }
            MemberControlLine::Notification(id) => {
                self.on_notification(member, id, None, body).await
            }
            MemberControlLine::NotificationAt(id, position) => {
                self.on_notification(member, id, Some(position), body).await;
            }
            MemberControlLine::Checkpoint { id, cursor, position } => {
                // A cursor also advances without notifications, and a rollback must not pass it.
                if position.is_some() {
                    self.record_subscription_position(member, position);
                }
                self.subscriptions.on_checkpoint(id, cursor)
            }
            // Client libraries ignore the last notification, but all notice a closed socket.
            MemberControlLine::End { reason } => {
                self.send_to_client(body).await;
                let close = CloseFrame::new(CLOSE_TRY_AGAIN_LATER, &reason);
                return Err(MemberSocketEndReason::Close(close));
            }
            MemberControlLine::Pong {} => {
                let sequence = pings.pending_sequence.take().ok_or_else(malformed_message)?;
                pings.confirmed_sequence = Some(sequence);
            }
        }
        Ok(())
    }

    /// Handles a message of the former member. Only the responses that it is finishing count,
    /// because everything else has moved to the `current` member.
    async fn on_former_message(
        &mut self,
        current: &mut MemberMessageStream,
        former: &mut Option<MemberMessageStream>,
        message: Result<(MemberControlLine, String), MemberSocketEndReason>,
    ) -> Result<(), MemberSocketEndReason> {
        let (Ok((line, body)), Some(member)) = (message, former.as_ref().map(|it| it.member))
        else {
            self.abandon_former(former).await;
            return Ok(());
        };
        let (MemberControlLine::Response { sequence, .. }
        | MemberControlLine::Behind { sequence, .. }) = line
        else {
            return Ok(());
        };
        let Some(request) = self.finishing.remove(&sequence) else { return Ok(()) };
        if self.finishing.is_empty() {
            *former = None;
        }

        let MemberControlLine::Response { changes, position, cursors, .. } = line else {
            // If the position is lost, the current member reports that too.
            self.on_miss(member, request, PositionMiss::Behind).await;
            return Ok(());
        };
        for added in &changes.added {
            let line = ForwarderControlLine::Resume { id: added.id, cursor: added.cursor };
            current.send(line, added.params.clone().into());
        }
        self.on_response(member, request, changes, position, cursors, body).await
    }

    /// Queues a request again that a member has returned without running it.
    async fn on_miss(&mut self, member: usize, mut request: InFlightRequest, miss: PositionMiss) {
        let failure = AttemptFailure::Missed(miss);
        request.attempts.record_failure(&self.members, member, failure, &request.body);

        self.release_held_writes();
        let sequence = request.attempts.sequence();
        let later = self.unsent.iter().position(|it| it.attempts.sequence() > sequence);
        self.unsent.insert(later.unwrap_or(self.unsent.len()), request);
        self.check_queues().await;
    }

    async fn on_notification(
        &mut self,
        member: usize,
        id: U128,
        position: Option<VisibleLogPosition>,
        body: String,
    ) {
        if self.subscriptions.on_notification(id) {
            self.record_subscription_position(member, position);
            self.send_to_client(body).await;
        }
    }

    fn record_subscription_position(&self, member: usize, position: Option<VisibleLogPosition>) {
        // The member met the requirement when the subscription began or was resumed there.
        let met = Some(ReadRequirement::default());
        self.members.record_position(member, self.generation, position, met);
    }

    async fn on_response(
        &mut self,
        member: usize,
        mut request: InFlightRequest,
        changes: SubscriptionChanges,
        position: Option<VisibleLogPosition>,
        cursors: ReturnedCursors,
        body: String,
    ) -> Result<(), MemberSocketEndReason> {
        let has_subscribed = !changes.added.is_empty();
        self.subscriptions.apply(changes);
        self.session.connection.set_has_subscriptions(!self.subscriptions.is_empty());
        request.attempts.record_response(&self.members, member, position);

        if let Some(read) = HistoryRead::plan(&self.members, member, &request.body, body.as_bytes())
        {
            let members = self.members.clone();
            let session = self.session.clone();
            let head = self.handshake.clone();
            let permits = self.history_permits.clone();
            let is_large = body.len() >= LARGE_BUFFER_BYTES;
            let delivery = Box::pin(async move {
                let _permit = permits.acquire().await;
                let mut cursors = cursors;
                let attempts = &mut request.attempts;
                let body =
                    read.run(&members, &session.connection, &head, attempts, &mut cursors).await;
                request.deliver(&session, body, cursors).await;
            });
            // The id of a subscription must reach the client before its first notification.
            if has_subscribed {
                delivery.await;
            } else {
                while self.history_reads.try_join_next().is_some() {}
                // A response that waits for a permit is outside the client's buffer.
                while is_large && self.history_reads.len() >= RPC_WEBSOCKET_READ_COUNT_MAX {
                    let _finished = self.history_reads.join_next().await;
                }
                self.history_reads.spawn(delivery);
            }
        } else {
            request.deliver(&self.session, body, cursors).await;
        }

        if self.subscriptions.params_bytes > RPC_CONNECTION_BUFFER_BYTES_MAX {
            let reason = "the parameters of this connection's subscriptions are too large: use \
                          fewer or smaller filters";
            let close = CloseFrame::new(CLOSE_POLICY_VIOLATION, reason);
            return Err(MemberSocketEndReason::Close(close));
        }
        Ok(())
    }

    /// Closes the connection to the former member, if there is one, and abandons its requests.
    async fn abandon_former(&mut self, former: &mut Option<MemberMessageStream>) {
        if let Some(member) = former.take().map(|it| it.member) {
            let finishing = take(&mut self.finishing);
            self.abandon(member, finishing).await;
        }
    }

    /// Abandons the attempts at a member. Requests that may be repeated return to the front of the
    /// queue, and the others fail.
    async fn abandon(&mut self, member: usize, requests: BTreeMap<u64, InFlightRequest>) {
        if requests.is_empty() {
            return;
        }
        self.release_held_writes();

        // All leases end before the first error is sent, which may wait for the client.
        let mut retries = VecDeque::new();
        let mut errors = Vec::new();
        for mut request in requests.into_values() {
            let failure = AttemptFailure::Lost;
            match request.attempts.record_failure(&self.members, member, failure, &request.body) {
                Some(error) => errors.push((request, error)),
                None => retries.push_back(request),
            }
        }
        retries.append(&mut self.unsent);
        self.unsent = retries;
        for (_request, error) in errors {
            self.writes_held_until =
                Instant::now() + Duration::from_millis(RPC_FORWARDER_DEADLINE_MS);
            self.send_to_client(error).await;
        }
        self.check_queues().await;
    }

    /// Opens a connection to the primary, after the one to `failed` has ended.
    async fn reconnect(&self, mut failed: usize) -> Result<MemberWebSocket, CloseFrame> {
        loop {
            self.members.report_failure(failed);
            let changed = self.members.wait_for_routing(|routing| routing.primary != failed);
            let _elapsed = timeout(FAILOVER_BACKOFF, changed).await;
            let member = self.members.routing.borrow().primary;
            let resumes = !self.subscriptions.is_empty();
            let opened = tokio::select! {
                opened = MemberWebSocket::open(&self.members, member, &self.handshake, resumes) => opened,
                () = self.members.wait_for_routing(|routing| routing.primary != member) => Err(MemberHandshakeError::Unavailable),
            };
            match opened {
                Ok(member_socket) if member_socket.generation == self.generation => {
                    return Ok(member_socket);
                }
                Ok(_) => {
                    return Err(CloseFrame::new(CLOSE_SERVICE_RESTART, CLUSTER_CHANGED_MESSAGE));
                }
                Err(MemberHandshakeError::Unavailable) => failed = member,
                Err(MemberHandshakeError::Refused(status)) => {
                    let reason = format!(
                        "failover failed, because the next member refused the WebSocket handshake: {status}"
                    );
                    return Err(CloseFrame::new(CLOSE_POLICY_VIOLATION, &reason));
                }
            }
        }
    }

    /// Sends the client an error for a request that no member has served.
    async fn fail_request(&self, request: InFlightRequest) {
        let message = request.attempts.give_up(&self.members);
        self.send_to_client(fail_all_calls(&request.body, message)).await;
    }

    async fn send_to_client(&self, text: String) {
        send_when_possible(&self.session, text).await;
    }
}

impl InFlightRequest {
    /// Advances the polled filters, and sends the client its response.
    async fn deliver(mut self, session: &WebSocketSender, body: String, cursors: ReturnedCursors) {
        if let Some(filters) = self.attempts.filters.take() {
            filters.deliver(&self.body, body.as_bytes(), cursors, true);
        }
        send_when_possible(session, body).await;
    }
}

/// Queues a message once the client's buffer has capacity. The client's WebSocket loop closes the
/// socket if the message stays unread.
async fn send_when_possible(session: &WebSocketSender, text: String) {
    if text.is_empty() {
        return;
    }
    while !session.connection.has_response_capacity() {
        sleep(CAPACITY_POLL_INTERVAL).await;
    }
    session.send(text).await;
}
