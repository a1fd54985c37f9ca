//! Log entries for a chain that a consensus client drives: execution payloads and forkchoice
//! updates.

use crate::{
    LogEntryDecodeError, Receipt, StateDiff, Transaction,
    storage_encoding::{RlpReceipt, RlpTransactionWithSender, decode_transaction},
};
use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawal;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::{RlpDecodable, RlpEncodable};
use std::sync::Arc;

/// The log entry of an executed block that came from outside the cluster. Its transactions need not
/// be in the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct ExecutedPayloadLogEntry {
    /// The complete header, including the state root.
    pub header: Header,
    /// The transactions, in block order.
    pub transactions: Vec<Transaction>,
    /// The withdrawals (EIP-4895); `None` before Shanghai.
    pub withdrawals: Option<Vec<Withdrawal>>,
    /// One receipt per transaction.
    pub receipts: Vec<Receipt>,
    /// The block's state diff.
    pub diff: StateDiff,
    /// The block access list, RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
    /// The ommers, which only a followed proof-of-work chain has.
    pub ommers: Vec<Header>,
}

/// A forkchoice update. It takes effect only if the head is still the one that its proposer saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct ForkchoiceEntry {
    /// The hash of the head that the proposer saw, which this entry changes or confirms.
    pub expected_head: B256,
    /// The height of the new head, which is either the current head or an ancestor to unwind to.
    pub head_number: u64,
    /// Hash of the new head.
    pub head_hash: B256,
    /// Hash of the safe block, which is not expected to be reorganised; zero if unknown.
    pub safe: B256,
    /// Hash of the finalized block, which is never reorganised; zero if unknown.
    pub finalized: B256,
}

/// A payload as received from a consensus client. It may not have been executed by any member.
#[derive(Clone, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
pub struct SubmittedPayload {
    /// Hash of the block.
    pub hash: B256,
    /// The hash of the parent block.
    pub parent_hash: B256,
    /// Height of the block.
    pub number: u64,
    /// The RLP encoding of the whole block.
    pub block_rlp: Bytes,
    /// The block access list, RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// An atomic head change, which replaces the blocks above an ancestor with others. It takes effect
/// only if the head is the one that its proposer saw, or one on the path to the new head.
#[derive(Clone, Debug, PartialEq)]
pub struct NewHeadLogEntry {
    /// The hash of the head that the proposer saw, which this entry changes or confirms.
    pub expected_head: B256,
    /// Height of the common ancestor, the last block that is kept.
    pub ancestor_number: u64,
    /// Hash of the common ancestor.
    pub ancestor_hash: B256,
    /// The blocks that follow the common ancestor, oldest first.
    pub payloads: Vec<Arc<ExecutedPayloadLogEntry>>,
    /// The new safe and finalized blocks.
    pub finality: FinalityHashes,
    /// The request to build a payload that the consensus client will fetch later. Any member can
    /// build it.
    pub build_request: Option<PayloadBuildRequest>,
}

/// Hashes of the safe and finalized blocks that a consensus client reported; zero if it reported
/// none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct FinalityHashes {
    /// The hash of the safe block, which is not expected to be reorganised.
    pub safe: B256,
    /// The hash of the finalized block, which is never reorganised.
    pub finalized: B256,
}

/// A consensus client's request to build a payload on a given parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PayloadBuildRequest {
    /// The hash of the block to build on.
    pub parent: B256,
    /// The payload attributes.
    pub attributes: PayloadBuildAttributes,
}

/// The payload attributes that a consensus client chooses for a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PayloadBuildAttributes {
    /// The block's timestamp in Unix seconds, which is greater than the parent's.
    pub timestamp: u64,
    /// The block's PREVRANDAO value.
    pub prev_randao: B256,
    /// The account that receives the priority fees.
    pub fee_recipient: Address,
    /// The withdrawals (EIP-4895); `None` before Shanghai.
    pub withdrawals: Option<Vec<Withdrawal>>,
    /// The parent beacon block root (EIP-4788); `None` before Cancun.
    pub parent_beacon_block_root: Option<B256>,
    /// The slot number (EIP-7843); `None` before Amsterdam.
    pub slot_number: Option<u64>,
    /// The target gas limit. Before Amsterdam, the member's own target applies.
    pub target_gas_limit: Option<u64>,
}

#[derive(RlpEncodable, RlpDecodable)]
pub(crate) struct RlpNewHeadEntry {
    expected_head: B256,
    ancestor_number: u64,
    ancestor_hash: B256,
    payloads: Vec<RlpPayloadEntry>,
    finality: FinalityHashes,
    build_request: Vec<RlpPayloadBuildRequest>,
}

/// The RLP form of a consensus client's request to build a payload. Optional fields are lists of
/// zero or one item.
#[derive(RlpEncodable, RlpDecodable)]
struct RlpPayloadBuildRequest {
    parent: B256,
    timestamp: u64,
    prev_randao: B256,
    fee_recipient: Address,
    withdrawals: Vec<Vec<Withdrawal>>,
    parent_beacon_block_root: Vec<B256>,
    slot_number: Vec<u64>,
    target_gas_limit: Vec<u64>,
}

/// The RLP form of a payload. The withdrawals are a nested list, to distinguish an absent list from
/// an empty one.
#[derive(RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
pub(crate) struct RlpPayloadEntry {
    header: Header,
    transactions: Vec<RlpTransactionWithSender>,
    withdrawals: Vec<Vec<Withdrawal>>,
    receipts: Vec<RlpReceipt>,
    diff: StateDiff,
    access_list: Option<Bytes>,
    ommers: Option<Vec<Header>>,
}

impl From<&ExecutedPayloadLogEntry> for RlpPayloadEntry {
    fn from(entry: &ExecutedPayloadLogEntry) -> Self {
        Self {
            header: entry.header.clone(),
            transactions: entry.transactions.iter().map(RlpTransactionWithSender::from).collect(),
            withdrawals: entry.withdrawals.iter().cloned().collect(),
            receipts: entry.receipts.iter().map(RlpReceipt::from).collect(),
            diff: entry.diff.clone(),
            access_list: entry.access_list.clone(),
            ommers: (!entry.ommers.is_empty()).then(|| entry.ommers.clone()),
        }
    }
}

impl TryFrom<RlpPayloadEntry> for ExecutedPayloadLogEntry {
    type Error = LogEntryDecodeError;

    fn try_from(rlp: RlpPayloadEntry) -> Result<Self, LogEntryDecodeError> {
        Ok(Self {
            header: rlp.header,
            transactions: rlp
                .transactions
                .into_iter()
                .map(decode_transaction)
                .collect::<Result<_, _>>()?,
            withdrawals: list_to_option(rlp.withdrawals)?,
            receipts: rlp.receipts.into_iter().map(Receipt::try_from).collect::<Result<_, _>>()?,
            diff: rlp.diff,
            access_list: rlp.access_list,
            ommers: rlp.ommers.unwrap_or_default(),
        })
    }
}

impl From<&NewHeadLogEntry> for RlpNewHeadEntry {
    fn from(entry: &NewHeadLogEntry) -> Self {
        Self {
            expected_head: entry.expected_head,
            ancestor_number: entry.ancestor_number,
            ancestor_hash: entry.ancestor_hash,
            payloads: entry.payloads.iter().map(|payload| (&**payload).into()).collect(),
            finality: entry.finality,
            build_request: entry.build_request.iter().map(RlpPayloadBuildRequest::from).collect(),
        }
    }
}

impl TryFrom<RlpNewHeadEntry> for NewHeadLogEntry {
    type Error = LogEntryDecodeError;

    fn try_from(rlp: RlpNewHeadEntry) -> Result<Self, LogEntryDecodeError> {
        let payloads = rlp.payloads.into_iter().map(ExecutedPayloadLogEntry::try_from);
        Ok(Self {
            expected_head: rlp.expected_head,
            ancestor_number: rlp.ancestor_number,
            ancestor_hash: rlp.ancestor_hash,
            payloads: payloads.map(|payload| payload.map(Arc::new)).collect::<Result<_, _>>()?,
            finality: rlp.finality,
            build_request: list_to_option(rlp.build_request)?
                .map(PayloadBuildRequest::try_from)
                .transpose()?,
        })
    }
}

impl From<&PayloadBuildRequest> for RlpPayloadBuildRequest {
    fn from(build: &PayloadBuildRequest) -> Self {
        let attributes = &build.attributes;
        Self {
            parent: build.parent,
            timestamp: attributes.timestamp,
            prev_randao: attributes.prev_randao,
            fee_recipient: attributes.fee_recipient,
            withdrawals: attributes.withdrawals.iter().cloned().collect(),
            parent_beacon_block_root: attributes.parent_beacon_block_root.into_iter().collect(),
            slot_number: attributes.slot_number.into_iter().collect(),
            target_gas_limit: attributes.target_gas_limit.into_iter().collect(),
        }
    }
}

impl TryFrom<RlpPayloadBuildRequest> for PayloadBuildRequest {
    type Error = LogEntryDecodeError;

    fn try_from(rlp: RlpPayloadBuildRequest) -> Result<Self, LogEntryDecodeError> {
        let attributes = PayloadBuildAttributes {
            timestamp: rlp.timestamp,
            prev_randao: rlp.prev_randao,
            fee_recipient: rlp.fee_recipient,
            withdrawals: list_to_option(rlp.withdrawals)?,
            parent_beacon_block_root: list_to_option(rlp.parent_beacon_block_root)?,
            slot_number: list_to_option(rlp.slot_number)?,
            target_gas_limit: list_to_option(rlp.target_gas_limit)?,
        };
        Ok(Self { parent: rlp.parent, attributes })
    }
}

fn list_to_option<T>(list: Vec<T>) -> Result<Option<T>, LogEntryDecodeError> {
    let mut items = list.into_iter();
    match (items.next(), items.next()) {
        (item, None) => Ok(item),
        (_, Some(_)) => {
            Err(LogEntryDecodeError::Malformed("an optional field has more than one value"))
        }
    }
}
