//! The handshake of a connection: both sides identify themselves before anything else is read.
//!
//! `magic [8], version u16, cluster id [32], node id u64, plane u8, verdict u8`, 52 bytes, big
//! endian. The dialling side sends first, with verdict 0; the other answers with its own and a
//! verdict, and closes unless it is 0.

use super::{
    authority::describe_tls,
    secure::{Channel, TLS_HANDSHAKE},
};
use crate::runtime::timeout;
use alloy_primitives::B256;
use blockraft_primitives::{NodeId, node_number};
use blockraft_storage::Identity;
use std::{fmt, io, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The version of the wire format. Both sides must speak the same.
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
    /// Log entries.
    Replication = 2,
    /// Snapshots.
    Snapshot = 3,
    /// The application's messages, such as forwarded transactions and queries.
    Data = 4,
    /// Units of work and their outcomes: long messages in bursts.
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

/// The reason why a handshake was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The other side did not open with a hello.
    #[error("{}", describe_opening(got))]
    Magic {
        /// The first bytes that the peer sent.
        got: [u8; 8],
    },
    /// The other side runs an incompatible build.
    #[error(
        "the peer speaks wire protocol version {got}, but this node speaks {expected}: upgrade the older one"
    )]
    Version {
        /// The peer's version.
        got: u16,
        /// This node's version.
        expected: u16,
    },
    /// The other side belongs to another cluster, or has another genesis.
    #[error(
        "the peer is of another cluster (id {got}, here {expected}): members need the same genesis file and the same \
         --cluster-name, from their first start on; a node that began with another needs an empty data directory (back up its current one first). If the file has \
         gained transitions, a new member needs the original: genesis.json in another member's data directory"
    )]
    Cluster {
        /// The peer's cluster id.
        got: B256,
        /// This node's cluster id.
        expected: B256,
    },
    /// The address belongs to another node than the one that was dialled, or that node has lost its
    /// log.
    #[error("{}", describe_other(*got, *expected))]
    Node {
        /// The peer's id.
        got: NodeId,
        /// The one that was dialled.
        expected: NodeId,
    },
    /// Two nodes run under one id.
    #[error("the peer has this node's own id {}: give each member a unique --node-id", node_number(*.0))]
    SameNode(NodeId),
    /// A plane that this build does not know.
    #[error("the peer requested an unknown connection type (plane {got})")]
    Plane {
        /// The plane byte that was received.
        got: u8,
    },
    /// The TLS handshake failed.
    #[error("TLS handshake with the peer failed: {0}")]
    Tls(String),
    /// The other side has no certificate, and this cluster's members ask for one.
    #[error("the peer has no certificate")]
    NoCertificate,
    /// The other side's certificate is another member's.
    #[error("the peer's certificate was not issued for `{name}`")]
    CertificateOfAnother {
        /// The name that it should have.
        name: String,
    },
    /// The other side refused.
    #[error("{}", describe_refusal(*.0))]
    Refused(u8),
    /// The peer's hello did not arrive in time.
    #[error("the peer did not complete the handshake within {0:?}")]
    Deadline(Duration),
}

fn describe_other(got: NodeId, expected: NodeId) -> String {
    let got = node_number(got);
    let expected = node_number(expected);
    if got == expected {
        return format!(
            "node {got} has a new Raft log, and no longer has the identity that this node tried to reach"
        );
    }
    format!("node {got} listens at the address of node {expected}")
}

fn describe_opening(bytes: &[u8; 8]) -> String {
    const TLS_ALERT: u8 = 0x15;
    match bytes {
        [TLS_HANDSHAKE | TLS_ALERT, 3, ..] => {
            "the peer speaks TLS, and this node has no certificate: give it --raft-tls-ca, --raft-tls-cert and --raft-tls-key"
                .to_owned()
        }
        _ if [&b"HTTP/"[..], b"GET ", b"POST ", b"HEAD "].iter().any(|http| bytes.starts_with(http)) => {
            "not a blockraft peer: it speaks HTTP, so a Raft address and an RPC address may be mixed up".to_owned()
        }
        _ => format!("not a blockraft peer: it opened with \"{}\"", bytes.escape_ascii()),
    }
}

fn describe_refusal(code: u8) -> String {
    match code {
        8 => "the peer asks for a certificate: start this node with --raft-tls-cert, --raft-tls-key and --raft-tls-ca".to_owned(),
        9 => "the peer says that this node's certificate is another member's".to_owned(),
        code => format!("the peer refused the connection with code {code}"),
    }
}

impl Rejection {
    /// Returns the verdict byte that is sent to the peer.
    fn verdict(&self) -> u8 {
        match self {
            Self::Magic { .. } => 1,
            Self::Version { .. } => 2,
            Self::Cluster { .. } => 3,
            Self::Node { .. } => 4,
            Self::SameNode(_) => 5,
            Self::Plane { .. } => 6,
            Self::Refused(_) | Self::Deadline(_) | Self::Tls(_) => 7,
            Self::NoCertificate => 8,
            Self::CertificateOfAnother { .. } => 9,
        }
    }
}

/// A failed handshake.
#[derive(Debug)]
pub(super) enum HandshakeError {
    Rejected(Rejection),
    Io(io::Error),
}

impl From<io::Error> for HandshakeError {
    /// In TLS 1.3 the dialling side learns that its certificate is refused only when it reads the
    /// hello.
    fn from(error: io::Error) -> Self {
        describe_tls(&error)
            .map_or(Self::Io(error), |reason| Self::Rejected(Rejection::Tls(reason)))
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

    /// Checks the other side's identity; both sides do.
    fn check(&self, ours: Identity) -> Result<(), Rejection> {
        if self.magic != MAGIC {
            return Err(Rejection::Magic { got: self.magic });
        }
        if self.version != PROTOCOL_VERSION {
            return Err(Rejection::Version { got: self.version, expected: PROTOCOL_VERSION });
        }
        let got = self.identity.cluster_id;
        let expected = ours.cluster_id;
        if got != expected {
            return Err(Rejection::Cluster { got, expected });
        }
        Ok(())
    }
}

/// Performs the dialling side of the handshake. `expected` is the node that should answer.
pub(super) async fn dial(
    stream: &mut Channel,
    ours: Identity,
    expected: NodeId,
    plane: Plane,
) -> Result<(), HandshakeError> {
    let got = greet(stream, ours, plane).await?;
    if got != expected {
        return Err(HandshakeError::Rejected(Rejection::Node { got, expected }));
    }
    Ok(())
}

/// Performs the dialling side of the handshake with any node and returns its id.
pub(super) async fn greet(
    stream: &mut Channel,
    ours: Identity,
    plane: Plane,
) -> Result<NodeId, HandshakeError> {
    stream.write_all(&Hello::ours(ours, plane as u8, ACCEPTED).encode()).await?;
    let theirs = read_hello(stream).await?;
    theirs.check(ours).map_err(HandshakeError::Rejected)?;
    let got = theirs.identity.node_id;
    stream.check(got).map_err(HandshakeError::Rejected)?;
    match theirs.verdict {
        ACCEPTED => Ok(got),
        5 => Err(HandshakeError::Rejected(Rejection::SameNode(got))),
        code => Err(HandshakeError::Rejected(Rejection::Refused(code))),
    }
}

/// The accepting side of the handshake.
pub(super) async fn accept(
    stream: &mut Channel,
    ours: Identity,
    deadline: Duration,
) -> Result<(NodeId, Plane), HandshakeError> {
    let theirs = match timeout(deadline, read_hello(stream)).await {
        Ok(theirs) => theirs?,
        Err(_) => return Err(HandshakeError::Rejected(Rejection::Deadline(deadline))),
    };
    let is_member = || stream.check(theirs.identity.node_id);
    let verdict = theirs.check(ours).and_then(|()| is_member()).and_then(|()| {
        if theirs.identity.node_id == ours.node_id {
            return Err(Rejection::SameNode(ours.node_id));
        }
        Plane::from_byte(theirs.plane).ok_or(Rejection::Plane { got: theirs.plane })
    });
    let code = verdict.as_ref().err().map_or(ACCEPTED, Rejection::verdict);
    stream.write_all(&Hello::ours(ours, theirs.plane, code).encode()).await?;
    match verdict {
        Ok(plane) => Ok((theirs.identity.node_id, plane)),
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
