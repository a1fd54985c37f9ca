//! Errors of the connection handshake, and their descriptions for operators.

use super::certificate_verifier::describe_tls_error;
use alloy_primitives::B256;
use blockraft_dialler::DialError;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::{io, time::Duration};

/// The first byte of a TLS connection. A plaintext hello starts with a different byte.
pub(super) const TLS_HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// The reason why a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeRejection {
    /// The peer's first bytes are not the magic of a hello.
    #[error("{}", describe_invalid_magic(got))]
    InvalidMagic {
        /// The first bytes that the peer sent.
        got: [u8; 8],
    },
    /// The peer uses another version of the wire protocol.
    #[error(
        "the peer speaks wire protocol version {got}, but this node speaks {expected}: upgrade the older one"
    )]
    VersionMismatch {
        /// The peer's version.
        got: u16,
        /// This node's version.
        expected: u16,
    },
    /// The peer belongs to another cluster, or has another genesis.
    #[error(
        "the peer belongs to another cluster (its cluster id is {got}, this node's is {expected}): \
         all members must be initialised with the same genesis file and the same --cluster-name. A \
         node that was initialised differently needs an empty data directory (back up its current \
         one first). If `config.transitions` were added to the genesis file later, give a new \
         member the original: genesis.json in another member's data directory"
    )]
    ClusterMismatch {
        /// The peer's cluster id.
        got: B256,
        /// This node's cluster id.
        expected: B256,
    },
    /// The address belongs to a node other than the one that was dialled, or that node has lost its
    /// log.
    #[error("{}", describe_unexpected_node(*got, *expected))]
    UnexpectedNode {
        /// The peer's id.
        got: NodeId,
        /// The id of the node that was dialled.
        expected: NodeId,
    },
    /// The peer has the same id as this node.
    #[error("the peer has this node's own id {}: give each member a unique --node-id", node_number_from_raft_id(*.0))]
    SameNodeId(NodeId),
    /// The peer requested a traffic class (plane) that this release does not know.
    #[error(
        "the peer requested an unknown connection type ({got}): check that the members run \
         compatible releases"
    )]
    UnknownPlane {
        /// The traffic class byte that was received.
        got: u8,
    },
    /// The TLS handshake failed.
    #[error("TLS handshake with the peer failed: {0}")]
    Tls(String),
    /// The peer has no certificate, but this member requires one.
    #[error("the peer has no certificate")]
    NoCertificate,
    /// The peer's certificate was issued for another member.
    #[error("the peer's certificate was not issued for `{name}`")]
    CertificateNameMismatch {
        /// The name that the certificate should contain.
        name: String,
    },
    /// The peer refused the connection with this handshake rejection code.
    #[error("{}", describe_verdict_code(*.0))]
    RefusedByPeer(u8),
    /// The peer's hello did not arrive in time.
    #[error("the peer did not complete the handshake within {0:?}")]
    Timeout(Duration),
}

fn describe_unexpected_node(got: NodeId, expected: NodeId) -> String {
    let got = node_number_from_raft_id(got);
    let expected = node_number_from_raft_id(expected);
    if got == expected {
        return format!(
            "node {got} has a new Raft log and therefore a new Raft id, but this node tried to \
             reach its old one"
        );
    }
    format!(
        "node {got} listens at the address of node {expected}: check the members' addresses and node ids"
    )
}

fn describe_invalid_magic(bytes: &[u8; 8]) -> String {
    const TLS_ALERT: u8 = 0x15;
    match bytes {
        [TLS_HANDSHAKE_RECORD_TYPE | TLS_ALERT, 3, ..] => {
            "the peer speaks TLS, and this node has no certificate: give it --raft-tls-ca, --raft-tls-cert and --raft-tls-key"
                .to_owned()
        }
        _ if [&b"HTTP/"[..], b"GET ", b"POST ", b"HEAD "].iter().any(|http| bytes.starts_with(http)) => {
            "not a blockraft peer: it speaks HTTP, so a Raft address and an RPC address may be mixed up".to_owned()
        }
        _ => format!("not a blockraft peer: the connection began with \"{}\"", bytes.escape_ascii()),
    }
}

fn describe_verdict_code(code: u8) -> String {
    match code {
        8 => "the peer asks for a certificate: start this node with --raft-tls-cert, --raft-tls-key and --raft-tls-ca".to_owned(),
        9 => "the peer reports that this node's certificate was issued for another member: check \
              --raft-tls-cert and --node-id".to_owned(),
        code => format!("the peer refused the connection with code {code}"),
    }
}

impl HandshakeRejection {
    /// Returns the byte that reports this rejection to the peer.
    pub(super) fn verdict_code(&self) -> u8 {
        match self {
            Self::InvalidMagic { .. } => 1,
            Self::VersionMismatch { .. } => 2,
            Self::ClusterMismatch { .. } => 3,
            Self::UnexpectedNode { .. } => 4,
            Self::SameNodeId(_) => 5,
            Self::UnknownPlane { .. } => 6,
            Self::RefusedByPeer(_) | Self::Timeout(_) | Self::Tls(_) => 7,
            Self::NoCertificate => 8,
            Self::CertificateNameMismatch { .. } => 9,
        }
    }
}

/// A failed handshake.
#[derive(Debug)]
pub(super) enum PeerHandshakeError {
    Rejected(HandshakeRejection),
    Io(io::Error),
}

impl From<io::Error> for PeerHandshakeError {
    /// In TLS 1.3 the dialling side learns that its certificate is refused only when it reads the
    /// hello.
    fn from(error: io::Error) -> Self {
        describe_tls_error(&error)
            .map_or(Self::Io(error), |reason| Self::Rejected(HandshakeRejection::Tls(reason)))
    }
}

impl DialError for PeerHandshakeError {
    fn from_io_error(error: io::Error) -> Self {
        Self::Io(error)
    }

    fn into_io_error(self) -> Result<io::Error, Self> {
        match self {
            Self::Io(error) => Ok(error),
            Self::Rejected(_) => Err(self),
        }
    }
}
