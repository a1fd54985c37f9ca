//! The application entries of the Raft log and their encoding.
//!
//! An entry is `version, kind, payload`. The payload has a compact encoding on the transaction hot
//! path, RLP for a consensus client's requests, and JSON for settings and development commands.
//! Transactions are encoded as `sender, EIP-2718 bytes`: the gateway has recovered the sender, and
//! members of one cluster trust each other (crash faults only).

mod compact_encoding;

use crate::{
    DevCommandLogEntry, ForkBaseValue, LOG_ENTRY_VERSION_MAX, LOG_ENTRY_VERSION_MIN,
    LogEntryDecodeError, PoolAdmissionId, Receipt, SettingsLogEntry, StateDiff, Transaction,
    compact_codec::{CompactLogEntryDecoder, CompactLogEntryEncoder},
    engine_log_entry::{
        ExecutedPayloadLogEntry, ForkchoiceEntry, NewHeadLogEntry, RlpNewHeadEntry,
        RlpPayloadEntry, SubmittedPayload,
    },
};
use alloy_consensus::{Header, Transaction as _};
use alloy_primitives::Bytes;
use alloy_rlp::{Decodable, Encodable};
use std::sync::Arc;

/// The first two bytes of an entry: version and kind. Each kind has its own version. A change of
/// its bytes adds a tag and a golden file, and the old tag stays readable.
type LogEntryTag = [u8; 2];

const ADMIT_TAG: LogEntryTag = [3, 1];
const BLOCK_TAG: LogEntryTag = [3, 2];
const BLOCK_WITH_BAL_TAG: LogEntryTag = [4, 2];
const PAYLOAD_TAG: LogEntryTag = [3, 3];
const PAYLOAD_WITH_BAL_TAG: LogEntryTag = [4, 3];
const FORKCHOICE_TAG: LogEntryTag = [3, 4];
const SETTINGS_TAG: LogEntryTag = [4, 5];
const EVICT_TRANSACTIONS_TAG: LogEntryTag = [4, 6];
const DEVELOPMENT_TAG: LogEntryTag = [4, 7];
const EXPIRE_TRANSACTIONS_TAG: LogEntryTag = [4, 8];
const BASE_VALUES_TAG: LogEntryTag = [4, 9];
const INSTANT_BLOCK_TAG: LogEntryTag = [4, 10];
const LEADERSHIP_TAG: LogEntryTag = [4, 11];
const SUBMITTED_PAYLOAD_TAG: LogEntryTag = [4, 16];
const NEW_HEAD_TAG: LogEntryTag = [4, 17];

/// Initial capacity of a log entry's encoding buffer, in bytes: per transaction in a batch, besides
/// its calldata, and in a block entry. The buffer grows if needed.
const BATCH_CAPACITY_PER_TX_BYTES: usize = 160;
const BLOCK_CAPACITY_PER_TX_BYTES: usize = 64;

/// One application entry of the Raft log.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEntry {
    /// Admits a batch of transactions to the replicated pool.
    Admit(TxAdmissionBatch),
    /// Appends a block that the leader built from pool transactions.
    Block(Box<BlockLogEntry>),
    /// Appends a block together with its transactions, which have not passed through the pool.
    /// Written from cluster version 3 on.
    InstantBlock(Box<InstantBlockLogEntry>),
    /// Appends a block that a consensus client submitted. It is only read, from the logs of earlier
    /// releases; this release writes [`Self::NewHead`].
    Payload(Box<ExecutedPayloadLogEntry>),
    /// Sets the head as a consensus client requested, and unwinds the blocks above it. It is only
    /// read, from the logs of earlier releases; this release writes [`Self::NewHead`].
    Forkchoice(ForkchoiceEntry),
    /// Changes the cluster's settings from this entry on.
    Settings(Box<SettingsLogEntry>),
    /// Evicts transactions from the pool to make room for others.
    EvictTransactions {
        /// A lower bound on the Raft log index at which the leader read the pool for any block that
        /// is applied later.
        pool_index: u64,
    },
    /// Removes old transactions behind nonce gaps from the pool. Written from cluster version 2 on.
    ExpireTransactions {
        /// The expiry bound: only transactions with a lower pool sequence number have expired.
        below: PoolAdmissionId,
    },
    /// Stores a payload that a consensus client submitted, which may later become the head.
    SubmittedPayload(Box<SubmittedPayload>),
    /// Sets the head as a consensus client requested, possibly on another branch.
    NewHead(Box<NewHeadLogEntry>),
    /// A command of a development RPC method, such as `evm_mine`, to a development chain.
    Development(Box<DevCommandLogEntry>),
    /// Records state values that a forked chain has fetched from the remote chain's node. If a key
    /// appears twice, the first value in the log wins.
    BaseValues(Vec<ForkBaseValue>),
    /// Records a random id that identifies the log entries of this term's leader. From cluster
    /// version 5 on, it is a leader's first entry.
    Leadership {
        /// A random number that tells this leader apart from any other of the same Raft term.
        id: u64,
    },
}

/// A batch of transactions for the pool, in admission order. Every member accepts or rejects each
/// one deterministically when it applies the entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxAdmissionBatch {
    /// The transactions with their recovered senders.
    pub transactions: Vec<Transaction>,
}

/// The log entry of a block that the leader built. It refers to transactions by admission id, and
/// contains their execution results.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockLogEntry {
    /// The complete header, including the state root.
    pub header: Header,
    /// The pool sequence numbers of the block's transactions, in block order.
    pub transactions: Vec<PoolAdmissionId>,
    /// The pool transactions that can never execute, and that this block removes from the pool.
    pub dropped_transactions: Vec<DroppedTransaction>,
    /// One receipt per transaction.
    pub receipts: Vec<Receipt>,
    /// The block's state changes.
    pub diff: Arc<StateDiff>,
    /// Index of the last log entry that the leader's pool had applied when it selected this block's
    /// transactions. Replaced transactions are kept until a block with a later index has been
    /// applied.
    pub pool_log_index: u64,
    /// Always empty in new entries, and ignored. Earlier releases wrote the roots of all subtries
    /// here with `--root-sharing`.
    pub legacy_subtrie_roots: Bytes,
    /// The block access list, RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// A log entry that holds a batch of new transactions and the block that consists of them. If the
/// block is rejected, the batch is offered to the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct InstantBlockLogEntry {
    /// The block's transactions, in order. The header's transactions root binds the block to them.
    pub tx_batch: TxAdmissionBatch,
    /// The block built from the batch of transactions. Its list of admission ids is empty.
    pub block: BlockLogEntry,
}

/// A transaction that a block removes from the pool without executing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedTransaction {
    /// The sequence number that the transaction got when it entered the pool.
    pub admission_id: PoolAdmissionId,
    /// The reason why the transaction is dropped.
    pub reason: TransactionDropReason,
}

/// The reason why a block drops a transaction from the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TransactionDropReason {
    /// The transaction is invalid on any state under the active hardfork (intrinsic gas, gas limit,
    /// type).
    Invalid = 1,
    /// The transaction made the executor panic or exceed its time limit.
    Poison = 2,
}

impl LogEntry {
    /// Encodes the entry for the Raft log.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Admit(batch) => batch.encode_entry(),
            Self::Block(block) => block.encode_entry(),
            Self::InstantBlock(entry) => entry.encode_entry(),
            Self::Payload(payload) => {
                let tag =
                    if payload.access_list.is_some() { PAYLOAD_WITH_BAL_TAG } else { PAYLOAD_TAG };
                encode_rlp_entry(tag, &RlpPayloadEntry::from(&**payload))
            }
            Self::Forkchoice(forkchoice) => encode_rlp_entry(FORKCHOICE_TAG, forkchoice),
            Self::Settings(settings) => {
                let json = serde_json::to_vec(settings).expect("settings are plain data");
                [&SETTINGS_TAG[..], &json[..]].concat().into()
            }
            Self::EvictTransactions { pool_index } => {
                encode_rlp_entry(EVICT_TRANSACTIONS_TAG, pool_index)
            }
            Self::ExpireTransactions { below } => encode_rlp_entry(EXPIRE_TRANSACTIONS_TAG, below),
            Self::BaseValues(values) => encode_rlp_entry(BASE_VALUES_TAG, values),
            Self::Leadership { id } => encode_rlp_entry(LEADERSHIP_TAG, id),
            Self::SubmittedPayload(payload) => encode_rlp_entry(SUBMITTED_PAYLOAD_TAG, &**payload),
            Self::NewHead(head) => encode_rlp_entry(NEW_HEAD_TAG, &RlpNewHeadEntry::from(&**head)),
            Self::Development(entry) => {
                let json = serde_json::to_vec(entry).expect("commands are plain data");
                [&DEVELOPMENT_TAG[..], &json[..]].concat().into()
            }
        }
    }

    /// Returns the transactions that the entry brings into the pool or the chain.
    pub fn into_transactions(self) -> Vec<Transaction> {
        match self {
            Self::Admit(batch) => batch.transactions,
            Self::InstantBlock(entry) => entry.tx_batch.transactions,
            Self::Payload(payload) => payload.transactions,
            Self::NewHead(head) => {
                head.payloads.iter().flat_map(|payload| &payload.transactions).cloned().collect()
            }
            Self::Block(_)
            | Self::Forkchoice(_)
            | Self::Settings(_)
            | Self::EvictTransactions { .. }
            | Self::ExpireTransactions { .. }
            | Self::SubmittedPayload(_)
            | Self::Development(_)
            | Self::BaseValues(_)
            | Self::Leadership { .. } => Vec::new(),
        }
    }

    /// Decodes an entry of the Raft log.
    pub fn decode(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        let (&version, rest) = bytes.split_first().ok_or(LogEntryDecodeError::Empty)?;
        if !(LOG_ENTRY_VERSION_MIN..=LOG_ENTRY_VERSION_MAX).contains(&version) {
            return Err(LogEntryDecodeError::UnsupportedVersion { got: version });
        }
        let (&kind, mut payload) = rest.split_first().ok_or(LogEntryDecodeError::Empty)?;
        let entry = match [version, kind] {
            ADMIT_TAG => return TxAdmissionBatch::decode(payload).map(Self::Admit),
            tag @ (BLOCK_TAG | BLOCK_WITH_BAL_TAG) => {
                return BlockLogEntry::decode(tag, payload).map(|b| Self::Block(Box::new(b)));
            }
            INSTANT_BLOCK_TAG => {
                return InstantBlockLogEntry::decode(payload)
                    .map(|e| Self::InstantBlock(Box::new(e)));
            }
            // The block access list comes last.
            PAYLOAD_TAG | PAYLOAD_WITH_BAL_TAG => {
                Self::Payload(Box::new(RlpPayloadEntry::decode(&mut payload)?.try_into()?))
            }
            FORKCHOICE_TAG => Self::Forkchoice(ForkchoiceEntry::decode(&mut payload)?),
            SETTINGS_TAG => {
                let settings = serde_json::from_slice(payload);
                let settings = settings
                    .map_err(|error| LogEntryDecodeError::MalformedSettings(error.to_string()))?;
                return Ok(Self::Settings(Box::new(settings)));
            }
            EVICT_TRANSACTIONS_TAG => {
                Self::EvictTransactions { pool_index: u64::decode(&mut payload)? }
            }
            EXPIRE_TRANSACTIONS_TAG => {
                Self::ExpireTransactions { below: PoolAdmissionId::decode(&mut payload)? }
            }
            BASE_VALUES_TAG => Self::BaseValues(Vec::decode(&mut payload)?),
            LEADERSHIP_TAG => Self::Leadership { id: u64::decode(&mut payload)? },
            SUBMITTED_PAYLOAD_TAG => {
                Self::SubmittedPayload(Box::new(SubmittedPayload::decode(&mut payload)?))
            }
            NEW_HEAD_TAG => {
                Self::NewHead(Box::new(RlpNewHeadEntry::decode(&mut payload)?.try_into()?))
            }
            DEVELOPMENT_TAG => {
                let entry = serde_json::from_slice(payload);
                let entry = entry.map_err(|error| {
                    LogEntryDecodeError::MalformedDevelopmentCommand(error.to_string())
                })?;
                return Ok(Self::Development(Box::new(entry)));
            }
            [_, got] => return Err(LogEntryDecodeError::UnknownKind { got }),
        };
        if payload.is_empty() { Ok(entry) } else { Err(alloy_rlp::Error::UnexpectedLength.into()) }
    }
}

/// Returns whether an encoded log entry is a [`LogEntry::Admit`], judging by its tag.
pub fn is_tx_admission_entry(bytes: &[u8]) -> bool {
    bytes.starts_with(&ADMIT_TAG)
}

/// Returns whether an encoded log entry is a [`LogEntry::Development`], judging by its tag.
pub fn is_dev_command_entry(bytes: &[u8]) -> bool {
    bytes.starts_with(&DEVELOPMENT_TAG)
}

/// Returns whether an encoded log entry is a [`LogEntry::SubmittedPayload`], judging by its tag.
pub fn is_submitted_payload_entry(bytes: &[u8]) -> bool {
    bytes.starts_with(&SUBMITTED_PAYLOAD_TAG)
}

/// Returns whether an encoded log entry is a [`LogEntry::NewHead`], judging by its tag.
pub fn is_new_head_entry(bytes: &[u8]) -> bool {
    bytes.starts_with(&NEW_HEAD_TAG)
}

impl TxAdmissionBatch {
    /// Encodes the transaction batch as a `LogEntry::Admit` for the Raft log.
    pub fn encode_entry(&self) -> Bytes {
        let mut out = self.new_writer();
        out.write_raw(&ADMIT_TAG);
        compact_encoding::write_batch(self, &mut out);
        out.finish().into()
    }

    /// Encodes the transaction batch without a log entry tag, as the member that received it
    /// forwards it to the leader.
    pub fn encode(&self) -> Bytes {
        let mut out = self.new_writer();
        compact_encoding::write_batch(self, &mut out);
        out.finish().into()
    }

    /// Decodes a transaction batch from the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        let mut input = CompactLogEntryDecoder::new(bytes);
        let batch = compact_encoding::read_batch(&mut input)?;
        input.finish()?;
        Ok(batch)
    }

    fn new_writer(&self) -> CompactLogEntryEncoder {
        let sizes =
            self.transactions.iter().map(|tx| BATCH_CAPACITY_PER_TX_BYTES + tx.input().len());
        CompactLogEntryEncoder::with_capacity(sizes.sum())
    }
}

impl BlockLogEntry {
    /// Encodes the block as a `LogEntry::Block`.
    pub fn encode_entry(&self) -> Bytes {
        let mut out = CompactLogEntryEncoder::with_capacity(
            BLOCK_CAPACITY_PER_TX_BYTES * self.transactions.len(),
        );
        out.write_raw(if self.access_list.is_some() { &BLOCK_WITH_BAL_TAG } else { &BLOCK_TAG });
        compact_encoding::write_block(self, &mut out);
        if let Some(access_list) = &self.access_list {
            out.write_length_prefixed(access_list);
        }
        out.finish().into()
    }

    fn decode(tag: LogEntryTag, bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        let mut input = CompactLogEntryDecoder::new(bytes);
        let mut block = compact_encoding::read_block(&mut input)?;
        if tag == BLOCK_WITH_BAL_TAG {
            block.access_list = Some(Bytes::copy_from_slice(input.read_length_prefixed()?));
        }
        input.finish()?;
        Ok(block)
    }
}

impl InstantBlockLogEntry {
    /// Encodes a block with its new transactions for the Raft log: the tag, the batch, and then a
    /// whole `Block` entry.
    fn encode_entry(&self) -> Bytes {
        let mut out = self.tx_batch.new_writer();
        out.write_raw(&INSTANT_BLOCK_TAG);
        compact_encoding::write_batch(&self.tx_batch, &mut out);
        out.write_raw(&self.block.encode_entry());
        out.finish().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        let mut input = CompactLogEntryDecoder::new(bytes);
        let tx_batch = compact_encoding::read_batch(&mut input)?;
        match [input.read_byte()?, input.read_byte()?] {
            tag @ (BLOCK_TAG | BLOCK_WITH_BAL_TAG) => {
                Ok(Self { tx_batch, block: BlockLogEntry::decode(tag, input.remaining_mut())? })
            }
            [_, got] => Err(LogEntryDecodeError::UnknownKind { got }),
        }
    }
}

fn encode_rlp_entry(tag: LogEntryTag, payload: &impl Encodable) -> Bytes {
    let mut out = Vec::with_capacity(2 + payload.length());
    out.extend(tag);
    payload.encode(&mut out);
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;

    #[test]
    fn raft_entry_whose_format_version_does_not_match_its_type_is_rejected() {
        let admit = LogEntry::Admit(TxAdmissionBatch::default());
        assert_eq!(admit.encode(), [3, 1, 0][..]);
        assert_eq!(LogEntry::decode(&[3, 1, 0]), Ok(admit));
        let evict = LogEntry::EvictTransactions { pool_index: 0x102 };
        assert_eq!(evict.encode(), [4, 6, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&evict.encode()), Ok(evict));
        let expire = LogEntry::ExpireTransactions { below: PoolAdmissionId(0x102) };
        assert_eq!(expire.encode(), [4, 8, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&expire.encode()), Ok(expire));
        let leadership = LogEntry::Leadership { id: 0x102 };
        assert_eq!(leadership.encode(), [4, 11, 0x82, 1, 2][..]);
        assert_eq!(LogEntry::decode(&leadership.encode()), Ok(leadership));
        let values =
            LogEntry::BaseValues(vec![ForkBaseValue { key: B256::ZERO, bytes: vec![7].into() }]);
        assert_eq!(values.encode(), [&[4, 9, 0xe3, 0xe2, 0xa0][..], &[0; 32], &[7]].concat());
        assert_eq!(LogEntry::decode(&values.encode()), Ok(values));
        for (bytes, error) in [
            (&[][..], LogEntryDecodeError::Empty),
            (&[4], LogEntryDecodeError::Empty),
            (&[2, 1, 0], LogEntryDecodeError::UnsupportedVersion { got: 2 }),
            (&[5, 1, 0], LogEntryDecodeError::UnsupportedVersion { got: 5 }),
            (&[4, 1, 0], LogEntryDecodeError::UnknownKind { got: 1 }),
            (&[4, 0xff, 0], LogEntryDecodeError::UnknownKind { got: 0xff }),
        ] {
            assert_eq!(LogEntry::decode(bytes), Err(error), "{bytes:?}");
        }
    }
}
