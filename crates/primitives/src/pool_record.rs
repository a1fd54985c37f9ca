//! The stored form of pool transactions, which lets the replicated pool survive a restart.

use crate::{
    AdmissionId, EntryError, Transaction,
    entry::{WireTransaction, decode_transaction},
};
use alloy_rlp::{Decodable, RlpDecodable, RlpEncodable};

/// The stored record of a transaction in the replicated pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolRecord {
    /// The transaction's admission sequence number.
    pub id: AdmissionId,
    /// The log index of the `Admit` entry that admitted the transaction.
    pub admitted_at: u64,
    /// The log index of the `Admit` entry that replaced the transaction, if one did. A replaced
    /// transaction is retained for blocks that were built before the replacement was applied, and
    /// is never offered to a new block.
    pub replaced_at: Option<u64>,
    /// The pooled transaction, with its sender.
    pub transaction: Transaction,
    /// The ordering position that a replacement inherited, from cluster version 2 on. If `None`,
    /// the position is `id`.
    pub place: Option<AdmissionId>,
}

/// A change that an applied log entry makes to the stored transaction pool.
#[derive(Clone, Debug, PartialEq)]
pub enum PoolChange {
    /// Inserts or updates a record.
    Put(PoolRecord),
    /// Removes the record of a transaction that was included, dropped or stale.
    Remove(AdmissionId),
}

#[derive(RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
struct WireRecord {
    id: AdmissionId,
    admitted_at: u64,
    /// The index of the replacing entry, or zero for none. Log index 0 holds the first membership,
    /// so it is never an `Admit` entry.
    replaced_at: u64,
    transaction: WireTransaction,
    /// The ordering position plus one, because RLP cannot distinguish a trailing zero from an
    /// absent value.
    place: Option<u64>,
}

impl PoolRecord {
    /// Encodes the record for storage.
    pub fn encode(&self) -> Vec<u8> {
        alloy_rlp::encode(WireRecord {
            id: self.id,
            admitted_at: self.admitted_at,
            replaced_at: self.replaced_at.unwrap_or(0),
            transaction: WireTransaction::from(&self.transaction),
            place: self.place.map(|position| position.0 + 1),
        })
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, EntryError> {
        let rlp = WireRecord::decode(&mut bytes)?;
        Ok(Self {
            id: rlp.id,
            admitted_at: rlp.admitted_at,
            replaced_at: (rlp.replaced_at != 0).then_some(rlp.replaced_at),
            transaction: decode_transaction(rlp.transaction)?,
            place: rlp.place.and_then(|position| position.checked_sub(1)).map(AdmissionId),
        })
    }
}
