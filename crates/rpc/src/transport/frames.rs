//! WebSocket messages as they arrive (RFC 6455). soketto reads the headers of frames; payloads are read here, so that a
//! frame takes memory for what has arrived, and not for what its header promises.

use super::body::RequestText;
use crate::context::connections::Connection;
use bytes::{Buf, BytesMut};
use soketto::{
    Parsing,
    base::{Codec, Header, OpCode},
};
use std::{io, sync::Arc};
use tokio::io::{AsyncRead, AsyncReadExt};

/// What a client sends.
pub(crate) enum ClientMessage {
    /// A whole message.
    Message(RequestText),
    /// The end of a message that was longer than it may be.
    TooLong,
    /// To be answered with a pong of the same content.
    Ping(Vec<u8>),
    /// The answer to a ping.
    Pong,
    /// The client's last frame, with its code if it has one.
    Close(Option<[u8; 2]>),
}

/// Reads one client's messages.
pub(crate) struct FrameReader<R> {
    reader: R,
    connection: Arc<Connection>,
    message_bytes_max: usize,
    codec: Codec,
    buffer: BytesMut,
    /// The frame that is being read.
    frame: Option<Frame>,
    /// The message that is being read; a message may have several frames.
    message: Option<RequestText>,
    is_too_long: bool,
}

struct Frame {
    header: Header,
    /// Bytes of its payload that have been read.
    read: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(reader: R, connection: Arc<Connection>, message_bytes_max: usize) -> Self {
        Self {
            reader,
            connection,
            message_bytes_max,
            codec: Codec::new(),
            buffer: BytesMut::new(),
            frame: None,
            message: None,
            is_too_long: false,
        }
    }

    /// The next message or control frame; `None` when the client has closed the connection. Cancelling this loses nothing.
    pub(crate) async fn next(&mut self) -> io::Result<Option<ClientMessage>> {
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

    /// Takes from the buffer what is complete.
    fn parse(&mut self) -> io::Result<Option<ClientMessage>> {
        loop {
            let Some(mut frame) = self.frame.take() else {
                match self.codec.decode_header(&self.buffer).map_err(io::Error::other)? {
                    Parsing::NeedMore(_) => return Ok(None),
                    Parsing::Done { value: header, offset } => {
                        self.buffer.advance(offset);
                        self.begin(&header)?;
                        self.frame = Some(Frame { header, read: 0 });
                        continue;
                    }
                }
            };
            let lacking = frame.header.payload_len() - frame.read;
            let is_control = frame.header.opcode().is_control();
            if lacking > self.buffer.len() && (is_control || self.buffer.is_empty()) {
                self.frame = Some(frame);
                return Ok(None);
            }
            let mut payload = self.buffer.split_to(lacking.min(self.buffer.len()));
            unmask(&frame.header, frame.read, &mut payload);
            frame.read += payload.len();
            if is_control {
                return Ok(Some(control(frame.header.opcode(), &payload)));
            }
            self.add(&payload)?;
            if frame.read < frame.header.payload_len() {
                self.frame = Some(frame);
                continue;
            }
            if frame.header.is_fin() {
                let message = self.message.take().unwrap_or_else(RequestText::new);
                let is_too_long = std::mem::take(&mut self.is_too_long);
                return Ok(Some(match is_too_long {
                    true => ClientMessage::TooLong,
                    false => ClientMessage::Message(message),
                }));
            }
        }
    }

    /// Checks that a frame may come now.
    fn begin(&mut self, header: &Header) -> io::Result<()> {
        let continues = header.opcode() == OpCode::Continue;
        if !header.is_masked() {
            return Err(io::Error::other("a frame without a mask"));
        }
        if !header.opcode().is_control() && continues != self.message.is_some() {
            return Err(io::Error::other("a frame that does not continue the message before it"));
        }
        if !header.opcode().is_control() {
            self.message.get_or_insert_with(RequestText::new);
        }
        Ok(())
    }

    /// Adds a piece to the message, or drops it where the message is too long.
    fn add(&mut self, piece: &[u8]) -> io::Result<()> {
        let message = self.message.get_or_insert_with(RequestText::new);
        self.is_too_long |= message.bytes.len() + piece.len() > self.message_bytes_max;
        if self.is_too_long {
            *message = RequestText::new();
            return Ok(());
        }
        match message.push(piece, &self.connection) {
            true => Ok(()),
            false => Err(io::Error::other("too much waits in memory")),
        }
    }
}

fn control(opcode: OpCode, payload: &[u8]) -> ClientMessage {
    match opcode {
        OpCode::Ping => ClientMessage::Ping(payload.to_owned()),
        OpCode::Close => ClientMessage::Close(payload.first_chunk().copied()),
        _ => ClientMessage::Pong,
    }
}

/// Takes the mask off a piece of a payload that begins `read` bytes into it.
fn unmask(header: &Header, read: usize, piece: &mut [u8]) {
    let mut mask = header.mask().to_be_bytes();
    mask.rotate_left(read % 4);
    for four in piece.chunks_mut(4) {
        for (byte, key) in four.iter_mut().zip(mask) {
            *byte ^= key;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::connections::Connections;
    use tokio_util::sync::CancellationToken;

    /// A frame as a client sends it.
    fn frame(opcode: OpCode, is_last: bool, payload: &[u8]) -> Vec<u8> {
        let mut header = Header::new(opcode);
        header.set_fin(is_last).set_masked(true).set_mask(0x1234_5678);
        header.set_payload_len(payload.len());
        let mut bytes = Codec::new().encode_header(&header).to_owned();
        let mut payload = payload.to_owned();
        Codec::apply_mask(&header, &mut payload);
        bytes.extend(payload);
        bytes
    }

    /// What a server reads of these bytes when they arrive in pieces of `piece`, 20 bytes a message at most.
    async fn read(bytes: &[u8], piece: usize) -> Vec<String> {
        let place = Connections::new(1, CancellationToken::new()).open().expect("it is the first");
        let pieces = bytes.chunks(piece).map(|piece| Ok::<_, io::Error>(io::Cursor::new(piece)));
        let reader = tokio_util::io::StreamReader::new(futures::stream::iter(pieces));
        let mut frames = FrameReader::new(reader, place.0.clone(), 20);
        let mut seen = Vec::new();
        loop {
            let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
            let next = match frames.next().await {
                Ok(Some(ClientMessage::Message(message))) => text(message.bytes),
                Ok(Some(ClientMessage::TooLong)) => "too long".to_owned(),
                Ok(Some(ClientMessage::Ping(payload))) => format!("ping {}", text(payload)),
                Ok(Some(ClientMessage::Pong)) => "pong".to_owned(),
                Ok(Some(ClientMessage::Close(code))) => format!("close {code:?}"),
                Ok(None) => return seen,
                Err(error) => {
                    seen.push(error.to_string());
                    return seen;
                }
            };
            seen.push(next);
        }
    }

    #[tokio::test]
    async fn messages_are_read_from_any_pieces() {
        let sent = [
            frame(OpCode::Text, true, b"one frame"),
            frame(OpCode::Text, false, b"three "),
            frame(OpCode::Ping, true, b"between"),
            frame(OpCode::Continue, false, b"frames"),
            frame(OpCode::Continue, true, b""),
            frame(OpCode::Binary, true, b"of more than twenty bytes"),
            frame(OpCode::Pong, true, b""),
            frame(OpCode::Text, true, b""),
            frame(OpCode::Close, true, &[3, 232]),
        ];
        let seen = [
            "one frame",
            "ping between",
            "three frames",
            "too long",
            "pong",
            "",
            "close Some([3, 232])",
        ];
        for piece in [1, 2, 3, 7, 1000] {
            assert_eq!(read(&sent.concat(), piece).await, seen, "in pieces of {piece}");
        }
    }

    #[tokio::test]
    async fn frames_in_a_wrong_order_end_the_connection() {
        let text = "a frame that does not continue the message before it";
        assert_eq!(read(&frame(OpCode::Continue, true, b"a"), 9).await, [text]);
        let twice = [frame(OpCode::Text, false, b"a"), frame(OpCode::Text, true, b"b")].concat();
        assert_eq!(read(&twice, 9).await, [text]);
        assert_eq!(read(&[0x81, 1, b'a'], 9).await, ["a frame without a mask"]);
    }
}
