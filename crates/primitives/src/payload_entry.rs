//! Log entries for a chain that a consensus client drives: execution payloads and forkchoice
//! updates.

use crate::{
    EntryError, Receipt, StateDiff, Transaction,
    entry::{WireReceipt, WireTransaction, decode_transaction},
};
use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawal;
use alloy_primitives::{Address, B256, Bytes};
use alloy_rlp::{RlpDecodable, RlpEncodable};
use std::sync::Arc;

/// A complete block received from outside the cluster. Its transactions need not be in the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PayloadEntry {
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
    /// Hash of the head that this entry changes or confirms.
    pub from: B256,
    /// Height of the new head: `from` itself, or an ancestor to unwind to.
    pub number: u64,
    /// Hash of the new head.
    pub hash: B256,
    /// Hash of the safe block, which is not expected to be reorganised; zero if unknown.
    pub safe: B256,
    /// Hash of the finalized block, which is never reorganised; zero if unknown.
    pub finalized: B256,
}

/// A payload as received from a consensus client. It may not have been executed by any member.
#[derive(Clone, Debug, PartialEq, Eq, RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
pub struct NamedPayload {
    /// Hash of the block.
    pub hash: B256,
    /// Hash of the block before it.
    pub parent: B256,
    /// Height of the block.
    pub number: u64,
    /// The whole block, RLP.
    pub block: Bytes,
    /// The block access list, RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// An atomic head change, which replaces the blocks above an ancestor with others. It takes effect
/// only if the head is the one that its proposer saw, or one on the path to the new head.
#[derive(Clone, Debug, PartialEq)]
pub struct NewHeadEntry {
    /// Hash of the head that this entry changes or confirms.
    pub from: B256,
    /// Height of the common ancestor, the last block that is kept.
    pub number: u64,
    /// Hash of the common ancestor.
    pub ancestor: B256,
    /// The blocks that follow it, oldest first.
    pub payloads: Vec<Arc<PayloadEntry>>,
    /// The new safe and finalized blocks.
    pub finality: Finality,
    /// A payload that the consensus client will request. Any member can build it.
    pub build: Option<PayloadBuild>,
}

/// Hashes of the safe and finalized blocks that a consensus client reported; zero if it reported
/// none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, RlpEncodable, RlpDecodable)]
pub struct Finality {
    /// The safe block, which is not expected to be reorganised.
    pub safe: B256,
    /// The finalized block, which is never reorganised.
    pub finalized: B256,
}

/// A consensus client's request to build a payload on a given parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PayloadBuild {
    /// Hash of the parent.
    pub parent: B256,
    /// The payload attributes.
    pub request: PayloadRequest,
}

/// The payload attributes that a consensus client chooses for a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PayloadRequest {
    /// Unix time in seconds, above the parent's.
    pub timestamp: u64,
    /// PREVRANDAO.
    pub prev_randao: B256,
    /// Receives the priority fees.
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
pub(crate) struct WireNewHead {
    from: B256,
    number: u64,
    ancestor: B256,
    payloads: Vec<WirePayload>,
    finality: Finality,
    build: Vec<WireBuild>,
}

/// The RLP form of a build request. Optional fields are lists of zero or one item.
#[derive(RlpEncodable, RlpDecodable)]
struct WireBuild {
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
pub(crate) struct WirePayload {
    header: Header,
    transactions: Vec<WireTransaction>,
    withdrawals: Vec<Vec<Withdrawal>>,
    receipts: Vec<WireReceipt>,
    diff: StateDiff,
    access_list: Option<Bytes>,
    ommers: Option<Vec<Header>>,
}

impl From<&PayloadEntry> for WirePayload {
    fn from(entry: &PayloadEntry) -> Self {
        Self {
            header: entry.header.clone(),
            transactions: entry.transactions.iter().map(WireTransaction::from).collect(),
            withdrawals: entry.withdrawals.iter().cloned().collect(),
            receipts: entry.receipts.iter().map(WireReceipt::from).collect(),
            diff: entry.diff.clone(),
            access_list: entry.access_list.clone(),
            ommers: (!entry.ommers.is_empty()).then(|| entry.ommers.clone()),
        }
    }
}

impl TryFrom<WirePayload> for PayloadEntry {
    type Error = EntryError;

    fn try_from(wire: WirePayload) -> Result<Self, EntryError> {
        Ok(Self {
            header: wire.header,
            transactions: wire
                .transactions
                .into_iter()
                .map(decode_transaction)
                .collect::<Result<_, _>>()?,
            withdrawals: at_most_one(wire.withdrawals)?,
            receipts: wire.receipts.into_iter().map(Receipt::try_from).collect::<Result<_, _>>()?,
            diff: wire.diff,
            access_list: wire.access_list,
            ommers: wire.ommers.unwrap_or_default(),
        })
    }
}

impl From<&NewHeadEntry> for WireNewHead {
    fn from(entry: &NewHeadEntry) -> Self {
        Self {
            from: entry.from,
            number: entry.number,
            ancestor: entry.ancestor,
            payloads: entry.payloads.iter().map(|payload| (&**payload).into()).collect(),
            finality: entry.finality,
            build: entry.build.iter().map(WireBuild::from).collect(),
        }
    }
}

impl TryFrom<WireNewHead> for NewHeadEntry {
    type Error = EntryError;

    fn try_from(wire: WireNewHead) -> Result<Self, EntryError> {
        let payloads = wire.payloads.into_iter().map(PayloadEntry::try_from);
        Ok(Self {
            from: wire.from,
            number: wire.number,
            ancestor: wire.ancestor,
            payloads: payloads.map(|payload| payload.map(Arc::new)).collect::<Result<_, _>>()?,
            finality: wire.finality,
            build: at_most_one(wire.build)?.map(PayloadBuild::try_from).transpose()?,
        })
    }
}

impl From<&PayloadBuild> for WireBuild {
    fn from(build: &PayloadBuild) -> Self {
        let request = &build.request;
        Self {
            parent: build.parent,
            timestamp: request.timestamp,
            prev_randao: request.prev_randao,
            fee_recipient: request.fee_recipient,
            withdrawals: request.withdrawals.iter().cloned().collect(),
            parent_beacon_block_root: request.parent_beacon_block_root.into_iter().collect(),
            slot_number: request.slot_number.into_iter().collect(),
            target_gas_limit: request.target_gas_limit.into_iter().collect(),
        }
    }
}

impl TryFrom<WireBuild> for PayloadBuild {
    type Error = EntryError;

    fn try_from(wire: WireBuild) -> Result<Self, EntryError> {
        let request = PayloadRequest {
            timestamp: wire.timestamp,
            prev_randao: wire.prev_randao,
            fee_recipient: wire.fee_recipient,
            withdrawals: at_most_one(wire.withdrawals)?,
            parent_beacon_block_root: at_most_one(wire.parent_beacon_block_root)?,
            slot_number: at_most_one(wire.slot_number)?,
            target_gas_limit: at_most_one(wire.target_gas_limit)?,
        };
        Ok(Self { parent: wire.parent, request })
    }
}

fn at_most_one<T>(list: Vec<T>) -> Result<Option<T>, EntryError> {
    let mut items = list.into_iter();
    match (items.next(), items.next()) {
        (item, None) => Ok(item),
        (_, Some(_)) => Err(EntryError::Malformed("more than one of what may be absent")),
    }
}
