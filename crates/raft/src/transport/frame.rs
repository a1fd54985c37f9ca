//! Frames: `length u32, request id u64, kind u8, payload`, big endian; the length counts what
//! follows it. A response carries the request's id, and an [`FrameResponseStatus`] in the place of
//! the kind.

use blockraft_primitives::limits::PEER_FRAME_BYTES_MAX;
use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// The size of a frame's header, excluding the length field.
const FRAME_HEADER_BYTES: usize = 9;
/// The maximum payload size of a frame.
pub(crate) const FRAME_PAYLOAD_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX - FRAME_HEADER_BYTES;

/// One request or response on a connection between members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerMessageFrame {
    pub(super) request_id: u64,
    pub(super) kind: u8,
    pub(super) payload: Bytes,
}

/// The status of a response, which is sent in the frame's kind byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum FrameResponseStatus {
    /// The payload is the handler's response.
    Success = 0,
    /// The payload is the handler's error message, in UTF-8.
    Refused = 1,
}

/// Returns the stream of incoming frames. A length beyond the limit fails before anything is
/// allocated.
pub(super) fn read_frames<R: AsyncRead>(
    read: R,
) -> impl Stream<Item = io::Result<PeerMessageFrame>> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(PEER_FRAME_BYTES_MAX).new_codec();
    FramedRead::new(read, codec).map(|bytes| parse_frame(bytes?.freeze()))
}

fn parse_frame(mut bytes: Bytes) -> io::Result<PeerMessageFrame> {
    if bytes.len() < FRAME_HEADER_BYTES {
        let short = format!("frame of {} bytes is shorter than its header", bytes.len());
        return Err(io::Error::new(io::ErrorKind::InvalidData, short));
    }
    Ok(PeerMessageFrame { request_id: bytes.get_u64(), kind: bytes.get_u8(), payload: bytes })
}

/// Writes one frame. The payload is not copied if the writer bypasses its buffer for long writes.
pub(super) async fn write_frame<W: AsyncWrite + Unpin>(
    write: &mut W,
    frame: &PeerMessageFrame,
) -> io::Result<()> {
    let length = FRAME_HEADER_BYTES + frame.payload.len();
    assert!(length <= PEER_FRAME_BYTES_MAX, "frame of {length} bytes was not refused earlier");
    let mut header = [0; 4 + FRAME_HEADER_BYTES];
    header[..4].copy_from_slice(&(length as u32).to_be_bytes());
    header[4..12].copy_from_slice(&frame.request_id.to_be_bytes());
    header[12] = frame.kind;
    crate::telemetry::record_sent_bytes(4 + length);
    write.write_all(&header).await?;
    write.write_all(&frame.payload).await
}
