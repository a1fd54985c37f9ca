//! The body of an HTTP request, read within the limits of size, time and memory.

use crate::connections::{ClientConnection, LARGE_BUFFER_BYTES, MemoryReservation};
use http::header::CONTENT_LENGTH;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::{sync::Arc, time::Duration};

/// An incoming HTTP request, whose body has not been read yet.
pub type HttpRequest = http::Request<Incoming>;

/// The bytes of a request, charged to its connection's memory budget until it has a response.
#[derive(Debug, Default)]
pub struct RequestBuffer {
    /// The bytes that have been received.
    pub bytes: Vec<u8>,
    reservation: Option<MemoryReservation>,
}

/// The reason why a request body could not be read completely.
#[derive(Debug)]
pub enum BodyReadError {
    /// The body exceeds the size limit.
    TooLarge,
    /// The client sends too slowly.
    TimedOut,
    /// The port's memory budget is exhausted.
    MemoryBudgetExhausted,
    /// The client disconnected.
    Disconnected,
}

impl RequestBuffer {
    /// Appends received bytes. Returns `false` if the limit on buffered data is exceeded.
    pub fn try_append(&mut self, bytes: &[u8], connection: &Arc<ClientConnection>) -> bool {
        self.bytes.extend_from_slice(bytes);
        connection.try_grow_request_reservation(&mut self.reservation, self.bytes.len())
    }

    /// Reads a request's body.
    pub async fn read(
        request: HttpRequest,
        bytes_max: usize,
        read_timeout: Duration,
        connection: &Arc<ClientConnection>,
    ) -> Result<Self, BodyReadError> {
        let length = request.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
        if length.is_some_and(|length| length > bytes_max as u64) {
            return Err(BodyReadError::TooLarge);
        }
        let mut body = request.into_body();
        let mut text = Self::default();
        text.bytes.reserve_exact(length.unwrap_or(0).min(LARGE_BUFFER_BYTES as u64) as usize);
        let read = async {
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|_| BodyReadError::Disconnected)?;
                let Some(bytes) = frame.data_ref() else { continue };
                if text.bytes.len() + bytes.len() > bytes_max {
                    return Err(BodyReadError::TooLarge);
                }
                if !text.try_append(bytes, connection) {
                    return Err(BodyReadError::MemoryBudgetExhausted);
                }
            }
            Ok(())
        };
        tokio::time::timeout(read_timeout, read).await.unwrap_or(Err(BodyReadError::TimedOut))?;
        Ok(text)
    }
}
