//! The messages that members exchange outside Raft, and their encoding.
//!
//! A message is `version, kind, payload`. Transactions travel as in the log
//! ([`AdmitBatch::encode`]: sender and EIP-2718 bytes), so their senders are not recovered again.
//! Headers are RLP, everything else is postcard. The transport adds framing, deadlines and the
//! identity of the peer.

use crate::{
    PayloadWork, PoolWork, SubtrieWork, Unit, UnitAnswer, UnitId, UnitRefusalReply, UnitWork,
    recovery::{decode_senders, decode_signed, encode_senders, encode_signed},
};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::Decodable;
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{AdmitBatch, EntryError, LogEntry, NamedPayload, NodeId, PartitionSet};
use blockraft_txpool::{PoolError, Refusal};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// The version of the encoding of peer messages. Any change of the bytes changes this and the
/// golden files in `testdata/wire`.
pub const WIRE_VERSION: u8 = 2;

const KIND_SUBMIT: u8 = 1;
const KIND_STATUS: u8 = 2;
const KIND_VERDICTS: u8 = 3;
const KIND_REFUSED: u8 = 4;
const KIND_STATUS_ANSWER: u8 = 5;
const KIND_PROPOSE: u8 = 16;
const KIND_PROPOSED: u8 = 17;
const KIND_EXECUTE: u8 = 18;
const KIND_EXECUTED: u8 = 19;
const KIND_NOT_EXECUTED: u8 = 20;
const KIND_EXECUTE_PAYLOAD: u8 = 21;
const KIND_HASH: u8 = 22;
const KIND_HASHED: u8 = 23;
const KIND_RECOVER: u8 = 32;
const KIND_RECOVERED: u8 = 33;
const KIND_BARRIER: u8 = 48;
const KIND_REACHED: u8 = 49;
const KIND_FETCH_PAYLOAD: u8 = 50;
const KIND_PAYLOAD: u8 = 51;

/// A request from one member to another, outside Raft.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Admit these transactions to the pool. Only the leader serves this; another member responds
    /// with [`Response::Refused`].
    Submit(AdmitBatch),
    /// Report the node's id, its Raft state and its head block.
    Status,
    /// Propose this encoded log entry on behalf of a consensus client. Only the leader serves this.
    /// The entry is decoded first, because an undecodable committed entry would stop every member.
    Propose(Bytes),
    /// Execute a share of a block's transactions.
    Work(Unit),
    /// Recover the signers of these hashes.
    Recover(Vec<SignedHash>),
    /// Return the read index: a member that has applied it has everything that is committed now.
    /// Only the leader serves this.
    Barrier,
    /// Return the payload with this hash, which a consensus client has sent.
    FetchPayload(B256),
}

/// A member's response to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The batch is committed and applied: one verdict per transaction, in batch order.
    Verdicts(Vec<Result<(), PoolError>>),
    /// The batch was not checked, or its outcome is unknown.
    Refused(Refusal),
    /// The response to [`Request::Status`].
    Status(NodeStatus),
    /// The entry is committed and applied.
    Proposed {
        /// Whether the entry was valid on the current chain.
        accepted: bool,
    },
    /// The response to [`Request::Work`] when the transactions were executed.
    Executed(UnitAnswer),
    /// The response to [`Request::Work`] when the subtries were hashed.
    Hashed(UnitAnswer),
    /// The response to [`Request::Work`] when the member refused the work unit.
    NotExecuted(UnitRefusalReply),
    /// The response to [`Request::Recover`]: the sender of each signature, or `None` if it is
    /// invalid.
    Recovered(Vec<Option<Address>>),
    /// The response to [`Request::Barrier`].
    Reached {
        /// The log index that a member must apply before it serves the read.
        index: u64,
    },
    /// The response to [`Request::FetchPayload`]; `None` if the member does not have the payload.
    Payload(Option<NamedPayload>),
}

/// A node's view of itself and the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The id of the responding node.
    pub node: NodeId,
    /// Raft term.
    pub term: u64,
    /// The leader, if the node knows it.
    pub leader: Option<NodeId>,
    /// Index of the last log entry applied.
    pub applied_index: u64,
    /// Height of the last block applied.
    pub head_number: u64,
    /// The hash of the head block.
    pub head_hash: B256,
}

/// An error while decoding a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The message is shorter than its version and kind bytes.
    #[error("message is too short")]
    TooShort,
    /// The message has an unsupported encoding version.
    #[error("message version {got} is not supported, expected {WIRE_VERSION}")]
    Version {
        /// The message's version byte.
        got: u8,
    },
    /// A message kind that is not valid in this direction.
    #[error("unexpected message kind {got}")]
    Kind {
        /// The message's kind byte.
        got: u8,
    },
    /// The payload does not decode.
    #[error("malformed message: {0}")]
    Payload(#[from] postcard::Error),
    /// The payload has trailing bytes.
    #[error("malformed message: {left} bytes left over")]
    LeftOver {
        /// The number of trailing bytes.
        left: usize,
    },
    /// The transactions do not decode.
    #[error("malformed batch: {0}")]
    Batch(String),
    /// A header or a payload does not decode.
    #[error("malformed header or payload: {0}")]
    Header(#[from] alloy_rlp::Error),
    /// The length is not a multiple of the size of a signature or sender.
    #[error("malformed list of signatures or senders")]
    Recovery,
    /// The entry is of a kind that only the leader itself may propose.
    #[error("only entries of a consensus client can be proposed from another node")]
    Entry,
}

impl From<EntryError> for WireError {
    fn from(error: EntryError) -> Self {
        Self::Batch(error.to_string())
    }
}

impl Request {
    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Submit(batch) => frame(KIND_SUBMIT, &batch.encode()),
            Self::Status => frame(KIND_STATUS, &[]),
            Self::Propose(entry) => frame(KIND_PROPOSE, entry),
            Self::Work(Unit { id, work: UnitWork::Pool(work) }) => {
                frame(KIND_EXECUTE, &to_postcard(&(id, work)))
            }
            Self::Work(Unit { id, work: UnitWork::Payload(work) }) => {
                let header = alloy_rlp::encode(&*work.header);
                let batch = AdmitBatch { transactions: work.transactions.clone() }.encode();
                let id = to_postcard(id);
                [&[WIRE_VERSION, KIND_EXECUTE_PAYLOAD], &id[..], &header, &batch].concat().into()
            }
            Self::Work(Unit { id, work: UnitWork::Subtries(work) }) => {
                let header = to_postcard(&(id, work.partitions));
                [&[WIRE_VERSION, KIND_HASH], &header[..], &work.changes].concat().into()
            }
            Self::Recover(signed) => frame(KIND_RECOVER, &encode_signed(signed)),
            Self::Barrier => frame(KIND_BARRIER, &[]),
            Self::FetchPayload(hash) => frame(KIND_FETCH_PAYLOAD, hash.as_slice()),
        }
    }

    /// Decodes a request.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        match unframe(bytes)? {
            (KIND_SUBMIT, payload) => Ok(Self::Submit(AdmitBatch::decode(payload)?)),
            (KIND_STATUS, []) => Ok(Self::Status),
            (KIND_STATUS, rest) => Err(WireError::LeftOver { left: rest.len() }),
            (KIND_PROPOSE, entry) => match LogEntry::decode(entry)? {
                LogEntry::Payload(_)
                | LogEntry::Forkchoice(_)
                | LogEntry::NamedPayload(_)
                | LogEntry::NewHead(_) => Ok(Self::Propose(Bytes::copy_from_slice(entry))),
                LogEntry::Admit(_)
                | LogEntry::Block(_)
                | LogEntry::InstantBlock(_)
                | LogEntry::Settings(_)
                | LogEntry::MakeRoom { .. }
                | LogEntry::Expire { .. }
                | LogEntry::BaseValues(_)
                | LogEntry::Leadership { .. }
                | LogEntry::Development(_) => Err(WireError::Entry),
            },
            (KIND_EXECUTE, payload) => {
                let (id, work): (UnitId, PoolWork) = from_postcard(payload)?;
                Ok(Self::Work(Unit { id, work: UnitWork::Pool(work) }))
            }
            (KIND_EXECUTE_PAYLOAD, payload) => {
                let (id, mut rest) = postcard::take_from_bytes::<UnitId>(payload)?;
                let header = Arc::new(Header::decode(&mut rest)?);
                let transactions = AdmitBatch::decode(rest)?.transactions;
                let work = UnitWork::Payload(PayloadWork { header, transactions });
                Ok(Self::Work(Unit { id, work }))
            }
            (KIND_HASH, payload) => {
                let ((id, partitions), changes) =
                    postcard::take_from_bytes::<(UnitId, PartitionSet)>(payload)?;
                let changes = Bytes::copy_from_slice(changes);
                let work = UnitWork::Subtries(SubtrieWork { partitions, changes });
                Ok(Self::Work(Unit { id, work }))
            }
            (KIND_RECOVER, payload) => {
                decode_signed(payload).map(Self::Recover).ok_or(WireError::Recovery)
            }
            (KIND_BARRIER, []) => Ok(Self::Barrier),
            (KIND_BARRIER, rest) => Err(WireError::LeftOver { left: rest.len() }),
            (KIND_FETCH_PAYLOAD, hash) => match B256::try_from(hash) {
                Ok(hash) => Ok(Self::FetchPayload(hash)),
                Err(_) => Err(alloy_rlp::Error::UnexpectedLength.into()),
            },
            (got, _) => Err(WireError::Kind { got }),
        }
    }
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Verdicts(verdicts) => frame(KIND_VERDICTS, &to_postcard(verdicts)),
            Self::Refused(refusal) => frame(KIND_REFUSED, &to_postcard(refusal)),
            Self::Status(status) => frame(KIND_STATUS_ANSWER, &to_postcard(status)),
            Self::Proposed { accepted } => frame(KIND_PROPOSED, &to_postcard(accepted)),
            Self::Executed(response) => encode_answer(KIND_EXECUTED, response),
            Self::Hashed(response) => encode_answer(KIND_HASHED, response),
            Self::NotExecuted(refused) => frame(KIND_NOT_EXECUTED, &to_postcard(refused)),
            Self::Recovered(senders) => frame(KIND_RECOVERED, &encode_senders(senders)),
            Self::Reached { index } => frame(KIND_REACHED, &to_postcard(index)),
            Self::Payload(payload) => {
                frame(KIND_PAYLOAD, &payload.as_ref().map(alloy_rlp::encode).unwrap_or_default())
            }
        }
    }

    /// Decodes a response.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        match unframe(bytes)? {
            (KIND_VERDICTS, payload) => from_postcard(payload).map(Self::Verdicts),
            (KIND_REFUSED, payload) => from_postcard(payload).map(Self::Refused),
            (KIND_STATUS_ANSWER, payload) => from_postcard(payload).map(Self::Status),
            (KIND_PROPOSED, payload) => {
                from_postcard(payload).map(|accepted| Self::Proposed { accepted })
            }
            (KIND_EXECUTED, payload) => decode_answer(payload).map(Self::Executed),
            (KIND_HASHED, payload) => decode_answer(payload).map(Self::Hashed),
            (KIND_NOT_EXECUTED, payload) => from_postcard(payload).map(Self::NotExecuted),
            (KIND_RECOVERED, payload) => {
                decode_senders(payload).map(Self::Recovered).ok_or(WireError::Recovery)
            }
            (KIND_REACHED, payload) => from_postcard(payload).map(|index| Self::Reached { index }),
            (KIND_PAYLOAD, []) => Ok(Self::Payload(None)),
            (KIND_PAYLOAD, payload) => {
                Ok(Self::Payload(Some(alloy_rlp::decode_exact::<NamedPayload>(payload)?)))
            }
            (got, _) => Err(WireError::Kind { got }),
        }
    }
}

/// Encodes a work unit's result: id, member and duration as postcard, followed by the raw result.
fn encode_answer(kind: u8, response: &UnitAnswer) -> Bytes {
    let header = to_postcard(&(response.echo, response.executor, response.run_us));
    [&[WIRE_VERSION, kind], &header[..], &response.result].concat().into()
}

fn decode_answer(payload: &[u8]) -> Result<UnitAnswer, WireError> {
    let (header, result) = postcard::take_from_bytes::<(UnitId, NodeId, u64)>(payload)?;
    let (unit_id, executor, run_us) = header;
    Ok(UnitAnswer { echo: unit_id, executor, run_us, result: Bytes::copy_from_slice(result) })
}

fn frame(kind: u8, payload: &[u8]) -> Bytes {
    [&[WIRE_VERSION, kind], payload].concat().into()
}

fn unframe(bytes: &[u8]) -> Result<(u8, &[u8]), WireError> {
    match bytes {
        [WIRE_VERSION, kind, payload @ ..] => Ok((*kind, payload)),
        [] | [WIRE_VERSION] => Err(WireError::TooShort),
        [got, ..] => Err(WireError::Version { got: *got }),
    }
}

fn to_postcard(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("a value without borrowed lengths serializes into memory")
}

fn from_postcard<T: DeserializeOwned>(payload: &[u8]) -> Result<T, WireError> {
    let (value, rest) = postcard::take_from_bytes(payload)?;
    if rest.is_empty() { Ok(value) } else { Err(WireError::LeftOver { left: rest.len() }) }
}
