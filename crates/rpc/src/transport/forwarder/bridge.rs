//! Keeps a client's WebSocket open while its member changes.
//!
//! The bridge sends the client's requests to the current member, and keeps each until its response
//! arrives. After a failure it repeats the client's handshake at the next member, resumes the
//! subscriptions, and retries requests by the same rules as over HTTP.
//!
//! It reads from the member only while the client's buffer has capacity, so a client that does not
//! read slows its member down instead of filling the forwarder's memory.

use super::{
    NO_MEMBER, RETRY_PAUSE, RETRY_TIME,
    members::Members,
    routing::Health,
    stamps::{Lease, outcome_unknown},
    subscriptions::Subscriptions,
    upstream::{self, HandshakeError, Upstream, UpstreamFrame},
};
use crate::{
    context::{
        connections::{CallGuard, Connection},
        retry::stamp::RequestId,
        session::resumption::{ToForwarder, ToMember, take_line},
        session::{ROOM_RETRY, Session},
    },
    dispatch::repeatable::{fail_calls, is_repeatable},
    transport::{
        body::RequestText,
        frames::{ClientMessage, FrameError, FrameReader},
        freshness::{CONSISTENCY, MIN_BLOCK},
        websocket::{
            self, CloseFrame, INTERNAL_ERROR, POLICY_VIOLATION, SERVICE_RESTART, TRY_AGAIN_LATER,
        },
    },
};
use blockraft_primitives::limits::{RPC_CONNECTION_BYTES_MAX, RPC_SOCKET_MESSAGE_COUNT_MAX};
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

const OTHER_CLUSTER: &str = "the cluster address now serves a different chain";

/// Serves a client's WebSocket, after the member behind `member_socket` has accepted its
/// `handshake`.
pub(super) async fn serve(
    members: Arc<Members>,
    client: Arc<Connection>,
    socket: Upgraded,
    mut handshake: Request<()>,
    member_socket: Upstream,
) {
    // These apply to the first handshake only: after a revert, a minimum block may never be reached
    // again.
    handshake.headers_mut().remove(MIN_BLOCK);
    handshake.headers_mut().remove(CONSISTENCY);
    let (queue, queued) = mpsc::channel(RPC_SOCKET_MESSAGE_COUNT_MAX);
    let session = Arc::new(Session::new(client.clone(), queue));
    // `websocket::run` limits the number and the size of in-flight requests.
    let (requests, incoming) = mpsc::unbounded_channel();
    let bridge = Bridge {
        members: members.clone(),
        session: session.clone(),
        handshake,
        generation: member_socket.generation,
        incoming,
        unsent: VecDeque::new(),
        sent: BTreeMap::new(),
        subscriptions: Subscriptions::default(),
    };
    let bridge = AbortOnDropHandle::new(members.tasks.spawn(bridge.run(member_socket)));
    let closing = bridge.map(|it| it.unwrap_or_else(|_| CloseFrame::new(INTERNAL_ERROR, "")));
    let on_message = |mut text: RequestText| {
        let (done_sender, done_receiver) = oneshot::channel();
        let body = Bytes::from(take(&mut text.bytes));
        let _closing = requests.send(ClientRequest {
            id: members.stamps.next_id(),
            may_repeat: is_repeatable(&body),
            body,
            lease: None,
            failing_since: None,
            _memory: text,
            _busy: client.begin_call(),
            _answered: done_sender,
        });
        done_receiver.map(drop)
    };
    websocket::run(socket, &session, queued, members.request_bytes_max(), closing, on_message)
        .await;
}

/// A client's message that has no response yet.
struct ClientRequest {
    id: RequestId,
    body: Bytes,
    may_repeat: bool,
    /// Keeps the deadline extended while a member runs a request that must not be repeated.
    lease: Option<Lease>,
    /// The time at which the request's first attempt failed.
    failing_since: Option<Instant>,
    _memory: RequestText,
    _busy: CallGuard,
    /// Dropped to notify the client's WebSocket loop that the request is finished.
    _answered: oneshot::Sender<()>,
}

/// The requests and subscriptions of a client's WebSocket, which survive a failover to another
/// member.
struct Bridge {
    members: Arc<Members>,
    /// The WebSocket session with the client.
    session: Arc<Session>,
    handshake: Request<()>,
    /// The generation of the cluster on which the socket was opened.
    generation: Option<u64>,
    incoming: mpsc::UnboundedReceiver<ClientRequest>,
    unsent: VecDeque<ClientRequest>,
    /// The requests sent to the current member that await a response, by sequence number.
    sent: BTreeMap<u64, ClientRequest>,
    subscriptions: Subscriptions,
}

/// The state of one connection to a member.
struct Exchange {
    member: usize,
    /// The queue of frames to write to the member. Their number is bounded by the requests and
    /// subscriptions, whose bytes they share.
    frames: mpsc::UnboundedSender<UpstreamFrame>,
    /// The routing's epoch at the last read barrier.
    synced_epoch: Option<u64>,
    /// The ping that unsent requests wait for.
    ping: Option<Ping>,
    /// The number of unsent requests that arrived before the last acknowledged ping.
    confirmed_count: usize,
}

struct Ping {
    epoch: u64,
    unsent_count: usize,
}

/// Why a connection to a member ends.
enum ExchangeEnd {
    /// The client's WebSocket stays open, and continues on a new connection to a member.
    Failover,
    Close(CloseFrame),
}

impl Exchange {
    fn send(&self, frame: UpstreamFrame) {
        // If writing has failed, reading fails too.
        let _broken = self.frames.send(frame);
    }
}

impl Bridge {
    /// Relays until the socket has to be closed, and returns the frame that closes it.
    async fn run(mut self, mut member_socket: Upstream) -> CloseFrame {
        let close = loop {
            let member = member_socket.member;
            let end = self.exchange(member_socket).await;
            self.recall_sent(member).await;
            if let ExchangeEnd::Close(close) = end {
                break close;
            }
            match timeout(RETRY_TIME, self.reconnect(member)).await {
                Ok(Ok(next)) => member_socket = next,
                Ok(Err(close)) => break close,
                Err(_) => break CloseFrame::new(TRY_AGAIN_LATER, NO_MEMBER),
            }
        };
        self.incoming.close();
        while let Some(request) = self.unsent.pop_front().or_else(|| self.incoming.try_recv().ok())
        {
            self.give_up(request).await;
        }
        close
    }

    /// Relays messages over one connection to a member.
    async fn exchange(&mut self, member_socket: Upstream) -> ExchangeEnd {
        let member = member_socket.member;
        let (reader, writer) = tokio::io::split(TokioIo::new(member_socket.socket));
        let mut reader = FrameReader::of_server(reader, self.session.connection.clone());
        let (frames, queued) = mpsc::unbounded_channel();
        let mut writing = pin!(upstream::write(BufWriter::new(writer), queued).fuse());
        let mut socket_state =
            Exchange { member, frames, synced_epoch: None, ping: None, confirmed_count: 0 };
        for (line, params) in self.subscriptions.resume() {
            socket_state.send(UpstreamFrame::Message(line, params));
        }
        let mut routing = self.members.routing.subscribe();
        loop {
            {
                let routing = routing.borrow_and_update();
                if Some(routing.identity.generation) != self.generation {
                    return ExchangeEnd::Close(CloseFrame::new(SERVICE_RESTART, OTHER_CLUSTER));
                }
                // A former member that still runs may finish the requests that cannot be repeated.
                if routing.current == member {
                    self.send_unsent(&mut socket_state, routing.epoch, routing.is_leaderless);
                } else if routing.health[member] == Health::Down
                    || self.sent.values().all(|request| request.may_repeat)
                {
                    return ExchangeEnd::Failover;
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

    /// Sends waiting requests in their order. A ping comes first if the member may lack
    /// acknowledged writes, and before a request that has only one attempt, which is not spent on a
    /// member that failed after its last probe.
    fn send_unsent(&mut self, socket_state: &mut Exchange, epoch: u64, is_leaderless: bool) {
        while socket_state.ping.is_none()
            && let Some(mut request) = self.unsent.pop_front()
        {
            let barrier = !is_leaderless && socket_state.synced_epoch != Some(epoch);
            if barrier || (!request.may_repeat && socket_state.confirmed_count == 0) {
                self.unsent.push_front(request);
                socket_state.ping = Some(Ping { epoch, unsent_count: self.unsent.len() });
                return socket_state
                    .send(UpstreamFrame::Message(ToMember::Ping { barrier }, Bytes::new()));
            }
            socket_state.confirmed_count = socket_state.confirmed_count.saturating_sub(1);
            let (stamp, lease) =
                self.members.stamps.stamp(socket_state.member, request.id, request.may_repeat);
            request.lease = lease;
            socket_state
                .send(UpstreamFrame::Message(ToMember::Request(stamp), request.body.clone()));
            self.sent.insert(request.id.sequence, request);
        }
    }

    async fn on_frame(
        &mut self,
        socket_state: &mut Exchange,
        frame: Result<Option<ClientMessage>, FrameError>,
    ) -> Result<(), ExchangeEnd> {
        match frame {
            Ok(Some(ClientMessage::Message(mut text))) => {
                // The client's queue reserves the memory again.
                let message = take(&mut text.bytes);
                drop(text);
                self.on_message(socket_state, message).await.map_err(ExchangeEnd::Close)
            }
            Ok(Some(ClientMessage::Ping(payload))) => {
                socket_state.send(UpstreamFrame::Pong(payload));
                Ok(())
            }
            Ok(Some(ClientMessage::Pong)) => Ok(()),
            Ok(Some(ClientMessage::Close(code))) => match code.map(u16::from_be_bytes) {
                None | Some(SERVICE_RESTART) => Err(ExchangeEnd::Failover),
                Some(code) => {
                    Err(ExchangeEnd::Close(CloseFrame::new(code, "the member closed the socket")))
                }
            },
            Ok(None) => Err(ExchangeEnd::Failover),
            Err(error) => Err(match error.close_code() {
                Some(code) => ExchangeEnd::Close(CloseFrame::new(code, &error.to_string())),
                None => ExchangeEnd::Failover,
            }),
        }
    }

    async fn on_message(
        &mut self,
        socket_state: &mut Exchange,
        mut message: Vec<u8>,
    ) -> Result<(), CloseFrame> {
        let malformed = || CloseFrame::new(INTERNAL_ERROR, "the member sent a malformed message");
        let line = take_line(&mut message).ok_or_else(malformed)?;
        let body = String::from_utf8(message).map_err(|_| malformed())?;
        match line {
            ToForwarder::Response { sequence, changes } => {
                self.subscriptions.apply(changes);
                self.session.connection.set_has_subscriptions(!self.subscriptions.is_empty());
                self.members.note_write_at(socket_state.member);
                let mut request = self.sent.remove(&sequence).ok_or_else(malformed)?;
                request.lease = None;
                self.send_to_client(body).await;
                if self.subscriptions.params_bytes > RPC_CONNECTION_BYTES_MAX {
                    let reason = "the parameters of the subscriptions are too large";
                    return Err(CloseFrame::new(POLICY_VIOLATION, reason));
                }
            }
            ToForwarder::Notification(id) => {
                if self.subscriptions.on_notification(id) {
                    self.send_to_client(body).await;
                }
            }
            ToForwarder::Checkpoint { id, cursor } => self.subscriptions.on_checkpoint(id, cursor),
            // Client libraries ignore the last notification, but all notice a closed socket.
            ToForwarder::End { reason } => {
                self.send_to_client(body).await;
                return Err(CloseFrame::new(TRY_AGAIN_LATER, &reason));
            }
            ToForwarder::Pong { passed_barrier } => {
                let ping = socket_state.ping.take().ok_or_else(malformed)?;
                socket_state.confirmed_count = ping.unsent_count;
                if passed_barrier {
                    socket_state.synced_epoch = Some(ping.epoch);
                }
            }
        }
        Ok(())
    }

    /// Queues the requests of a lost connection again, and fails those that must not be repeated.
    async fn recall_sent(&mut self, member: usize) {
        if !self.sent.is_empty() {
            self.members.note_write_at(member);
        }
        let mut retries = VecDeque::new();
        for mut request in take(&mut self.sent).into_values() {
            request.id.attempt += 1;
            if let Some(has_enforced_deadline) = request.lease.take().map(|it| it.is_enforced) {
                self.members.stamps.record_loss(&request.body);
                self.send_to_client(outcome_unknown(&request.body, has_enforced_deadline)).await;
            } else if request.failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_TIME
            {
                self.give_up(request).await;
            } else {
                retries.push_back(request);
            }
        }
        retries.append(&mut self.unsent);
        self.unsent = retries;
    }

    /// Opens a connection to the current member, after the one to `failed` has ended.
    async fn reconnect(&self, mut failed: usize) -> Result<Upstream, CloseFrame> {
        loop {
            self.members.suspect(failed);
            let changed = self.members.until(|routing| routing.current != failed);
            let _elapsed = timeout(RETRY_PAUSE, changed).await;
            let member = self.members.routing.borrow().current;
            let opened = tokio::select! {
                opened = Upstream::open(&self.members, member, &self.handshake) => opened,
                () = self.members.until(|routing| routing.current != member) => Err(HandshakeError::Unavailable),
            };
            match opened {
                Ok(member_socket) if member_socket.generation == self.generation => {
                    return Ok(member_socket);
                }
                Ok(_) => return Err(CloseFrame::new(SERVICE_RESTART, OTHER_CLUSTER)),
                Err(HandshakeError::Unavailable) => failed = member,
                Err(HandshakeError::Refused(status)) => {
                    let reason = format!("the next member refused the handshake: {status}");
                    return Err(CloseFrame::new(POLICY_VIOLATION, &reason));
                }
                Err(HandshakeError::NotResumable) => {
                    let reason = "the next member runs a release that cannot continue this socket";
                    return Err(CloseFrame::new(SERVICE_RESTART, reason));
                }
            }
        }
    }

    /// Fails a request that no member has served.
    async fn give_up(&self, request: ClientRequest) {
        if request.id.attempt > 0 {
            self.members.stamps.record_loss(&request.body);
        }
        self.send_to_client(fail_calls(&request.body, NO_MEMBER)).await;
    }

    /// Queues a message once the client's buffer has capacity. The client's WebSocket loop closes
    /// the socket if the message stays unread.
    async fn send_to_client(&self, text: String) {
        if text.is_empty() {
            return;
        }
        while !self.session.connection.has_room() {
            sleep(ROOM_RETRY).await;
        }
        self.session.send(text).await;
    }
}
