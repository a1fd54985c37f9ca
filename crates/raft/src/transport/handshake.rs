//! The handshake of a connection: both sides identify themselves before anything else is read.
//!
//! A hello is `magic [8], version u16, cluster id [32], node id u64, plane u8, verdict u8`, 52
//! bytes, big endian. The dialling side sends first, with verdict 0; the accepting side responds
//! with its own hello and a verdict, and closes the connection unless the verdict is 0.

use super::{
    handshake_error::{HandshakeRejection, PeerHandshakeError},
    tls::MaybeTlsStream,
};
use crate::runtime_abstraction::timeout;
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use blockraft_storage::NodeIdentity;
use std::{fmt, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The version of the wire format. Both sides of a connection must use the same version.
pub const PEER_PROTOCOL_VERSION: u16 = 1;

const HELLO_MAGIC: [u8; 8] = *b"BLKRAFT\n";
const HELLO_BYTES: usize = 52;
const VERDICT_ACCEPTED: u8 = 0;

/// The traffic class of a connection. Each plane has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum PeerTrafficClass {
    /// Votes, heartbeats, transfer of leadership: short messages that must not wait.
    Control = 1,
    /// Append requests that carry log entries.
    Replication = 2,
    /// State transfer: snapshot offers, requests to retain the log, and state downloads.
    Snapshot = 3,
    /// The application's messages, such as forwarded transactions and queries.
    Data = 4,
    /// Transactions that members execute for each other, and their outcomes: long messages in
    /// bursts.
    Execution = 5,
}

impl PeerTrafficClass {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Control, Self::Replication, Self::Snapshot, Self::Data, Self::Execution]
            .into_iter()
            .find(|plane| *plane as u8 == byte)
    }
}

impl fmt::Display for PeerTrafficClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Replication => "replication",
            Self::Snapshot => "snapshot",
            Self::Data => "data",
            Self::Execution => "execution",
        })
    }
}

struct HandshakeHello {
    magic: [u8; 8],
    version: u16,
    identity: NodeIdentity,
    plane: u8,
    verdict: u8,
}

impl HandshakeHello {
    fn new(identity: NodeIdentity, plane: u8, verdict: u8) -> Self {
        Self { magic: HELLO_MAGIC, version: PEER_PROTOCOL_VERSION, identity, plane, verdict }
    }

    fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut out = [0; HELLO_BYTES];
        out[..8].copy_from_slice(&self.magic);
        out[8..10].copy_from_slice(&self.version.to_be_bytes());
        out[10..42].copy_from_slice(self.identity.cluster_id.as_slice());
        out[42..50].copy_from_slice(&self.identity.node_id.to_be_bytes());
        out[50] = self.plane;
        out[51] = self.verdict;
        out
    }

    fn decode(bytes: &[u8; HELLO_BYTES]) -> Self {
        let array = |from: usize| -> [u8; 8] {
            bytes[from..from + 8].try_into().expect("eight bytes of a longer array")
        };
        Self {
            magic: array(0),
            version: u16::from_be_bytes([bytes[8], bytes[9]]),
            identity: NodeIdentity {
                cluster_id: B256::from_slice(&bytes[10..42]),
                node_id: NodeId::from_be_bytes(array(42)),
            },
            plane: bytes[50],
            verdict: bytes[51],
        }
    }

    /// Verifies the magic, protocol version and cluster id of the peer's hello. Both sides call it.
    fn verify_compatible(&self, local_identity: NodeIdentity) -> Result<(), HandshakeRejection> {
        if self.magic != HELLO_MAGIC {
            return Err(HandshakeRejection::InvalidMagic { got: self.magic });
        }
        if self.version != PEER_PROTOCOL_VERSION {
            return Err(HandshakeRejection::VersionMismatch {
                got: self.version,
                expected: PEER_PROTOCOL_VERSION,
            });
        }
        let got = self.identity.cluster_id;
        let expected = local_identity.cluster_id;
        if got != expected {
            return Err(HandshakeRejection::ClusterMismatch { got, expected });
        }
        Ok(())
    }
}

/// Performs the dialling side of the handshake. `expected` is the node that should respond.
pub(super) async fn initiate_handshake_with(
    stream: &mut MaybeTlsStream,
    local_identity: NodeIdentity,
    expected: NodeId,
    plane: PeerTrafficClass,
) -> Result<(), PeerHandshakeError> {
    let got = initiate_handshake(stream, local_identity, plane).await?;
    if got != expected {
        return Err(PeerHandshakeError::Rejected(HandshakeRejection::UnexpectedNode {
            got,
            expected,
        }));
    }
    Ok(())
}

/// Performs the dialling side of the handshake with any node and returns its id.
pub(super) async fn initiate_handshake(
    stream: &mut MaybeTlsStream,
    local_identity: NodeIdentity,
    plane: PeerTrafficClass,
) -> Result<NodeId, PeerHandshakeError> {
    stream
        .socket
        .write_all(&HandshakeHello::new(local_identity, plane as u8, VERDICT_ACCEPTED).encode())
        .await?;
    let peer_hello = read_hello(stream).await?;
    peer_hello.verify_compatible(local_identity).map_err(PeerHandshakeError::Rejected)?;
    let got = peer_hello.identity.node_id;
    stream.verify_peer_identity(got).map_err(PeerHandshakeError::Rejected)?;
    match peer_hello.verdict {
        VERDICT_ACCEPTED => Ok(got),
        5 => Err(PeerHandshakeError::Rejected(HandshakeRejection::SameNodeId(got))),
        code => Err(PeerHandshakeError::Rejected(HandshakeRejection::RefusedByPeer(code))),
    }
}

/// Performs the accepting side of the handshake, and returns the peer's id and the requested plane.
pub(super) async fn accept_handshake(
    stream: &mut MaybeTlsStream,
    local_identity: NodeIdentity,
    hello_timeout: Duration,
) -> Result<(NodeId, PeerTrafficClass), PeerHandshakeError> {
    let peer_hello = match timeout(hello_timeout, read_hello(stream)).await {
        Ok(peer_hello) => peer_hello?,
        Err(_) => {
            return Err(PeerHandshakeError::Rejected(HandshakeRejection::Timeout(hello_timeout)));
        }
    };
    let is_member = || stream.verify_peer_identity(peer_hello.identity.node_id);
    let verdict =
        peer_hello.verify_compatible(local_identity).and_then(|()| is_member()).and_then(|()| {
            if peer_hello.identity.node_id == local_identity.node_id {
                return Err(HandshakeRejection::SameNodeId(local_identity.node_id));
            }
            PeerTrafficClass::from_byte(peer_hello.plane)
                .ok_or(HandshakeRejection::UnknownPlane { got: peer_hello.plane })
        });
    let code = verdict.as_ref().err().map_or(VERDICT_ACCEPTED, HandshakeRejection::verdict_code);
    stream
        .socket
        .write_all(&HandshakeHello::new(local_identity, peer_hello.plane, code).encode())
        .await?;
    match verdict {
        Ok(plane) => Ok((peer_hello.identity.node_id, plane)),
        Err(rejection) => Err(PeerHandshakeError::Rejected(rejection)),
    }
}

/// Reads the peer's hello. The magic is checked first, so that garbage shorter than a hello is
/// reported as such.
async fn read_hello(stream: &mut MaybeTlsStream) -> Result<HandshakeHello, PeerHandshakeError> {
    let mut bytes = [0; HELLO_BYTES];
    stream.socket.read_exact(&mut bytes[..8]).await?;
    let magic: [u8; 8] = bytes[..8].try_into().expect("eight bytes of a longer array");
    if magic != HELLO_MAGIC {
        return Err(PeerHandshakeError::Rejected(HandshakeRejection::InvalidMagic { got: magic }));
    }
    stream.socket.read_exact(&mut bytes[8..]).await?;
    Ok(HandshakeHello::decode(&bytes))
}
