//! The stored form of pool transactions, which lets the replicated pool survive a restart.

use crate::{
    LogEntryDecodeError, PoolAdmissionId, Transaction,
    storage_encoding::{RlpTransactionWithSender, decode_transaction},
};
use alloy_rlp::{Decodable, RlpDecodable, RlpEncodable};

/// The stored record of a transaction in the replicated pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolTransactionRecord {
    /// The sequence number that the transaction got when it entered the pool.
    pub admission_id: PoolAdmissionId,
    /// The log index of the `Admit` entry that admitted the transaction.
    pub admitted_at_index: u64,
    /// The log index of the `Admit` entry that replaced the transaction, if one did. A replaced
    /// transaction is retained for blocks that were built before the replacement was applied, and
    /// is never offered to a new block.
    pub replaced_at_index: Option<u64>,
    /// The pooled transaction, with its sender.
    pub transaction: Transaction,
    /// The position in the block selection order that a replacement inherited from the transaction
    /// that it replaced, from cluster version 2 on. If `None`, the position is `admission_id`.
    pub inherited_queue_position: Option<PoolAdmissionId>,
}

/// A change that an applied log entry makes to the stored transaction pool.
#[derive(Clone, Debug, PartialEq)]
pub enum StoredPoolChange {
    /// Inserts or updates the stored record of a pooled transaction.
    Put(PoolTransactionRecord),
    /// Removes the record of a transaction that was included, dropped or stale.
    Remove(PoolAdmissionId),
}

#[derive(RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
struct RlpPoolTransactionRecord {
    id: PoolAdmissionId,
    admitted_at_index: u64,
    /// The Raft log index of the entry that replaced the transaction, or zero for none. Log index 0
    /// holds the first membership, so it is never an `Admit` entry.
    replaced_at_index: u64,
    transaction: RlpTransactionWithSender,
    /// The transaction's inherited position in the block selection order plus one, because RLP
    /// cannot distinguish a trailing zero from an absent value.
    inherited_position: Option<u64>,
}

impl PoolTransactionRecord {
    /// Encodes the pooled transaction's record for storage.
    pub fn encode(&self) -> Vec<u8> {
        alloy_rlp::encode(RlpPoolTransactionRecord {
            id: self.admission_id,
            admitted_at_index: self.admitted_at_index,
            replaced_at_index: self.replaced_at_index.unwrap_or(0),
            transaction: RlpTransactionWithSender::from(&self.transaction),
            inherited_position: self.inherited_queue_position.map(|position| position.0 + 1),
        })
    }

    /// Decodes a pooled transaction's record from the output of [`Self::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, LogEntryDecodeError> {
        let rlp = RlpPoolTransactionRecord::decode(&mut bytes)?;
        Ok(Self {
            admission_id: rlp.id,
            admitted_at_index: rlp.admitted_at_index,
            replaced_at_index: (rlp.replaced_at_index != 0).then_some(rlp.replaced_at_index),
            transaction: decode_transaction(rlp.transaction)?,
            inherited_queue_position: rlp
                .inherited_position
                .and_then(|position| position.checked_sub(1))
                .map(PoolAdmissionId),
        })
    }
}
