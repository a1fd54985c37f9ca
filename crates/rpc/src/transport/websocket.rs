//! Serves one WebSocket from its handshake to its close. Calls run concurrently, as long as the
//! client keeps reading their responses.

use super::{
    listener::RpcPort,
    proxied_requests,
    request_body::{HttpRequest, RequestBuffer},
    websocket_frames::{IncomingWebSocketMessage, WebSocketReadError, WebSocketReader},
};
use crate::{
    context::{
        connections::ClientConnection,
        websocket_session::{
            CAPACITY_POLL_INTERVAL, OutgoingFrame, WebSocketMessageContext, WebSocketSession,
            resumption::{FORWARDER_LINE_BYTES_MAX, RESUMABLE_HEADER, RESUMABLE_WITH_POSITIONS},
        },
    },
    dispatch::null_id_error_response,
    error::RpcError,
    pages::http_response::{HttpResponse, HttpResponseBody, new_http_response},
};
use blockraft_primitives::limits::RPC_WEBSOCKET_MESSAGE_COUNT_MAX;
use futures::FutureExt;
use http::{HeaderValue, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use soketto::base::{Codec, Header, OpCode};
use std::{
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt, BufWriter},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at, sleep, timeout},
};

/// Interval between pings. A client that stays silent until the next ping is considered
/// disconnected.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// A ping that is sent this much too late shows that the process was paused. The client's last
/// frames may then be unread, so its silence proves nothing.
const PING_DELAY_MAX: Duration = Duration::from_millis(100);
/// How long running calls may delay the close frame, and how long the client may then take to
/// close.
const CLOSE_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum length of the reason in a close frame (RFC 6455, 5.5).
const CLOSE_REASON_BYTES_MAX: usize = 123;

/// The WebSocket close code for a client that is refused.
pub(super) const CLOSE_POLICY_VIOLATION: u16 = 1008;
/// The WebSocket close code for a fault of the server.
pub(super) const CLOSE_INTERNAL_ERROR: u16 = 1011;
/// The WebSocket close code that asks a client to connect again.
pub(super) const CLOSE_SERVICE_RESTART: u16 = 1012;
/// The WebSocket close code for a temporary condition.
pub(super) const CLOSE_TRY_AGAIN_LATER: u16 = 1013;

/// The payload of a close frame.
pub(super) struct CloseFrame(Vec<u8>);

impl CloseFrame {
    pub(super) fn new(code: u16, reason: &str) -> Self {
        let reason = &reason[..reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX)];
        Self([&code.to_be_bytes(), reason.as_bytes()].concat())
    }
}

/// Responds to a WebSocket handshake. The connection's task then continues with
/// [`serve_websocket`].
pub(crate) fn upgrade_to_websocket(
    connection: &ClientConnection,
    mut request: HttpRequest,
) -> HttpResponse {
    match soketto::handshake::http::Server::new().receive_request(&request) {
        Ok(mut response) => {
            if let Some(version) = request.headers().get(RESUMABLE_HEADER) {
                connection.knows_positions.store(version == RESUMABLE_WITH_POSITIONS, Relaxed);
                connection.is_resumable.store(true, Relaxed);
                response
                    .headers_mut()
                    .insert(RESUMABLE_HEADER, HeaderValue::from_static(RESUMABLE_WITH_POSITIONS));
            }
            *connection.upgrade.lock() = Some(hyper::upgrade::on(&mut request));
            response.map(|()| HttpResponseBody::default())
        }
        Err(error) => {
            let text = format!("cannot upgrade the connection to a WebSocket: {error}\n");
            new_http_response(StatusCode::BAD_REQUEST, "text/plain", text)
        }
    }
}

/// Serves a WebSocket until either side closes it.
pub(crate) async fn serve_websocket(
    port: Arc<RpcPort>,
    socket: Upgraded,
    connection: Arc<ClientConnection>,
) {
    let (queue, queued) = mpsc::channel(RPC_WEBSOCKET_MESSAGE_COUNT_MAX);
    let is_resumable = connection.is_resumable.load(Relaxed);
    let mut session = WebSocketSession::new(connection, queue);
    if is_resumable {
        session = session.into_resumable(&port.filter.api.backend);
    }
    let session = Arc::new(session);
    let bytes_max =
        port.request_bytes_max + if is_resumable { FORWARDER_LINE_BYTES_MAX } else { 0 };
    let closing =
        port.shutdown.websockets.cancelled().map(|()| CloseFrame::new(CLOSE_SERVICE_RESTART, ""));
    let on_message = |text| {
        if is_resumable {
            proxied_requests::accept_forwarder_message(&port, &session, text).left_future()
        } else {
            respond_to_message(port.clone(), session.clone(), text).right_future()
        }
    };
    run_websocket_loop(socket, &session, queued, bytes_max, closing, on_message).await;
}

/// Reads a client's messages and writes those in `queued`, until the client disconnects or
/// `closing` completes. `on_message` returns the task that responds to a message; the number of
/// such tasks is limited.
pub(super) async fn run_websocket_loop<F: Future<Output = ()> + Send + 'static>(
    socket: Upgraded,
    session: &Arc<WebSocketSession>,
    queued: mpsc::Receiver<OutgoingFrame>,
    message_bytes_max: usize,
    closing: impl Future<Output = CloseFrame> + Send,
    mut on_message: impl FnMut(RequestBuffer) -> F + Send,
) {
    let connection = &session.connection;
    let (reader, writer) = tokio::io::split(TokioIo::new(socket));
    let mut frames = WebSocketReader::new(reader, connection.clone(), message_bytes_max);
    let mut closing = pin!(closing);
    let mut writing = pin!(write_frames_to_client(BufWriter::new(writer), queued));
    let mut running = JoinSet::new();
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_received_frame = true;
    let code = loop {
        let may_read = running.is_empty()
            || running.len() < RPC_WEBSOCKET_MESSAGE_COUNT_MAX && connection.has_request_capacity();
        let incoming = tokio::select! {
            // The client has disconnected or stopped reading.
            _ = &mut writing => return,
            close = &mut closing => break close.0,
            Some(_) = running.join_next() => continue,
            () = sleep(CAPACITY_POLL_INTERVAL), if !may_read => continue,
            due_at = pings.tick() => {
                let was_paused = due_at.elapsed() > PING_DELAY_MAX;
                if !was_paused && !has_received_frame && connection.idle_time() > PING_INTERVAL {
                    return;
                }
                has_received_frame = false;
                let _full_or_gone = session.queue.try_send(OutgoingFrame::Ping);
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
                let _full_or_gone = session.queue.try_send(OutgoingFrame::Pong(payload));
            }
            Ok(Some(IncomingWebSocketMessage::Pong)) => {}
            Ok(Some(IncomingWebSocketMessage::Close(code))) => {
                break code.map(Vec::from).unwrap_or_default();
            }
            Ok(None) => return,
            Err(error) => {
                tracing::debug!(%error, "closing a WebSocket connection after a read error");
                let Some(code) = error.close_code() else { return };
                if let WebSocketReadError::TooLarge(bytes_max) = error {
                    // No client can match this error to its call, but all fail their calls at the
                    // close.
                    let session = session.clone();
                    let text = null_id_error_response(RpcError::request_too_big(bytes_max));
                    running.spawn(async move { session.send(text).await });
                }
                break CloseFrame::new(code, &error.to_string()).0;
            }
        }
    };
    let finish = async {
        let _late = timeout(CLOSE_HANDSHAKE_TIMEOUT, async {
            while running.join_next().await.is_some() {}
        })
        .await;
        let _gone = session.queue.send(OutgoingFrame::Close(code)).await;
    };
    let _cut = timeout(2 * CLOSE_HANDSHAKE_TIMEOUT, async {
        tokio::join!(writing, finish, frames.discard_until_closed())
    })
    .await;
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

/// Responds to one message, then starts the subscriptions that it requested.
async fn respond_to_message(
    port: Arc<RpcPort>,
    session: Arc<WebSocketSession>,
    text: RequestBuffer,
) {
    let _busy = session.connection.start_call();
    let message = Arc::new(WebSocketMessageContext::new(session.clone()));
    let response = tokio::select! {
        () = session.queue.closed() => return,
        response = port.respond(&text.bytes, &session.connection, Some(&message)) => response,
    };
    drop(text);
    if let Some(response) = response {
        session.send(response).await;
    }
    for subscription in message.take_subscription_tasks() {
        port.tasks.spawn(subscription);
    }
}
