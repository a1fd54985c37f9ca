//! Bodies of HTTP: requests as they arrive, and answers as clients take them.

use super::connections::{Connection, MemoryReservation};
use blockraft_primitives::limits::RPC_REQUEST_READ_MS;
use futures::{Stream, StreamExt, stream::BoxStream};
use http::{
    HeaderValue, StatusCode,
    header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE},
};
use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

/// A request as hyper reads it.
pub(crate) type HttpRequest = http::Request<Incoming>;
/// An answer.
pub(crate) type HttpResponse = http::Response<AnswerBody>;

/// Content type of JSON-RPC.
pub(crate) const JSON: &str = "application/json; charset=utf-8";
/// Bytes from which on an answer or a request counts among those that wait in memory.
pub(crate) const LONG_BYTES: usize = 64 * 1024;

/// The body of an answer: text, or events for as long as they come. A long text is handed out in pieces, and waits in memory until the client has taken it.
#[derive(Default)]
pub(crate) struct AnswerBody {
    rest: Bytes,
    held: Option<MemoryReservation>,
    events: Option<BoxStream<'static, Bytes>>,
}

impl AnswerBody {
    pub(crate) fn short(text: impl Into<Bytes>) -> Self {
        Self { rest: text.into(), ..Self::default() }
    }

    pub(crate) fn long(text: String, held: MemoryReservation) -> Self {
        Self { rest: text.into(), held: Some(held), events: None }
    }

    pub(crate) fn events(events: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self { events: Some(events.boxed()), ..Self::default() }
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(events) = &mut self.events {
            return events.poll_next_unpin(context).map(|event| Some(Ok(Frame::data(event?))));
        }
        if self.rest.is_empty() {
            return Poll::Ready(None);
        }
        let piece = if self.held.is_some() { LONG_BYTES } else { usize::MAX };
        let length = self.rest.len().min(piece);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.events.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.events {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact(self.rest.len() as u64),
        }
    }
}

/// An answer with a body of one content type.
pub(crate) fn page(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = HttpResponse::new(AnswerBody::short(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The text of a request, which waits in memory until it is answered.
pub(crate) struct RequestText {
    pub(crate) bytes: Vec<u8>,
    held: Option<MemoryReservation>,
}

/// Why the text of a request is not read to its end.
pub(crate) enum BodyError {
    /// It is longer than it may be.
    TooLong,
    /// The client sends too slowly.
    TooSlow,
    /// Too much waits in memory.
    NoRoom,
    /// The client left.
    Gone,
}

impl RequestText {
    pub(crate) fn new() -> Self {
        Self { bytes: Vec::new(), held: None }
    }

    /// Adds what has arrived; `false` if too much waits in memory.
    pub(crate) fn push(&mut self, bytes: &[u8], connection: &Arc<Connection>) -> bool {
        self.bytes.extend_from_slice(bytes);
        connection.hold_growing(&mut self.held, self.bytes.len())
    }

    /// Reads a request's body.
    pub(crate) async fn read(
        request: HttpRequest,
        bytes_max: usize,
        connection: &Arc<Connection>,
    ) -> Result<Self, BodyError> {
        let length = request.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
        if length.is_some_and(|length| length > bytes_max as u64) {
            return Err(BodyError::TooLong);
        }
        let mut body = request.into_body();
        let mut text = Self::new();
        text.bytes.reserve_exact(length.unwrap_or(0).min(LONG_BYTES as u64) as usize);
        let read = async {
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|_| BodyError::Gone)?;
                let Some(bytes) = frame.data_ref() else { continue };
                if text.bytes.len() + bytes.len() > bytes_max {
                    return Err(BodyError::TooLong);
                }
                if !text.push(bytes, connection) {
                    return Err(BodyError::NoRoom);
                }
            }
            Ok(())
        };
        let time = Duration::from_millis(RPC_REQUEST_READ_MS);
        tokio::time::timeout(time, read).await.unwrap_or(Err(BodyError::TooSlow))?;
        Ok(text)
    }
}

/// The same answer, after which the connection closes.
pub(crate) fn with_close(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}
