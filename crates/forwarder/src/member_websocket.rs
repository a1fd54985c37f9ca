//! A [resumable](blockraft_rpc_transport::protocol) WebSocket to a member: the
//! forwarder's side of its handshake and its frames.

use super::member_connections::RpcForwarderBackends;
use blockraft_rpc_transport::{
    connections::ClientConnection,
    protocol::{
        ForwarderControlLine, MemberControlLine, RESUMABLE_HEADER, RESUMABLE_WITH_POSITIONS,
        prepend_control_line, take_control_line,
    },
    websocket::{CLOSE_INTERNAL_ERROR, CLOSE_SERVICE_RESTART, CloseFrame},
    websocket_frames::{IncomingWebSocketMessage, WebSocketReader},
};
use bytes::Bytes;
use futures::future::{BoxFuture, Fuse, FutureExt};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use soketto::base::{Codec, Header, OpCode};
use std::{future::pending, io, mem::take, sync::Arc};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt, BufWriter, ReadHalf},
    sync::mpsc,
};

/// The forwarder's open WebSocket to a member, on behalf of one client.
pub(super) struct MemberWebSocket {
    pub(super) member: usize,
    /// The generation in which this WebSocket was opened.
    pub(super) generation: Option<u64>,
    pub(super) socket: Upgraded,
}

/// Why a member has not accepted a WebSocket handshake.
pub(super) enum MemberHandshakeError {
    /// The member is down or busy, so another attempt may succeed.
    Unavailable,
    /// The member's access rules refuse the client.
    Refused(StatusCode),
}

/// Sends and receives the messages of a [`MemberWebSocket`].
pub(super) struct MemberMessageStream {
    pub(super) member: usize,
    reader: WebSocketReader<ReadHalf<TokioIo<Upgraded>>>,
    /// The queue of frames to write to the member. Their number is bounded by the requests and
    /// subscriptions, whose bytes they share.
    frames: mpsc::UnboundedSender<ForwarderToMemberFrame>,
    writing: Fuse<BoxFuture<'static, io::Result<()>>>,
}

/// Why the forwarder's WebSocket to a member ends.
pub(super) enum MemberSocketEndReason {
    /// The client's WebSocket stays open, and continues on a new connection to a member.
    Failover,
    Close(CloseFrame),
}

/// A WebSocket frame that the forwarder sends to a member.
enum ForwarderToMemberFrame {
    Message(ForwarderControlLine, Bytes),
    Pong(Vec<u8>),
}

impl MemberWebSocket {
    /// Opens a WebSocket to a member by repeating a client's handshake.
    pub(super) async fn open(
        members: &RpcForwarderBackends,
        member: usize,
        handshake: &Request<()>,
        resumes_subscriptions: bool,
    ) -> Result<Self, MemberHandshakeError> {
        let mut connection =
            members.acquire_connection(member).await.ok_or(MemberHandshakeError::Unavailable)?;
        // A subscription's cursor is a bare index, which is valid only in the log that was shown.
        if resumes_subscriptions && connection.reports_positions {
            let reached = members.wait_for_shown_chain(member, &mut connection).await;
            reached.ok_or(MemberHandshakeError::Unavailable)?;
        }

        let response =
            connection.send(handshake.clone().map(|()| Full::default()), pending()).await;
        let response = response.ok_or(MemberHandshakeError::Unavailable)?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS if is_resumable(response.headers()) => {
                let socket = hyper::upgrade::on(response).await;
                let socket = socket.map_err(|_| MemberHandshakeError::Unavailable)?;
                Ok(Self { member, generation: connection.generation, socket })
            }
            status if status.is_client_error() => Err(MemberHandshakeError::Refused(status)),
            _ => Err(MemberHandshakeError::Unavailable),
        }
    }
}

impl MemberMessageStream {
    /// Creates the stream, whose messages count against the memory budget of `client`.
    pub(super) fn new(socket: MemberWebSocket, client: Arc<ClientConnection>) -> Self {
        let (reader, writer) = tokio::io::split(TokioIo::new(socket.socket));
        let (frames, queued) = mpsc::unbounded_channel();
        Self {
            member: socket.member,
            reader: WebSocketReader::for_server_peer(reader, client),
            frames,
            writing: write_frames_to_member(BufWriter::new(writer), queued).boxed().fuse(),
        }
    }

    /// Queues a message, which is written while [`Self::receive`] waits.
    pub(super) fn send(&self, line: ForwarderControlLine, body: Bytes) {
        // If writing has failed, reading fails too.
        let _broken = self.frames.send(ForwarderToMemberFrame::Message(line, body));
    }

    /// Returns the member's next message. This is cancel safe.
    pub(super) async fn receive(
        &mut self,
    ) -> Result<(MemberControlLine, String), MemberSocketEndReason> {
        let close =
            |code, reason: &str| MemberSocketEndReason::Close(CloseFrame::new(code, reason));
        loop {
            let frame = tokio::select! {
                biased;
                // The responses that arrived before a failed write are still read.
                _ = &mut self.writing => continue,
                frame = self.reader.next() => frame,
            };
            match frame {
                Ok(Some(IncomingWebSocketMessage::Data(mut text))) => {
                    // The client's queue reserves the memory again.
                    let mut message = take(&mut text.bytes);
                    let line = take_control_line(&mut message);
                    return line.zip(String::from_utf8(message).ok()).ok_or_else(malformed_message);
                }
                Ok(Some(IncomingWebSocketMessage::Ping(payload))) => {
                    let _broken = self.frames.send(ForwarderToMemberFrame::Pong(payload));
                }
                Ok(Some(IncomingWebSocketMessage::Pong)) => {}
                Ok(Some(IncomingWebSocketMessage::Close(code))) => {
                    return Err(match code.map(u16::from_be_bytes) {
                        None | Some(CLOSE_SERVICE_RESTART) => MemberSocketEndReason::Failover,
                        Some(code) => close(code, "the member closed the socket"),
                    });
                }
                Ok(None) => return Err(MemberSocketEndReason::Failover),
                Err(error) => {
                    return Err(match error.close_code() {
                        Some(code) => close(code, &error.to_string()),
                        None => MemberSocketEndReason::Failover,
                    });
                }
            }
        }
    }
}

/// Returns whether the member that has accepted a handshake with these headers uses control lines
/// and log positions. Another forwarder does not.
pub(super) fn is_resumable(headers: &HeaderMap) -> bool {
    headers.get(RESUMABLE_HEADER).is_some_and(|version| version == RESUMABLE_WITH_POSITIONS)
}

/// Returns the reason to end a WebSocket whose member has violated the protocol.
pub(super) fn malformed_message() -> MemberSocketEndReason {
    let reason = "the member sent a malformed message";
    MemberSocketEndReason::Close(CloseFrame::new(CLOSE_INTERNAL_ERROR, reason))
}

/// Writes queued frames to a member.
async fn write_frames_to_member(
    mut writer: impl AsyncWrite + Send + Unpin,
    mut queued: mpsc::UnboundedReceiver<ForwarderToMemberFrame>,
) -> io::Result<()> {
    let mut codec = Codec::new();
    while let Some(frame) = queued.recv().await {
        // Messages are binary, because a client's may be.
        let (opcode, line, body) = match frame {
            ForwarderToMemberFrame::Message(line, body) => {
                (OpCode::Binary, prepend_control_line(&line, String::new()), body)
            }
            ForwarderToMemberFrame::Pong(payload) => (OpCode::Pong, String::new(), payload.into()),
        };
        // The mask is zero, which spares a copy. Masking protects caching proxies, and this
        // connection passes none.
        let mut header = Header::new(opcode);
        header.set_masked(true).set_payload_len(line.len() + body.len());
        writer.write_all(codec.encode_header(&header)).await?;
        writer.write_all(line.as_bytes()).await?;
        writer.write_all(&body).await?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
