//! Records why transactions left the pool without being included in a block.
//!
//! This information is only reported to clients. It is kept in memory and affects no decision.

use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{TransactionDropReason, limits::POOL_REMOVAL_REASON_COUNT_MAX};
use std::collections::VecDeque;

/// The reason for which a transaction left the pool without being included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolRemovalReason {
    /// A transaction with the same nonce and higher fees took its place.
    Replaced {
        /// The replacement's hash.
        by: B256,
    },
    /// A block used the transaction's nonce: for another transaction, or for an authorization
    /// (EIP-7702).
    NonceUsed,
    /// The sender's balance fell below the transaction's cost.
    Unaffordable,
    /// The transaction was evicted from a nearly full pool.
    Evicted,
    /// The transaction waited behind a nonce gap for its whole lifetime.
    Expired,
    /// A block dropped the transaction instead of including it.
    Dropped(TransactionDropReason),
    /// A client of a development chain removed the transaction, or its block was unwound and it was
    /// not readmitted.
    Removed,
    /// The transaction's sender was removed from the allowlist of senders or of contract deployers,
    /// or that list was enabled without it.
    NotAuthorized,
}

/// The reasons for the latest removals from the pool, by transaction hash.
#[derive(Clone, Debug, Default)]
pub(super) struct PoolRemovalHistory {
    /// The sequence number and reason of each transaction's latest removal. A transaction that is
    /// resubmitted can be removed again.
    by_hash: B256Map<(u64, PoolRemovalReason)>,
    /// The sequence number and transaction hash of each removal from the pool, oldest first.
    order: VecDeque<(u64, B256)>,
}

impl PoolRemovalHistory {
    pub(super) fn record(&mut self, hash: B256, reason: PoolRemovalReason) {
        let sequence = self.count();
        if self.order.len() == POOL_REMOVAL_REASON_COUNT_MAX
            && let Some((oldest, hash)) = self.order.pop_front()
            && self.by_hash.get(&hash).is_some_and(|(latest, _)| *latest == oldest)
        {
            self.by_hash.remove(&hash);
        }
        self.order.push_back((sequence, hash));
        self.by_hash.insert(hash, (sequence, reason));
    }

    pub(super) fn count(&self) -> u64 {
        self.order.back().map_or(0, |(last, _)| last + 1)
    }

    pub(super) fn since(&self, count: u64) -> Vec<(B256, PoolRemovalReason)> {
        let first = self.order.partition_point(|(sequence, _)| *sequence < count);
        self.order.range(first..).filter_map(|(_, hash)| Some((*hash, self.get(hash)?))).collect()
    }

    pub(super) fn get(&self, hash: &B256) -> Option<PoolRemovalReason> {
        self.by_hash.get(hash).map(|(_, reason)| *reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::U256;

    #[test]
    fn pool_removal_history_evicts_oldest_and_refreshes_repeated_entries() {
        let hash = |n: usize| B256::from(U256::from(n));
        let mut history = PoolRemovalHistory::default();
        (0..POOL_REMOVAL_REASON_COUNT_MAX)
            .for_each(|n| history.record(hash(n), PoolRemovalReason::Evicted));
        history.record(hash(1), PoolRemovalReason::Expired);
        history.record(hash(usize::MAX), PoolRemovalReason::Removed);
        let known = [0, 1, 2].map(|n| history.get(&hash(n)));
        assert_eq!(
            known,
            [None, Some(PoolRemovalReason::Expired), Some(PoolRemovalReason::Evicted)]
        );
        assert_eq!(history.by_hash.len(), POOL_REMOVAL_REASON_COUNT_MAX);
    }
}
