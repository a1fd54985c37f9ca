//! The error type of requests to other members.

use super::HandshakeRejection;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::time::Duration;

/// The reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerTransportError {
    /// No address is known for the peer.
    #[error("no address is known for node {}", node_number_from_raft_id(*.0))]
    UnknownPeer(NodeId),
    /// Connecting to the peer failed, now or in a recent attempt. Nothing was sent.
    #[error("node {} is unreachable: {reason}", node_number_from_raft_id(*peer))]
    Unreachable {
        /// The Raft id of the peer.
        peer: NodeId,
        /// The operating system's error message.
        reason: String,
    },
    /// The handshake was rejected. Nothing was sent.
    #[error("no connection to node {}: {rejection}", node_number_from_raft_id(*peer))]
    HandshakeRejected {
        /// The Raft id of the peer.
        peer: NodeId,
        /// The reason for the rejection.
        rejection: HandshakeRejection,
    },
    /// The request timed out; it may have been executed.
    #[error("node {} did not answer within {after:?}", node_number_from_raft_id(*peer))]
    Timeout {
        /// The Raft id of the peer.
        peer: NodeId,
        /// The elapsed timeout.
        after: Duration,
    },
    /// The connection broke before the response; the request may have been executed.
    #[error("the connection to node {} was lost before it answered", node_number_from_raft_id(*peer))]
    Disconnected {
        /// The Raft id of the peer.
        peer: NodeId,
    },
    /// The peer's handler refused the request.
    #[error("node {} refused: {message}", node_number_from_raft_id(*peer))]
    Refused {
        /// The Raft id of the peer.
        peer: NodeId,
        /// The handler's error message.
        message: String,
    },
    /// The payload exceeds the frame limit. Nothing was sent.
    #[error("the request to another member has {got} bytes, but the limit is {max}")]
    PayloadTooLarge {
        /// The payload size, in bytes.
        got: usize,
        /// The maximum payload size, in bytes.
        max: usize,
    },
    /// The node is stopping.
    #[error("the connections to other members are closed, because this node is stopping")]
    Stopped,
}
