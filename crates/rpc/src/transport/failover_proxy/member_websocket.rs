//! A [resumable](crate::context::websocket_session::resumption) WebSocket to a member: the
//! forwarder's side of its handshake and its frames.

use super::member_connections::RpcForwarderBackends;
use crate::context::websocket_session::resumption::{
    ForwarderControlLine, RESUMABLE_HEADER, prepend_control_line,
};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use hyper::upgrade::Upgraded;
use soketto::base::{Codec, Header, OpCode};
use std::{future::pending, io};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

/// The forwarder's open WebSocket to a member, on behalf of one client.
pub(super) struct MemberWebSocket {
    pub(super) member: usize,
    /// The forwarder's count of cluster switches when this WebSocket was opened.
    pub(super) generation: Option<u64>,
    pub(super) socket: Upgraded,
}

/// Why a member has not accepted a WebSocket handshake.
pub(super) enum MemberHandshakeError {
    /// The member is down or busy, so another attempt may succeed.
    Unavailable,
    /// The member's access rules refuse the client.
    Refused(StatusCode),
    /// The member runs an earlier release, which cannot resume subscriptions.
    NotResumable,
}

/// A WebSocket frame that the forwarder sends to a member.
pub(super) enum ForwarderToMemberFrame {
    Message(ForwarderControlLine, Bytes),
    Pong(Vec<u8>),
}

impl MemberWebSocket {
    /// Opens a WebSocket to a member by repeating a client's handshake.
    pub(super) async fn open(
        members: &RpcForwarderBackends,
        member: usize,
        handshake: &Request<()>,
    ) -> Result<Self, MemberHandshakeError> {
        let mut connection =
            members.acquire_connection(member).await.ok_or(MemberHandshakeError::Unavailable)?;
        let response =
            connection.send(handshake.clone().map(|()| Full::default()), pending()).await;
        let response = response.ok_or(MemberHandshakeError::Unavailable)?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS
                if response.headers().contains_key(RESUMABLE_HEADER) =>
            {
                let socket = hyper::upgrade::on(response).await;
                let socket = socket.map_err(|_| MemberHandshakeError::Unavailable)?;
                Ok(Self { member, generation: connection.generation, socket })
            }
            StatusCode::SWITCHING_PROTOCOLS => Err(MemberHandshakeError::NotResumable),
            status if status.is_client_error() => Err(MemberHandshakeError::Refused(status)),
            _ => Err(MemberHandshakeError::Unavailable),
        }
    }
}

/// Writes queued frames to a member.
pub(super) async fn write_frames_to_member(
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
