//! The response of `blockraft_txStatus`.

use alloy_primitives::{B256, U64};
use blockraft_primitives::TransactionDropReason;
use blockraft_txpool::PoolRemovalReason;
use serde::{Deserialize, Serialize};

/// Whether a transaction is in the pool or in a block, or why it will get no receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum TxStatus {
    /// The transaction is in a block.
    Included {
        /// The number of the block that includes the transaction.
        block_number: U64,
    },
    /// The transaction is in the pool, and waits only for room in a block.
    Pending,
    /// The transaction is in the pool, but is not executable yet.
    Queued {
        /// The condition that the transaction waits for.
        reason: TxQueuedReason,
    },
    /// A transaction with the same nonce and higher fees took its place.
    Replaced {
        /// The hash of the replacement transaction.
        by: B256,
    },
    /// The transaction has left the pool.
    Dropped {
        /// The reason for the drop.
        reason: TxDropReason,
    },
    /// This member has not seen the transaction, or has forgotten why it left the pool.
    Unknown,
}

/// The condition that a queued transaction waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TxQueuedReason {
    /// An earlier nonce of the transaction's sender is missing.
    NonceGap,
    /// The transaction's fee cap is below the next block's base fee.
    BaseFee,
    /// The transaction's blob fee cap is below the next block's blob base fee.
    BlobFee,
}

/// The reason for which a transaction was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TxDropReason {
    /// A block used the transaction's nonce for another transaction, or for an authorization
    /// (EIP-7702).
    NonceUsed,
    /// The sender's balance fell below the transaction's cost.
    InsufficientFunds,
    /// The transaction was evicted because the pool was nearly full.
    Evicted,
    /// The transaction waited behind a nonce gap for its whole lifetime.
    Expired,
    /// No block can include the transaction any more, because the hardfork, the gas limit or its
    /// sender's account has changed.
    Invalid,
    /// The executor failed on the transaction, or its result does not fit into a log entry.
    Quarantined,
    /// A test method removed the transaction, or its block was unwound and the pool did not readmit
    /// it.
    Removed,
    /// The transaction's sender was removed from the allowlist of senders, or from that of
    /// deployers.
    NotAuthorized,
}

impl From<PoolRemovalReason> for TxStatus {
    fn from(departure: PoolRemovalReason) -> Self {
        let reason = match departure {
            PoolRemovalReason::Replaced { by } => return Self::Replaced { by },
            PoolRemovalReason::NonceUsed => TxDropReason::NonceUsed,
            PoolRemovalReason::Unaffordable => TxDropReason::InsufficientFunds,
            PoolRemovalReason::Evicted => TxDropReason::Evicted,
            PoolRemovalReason::Expired => TxDropReason::Expired,
            PoolRemovalReason::Dropped(TransactionDropReason::Invalid) => TxDropReason::Invalid,
            PoolRemovalReason::Dropped(TransactionDropReason::Poison) => TxDropReason::Quarantined,
            PoolRemovalReason::NotAuthorized => TxDropReason::NotAuthorized,
            PoolRemovalReason::Removed => TxDropReason::Removed,
        };
        Self::Dropped { reason }
    }
}
