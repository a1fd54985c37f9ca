//! The client for requests to one member.

use super::{Malformed, PeerRequest};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::{RaftNode, Transport, TransportError};
use tokio::sync::watch;

/// Sends requests to other members; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) transport: Transport,
    pub(crate) raft: RaftNode,
    /// Index of the last entry that was applied here.
    pub(crate) progress: watch::Receiver<u64>,
}

/// The reason why a request to another member failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerError {
    /// The request did not leave this node.
    #[error(transparent)]
    NotSent(TransportError),
    /// The member refused the request, for example because its release does not know it.
    #[error(transparent)]
    Refused(TransportError),
    /// No response arrived; the member may have executed the request.
    #[error(transparent)]
    NoResponse(TransportError),
    /// The response does not decode.
    #[error("malformed response of node {}: {source}", node_number(*peer))]
    Malformed { peer: NodeId, source: Malformed },
}

impl From<TransportError> for PeerError {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::Unreachable { .. }
            | TransportError::UnknownPeer(_)
            | TransportError::Rejected { .. } => Self::NotSent(error),
            TransportError::Refused { .. } => Self::Refused(error),
            _ => Self::NoResponse(error),
        }
    }
}

impl Peers {
    /// Returns this member's Raft id.
    pub(crate) fn own_id(&self) -> NodeId {
        self.transport.identity().node_id
    }

    /// Returns the Raft ids of all other members, learners included.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let status = self.raft.status();
        let status = status.borrow();
        status.members.iter().map(|member| member.id).filter(|id| *id != status.id).collect()
    }

    /// Sends a request to a member. Requests to one member leave in the order in which their
    /// futures are first polled.
    pub(crate) async fn ask<R: PeerRequest>(
        &self,
        peer: NodeId,
        request: &R,
    ) -> Result<R::Response, PeerError> {
        ask(&self.transport, peer, request).await
    }
}

/// Sends a request to a member like [`Peers::ask`], for callers that run without Raft.
pub(crate) async fn ask<R: PeerRequest>(
    transport: &Transport,
    peer: NodeId,
    request: &R,
) -> Result<R::Response, PeerError> {
    let plane = request.plane();
    let kind = R::KIND as u8;
    let bytes = transport.request(peer, plane, kind, request.encode(), request.timeout()).await?;
    R::decode_response(bytes).map_err(|source| malformed(peer, source))
}

fn malformed(peer: NodeId, source: Malformed) -> PeerError {
    let error = PeerError::Malformed { peer, source };
    tracing::warn!("{error}; check that the members run compatible releases");
    error
}
