//! Reads incoming WebSocket messages (RFC 6455). soketto parses the frame headers. Payloads are
//! read here, so that memory is allocated for the bytes actually received and not for the length
//! that a header declares.

use crate::{connections::ClientConnection, request_body::RequestBuffer};
use bytes::{Buf, BytesMut};
use soketto::{
    Parsing,
    base::{Codec, Header, OpCode},
};
use std::{io, sync::Arc};
use tokio::io::{AsyncRead, AsyncReadExt};

/// A WebSocket message or control frame received from the other side.
#[derive(Debug)]
pub enum IncomingWebSocketMessage {
    /// A complete text or binary message.
    Data(RequestBuffer),
    /// A ping, which requires a pong with the same payload.
    Ping(Vec<u8>),
    /// The response to a ping.
    Pong,
    /// A close frame, with its close code if it has one.
    Close(Option<[u8; 2]>),
}

/// An error that terminates a WebSocket connection.
#[derive(Debug, thiserror::Error)]
pub enum WebSocketReadError {
    /// The socket has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A frame violates RFC 6455.
    #[error("{0}")]
    Protocol(&'static str),
    /// A text message has another encoding than UTF-8.
    #[error("a WebSocket text message is not valid UTF-8")]
    InvalidUtf8,
    /// A message exceeds this size limit.
    #[error("the message exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The port's memory budget is exhausted.
    #[error("the node's memory limit for RPC clients is reached: try again")]
    MemoryBudgetExhausted,
}

impl WebSocketReadError {
    /// Returns the code of the close frame (RFC 6455, 7.4); `None` if the connection is broken.
    pub fn close_code(&self) -> Option<u16> {
        match self {
            Self::Io(_) => None,
            Self::Protocol(_) => Some(1002),
            Self::InvalidUtf8 => Some(1007),
            Self::TooLarge(_) => Some(1009),
            Self::MemoryBudgetExhausted => Some(1013),
        }
    }
}

/// Reads the frames of one WebSocket, and assembles them into messages.
#[derive(Debug)]
pub struct WebSocketReader<R> {
    reader: R,
    connection: Arc<ClientConnection>,
    message_bytes_max: usize,
    /// Whether the other side is a client, which must mask its frames.
    is_peer_client: bool,
    codec: Codec,
    buffer: BytesMut,
    /// The frame that is being read.
    frame: Option<PartialFrame>,
    /// The message that is being read; a message may have several frames.
    message: Option<RequestBuffer>,
    /// Whether the current message is text, and must therefore be UTF-8.
    is_text: bool,
}

#[derive(Debug)]
struct PartialFrame {
    header: Header,
    /// The number of payload bytes read so far.
    bytes_read: usize,
}

impl<R: AsyncRead + Unpin> WebSocketReader<R> {
    /// Creates the reader of a client's messages.
    pub fn new(reader: R, connection: Arc<ClientConnection>, message_bytes_max: usize) -> Self {
        // The limit is checked here, for the whole message.
        let mut codec = Codec::new();
        codec.set_max_data_size(usize::MAX);
        Self {
            reader,
            connection,
            message_bytes_max,
            is_peer_client: true,
            codec,
            buffer: BytesMut::new(),
            frame: None,
            message: None,
            is_text: false,
        }
    }

    /// Creates the reader of a member's messages. Only the port's memory budget limits their size.
    pub fn for_server_peer(reader: R, connection: Arc<ClientConnection>) -> Self {
        Self { is_peer_client: false, ..Self::new(reader, connection, usize::MAX) }
    }

    /// Returns the next message or control frame; `None` when the other side has closed the
    /// connection. This is cancel safe.
    pub async fn next(&mut self) -> Result<Option<IncomingWebSocketMessage>, WebSocketReadError> {
        loop {
            if let Some(incoming) = self.parse()? {
                return Ok(Some(incoming));
            }
            self.buffer.reserve(if self.frame.is_some() { 64 * 1024 } else { 4 * 1024 });
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }

    /// Parses the buffered bytes and returns the next complete message, if there is one.
    fn parse(&mut self) -> Result<Option<IncomingWebSocketMessage>, WebSocketReadError> {
        loop {
            let Some(mut frame) = self.frame.take() else {
                let header = self.codec.decode_header(&self.buffer);
                match header
                    .map_err(|_| WebSocketReadError::Protocol("invalid WebSocket frame header"))?
                {
                    Parsing::NeedMore(_) => return Ok(None),
                    Parsing::Done { value: header, offset } => {
                        self.buffer.advance(offset);
                        self.start_frame(&header)?;
                        self.frame = Some(PartialFrame { header, bytes_read: 0 });
                        continue;
                    }
                }
            };
            let missing_len = frame.header.payload_len() - frame.bytes_read;
            let is_control = frame.header.opcode().is_control();
            if missing_len > self.buffer.len() && (is_control || self.buffer.is_empty()) {
                self.frame = Some(frame);
                return Ok(None);
            }
            let mut payload = self.buffer.split_to(missing_len.min(self.buffer.len()));
            if frame.header.mask() != 0 {
                unmask(&frame.header, frame.bytes_read, &mut payload);
            }
            frame.bytes_read += payload.len();
            if is_control {
                return Ok(Some(parse_control_frame(frame.header.opcode(), &payload)));
            }
            if !self.message.get_or_insert_default().try_append(&payload, &self.connection) {
                return Err(WebSocketReadError::MemoryBudgetExhausted);
            }
            if frame.bytes_read < frame.header.payload_len() {
                self.frame = Some(frame);
                continue;
            }
            if frame.header.is_fin() {
                let message = self.message.take().unwrap_or_default();
                if self.is_text && str::from_utf8(&message.bytes).is_err() {
                    return Err(WebSocketReadError::InvalidUtf8);
                }
                return Ok(Some(IncomingWebSocketMessage::Data(message)));
            }
        }
    }

    /// Validates a new frame's header against the current message and the size limit.
    fn start_frame(&mut self, header: &Header) -> Result<(), WebSocketReadError> {
        let continues = header.opcode() == OpCode::Continue;
        if self.is_peer_client && !header.is_masked() {
            return Err(WebSocketReadError::Protocol(
                "the client sent an unmasked WebSocket frame",
            ));
        }
        if header.opcode().is_control() {
            return Ok(());
        }
        if continues != self.message.is_some() {
            return Err(WebSocketReadError::Protocol(
                "a WebSocket frame does not continue the preceding message",
            ));
        }
        if !continues {
            self.is_text = header.opcode() == OpCode::Text;
        }
        let read = self.message.get_or_insert_default().bytes.len();
        if header.payload_len() > self.message_bytes_max - read {
            return Err(WebSocketReadError::TooLarge(self.message_bytes_max));
        }
        Ok(())
    }

    /// Discards input until the client closes. Unread input would reset the connection before the
    /// client has the close frame.
    pub async fn discard_until_closed(mut self) {
        self.message = None;
        let _broken = tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await;
    }
}

fn parse_control_frame(opcode: OpCode, payload: &[u8]) -> IncomingWebSocketMessage {
    match opcode {
        OpCode::Ping => IncomingWebSocketMessage::Ping(payload.to_owned()),
        OpCode::Close => IncomingWebSocketMessage::Close(payload.first_chunk().copied()),
        _ => IncomingWebSocketMessage::Pong,
    }
}

/// Unmasks a chunk that starts `offset` bytes into a frame's payload.
fn unmask(header: &Header, offset: usize, chunk: &mut [u8]) {
    let mut mask = header.mask().to_be_bytes();
    mask.rotate_left(offset % 4);
    for word in chunk.chunks_mut(4) {
        for (byte, key) in word.iter_mut().zip(mask) {
            *byte ^= key;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::RpcPortConnections;
    use tokio_util::sync::CancellationToken;

    /// Encodes a masked frame, as a client sends it.
    fn client_frame(opcode: OpCode, is_last: bool, payload: &[u8]) -> Vec<u8> {
        let mut header = Header::new(opcode);
        header.set_fin(is_last).set_masked(true).set_mask(0x1234_5678);
        header.set_payload_len(payload.len());
        let mut bytes = Codec::new().encode_header(&header).to_owned();
        let mut payload = payload.to_owned();
        Codec::apply_mask(&header, &mut payload);
        bytes.extend(payload);
        bytes
    }

    /// Returns the messages that a server reads from these bytes when they arrive in chunks of
    /// `chunk_len`. A message may have at most 20 bytes.
    async fn read_messages(bytes: &[u8], chunk_len: usize) -> Vec<String> {
        let permit = RpcPortConnections::new(1, CancellationToken::new())
            .register()
            .expect("it is the first");
        let pieces =
            bytes.chunks(chunk_len).map(|chunk| Ok::<_, io::Error>(io::Cursor::new(chunk)));
        let reader = tokio_util::io::StreamReader::new(futures::stream::iter(pieces));
        let mut frames = WebSocketReader::new(reader, permit.0.clone(), 20);
        let mut seen = Vec::new();
        loop {
            let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
            let next = match frames.next().await {
                Ok(Some(IncomingWebSocketMessage::Data(message))) => text(message.bytes),
                Ok(Some(IncomingWebSocketMessage::Ping(payload))) => {
                    format!("ping {}", text(payload))
                }
                Ok(Some(IncomingWebSocketMessage::Pong)) => "pong".to_owned(),
                Ok(Some(IncomingWebSocketMessage::Close(code))) => format!("close {code:?}"),
                Ok(None) => return seen,
                Err(error) => {
                    seen.push(format!("{} {error}", error.close_code().expect("a code")));
                    return seen;
                }
            };
            seen.push(next);
        }
    }

    #[tokio::test]
    async fn websocket_messages_are_reassembled_from_arbitrary_chunks() {
        let sent = [
            client_frame(OpCode::Text, true, b"one frame"),
            client_frame(OpCode::Text, false, b"three "),
            client_frame(OpCode::Ping, true, b"between"),
            client_frame(OpCode::Continue, false, b"frames"),
            client_frame(OpCode::Continue, true, b""),
            client_frame(OpCode::Pong, true, b""),
            client_frame(OpCode::Text, true, b""),
            client_frame(OpCode::Close, true, &[3, 232]),
        ];
        let seen =
            ["one frame", "ping between", "three frames", "pong", "", "close Some([3, 232])"];
        for piece in [1, 2, 3, 7, 1000] {
            assert_eq!(read_messages(&sent.concat(), piece).await, seen, "in pieces of {piece}");
        }
    }

    #[tokio::test]
    async fn invalid_websocket_frames_close_with_the_matching_code() {
        let text = "1002 a WebSocket frame does not continue the preceding message";
        assert_eq!(read_messages(&client_frame(OpCode::Continue, true, b"a"), 9).await, [text]);
        let twice =
            [client_frame(OpCode::Text, false, b"a"), client_frame(OpCode::Text, true, b"b")]
                .concat();
        assert_eq!(read_messages(&twice, 9).await, [text]);
        assert_eq!(
            read_messages(&[0x81, 1, b'a'], 9).await,
            ["1002 the client sent an unmasked WebSocket frame"]
        );
        assert_eq!(
            read_messages(&[0x83, 0x80, 0, 0, 0, 0], 9).await,
            ["1002 invalid WebSocket frame header"]
        );
        let not_text = client_frame(OpCode::Text, true, &[0xff]);
        assert_eq!(
            read_messages(&not_text, 9).await,
            ["1007 a WebSocket text message is not valid UTF-8"]
        );
        let long = [
            client_frame(OpCode::Binary, false, &[0; 20]),
            client_frame(OpCode::Continue, true, &[0]),
        ];
        assert_eq!(
            read_messages(&long.concat(), 9).await,
            ["1009 the message exceeds the limit of 20 bytes"]
        );
    }
}
