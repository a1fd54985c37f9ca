//! The loop that reads and writes a client's WebSocket, on a member or a forwarder.

use crate::{
    connections::{ClientConnection, MemoryReservation},
    error_objects::{null_id_error_response, request_too_big},
    request_body::RequestBuffer,
    websocket_frames::{IncomingWebSocketMessage, WebSocketReadError, WebSocketReader},
};
use blockraft_primitives::limits::RPC_WEBSOCKET_MESSAGE_COUNT_MAX;
use futures::future::join;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use soketto::base::{Codec, Header, OpCode};
use std::{io, pin::pin, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt, BufWriter},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until, timeout, timeout_at},
};

/// Interval between checks of whether a client has read its responses.
pub const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between pings. A client that stays silent until the next ping is considered
/// disconnected.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// A ping that is sent this much too late shows that the process was paused. The client's last
/// frames may then be unread, so its silence proves nothing.
const PING_DELAY_MAX: Duration = Duration::from_millis(100);
/// How long running calls may delay a close frame by default.
const CLOSE_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client may take to read the last frames and to close.
const CLOSE_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of the reason in a close frame (RFC 6455, 5.5).
const CLOSE_REASON_BYTES_MAX: usize = 123;

/// The WebSocket close code for a client that is refused.
pub const CLOSE_POLICY_VIOLATION: u16 = 1008;
/// The WebSocket close code for a fault of the server.
pub const CLOSE_INTERNAL_ERROR: u16 = 1011;
/// The WebSocket close code that asks a client to connect again.
pub const CLOSE_SERVICE_RESTART: u16 = 1012;
/// The WebSocket close code for a temporary condition.
pub const CLOSE_TRY_AGAIN_LATER: u16 = 1013;

/// The frame that ends a WebSocket.
#[derive(Debug)]
pub struct CloseFrame {
    payload: Vec<u8>,
    /// How long running calls may delay the frame.
    call_timeout: Duration,
}

impl CloseFrame {
    /// Encodes a close code and a reason, which is cut to the length that a frame allows.
    pub fn new(code: u16, reason: &str) -> Self {
        let reason = &reason[..reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX)];
        Self::from_payload([&code.to_be_bytes(), reason.as_bytes()].concat())
    }

    /// Sets how long running calls may delay the frame. No further call is read meanwhile.
    pub fn after_calls(self, call_timeout: Duration) -> Self {
        Self { call_timeout, ..self }
    }

    fn from_payload(payload: Vec<u8>) -> Self {
        Self { payload, call_timeout: CLOSE_CALL_TIMEOUT }
    }
}

/// A frame that is queued for a client.
#[derive(Debug)]
pub enum OutgoingFrame {
    /// A message with the memory that it occupies.
    Text(String, MemoryReservation),
    /// A ping without a payload.
    Ping,
    /// The response to a ping with this payload.
    Pong(Vec<u8>),
    /// The close frame, whose payload starts with the close code.
    Close(Vec<u8>),
}

/// The sending side of a client's WebSocket.
#[derive(Clone, Debug)]
pub struct WebSocketSender {
    /// The client's connection.
    pub connection: Arc<ClientConnection>,
    /// The queue of outgoing frames. The connection's task holds the receiver, and writes the
    /// frames.
    pub queue: mpsc::Sender<OutgoingFrame>,
}

impl WebSocketSender {
    /// Queues a response. Without memory for it the connection is closed, or the client would wait
    /// for ever.
    pub async fn send(&self, text: String) {
        match self.connection.reserve_response(text.len()).await {
            // The client may be gone.
            Some(reservation) => {
                drop(self.queue.send(OutgoingFrame::Text(text, reservation)).await)
            }
            None => self.connection.close_token.cancel(),
        }
    }
}

/// Reads a client's messages and writes those in `queued`, until the client disconnects or
/// `closing` completes. `on_message` returns the task that responds to a message; the number of
/// such tasks is limited.
pub async fn run_websocket_loop<F: Future<Output = ()> + Send + 'static>(
    socket: Upgraded,
    sender: &WebSocketSender,
    queued: mpsc::Receiver<OutgoingFrame>,
    message_bytes_max: usize,
    closing: impl Future<Output = CloseFrame> + Send,
    mut on_message: impl FnMut(RequestBuffer) -> F + Send,
) {
    let connection = &sender.connection;
    let (reader, writer) = tokio::io::split(TokioIo::new(socket));
    let mut frames = WebSocketReader::new(reader, connection.clone(), message_bytes_max);
    let mut closing = pin!(closing);
    let mut writing = pin!(write_frames_to_client(BufWriter::new(writer), queued));
    let mut running = JoinSet::new();
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_received_frame = true;
    let close = loop {
        let may_read = running.is_empty()
            || running.len() < RPC_WEBSOCKET_MESSAGE_COUNT_MAX && connection.has_request_capacity();
        let incoming = tokio::select! {
            // The client has disconnected or stopped reading.
            _ = &mut writing => return,
            close = &mut closing => break close,
            Some(_) = running.join_next() => continue,
            () = sleep(CAPACITY_POLL_INTERVAL), if !may_read => continue,
            due_at = pings.tick() => {
                let was_paused = due_at.elapsed() > PING_DELAY_MAX;
                if !was_paused && !has_received_frame && connection.idle_time() > PING_INTERVAL {
                    return;
                }
                has_received_frame = false;
                let _full_or_gone = sender.queue.try_send(OutgoingFrame::Ping);
                continue;
            }
            incoming = frames.next(), if may_read => incoming,
        };
        has_received_frame = true;
        match incoming {
            Ok(Some(IncomingWebSocketMessage::Data(text))) => {
                connection.record_request();
                running.spawn(on_message(text));
            }
            Ok(Some(IncomingWebSocketMessage::Ping(payload))) => {
                let _full_or_gone = sender.queue.try_send(OutgoingFrame::Pong(payload));
            }
            Ok(Some(IncomingWebSocketMessage::Pong)) => {}
            Ok(Some(IncomingWebSocketMessage::Close(code))) => {
                break CloseFrame::from_payload(code.map(Vec::from).unwrap_or_default());
            }
            Ok(None) => return,
            Err(error) => {
                tracing::debug!(%error, "closing a WebSocket connection after a read error");
                let Some(code) = error.close_code() else { return };
                if let WebSocketReadError::TooLarge(bytes_max) = error {
                    // No client can match this error to its call, but all fail their calls at the
                    // close.
                    let sender = sender.clone();
                    let text = null_id_error_response(request_too_big(bytes_max));
                    running.spawn(async move { sender.send(text).await });
                }
                break CloseFrame::new(code, &error.to_string());
            }
        }
    };

    let finish = async {
        let calls = async { while running.join_next().await.is_some() {} };
        let _late = timeout(close.call_timeout, calls).await;
        let deadline = Instant::now() + CLOSE_HANDSHAKE_TIMEOUT;
        let _gone =
            timeout_at(deadline, sender.queue.send(OutgoingFrame::Close(close.payload))).await;
        sleep_until(deadline).await;
    };
    tokio::select! {
        () = finish => {}
        _ = join(writing, frames.discard_until_closed()) => {}
    }
}

/// Writes queued messages to the socket, up to and including the close frame.
async fn write_frames_to_client(
    mut writer: impl AsyncWrite + Unpin,
    mut queued: mpsc::Receiver<OutgoingFrame>,
) -> io::Result<()> {
    let mut codec = Codec::new();
    while let Some(next) = queued.recv().await {
        let (opcode, payload) = match &next {
            OutgoingFrame::Text(text, _reservation) => (OpCode::Text, text.as_bytes()),
            OutgoingFrame::Ping => (OpCode::Ping, [].as_slice()),
            OutgoingFrame::Pong(payload) => (OpCode::Pong, payload.as_slice()),
            OutgoingFrame::Close(code) => (OpCode::Close, code.as_slice()),
        };
        let mut header = Header::new(opcode);
        header.set_payload_len(payload.len());
        writer.write_all(codec.encode_header(&header)).await?;
        writer.write_all(payload).await?;
        if opcode == OpCode::Close {
            return writer.shutdown().await;
        }
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
