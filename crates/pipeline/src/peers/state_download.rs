//! Requests for the parts of a state transfer. They travel on the snapshot plane, so that they
//! delay no other message.
//!
//! A response is the length of the whole part (8 bytes), then its bytes from the requested offset
//! on, as many as a chunk holds.

use super::wire_messages;
use blockraft_primitives::{
    NodeId, limits::STATE_TRANSFER_CHUNK_BYTES_MAX, node_number_from_raft_id,
};
use blockraft_raft::{PeerTransport, PeerTransportError, pull_state_from};
use blockraft_storage::state_transfer::{
    StateTransferError, StateTransferPart, StateTransferRequest, StateTransferSource,
};
use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Timeout for fetching one chunk of a state transfer part.
const TRANSFER_CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching a state transfer donor's summary of its stored blocks and states, which
/// needs almost no disk reads.
const DONOR_SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for one chunk of a state transfer part, encoded in postcard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TransferChunkRequest {
    pub(crate) request: StateTransferRequest,
    /// The chunk's byte offset in the part. Above 0, the donor continues the part that it sent
    /// last.
    pub(crate) offset: u64,
}

/// The reason why a state transfer part could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum StateDownloadError {
    /// The request failed.
    #[error(transparent)]
    Transport(#[from] PeerTransportError),
    /// The response does not decode.
    #[error("{0}")]
    Malformed(String),
}

/// Returns the response that holds the chunk of `part` at `offset`, and whether more chunks follow.
pub(crate) fn encode_transfer_chunk(part: &[u8], offset: u64) -> (Bytes, bool) {
    let rest = part.get(offset as usize..).unwrap_or_default();
    let length = rest.len().min(STATE_TRANSFER_CHUNK_BYTES_MAX);
    ([&(part.len() as u64).to_be_bytes(), &rest[..length]].concat().into(), length < rest.len())
}

/// Fetches one state transfer part from a donor, chunk by chunk.
pub async fn fetch_transfer_part(
    transport: &PeerTransport,
    donor: NodeId,
    request: StateTransferRequest,
) -> Result<StateTransferPart, StateDownloadError> {
    let origin = format!("a response of node {}", node_number_from_raft_id(donor));
    let timeout = if request == StateTransferRequest::Summary {
        DONOR_SUMMARY_TIMEOUT
    } else {
        TRANSFER_CHUNK_TIMEOUT
    };
    let mut bytes = Vec::new();
    loop {
        let payload = wire_messages::to_postcard(&TransferChunkRequest {
            request,
            offset: bytes.len() as u64,
        });
        let mut response = pull_state_from(transport, donor, payload, timeout).await?;
        let total = response.try_get_u64().ok().filter(|_| !response.is_empty());
        let total = total.ok_or_else(|| {
            StateDownloadError::Malformed(format!(
                "the state transfer response for {origin} is too short"
            ))
        })?;
        metrics::counter!("blockraft_transfer_received_bytes_total")
            .increment(response.len() as u64);
        bytes.extend_from_slice(&response);
        if bytes.len() as u64 >= total {
            return StateTransferPart::decode(&bytes, &origin)
                .map_err(|e| StateDownloadError::Malformed(e.to_string()));
        }
    }
}

/// A blocking state transfer source that reads from another member, for use on a worker thread. It
/// prefetches the next range while the caller writes one.
#[derive(Debug)]
pub struct PeerStateSource {
    transport: PeerTransport,
    donor: NodeId,
    runtime: Handle,
    stop: CancellationToken,
    prefetched: Option<(
        StateTransferRequest,
        AbortOnDropHandle<Result<StateTransferPart, StateDownloadError>>,
    )>,
}

impl PeerStateSource {
    /// Creates a source. Must be called within the runtime. `stop` cancels a request in flight.
    pub fn new(transport: PeerTransport, donor: NodeId, stop: CancellationToken) -> Self {
        Self { transport, donor, runtime: Handle::current(), stop, prefetched: None }
    }

    fn spawn_fetch(
        &self,
        request: StateTransferRequest,
    ) -> AbortOnDropHandle<Result<StateTransferPart, StateDownloadError>> {
        let transport = self.transport.clone();
        let donor = self.donor;
        AbortOnDropHandle::new(self.runtime.spawn(async move {
            match fetch_transfer_part(&transport, donor, request).await {
                // A member of release 0.9.0 serves only whole positions.
                Err(StateDownloadError::Transport(PeerTransportError::Refused { .. }))
                    if request == StateTransferRequest::PagedPosition =>
                {
                    fetch_transfer_part(&transport, donor, StateTransferRequest::Position).await
                }
                fetched => fetched,
            }
        }))
    }
}

impl StateTransferSource for PeerStateSource {
    fn fetch(
        &mut self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError> {
        let in_flight = match self.prefetched.take() {
            Some((ahead, in_flight)) if ahead == *request => in_flight,
            _ => self.spawn_fetch(*request),
        };
        let part = match self.runtime.block_on(self.stop.run_until_cancelled(in_flight)) {
            Some(Ok(fetched)) => {
                fetched.map_err(|e| StateTransferError::Unavailable(e.to_string()))?
            }
            _ => return Err(StateTransferError::Unavailable("the node is stopping".to_owned())),
        };
        self.prefetched = request.next_request(&part).map(|next| (next, self.spawn_fetch(next)));
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{B256, hex};
    use blockraft_storage::state_transfer::StateKeyCursor;

    #[test]
    fn state_transfer_wire_format_is_stable() {
        let hash = B256::repeat_byte(0xab);
        for (request, expected) in [
            (StateTransferRequest::Summary, "0009"),
            (StateTransferRequest::Hash(1), "010109"),
            (
                StateTransferRequest::State { base: (1, hash), from: StateKeyCursor::Code(hash) },
                "0201H00H09",
            ),
            (StateTransferRequest::Blocks { from: 1, base: 2, last: (3, hash) }, "03010203H09"),
            (StateTransferRequest::Position, "0409"),
            (StateTransferRequest::PagedPosition, "0709"),
            (StateTransferRequest::DevelopmentParts(hash), "08H09"),
        ] {
            let expected = expected.replace('H', &format!("20{}", "ab".repeat(32)));
            assert_eq!(
                hex::encode(wire_messages::to_postcard(&TransferChunkRequest {
                    request,
                    offset: 9
                })),
                expected
            );
        }
        assert_eq!(
            encode_transfer_chunk(&[7, 8], 1),
            (Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 2, 8]), false)
        );
    }

    #[test]
    fn large_state_transfer_part_spans_multiple_chunks() {
        let part = vec![7; STATE_TRANSFER_CHUNK_BYTES_MAX + 5];
        let size = |offset: usize| {
            let (bytes, has_more) = encode_transfer_chunk(&part, offset as u64);
            (bytes.len() - 8, has_more)
        };
        assert_eq!(size(0), (STATE_TRANSFER_CHUNK_BYTES_MAX, true));
        assert_eq!(size(STATE_TRANSFER_CHUNK_BYTES_MAX), (5, false));
        assert_eq!(size(usize::MAX), (0, false));
    }
}
