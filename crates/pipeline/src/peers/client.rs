//! The client for requests to one member.

use super::{MalformedMessageError, TypedPeerRequest, leader_clock::LeaderClockCache};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_raft::{PeerTransport, PeerTransportError, RaftNode};
use tokio::sync::watch;

/// Sends requests to other members; cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerClient {
    /// The connections to other members.
    pub transport: PeerTransport,
    /// This member's Raft node.
    pub raft: RaftNode,
    /// Index of the last entry that was applied here.
    pub applied_index: watch::Receiver<u64>,
    /// The last reading of the leader's clock.
    pub leader_clock: LeaderClockCache,
}

/// The reason why a request to another member failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRequestError {
    /// The request did not leave this node.
    #[error(transparent)]
    NotSent(PeerTransportError),
    /// The member refused the request, for example because its release does not know it.
    #[error(transparent)]
    Refused(PeerTransportError),
    /// No response arrived; the member may have executed the request.
    #[error(transparent)]
    NoResponse(PeerTransportError),
    /// The response does not decode.
    #[error("malformed response from node {}: {source}", node_number_from_raft_id(*peer))]
    Malformed {
        /// The member that responded.
        peer: NodeId,
        /// The decoding error.
        source: MalformedMessageError,
    },
}

impl From<PeerTransportError> for PeerRequestError {
    fn from(error: PeerTransportError) -> Self {
        match error {
            PeerTransportError::Unreachable { .. }
            | PeerTransportError::UnknownPeer(_)
            | PeerTransportError::HandshakeRejected { .. } => Self::NotSent(error),
            PeerTransportError::Refused { .. } => Self::Refused(error),
            _ => Self::NoResponse(error),
        }
    }
}

impl PeerClient {
    /// Returns this member's Raft id.
    pub fn local_id(&self) -> NodeId {
        self.transport.identity().node_id
    }

    /// Returns the Raft ids of all other members, learners included.
    pub fn other_member_ids(&self) -> Vec<NodeId> {
        let status = self.raft.status();
        let status = status.borrow();
        status.members.iter().map(|member| member.id).filter(|id| *id != status.id).collect()
    }

    /// Sends a request to a member. Requests to one member leave in the order in which their
    /// futures are first polled.
    pub async fn request<R: TypedPeerRequest>(
        &self,
        peer: NodeId,
        request: &R,
    ) -> Result<R::Response, PeerRequestError> {
        send_peer_request(&self.transport, peer, request).await
    }
}

/// Sends a request to a member like [`PeerClient::request`], for callers that run without Raft.
pub async fn send_peer_request<R: TypedPeerRequest>(
    transport: &PeerTransport,
    peer: NodeId,
    request: &R,
) -> Result<R::Response, PeerRequestError> {
    let plane = request.plane();
    let kind = R::KIND as u8;
    let bytes = transport.request(peer, plane, kind, request.encode(), request.timeout()).await?;
    R::decode_response(bytes).map_err(|source| malformed_response_error(peer, source))
}

fn malformed_response_error(peer: NodeId, source: MalformedMessageError) -> PeerRequestError {
    let error = PeerRequestError::Malformed { peer, source };
    tracing::warn!("{error}; check that the members run compatible releases");
    error
}
