//! Requests for the parts of a state transfer. They travel on the snapshot plane, so that they
//! delay no other message.
//!
//! A response is the length of the whole part (8 bytes), then its bytes from the requested offset
//! on, as many as a chunk holds.

use super::wire;
use blockraft_primitives::{NodeId, limits::TRANSFER_CHUNK_BYTES_MAX, node_number};
use blockraft_raft::{Transport, TransportError, pull};
use blockraft_storage::transfer::{Part, Request, Source, TransferError};
use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Timeout for fetching one chunk of a state transfer part.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching a donor's chain summary, which needs almost no disk reads.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for one chunk of a state transfer part, encoded in postcard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) request: Request,
    /// The chunk's byte offset in the part. Above 0, the donor continues the part that it sent
    /// last.
    pub(crate) offset: u64,
}

/// The reason why a state transfer part could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("{0}")]
    Malformed(String),
}

/// Returns the response that holds the chunk of `part` at `offset`, and whether more chunks follow.
pub(crate) fn chunk(part: &[u8], offset: u64) -> (Bytes, bool) {
    let rest = part.get(offset as usize..).unwrap_or_default();
    let length = rest.len().min(TRANSFER_CHUNK_BYTES_MAX);
    ([&(part.len() as u64).to_be_bytes(), &rest[..length]].concat().into(), length < rest.len())
}

/// Fetches one state transfer part from a donor, chunk by chunk.
pub(crate) async fn fetch(
    transport: &Transport,
    donor: NodeId,
    request: Request,
) -> Result<Part, PullError> {
    let origin = format!("a response of node {}", node_number(donor));
    let timeout = if request == Request::Summary { SUMMARY_TIMEOUT } else { CHUNK_TIMEOUT };
    let mut bytes = Vec::new();
    loop {
        let payload = wire::to_postcard(&Pull { request, offset: bytes.len() as u64 });
        let mut response = pull(transport, donor, payload, timeout).await?;
        let total = response.try_get_u64().ok().filter(|_| !response.is_empty());
        let total = total.ok_or_else(|| {
            PullError::Malformed(format!("the state transfer response for {origin} is too short"))
        })?;
        metrics::counter!("blockraft_transfer_received_bytes_total")
            .increment(response.len() as u64);
        bytes.extend_from_slice(&response);
        if bytes.len() as u64 >= total {
            return Part::decode(&bytes, &origin).map_err(|e| PullError::Malformed(e.to_string()));
        }
    }
}

/// A blocking state transfer source that reads from another member, for use on a worker thread. It
/// prefetches the next range while the caller writes one.
#[derive(Debug)]
pub(crate) struct PeerSource {
    transport: Transport,
    donor: NodeId,
    runtime: Handle,
    stop: CancellationToken,
    ahead: Option<(Request, AbortOnDropHandle<Result<Part, PullError>>)>,
}

impl PeerSource {
    /// Creates a source. Must be called within the runtime. `stop` cancels a request in flight.
    pub(crate) fn new(transport: Transport, donor: NodeId, stop: CancellationToken) -> Self {
        Self { transport, donor, runtime: Handle::current(), stop, ahead: None }
    }

    fn send(&self, request: Request) -> AbortOnDropHandle<Result<Part, PullError>> {
        let transport = self.transport.clone();
        let donor = self.donor;
        AbortOnDropHandle::new(
            self.runtime.spawn(async move { fetch(&transport, donor, request).await }),
        )
    }
}

impl Source for PeerSource {
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError> {
        let in_flight = match self.ahead.take() {
            Some((ahead, in_flight)) if ahead == *request => in_flight,
            _ => self.send(*request),
        };
        let part = match self.runtime.block_on(self.stop.run_until_cancelled(in_flight)) {
            Some(Ok(fetched)) => fetched.map_err(|e| TransferError::Unavailable(e.to_string()))?,
            _ => return Err(TransferError::Unavailable("the node is stopping".to_owned())),
        };
        self.ahead = request.after(&part).map(|next| (next, self.send(next)));
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{B256, hex};
    use blockraft_storage::transfer::StateCursor;

    #[test]
    fn state_transfer_wire_format_is_stable() {
        let hash = B256::repeat_byte(0xab);
        for (request, expected) in [
            (Request::Summary, "0009"),
            (Request::Hash(1), "010109"),
            (Request::State { base: (1, hash), from: StateCursor::Code(hash) }, "0201H00H09"),
            (Request::Blocks { from: 1, base: 2, last: (3, hash) }, "03010203H09"),
            (Request::Position, "0409"),
        ] {
            let expected = expected.replace('H', &format!("20{}", "ab".repeat(32)));
            assert_eq!(hex::encode(wire::to_postcard(&Pull { request, offset: 9 })), expected);
        }
        assert_eq!(chunk(&[7, 8], 1), (Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 2, 8]), false));
    }

    #[test]
    fn large_state_transfer_part_spans_multiple_chunks() {
        let part = vec![7; TRANSFER_CHUNK_BYTES_MAX + 5];
        let size = |offset: usize| {
            let (bytes, has_more) = chunk(&part, offset as u64);
            (bytes.len() - 8, has_more)
        };
        assert_eq!(size(0), (TRANSFER_CHUNK_BYTES_MAX, true));
        assert_eq!(size(TRANSFER_CHUNK_BYTES_MAX), (5, false));
        assert_eq!(size(usize::MAX), (0, false));
    }
}
