//! The handshake of a connection: both sides identify themselves before anything else is read.
//!
//! A hello is `magic [8], version u16, cluster id [32], node id u64, plane u8, verdict u8`, 52
//! bytes, big endian. The dialling side sends first, with verdict 0; the accepting side responds
//! with its own hello and a verdict, and closes the connection unless the verdict is 0.

use super::{
    handshake_error::{HandshakeError, Rejection},
    secure::Channel,
};
use crate::runtime::timeout;
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use blockraft_storage::Identity;
use std::{fmt, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The version of the wire format. Both sides of a connection must use the same version.
pub const PROTOCOL_VERSION: u16 = 1;

const MAGIC: [u8; 8] = *b"BLKRAFT\n";
const HELLO_BYTES: usize = 52;
const ACCEPTED: u8 = 0;

/// The traffic class of a connection. Each plane has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Plane {
    /// Votes, heartbeats, transfer of leadership: short messages that must not wait.
    Control = 1,
    /// Append requests that carry log entries.
    Replication = 2,
    /// State transfer: snapshot offers, log holds and state pulls.
    Snapshot = 3,
    /// The application's messages, such as forwarded transactions and queries.
    Data = 4,
    /// Work units and their outcomes: long messages in bursts.
    Execution = 5,
}

impl Plane {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Control, Self::Replication, Self::Snapshot, Self::Data, Self::Execution]
            .into_iter()
            .find(|plane| *plane as u8 == byte)
    }
}

impl fmt::Display for Plane {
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

struct Hello {
    magic: [u8; 8],
    version: u16,
    identity: Identity,
    plane: u8,
    verdict: u8,
}

impl Hello {
    fn ours(identity: Identity, plane: u8, verdict: u8) -> Self {
        Self { magic: MAGIC, version: PROTOCOL_VERSION, identity, plane, verdict }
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
            identity: Identity {
                cluster_id: B256::from_slice(&bytes[10..42]),
                node_id: NodeId::from_be_bytes(array(42)),
            },
            plane: bytes[50],
            verdict: bytes[51],
        }
    }

    /// Verifies the magic, protocol version and cluster id of the peer's hello. Both sides call it.
    fn check(&self, local_identity: Identity) -> Result<(), Rejection> {
        if self.magic != MAGIC {
            return Err(Rejection::Magic { got: self.magic });
        }
        if self.version != PROTOCOL_VERSION {
            return Err(Rejection::Version { got: self.version, expected: PROTOCOL_VERSION });
        }
        let got = self.identity.cluster_id;
        let expected = local_identity.cluster_id;
        if got != expected {
            return Err(Rejection::Cluster { got, expected });
        }
        Ok(())
    }
}

/// Performs the dialling side of the handshake. `expected` is the node that should respond.
pub(super) async fn dial(
    stream: &mut Channel,
    local_identity: Identity,
    expected: NodeId,
    plane: Plane,
) -> Result<(), HandshakeError> {
    let got = greet(stream, local_identity, plane).await?;
    if got != expected {
        return Err(HandshakeError::Rejected(Rejection::Node { got, expected }));
    }
    Ok(())
}

/// Performs the dialling side of the handshake with any node and returns its id.
pub(super) async fn greet(
    stream: &mut Channel,
    local_identity: Identity,
    plane: Plane,
) -> Result<NodeId, HandshakeError> {
    stream.write_all(&Hello::ours(local_identity, plane as u8, ACCEPTED).encode()).await?;
    let peer_hello = read_hello(stream).await?;
    peer_hello.check(local_identity).map_err(HandshakeError::Rejected)?;
    let got = peer_hello.identity.node_id;
    stream.check(got).map_err(HandshakeError::Rejected)?;
    match peer_hello.verdict {
        ACCEPTED => Ok(got),
        5 => Err(HandshakeError::Rejected(Rejection::SameNode(got))),
        code => Err(HandshakeError::Rejected(Rejection::Refused(code))),
    }
}

/// Performs the accepting side of the handshake, and returns the peer's id and the requested plane.
pub(super) async fn accept(
    stream: &mut Channel,
    local_identity: Identity,
    hello_timeout: Duration,
) -> Result<(NodeId, Plane), HandshakeError> {
    let peer_hello = match timeout(hello_timeout, read_hello(stream)).await {
        Ok(peer_hello) => peer_hello?,
        Err(_) => return Err(HandshakeError::Rejected(Rejection::Deadline(hello_timeout))),
    };
    let is_member = || stream.check(peer_hello.identity.node_id);
    let verdict = peer_hello.check(local_identity).and_then(|()| is_member()).and_then(|()| {
        if peer_hello.identity.node_id == local_identity.node_id {
            return Err(Rejection::SameNode(local_identity.node_id));
        }
        Plane::from_byte(peer_hello.plane).ok_or(Rejection::Plane { got: peer_hello.plane })
    });
    let code = verdict.as_ref().err().map_or(ACCEPTED, Rejection::verdict);
    stream.write_all(&Hello::ours(local_identity, peer_hello.plane, code).encode()).await?;
    match verdict {
        Ok(plane) => Ok((peer_hello.identity.node_id, plane)),
        Err(rejection) => Err(HandshakeError::Rejected(rejection)),
    }
}

/// Reads the peer's hello. The magic is checked first, so that garbage shorter than a hello is
/// reported as such.
async fn read_hello(stream: &mut Channel) -> Result<Hello, HandshakeError> {
    let mut bytes = [0; HELLO_BYTES];
    stream.read_exact(&mut bytes[..8]).await?;
    let magic: [u8; 8] = bytes[..8].try_into().expect("eight bytes of a longer array");
    if magic != MAGIC {
        return Err(HandshakeError::Rejected(Rejection::Magic { got: magic }));
    }
    stream.read_exact(&mut bytes[8..]).await?;
    Ok(Hello::decode(&bytes))
}
