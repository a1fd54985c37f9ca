//! Keeps a client's WebSocket open while its member changes.
//!
//! The bridge sends the client's requests to the current member, and keeps each until its response
//! arrives. After a failure it repeats the client's handshake at the next member, resumes the
//! subscriptions, and retries requests by the same rules as over HTTP.
//!
//! It reads from the member only while the client's buffer has capacity, so a client that does not
//! read slows its member down instead of filling the forwarder's memory.

use super::{
    FAILOVER_BACKOFF, FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE,
    idempotency_keys::{RequestDeadlineLease, outcome_unknown_response},
    member_connections::RpcForwarderBackends,
    member_websocket::{self, ForwarderToMemberFrame, MemberHandshakeError, MemberWebSocket},
    routing::ProbedMemberHealth,
    subscriptions::SubscriptionTracker,
};
use crate::{
    context::{
        connections::{ClientConnection, RunningCallGuard},
        proxy_retry::idempotency_key::ForwardedRequestId,
        websocket_session::{
            CAPACITY_POLL_INTERVAL, WebSocketSession,
            resumption::{ForwarderControlLine, MemberControlLine, take_control_line},
        },
    },
    dispatch::idempotent_requests::{fail_all_calls, is_repeatable_request},
    transport::{
        min_block_headers::{CONSISTENCY_HEADER, MIN_BLOCK_HEADER},
        request_body::RequestBuffer,
        websocket::{
            self, CLOSE_INTERNAL_ERROR, CLOSE_POLICY_VIOLATION, CLOSE_SERVICE_RESTART,
            CLOSE_TRY_AGAIN_LATER, CloseFrame,
        },
        websocket_frames::{IncomingWebSocketMessage, WebSocketReadError, WebSocketReader},
    },
};
use blockraft_primitives::limits::{
    RPC_CONNECTION_BUFFER_BYTES_MAX, RPC_WEBSOCKET_MESSAGE_COUNT_MAX,
};
use bytes::Bytes;
use futures::FutureExt;
use http::Request;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    pin::pin,
    sync::Arc,
};
use tokio::{
    io::BufWriter,
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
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
    let session = Arc::new(WebSocketSession::new(client.clone(), queue));
    // `websocket::run` limits the number and the size of in-flight requests.
    let (requests, incoming) = mpsc::unbounded_channel();
    let bridge = WebSocketBridge {
        members: members.clone(),
        session: session.clone(),
        handshake,
        generation: member_socket.generation,
        incoming,
        unsent: VecDeque::new(),
        sent: BTreeMap::new(),
        subscriptions: SubscriptionTracker::default(),
    };
    let bridge = AbortOnDropHandle::new(members.tasks.spawn(bridge.run(member_socket)));
    let closing = bridge.map(|it| it.unwrap_or_else(|_| CloseFrame::new(CLOSE_INTERNAL_ERROR, "")));
    let on_message = |mut text: RequestBuffer| {
        let (done_sender, done_receiver) = oneshot::channel();
        let body = Bytes::from(take(&mut text.bytes));
        let _closing = requests.send(InFlightRequest {
            id: members.stamp_issuer.next_id(),
            may_repeat: is_repeatable_request(&body),
            body,
            lease: None,
            failing_since: None,
            _memory: text,
            _busy: client.start_call(),
            _done_sender: done_sender,
        });
        done_receiver.map(drop)
    };
    websocket::run_websocket_loop(
        socket,
        &session,
        queued,
        members.request_bytes_max(),
        closing,
        on_message,
    )
    .await;
}

/// A client's message that has no response yet.
struct InFlightRequest {
    id: ForwardedRequestId,
    body: Bytes,
    may_repeat: bool,
    /// Keeps the deadline extended while a member runs a request that must not be repeated.
    lease: Option<RequestDeadlineLease>,
    /// The time at which the request's first attempt failed.
    failing_since: Option<Instant>,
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
    session: Arc<WebSocketSession>,
    handshake: Request<()>,
    /// The forwarder's count of cluster switches when the client's WebSocket was opened.
    generation: Option<u64>,
    incoming: mpsc::UnboundedReceiver<InFlightRequest>,
    unsent: VecDeque<InFlightRequest>,
    /// The requests sent to the current member that await a response, by sequence number.
    sent: BTreeMap<u64, InFlightRequest>,
    subscriptions: SubscriptionTracker,
}

/// The state of the forwarder's WebSocket to one member, on behalf of one client.
struct MemberSocketState {
    member: usize,
    /// The queue of frames to write to the member. Their number is bounded by the requests and
    /// subscriptions, whose bytes they share.
    frames: mpsc::UnboundedSender<ForwarderToMemberFrame>,
    /// The value of `ForwarderRouting::epoch` at the last read barrier. If it is outdated, the
    /// member may lack an acknowledged write.
    barrier_epoch: Option<u64>,
    /// The ping to the member that must be acknowledged before the waiting requests are sent.
    pending_ping: Option<PendingPing>,
    /// The number of unsent requests that arrived before the last acknowledged ping.
    confirmed_count: usize,
}

struct PendingPing {
    epoch: u64,
    unsent_count: usize,
}

/// Why the forwarder's WebSocket to a member ends.
enum MemberSocketEndReason {
    /// The client's WebSocket stays open, and continues on a new connection to a member.
    Failover,
    Close(CloseFrame),
}

impl MemberSocketState {
    fn send(&self, frame: ForwarderToMemberFrame) {
        // If writing has failed, reading fails too.
        let _broken = self.frames.send(frame);
    }
}

impl WebSocketBridge {
    /// Relays messages between the client and the members until the client's WebSocket has to be
    /// closed, and returns the frame that closes it.
    async fn run(mut self, mut member_socket: MemberWebSocket) -> CloseFrame {
        let close = loop {
            let member = member_socket.member;
            let end = self.relay_to_member(member_socket).await;
            self.requeue_sent(member).await;
            if let MemberSocketEndReason::Close(close) = end {
                break close;
            }
            match timeout(FAILOVER_TIMEOUT, self.reconnect(member)).await {
                Ok(Ok(next)) => member_socket = next,
                Ok(Err(close)) => break close,
                Err(_) => break CloseFrame::new(CLOSE_TRY_AGAIN_LATER, NO_MEMBER_MESSAGE),
            }
        };
        self.incoming.close();
        while let Some(request) = self.unsent.pop_front().or_else(|| self.incoming.try_recv().ok())
        {
            self.fail_request(request).await;
        }
        close
    }

    /// Relays messages over one connection to a member.
    async fn relay_to_member(&mut self, member_socket: MemberWebSocket) -> MemberSocketEndReason {
        let member = member_socket.member;
        let (reader, writer) = tokio::io::split(TokioIo::new(member_socket.socket));
        let mut reader = WebSocketReader::for_server_peer(reader, self.session.connection.clone());
        let (frames, queued) = mpsc::unbounded_channel();
        let mut writing =
            pin!(member_websocket::write_frames_to_member(BufWriter::new(writer), queued).fuse());
        let mut socket_state = MemberSocketState {
            member,
            frames,
            barrier_epoch: None,
            pending_ping: None,
            confirmed_count: 0,
        };
        for (line, params) in self.subscriptions.resume_messages() {
            socket_state.send(ForwarderToMemberFrame::Message(line, params));
        }
        let mut routing = self.members.routing.subscribe();
        loop {
            {
                let routing = routing.borrow_and_update();
                if Some(routing.identity.generation) != self.generation {
                    return MemberSocketEndReason::Close(CloseFrame::new(
                        CLOSE_SERVICE_RESTART,
                        CLUSTER_CHANGED_MESSAGE,
                    ));
                }
                // A former member that still runs may finish the requests that cannot be repeated.
                if routing.current_member == member {
                    self.send_unsent(&mut socket_state, routing.epoch, routing.is_leaderless);
                } else if routing.health[member] == ProbedMemberHealth::Down
                    || self.sent.values().all(|request| request.may_repeat)
                {
                    return MemberSocketEndReason::Failover;
                }
            }
            let frame = tokio::select! {
                // The responses that arrived before a failed write are still read.
                _ = &mut writing => continue,
                _ = routing.changed() => continue,
                Some(request) = self.incoming.recv() => {
                    self.unsent.push_back(request);
                    continue;
                }
                frame = reader.next() => frame,
            };
            if let Err(end) = self.on_frame(&mut socket_state, frame).await {
                return end;
            }
        }
    }

    /// Sends the client's waiting requests to the member, in order. A ping comes first if the
    /// member may lack acknowledged writes, and before a request that has only one attempt, which
    /// is not spent on a member that failed after its last probe.
    fn send_unsent(
        &mut self,
        socket_state: &mut MemberSocketState,
        epoch: u64,
        is_leaderless: bool,
    ) {
        while socket_state.pending_ping.is_none()
            && let Some(mut request) = self.unsent.pop_front()
        {
            let barrier = !is_leaderless && socket_state.barrier_epoch != Some(epoch);
            if barrier || (!request.may_repeat && socket_state.confirmed_count == 0) {
                self.unsent.push_front(request);
                socket_state.pending_ping =
                    Some(PendingPing { epoch, unsent_count: self.unsent.len() });
                return socket_state.send(ForwarderToMemberFrame::Message(
                    ForwarderControlLine::Ping { barrier },
                    Bytes::new(),
                ));
            }
            socket_state.confirmed_count = socket_state.confirmed_count.saturating_sub(1);
            let (stamp, lease) = self.members.stamp_issuer.stamp(
                socket_state.member,
                request.id,
                request.may_repeat,
            );
            request.lease = lease;
            socket_state.send(ForwarderToMemberFrame::Message(
                ForwarderControlLine::Request(stamp),
                request.body.clone(),
            ));
            self.sent.insert(request.id.sequence, request);
        }
    }

    async fn on_frame(
        &mut self,
        socket_state: &mut MemberSocketState,
        frame: Result<Option<IncomingWebSocketMessage>, WebSocketReadError>,
    ) -> Result<(), MemberSocketEndReason> {
        match frame {
            Ok(Some(IncomingWebSocketMessage::Data(mut text))) => {
                // The client's queue reserves the memory again.
                let message = take(&mut text.bytes);
                drop(text);
                self.on_message(socket_state, message).await.map_err(MemberSocketEndReason::Close)
            }
            Ok(Some(IncomingWebSocketMessage::Ping(payload))) => {
                socket_state.send(ForwarderToMemberFrame::Pong(payload));
                Ok(())
            }
            Ok(Some(IncomingWebSocketMessage::Pong)) => Ok(()),
            Ok(Some(IncomingWebSocketMessage::Close(code))) => match code.map(u16::from_be_bytes) {
                None | Some(CLOSE_SERVICE_RESTART) => Err(MemberSocketEndReason::Failover),
                Some(code) => Err(MemberSocketEndReason::Close(CloseFrame::new(
                    code,
                    "the member closed the socket",
                ))),
            },
            Ok(None) => Err(MemberSocketEndReason::Failover),
            Err(error) => Err(match error.close_code() {
                Some(code) => {
                    MemberSocketEndReason::Close(CloseFrame::new(code, &error.to_string()))
                }
                None => MemberSocketEndReason::Failover,
            }),
        }
    }

    async fn on_message(
        &mut self,
        socket_state: &mut MemberSocketState,
        mut message: Vec<u8>,
    ) -> Result<(), CloseFrame> {
        let malformed =
            || CloseFrame::new(CLOSE_INTERNAL_ERROR, "the member sent a malformed message");
        let line = take_control_line(&mut message).ok_or_else(malformed)?;
        let body = String::from_utf8(message).map_err(|_| malformed())?;
        match line {
            MemberControlLine::Response { sequence, changes } => {
                self.subscriptions.apply(changes);
                self.session.connection.set_has_subscriptions(!self.subscriptions.is_empty());
                self.members.record_possible_write(socket_state.member);
                let mut request = self.sent.remove(&sequence).ok_or_else(malformed)?;
                request.lease = None;
                self.send_to_client(body).await;
                if self.subscriptions.params_bytes > RPC_CONNECTION_BUFFER_BYTES_MAX {
                    let reason = "the parameters of the subscriptions are too large";
                    return Err(CloseFrame::new(CLOSE_POLICY_VIOLATION, reason));
                }
            }
            MemberControlLine::Notification(id) => {
                if self.subscriptions.on_notification(id) {
                    self.send_to_client(body).await;
                }
            }
            MemberControlLine::Checkpoint { id, cursor } => {
                self.subscriptions.on_checkpoint(id, cursor)
            }
            // Client libraries ignore the last notification, but all notice a closed socket.
            MemberControlLine::End { reason } => {
                self.send_to_client(body).await;
                return Err(CloseFrame::new(CLOSE_TRY_AGAIN_LATER, &reason));
            }
            MemberControlLine::Pong { passed_barrier } => {
                let ping = socket_state.pending_ping.take().ok_or_else(malformed)?;
                socket_state.confirmed_count = ping.unsent_count;
                if passed_barrier {
                    socket_state.barrier_epoch = Some(ping.epoch);
                }
            }
        }
        Ok(())
    }

    /// Queues the requests of a lost connection again, and fails those that must not be repeated.
    async fn requeue_sent(&mut self, member: usize) {
        if !self.sent.is_empty() {
            self.members.record_possible_write(member);
        }
        let mut retries = VecDeque::new();
        for mut request in take(&mut self.sent).into_values() {
            request.id.attempt += 1;
            if let Some(has_enforced_deadline) = request.lease.take().map(|it| it.is_enforced) {
                self.members.stamp_issuer.record_lost_response(&request.body);
                self.send_to_client(outcome_unknown_response(&request.body, has_enforced_deadline))
                    .await;
            } else if request.failing_since.get_or_insert_with(Instant::now).elapsed()
                > FAILOVER_TIMEOUT
            {
                self.fail_request(request).await;
            } else {
                retries.push_back(request);
            }
        }
        retries.append(&mut self.unsent);
        self.unsent = retries;
    }

    /// Opens a connection to the current member, after the one to `failed` has ended.
    async fn reconnect(&self, mut failed: usize) -> Result<MemberWebSocket, CloseFrame> {
        loop {
            self.members.report_failure(failed);
            let changed = self.members.wait_for_routing(|routing| routing.current_member != failed);
            let _elapsed = timeout(FAILOVER_BACKOFF, changed).await;
            let member = self.members.routing.borrow().current_member;
            let opened = tokio::select! {
                opened = MemberWebSocket::open(&self.members, member, &self.handshake) => opened,
                () = self.members.wait_for_routing(|routing| routing.current_member != member) => Err(MemberHandshakeError::Unavailable),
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
                    let reason = format!("the next member refused the handshake: {status}");
                    return Err(CloseFrame::new(CLOSE_POLICY_VIOLATION, &reason));
                }
                Err(MemberHandshakeError::NotResumable) => {
                    let reason = "the next member runs a release that cannot continue this socket";
                    return Err(CloseFrame::new(CLOSE_SERVICE_RESTART, reason));
                }
            }
        }
    }

    /// Sends the client an error for a request that no member has served.
    async fn fail_request(&self, request: InFlightRequest) {
        if request.id.attempt > 0 {
            self.members.stamp_issuer.record_lost_response(&request.body);
        }
        self.send_to_client(fail_all_calls(&request.body, NO_MEMBER_MESSAGE)).await;
    }

    /// Queues a message once the client's buffer has capacity. The client's WebSocket loop closes
    /// the socket if the message stays unread.
    async fn send_to_client(&self, text: String) {
        if text.is_empty() {
            return;
        }
        while !self.session.connection.has_response_capacity() {
            sleep(CAPACITY_POLL_INTERVAL).await;
        }
        self.session.send(text).await;
    }
}
