//! HTTP response bodies, and helpers to build and compress responses.

use crate::connections::{LARGE_BUFFER_BYTES, MemoryReservation};
use flate2::{Compression, write::GzEncoder};
use futures::{Stream, StreamExt, stream::BoxStream};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ACCEPT_ENCODING, CONNECTION, CONTENT_TYPE},
};
use hyper::body::{Body, Bytes, Frame, SizeHint};
use std::{
    convert::Infallible,
    fmt,
    io::Write,
    pin::Pin,
    task::{Context, Poll},
};
use tokio_util::sync::CancellationToken;

/// Content type of JSON-RPC.
pub const JSON_CONTENT_TYPE: &str = "application/json; charset=utf-8";

/// An HTTP response to a client.
pub type HttpResponse = http::Response<HttpResponseBody>;

/// An HTTP response body: a buffer, or a stream of server-sent events. A large buffer is sent in
/// chunks, and keeps its memory reservation until the client has read it.
#[derive(Default)]
pub struct HttpResponseBody {
    remaining: Bytes,
    reservation: Option<MemoryReservation>,
    events: Option<BoxStream<'static, Bytes>>,
}

impl fmt::Debug for HttpResponseBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpResponseBody").finish_non_exhaustive()
    }
}

impl HttpResponseBody {
    /// Creates a body that does not count against the memory budget.
    pub fn unreserved(text: impl Into<Bytes>) -> Self {
        Self { remaining: text.into(), ..Self::default() }
    }

    /// Creates a body that holds a reservation until it has been sent.
    pub fn reserved(text: Bytes, reservation: MemoryReservation) -> Self {
        Self { remaining: text, reservation: Some(reservation), events: None }
    }

    /// Creates a body of unknown length.
    pub fn event_stream(events: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self { events: Some(events.boxed()), ..Self::default() }
    }

    /// Makes an event stream end when `end` is cancelled. Other bodies are sent whole.
    pub fn end_events_at(&mut self, end: &CancellationToken) {
        if let Some(events) = self.events.take() {
            self.events = Some(events.take_until(end.clone().cancelled_owned()).boxed());
        }
    }
}

impl Body for HttpResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(events) = &mut self.events {
            return events.poll_next_unpin(context).map(|event| Some(Ok(Frame::data(event?))));
        }
        if self.remaining.is_empty() {
            return Poll::Ready(None);
        }
        let chunk_len = if self.reservation.is_some() { LARGE_BUFFER_BYTES } else { usize::MAX };
        let length = self.remaining.len().min(chunk_len);
        Poll::Ready(Some(Ok(Frame::data(self.remaining.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty() && self.events.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.events {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact(self.remaining.len() as u64),
        }
    }
}

/// Creates a response with a body of one content type.
pub fn new_http_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = HttpResponse::new(HttpResponseBody::unreserved(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Marks a response as the last one of its connection.
pub fn with_connection_close(mut response: HttpResponse) -> HttpResponse {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Whether a request's `Accept-Encoding` names gzip with a weight other than zero.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight =
            weight.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0)
    })
}

/// Compresses bytes with gzip.
pub fn gzip(bytes: &[u8], level: Compression) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), level);
    let written = encoder.write_all(bytes).and_then(|()| encoder.finish());
    written.expect("writing to memory does not fail").into()
}
