//! The response of `blockraft_txStatus`.

use alloy_primitives::{B256, U64};
use blockraft_primitives::DropReason;
use blockraft_txpool::Departure;
use serde::{Deserialize, Serialize};

/// Where a transaction is, or why it will get no receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum TxStatus {
    /// The transaction is in a block.
    Included {
        /// The block.
        block_number: U64,
    },
    /// It is in the pool, and waits only for room in a block.
    Pending,
    /// It is in the pool, and cannot run yet.
    Queued {
        /// The condition that blocks it.
        reason: QueueReason,
    },
    /// A transaction with the same nonce and higher fees took its place.
    Replaced {
        /// The replacement.
        by: B256,
    },
    /// The transaction has left the pool.
    Dropped {
        /// The reason for the drop.
        reason: TxDropReason,
    },
    /// This member has not seen it, or has forgotten why it left the pool.
    Unknown,
}

/// The condition that a queued transaction waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum QueueReason {
    /// An earlier nonce of its sender is missing.
    NonceGap,
    /// Its fee cap is below the next block's base fee.
    BaseFee,
    /// Its blob fee cap is below the next block's blob base fee.
    BlobFee,
}

/// The reason for which a transaction was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TxDropReason {
    /// A block used its nonce for another transaction, or for an authorization (EIP-7702).
    NonceUsed,
    /// The sender's balance fell below its cost.
    InsufficientFunds,
    /// The pool was nearly full.
    Evicted,
    /// It waited behind a nonce gap for its whole lifetime.
    Expired,
    /// No block can hold it any more: a fork, the gas limit or its sender has changed.
    Invalid,
    /// The executor failed on it, or its result does not fit into a log entry.
    Quarantined,
    /// A test method removed it, or its block was unwound and the pool did not readmit it.
    Removed,
    /// Its sender was removed from the allowlist of senders, or from that of deployers.
    NotAuthorized,
}

impl From<Departure> for TxStatus {
    fn from(departure: Departure) -> Self {
        let reason = match departure {
            Departure::Replaced { by } => return Self::Replaced { by },
            Departure::NonceUsed => TxDropReason::NonceUsed,
            Departure::Unaffordable => TxDropReason::InsufficientFunds,
            Departure::Evicted => TxDropReason::Evicted,
            Departure::Expired => TxDropReason::Expired,
            Departure::Dropped(DropReason::Invalid) => TxDropReason::Invalid,
            Departure::Dropped(DropReason::Poison) => TxDropReason::Quarantined,
            Departure::NotAuthorized => TxDropReason::NotAuthorized,
            Departure::Removed => TxDropReason::Removed,
        };
        Self::Dropped { reason }
    }
}
