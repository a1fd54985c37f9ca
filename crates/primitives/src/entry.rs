//! The application entries of the Raft log and their encoding.
//!
//! An entry is `version, kind, payload`. The payload has a compact encoding on the transaction hot
//! path, RLP for a consensus client's requests, and JSON for settings and development commands.
//! Transactions are encoded as `sender, EIP-2718 bytes`: the gateway has recovered the sender, and
//! members of one cluster trust each other (crash faults only).

mod at_rest;
mod bytes;

use crate::{
    AdmissionId, BaseValue, DevelopmentEntry, Receipt, SettingsEntry, StateDiff, Transaction,
    compact::{Reader, Writer},
    payload_entry::{
        ForkchoiceEntry, NamedPayload, NewHeadEntry, PayloadEntry, WireNewHead, WirePayload,
    },
};
use alloy_consensus::{Eip658Value, Header, Transaction as _, TxEnvelope, transaction::Recovered};
use alloy_eips::eip2718::{Decodable2718, Encodable2718};
use alloy_primitives::{Address, B256, Bytes, Log};
use alloy_rlp::{Decodable, Encodable, RlpDecodable, RlpEncodable};
use std::sync::Arc;

/// The oldest log entry version that this release can decode.
pub const FIRST_VERSION: u8 = 3;
/// The newest log entry version that this release can decode. Members of an earlier release refuse
/// a newer entry by its first byte.
pub const ENTRY_VERSION: u8 = 4;

/// The first two bytes of an entry: version and kind. Each kind has its own version. A change of
/// its bytes adds a tag and a golden file, and the old tag stays readable.
type Tag = [u8; 2];

const ADMIT: Tag = [3, 1];
const BLOCK: Tag = [3, 2];
const BLOCK_WITH_ACCESS_LIST: Tag = [4, 2];
const PAYLOAD: Tag = [3, 3];
const PAYLOAD_WITH_ACCESS_LIST: Tag = [4, 3];
const FORKCHOICE: Tag = [3, 4];
const SETTINGS: Tag = [4, 5];
const MAKE_ROOM: Tag = [4, 6];
const DEVELOPMENT: Tag = [4, 7];
const EXPIRE: Tag = [4, 8];
const BASE_VALUES: Tag = [4, 9];
const INSTANT_BLOCK: Tag = [4, 10];
const LEADERSHIP: Tag = [4, 11];
const NAMED_PAYLOAD: Tag = [4, 16];
const NEW_HEAD: Tag = [4, 17];

/// Initial buffer capacity per transaction in a batch, besides its input, and in a block entry. The
/// buffer grows if needed.
const TX_BYTES_EXPECTED: usize = 160;
const BLOCK_TX_BYTES_EXPECTED: usize = 64;

/// One application entry of the Raft log.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEntry {
    /// Admits a batch of transactions to the replicated pool.
    Admit(AdmitBatch),
    /// Appends a block that the leader built from pool transactions.
    Block(Box<BlockEntry>),
    /// Appends a block together with its transactions, which were not admitted before. Written from
    /// cluster version 3 on.
    InstantBlock(Box<InstantBlockEntry>),
    /// Appends a block that a consensus client submitted.
    Payload(Box<PayloadEntry>),
    /// Sets the head as a consensus client requested, and unwinds the blocks above it.
    Forkchoice(ForkchoiceEntry),
    /// Changes the cluster's settings from this entry on.
    Settings(Box<SettingsEntry>),
    /// Evicts transactions from the pool to make room for others.
    MakeRoom {
        /// A lower bound on the `pool_index` of all blocks that are applied later.
        pool_index: u64,
    },
    /// Removes old transactions behind nonce gaps from the pool. Written from cluster version 2 on.
    Expire {
        /// The expiry bound: only transactions with a lower admission id have expired.
        below: AdmissionId,
    },
    /// Stores a payload that a consensus client submitted, which may later become the head.
    NamedPayload(Box<NamedPayload>),
    /// Sets the head as a consensus client requested, possibly on another branch.
    NewHead(Box<NewHeadEntry>),
    /// A test method's command to a development chain.
    Development(Box<DevelopmentEntry>),
    /// Records values that a fork has fetched from its upstream. If a key appears twice, the first
    /// value in the log wins.
    BaseValues(Vec<BaseValue>),
    /// Identifies the entries of this term's leader. From cluster version 5 on, it is a leader's
    /// first entry.
    Leadership {
        /// A random number that identifies the leadership.
        id: u64,
    },
}

/// A batch of transactions for the pool, in admission order. Every member accepts or rejects each
/// one deterministically when it applies the entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdmitBatch {
    /// The transactions with their recovered senders.
    pub transactions: Vec<Transaction>,
}

/// The log entry of a block that the leader built. It refers to transactions by admission id, and
/// contains their execution results.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockEntry {
    /// The complete header, including the state root.
    pub header: Header,
    /// The admission ids of the block's transactions, in block order.
    pub transactions: Vec<AdmissionId>,
    /// The pool transactions that can never execute, and that this block removes from the pool.
    pub dropped: Vec<DroppedTransaction>,
    /// One receipt per transaction.
    pub receipts: Vec<Receipt>,
    /// The block's state changes.
    pub diff: Arc<StateDiff>,
    /// Index of the last log entry that the leader's pool had applied when it cut this block.
    /// Replaced transactions are kept until a block with a later index has been applied.
    pub pool_index: u64,
    /// Always empty in new entries, and ignored. Earlier releases wrote the roots of all subtries
    /// here with `--root-sharing`.
    pub subtrie_roots: Bytes,
    /// The block access list, RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// A log entry that holds a batch of new transactions and the block that consists of them. If the
/// block is rejected, the batch is offered to the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct InstantBlockEntry {
    /// The block's transactions, in order. The header's transactions root binds the block to them.
    pub batch: AdmitBatch,
    /// The block built from the batch. Its list of admission ids is empty.
    pub block: BlockEntry,
}

/// A transaction that a block removes from the pool without executing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedTransaction {
    /// The transaction's admission id.
    pub id: AdmissionId,
    /// The reason why the transaction is dropped.
    pub reason: DropReason,
}

/// The reason why a block drops a transaction from the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DropReason {
    /// The transaction is invalid on any state under the active hardfork (intrinsic gas, gas limit,
    /// type).
    Invalid = 1,
    /// The transaction made the executor panic or exceed its time limit.
    Poison = 2,
}

/// An error while decoding a log entry.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EntryError {
    /// The entry has no bytes.
    #[error("log entry is empty")]
    Empty,
    /// The entry has an unsupported version.
    #[error("log entry version {got} is not supported, the newest is {ENTRY_VERSION}")]
    Version {
        /// The entry's version byte.
        got: u8,
    },
    /// The entry's kind is unknown for its version.
    #[error("unknown log entry kind {got}")]
    Kind {
        /// The entry's kind byte.
        got: u8,
    },
    /// The payload does not decode, for the given reason.
    #[error("malformed log entry: {0}")]
    Malformed(&'static str),
    /// RLP in the payload does not decode.
    #[error("malformed log entry: {0}")]
    Rlp(#[from] alloy_rlp::Error),
    /// The settings do not decode.
    #[error("malformed settings in log entry: {0}")]
    Settings(String),
    /// A development command does not decode.
    #[error("malformed development command in log entry: {0}")]
    Development(String),
    /// A transaction does not decode.
    #[error("malformed transaction in log entry: {0}")]
    Transaction(String),
}

impl LogEntry {
    /// Encodes the entry.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Admit(batch) => batch.encode_entry(),
            Self::Block(block) => block.encode_entry(),
            Self::InstantBlock(entry) => entry.encode_entry(),
            Self::Payload(payload) => {
                let tag =
                    if payload.access_list.is_some() { PAYLOAD_WITH_ACCESS_LIST } else { PAYLOAD };
                frame(tag, &WirePayload::from(&**payload))
            }
            Self::Forkchoice(forkchoice) => frame(FORKCHOICE, forkchoice),
            Self::Settings(settings) => {
                let json = serde_json::to_vec(settings).expect("settings are plain data");
                [&SETTINGS[..], &json[..]].concat().into()
            }
            Self::MakeRoom { pool_index } => frame(MAKE_ROOM, pool_index),
            Self::Expire { below } => frame(EXPIRE, below),
            Self::BaseValues(values) => frame(BASE_VALUES, values),
            Self::Leadership { id } => frame(LEADERSHIP, id),
            Self::NamedPayload(payload) => frame(NAMED_PAYLOAD, &**payload),
            Self::NewHead(head) => frame(NEW_HEAD, &WireNewHead::from(&**head)),
            Self::Development(entry) => {
                let json = serde_json::to_vec(entry).expect("commands are plain data");
                [&DEVELOPMENT[..], &json[..]].concat().into()
            }
        }
    }

    /// Returns the transactions that the entry brings into the pool or the chain.
    pub fn into_transactions(self) -> Vec<Transaction> {
        match self {
            Self::Admit(batch) => batch.transactions,
            Self::InstantBlock(entry) => entry.batch.transactions,
            Self::Payload(payload) => payload.transactions,
            Self::NewHead(head) => {
                head.payloads.iter().flat_map(|payload| &payload.transactions).cloned().collect()
            }
            Self::Block(_)
            | Self::Forkchoice(_)
            | Self::Settings(_)
            | Self::MakeRoom { .. }
            | Self::Expire { .. }
            | Self::NamedPayload(_)
            | Self::Development(_)
            | Self::BaseValues(_)
            | Self::Leadership { .. } => Vec::new(),
        }
    }

    /// Decodes an entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        let (&version, rest) = bytes.split_first().ok_or(EntryError::Empty)?;
        if !(FIRST_VERSION..=ENTRY_VERSION).contains(&version) {
            return Err(EntryError::Version { got: version });
        }
        let (&kind, mut payload) = rest.split_first().ok_or(EntryError::Empty)?;
        let entry = match [version, kind] {
            ADMIT => return AdmitBatch::decode(payload).map(Self::Admit),
            tag @ (BLOCK | BLOCK_WITH_ACCESS_LIST) => {
                return BlockEntry::decode(tag, payload).map(|b| Self::Block(Box::new(b)));
            }
            INSTANT_BLOCK => {
                return InstantBlockEntry::decode(payload).map(|e| Self::InstantBlock(Box::new(e)));
            }
            // The block access list comes last.
            PAYLOAD | PAYLOAD_WITH_ACCESS_LIST => {
                Self::Payload(Box::new(WirePayload::decode(&mut payload)?.try_into()?))
            }
            FORKCHOICE => Self::Forkchoice(ForkchoiceEntry::decode(&mut payload)?),
            SETTINGS => {
                let settings = serde_json::from_slice(payload);
                let settings = settings.map_err(|error| EntryError::Settings(error.to_string()))?;
                return Ok(Self::Settings(Box::new(settings)));
            }
            MAKE_ROOM => Self::MakeRoom { pool_index: u64::decode(&mut payload)? },
            EXPIRE => Self::Expire { below: AdmissionId::decode(&mut payload)? },
            BASE_VALUES => Self::BaseValues(Vec::decode(&mut payload)?),
            LEADERSHIP => Self::Leadership { id: u64::decode(&mut payload)? },
            NAMED_PAYLOAD => Self::NamedPayload(Box::new(NamedPayload::decode(&mut payload)?)),
            NEW_HEAD => Self::NewHead(Box::new(WireNewHead::decode(&mut payload)?.try_into()?)),
            DEVELOPMENT => {
                let entry = serde_json::from_slice(payload);
                let entry = entry.map_err(|error| EntryError::Development(error.to_string()))?;
                return Ok(Self::Development(Box::new(entry)));
            }
            [_, got] => return Err(EntryError::Kind { got }),
        };
        if payload.is_empty() { Ok(entry) } else { Err(alloy_rlp::Error::UnexpectedLength.into()) }
    }
}

/// Returns whether an encoded log entry is a [`LogEntry::Admit`], judging by its tag.
pub fn is_admit(bytes: &[u8]) -> bool {
    bytes.starts_with(&ADMIT)
}

/// Returns whether an encoded log entry is a [`LogEntry::Development`], judging by its tag.
pub fn is_development(bytes: &[u8]) -> bool {
    bytes.starts_with(&DEVELOPMENT)
}

/// Returns whether an encoded log entry is a [`LogEntry::NamedPayload`], judging by its tag.
pub fn is_named_payload(bytes: &[u8]) -> bool {
    bytes.starts_with(&NAMED_PAYLOAD)
}

/// Returns whether an encoded log entry is a [`LogEntry::NewHead`], judging by its tag.
pub fn is_new_head(bytes: &[u8]) -> bool {
    bytes.starts_with(&NEW_HEAD)
}

impl AdmitBatch {
    /// Encodes the batch as a `LogEntry::Admit`.
    pub fn encode_entry(&self) -> Bytes {
        let mut out = self.writer();
        out.raw(&ADMIT);
        bytes::put_batch(self, &mut out);
        out.finish().into()
    }

    /// Encodes the batch without an entry tag, as a gateway sends it to the leader.
    pub fn encode(&self) -> Bytes {
        let mut out = self.writer();
        bytes::put_batch(self, &mut out);
        out.finish().into()
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        let mut input = Reader::new(bytes);
        let batch = bytes::take_batch(&mut input)?;
        input.finish()?;
        Ok(batch)
    }

    fn writer(&self) -> Writer {
        let sizes = self.transactions.iter().map(|tx| TX_BYTES_EXPECTED + tx.input().len());
        Writer::with_capacity(sizes.sum())
    }
}

impl BlockEntry {
    /// Encodes the block as a `LogEntry::Block`.
    pub fn encode_entry(&self) -> Bytes {
        let mut out = Writer::with_capacity(BLOCK_TX_BYTES_EXPECTED * self.transactions.len());
        out.raw(if self.access_list.is_some() { &BLOCK_WITH_ACCESS_LIST } else { &BLOCK });
        bytes::put_block(self, &mut out);
        if let Some(access_list) = &self.access_list {
            out.bytes(access_list);
        }
        out.finish().into()
    }

    fn decode(tag: Tag, bytes: &[u8]) -> Result<Self, EntryError> {
        let mut input = Reader::new(bytes);
        let mut block = bytes::take_block(&mut input)?;
        if tag == BLOCK_WITH_ACCESS_LIST {
            block.access_list = Some(Bytes::copy_from_slice(input.bytes()?));
        }
        input.finish()?;
        Ok(block)
    }
}

impl InstantBlockEntry {
    /// Encodes the tag, the batch, and then the block as a whole `Block` entry.
    fn encode_entry(&self) -> Bytes {
        let mut out = self.batch.writer();
        out.raw(&INSTANT_BLOCK);
        bytes::put_batch(&self.batch, &mut out);
        out.raw(&self.block.encode_entry());
        out.finish().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        let mut input = Reader::new(bytes);
        let batch = bytes::take_batch(&mut input)?;
        match [input.byte()?, input.byte()?] {
            tag @ (BLOCK | BLOCK_WITH_ACCESS_LIST) => {
                Ok(Self { batch, block: BlockEntry::decode(tag, input.buffer())? })
            }
            [_, got] => Err(EntryError::Kind { got }),
        }
    }
}

/// Encodes a state diff as in a block entry.
pub fn encode_diff(diff: &StateDiff) -> Bytes {
    let mut out = Writer::with_capacity(BLOCK_TX_BYTES_EXPECTED * diff.accounts.len());
    bytes::put_diff(diff, &mut out);
    out.finish().into()
}

/// Decodes the output of [`encode_diff`].
pub fn decode_diff(bytes: &[u8]) -> Result<StateDiff, EntryError> {
    let mut input = Reader::new(bytes);
    let diff = bytes::take_diff(&mut input)?;
    input.finish()?;
    Ok(diff)
}

/// Encodes a block's transactions and their senders as RLP, for storage.
pub fn encode_transactions(transactions: &[Transaction]) -> Vec<u8> {
    at_rest::transactions(transactions)
}

/// Decodes the output of [`encode_transactions`] from the front of `bytes`.
pub fn decode_transactions(bytes: &mut &[u8]) -> Result<Vec<Transaction>, EntryError> {
    let rlp = WireTransactions::decode(bytes)?;
    rlp.transactions.into_iter().map(decode_transaction).collect()
}

/// Encodes a block's receipts as RLP without blooms, for storage.
pub fn encode_receipts(receipts: &[Receipt]) -> Vec<u8> {
    at_rest::receipts(receipts)
}

/// Decodes the output of [`encode_receipts`].
pub fn decode_receipts(mut bytes: &[u8]) -> Result<Vec<Receipt>, EntryError> {
    let rlp = Vec::<WireReceipt>::decode(&mut bytes)?;
    Ok(rlp.into_iter().map(Receipt::try_from).collect::<Result<_, _>>()?)
}

/// Decodes one item of the list that [`encode_transactions`] writes.
pub fn decode_stored_transaction(item: &[u8]) -> Result<Transaction, EntryError> {
    decode_transaction(alloy_rlp::decode_exact(item)?)
}

/// Decodes one item of the list that [`encode_receipts`] writes.
pub fn decode_stored_receipt(item: &[u8]) -> Result<Receipt, EntryError> {
    Ok(alloy_rlp::decode_exact::<WireReceipt>(item)?.try_into()?)
}

fn frame(tag: Tag, payload: &impl Encodable) -> Bytes {
    let mut out = Vec::with_capacity(2 + payload.length());
    out.extend(tag);
    payload.encode(&mut out);
    out.into()
}

pub(crate) fn decode_transaction(rlp: WireTransaction) -> Result<Transaction, EntryError> {
    Ok(Arc::new(Recovered::new_unchecked(decode_envelope(&rlp.raw)?, rlp.sender)))
}

fn decode_envelope(mut raw: &[u8]) -> Result<TxEnvelope, EntryError> {
    let tx = TxEnvelope::decode_2718(&mut raw)
        .map_err(|error| EntryError::Transaction(error.to_string()))?;
    if !raw.is_empty() {
        return Err(EntryError::Transaction("bytes left over".to_owned()));
    }
    Ok(tx)
}

#[derive(RlpEncodable, RlpDecodable)]
struct WireTransactions {
    transactions: Vec<WireTransaction>,
}

#[derive(RlpEncodable, RlpDecodable)]
pub(crate) struct WireTransaction {
    pub(crate) sender: Address,
    pub(crate) raw: Bytes,
}

impl From<&Transaction> for WireTransaction {
    fn from(tx: &Transaction) -> Self {
        Self { sender: tx.signer(), raw: tx.encoded_2718().into() }
    }
}

/// The RLP form of a receipt. `status` is one byte (0 or 1, EIP-658) or, before Byzantium, a state
/// root.
#[derive(RlpEncodable, RlpDecodable)]
pub(crate) struct WireReceipt {
    status: Bytes,
    cumulative_gas_used: u64,
    logs: Vec<Log>,
}

impl From<&Receipt> for WireReceipt {
    fn from(receipt: &Receipt) -> Self {
        let status = match receipt.status {
            Eip658Value::Eip658(ok) => Bytes::copy_from_slice(&[u8::from(ok)]),
            Eip658Value::PostState(root) => Bytes::copy_from_slice(root.as_slice()),
        };
        Self {
            status,
            cumulative_gas_used: receipt.cumulative_gas_used,
            logs: receipt.logs.clone(),
        }
    }
}

impl TryFrom<WireReceipt> for Receipt {
    type Error = alloy_rlp::Error;

    fn try_from(rlp: WireReceipt) -> alloy_rlp::Result<Self> {
        let status = match rlp.status.as_ref() {
            [0] => Eip658Value::Eip658(false),
            [1] => Eip658Value::Eip658(true),
            root if root.len() == 32 => Eip658Value::PostState(B256::from_slice(root)),
            _ => return Err(alloy_rlp::Error::Custom("receipt status")),
        };
        Ok(Self { status, cumulative_gas_used: rlp.cumulative_gas_used, logs: rlp.logs })
    }
}

impl Encodable for AdmissionId {
    fn encode(&self, out: &mut dyn alloy_rlp::BufMut) {
        self.0.encode(out);
    }
    fn length(&self) -> usize {
        self.0.length()
    }
}

impl Decodable for AdmissionId {
    fn decode(buf: &mut &[u8]) -> alloy_rlp::Result<Self> {
        u64::decode(buf).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_entry_whose_format_version_does_not_match_its_type_is_rejected() {
        let admit = LogEntry::Admit(AdmitBatch::default());
        assert_eq!(admit.encode(), [3, 1, 0][..]);
        assert_eq!(LogEntry::decode(&[3, 1, 0]), Ok(admit));
        let evict = LogEntry::MakeRoom { pool_index: 0x102 };
        assert_eq!(evict.encode(), [4, 6, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&evict.encode()), Ok(evict));
        let expire = LogEntry::Expire { below: AdmissionId(0x102) };
        assert_eq!(expire.encode(), [4, 8, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&expire.encode()), Ok(expire));
        let leadership = LogEntry::Leadership { id: 0x102 };
        assert_eq!(leadership.encode(), [4, 11, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&leadership.encode()), Ok(leadership));
        let values =
            LogEntry::BaseValues(vec![BaseValue { key: B256::ZERO, bytes: vec![7].into() }]);
        assert_eq!(values.encode(), [&[4, 9, 0xe3, 0xe2, 0xa0][..], &[0; 32], &[7]].concat());
        assert_eq!(LogEntry::decode(&values.encode()), Ok(values));
        for (bytes, error) in [
            (&[][..], EntryError::Empty),
            (&[4], EntryError::Empty),
            (&[2, 1, 0], EntryError::Version { got: 2 }),
            (&[5, 1, 0], EntryError::Version { got: 5 }),
            (&[4, 1, 0], EntryError::Kind { got: 1 }),
            (&[4, 0xff, 0], EntryError::Kind { got: 0xff }),
        ] {
            assert_eq!(LogEntry::decode(bytes), Err(error), "{bytes:?}");
        }
    }
}
