//! Why transactions left the pool without a receipt.
//!
//! This information is only reported to clients. It is kept in memory and affects no decision.

use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{DropReason, limits::POOL_DEPARTURE_COUNT_MAX};
use std::collections::VecDeque;

/// The reason for which a transaction left the pool without being included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// A transaction with the same nonce and higher fees took its place.
    Replaced {
        /// The replacement's hash.
        by: B256,
    },
    /// A block used its nonce: for another transaction, or for an authorization (EIP-7702).
    NonceUsed,
    /// The sender's balance fell below its cost.
    Unaffordable,
    /// The pool was nearly full.
    Evicted,
    /// It waited behind a nonce gap for its whole lifetime.
    Expired,
    /// A block dropped it.
    Dropped(DropReason),
    /// A client of a development chain removed it, or its block was unwound and it was not
    /// readmitted.
    Removed,
    /// An allowlist stopped allowing it.
    NotAuthorized,
}

/// The latest departures, by transaction hash.
#[derive(Clone, Debug, Default)]
pub(super) struct Departures {
    /// Each departure with its sequence number. A transaction that is sent again can leave again.
    by_hash: B256Map<(u64, Departure)>,
    /// The departures in order, oldest first.
    order: VecDeque<(u64, B256)>,
}

impl Departures {
    pub(super) fn record(&mut self, hash: B256, departure: Departure) {
        let sequence = self.order.back().map_or(0, |(last, _)| last + 1);
        if self.order.len() == POOL_DEPARTURE_COUNT_MAX
            && let Some((oldest, hash)) = self.order.pop_front()
            && self.by_hash.get(&hash).is_some_and(|(latest, _)| *latest == oldest)
        {
            self.by_hash.remove(&hash);
        }
        self.order.push_back((sequence, hash));
        self.by_hash.insert(hash, (sequence, departure));
    }

    pub(super) fn get(&self, hash: &B256) -> Option<Departure> {
        self.by_hash.get(hash).map(|(_, departure)| *departure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::U256;

    #[test]
    fn pool_removal_history_evicts_oldest_and_refreshes_repeated_entries() {
        let hash = |n: usize| B256::from(U256::from(n));
        let mut departures = Departures::default();
        (0..POOL_DEPARTURE_COUNT_MAX).for_each(|n| departures.record(hash(n), Departure::Evicted));
        departures.record(hash(1), Departure::Expired);
        departures.record(hash(usize::MAX), Departure::Removed);
        let known = [0, 1, 2].map(|n| departures.get(&hash(n)));
        assert_eq!(known, [None, Some(Departure::Expired), Some(Departure::Evicted)]);
        assert_eq!(departures.by_hash.len(), POOL_DEPARTURE_COUNT_MAX);
    }
}
