//! The lifetime of transactions behind nonce gaps.
//!
//! The pool has no clock. The leader uses its own to determine which ids have expired, and proposes
//! an `Expire` entry.

use super::{PoolRemovalReason, TransactionPool};
use blockraft_primitives::{
    MonotonicMillis, PoolAdmissionId, StoredPoolChange, limits::POOL_GAPPED_TX_LIFETIME_MS,
};
use std::collections::VecDeque;

/// Interval at which the pool's next sequence number is sampled to estimate the age of
/// transactions, in milliseconds. A transaction may outlive its lifetime by twice this.
const ADMISSION_SAMPLE_INTERVAL_MS: u64 = 60_000;

/// Samples of a pool's next sequence number (admission id) over time, from which the age of
/// transactions follows. Every member keeps them, so that a leader change does not extend any
/// lifetime; a restart does.
#[derive(Clone, Debug, Default)]
pub struct PoolExpiryTracker {
    /// Samples of the time and the pool's next sequence number, oldest first.
    samples: VecDeque<(MonotonicMillis, PoolAdmissionId)>,
}

impl PoolExpiryTracker {
    /// Samples the pool's next sequence number if a sample is due. Returns an id below which all
    /// transactions were admitted a lifetime ago, at most once for each sample.
    pub fn advance(
        &mut self,
        now: MonotonicMillis,
        next_id: PoolAdmissionId,
    ) -> Option<PoolAdmissionId> {
        if self
            .samples
            .back()
            .is_none_or(|(at, _)| now >= at.plus_millis(ADMISSION_SAMPLE_INTERVAL_MS))
        {
            self.samples.push_back((now, next_id));
        }
        let is_old = |(at, _): &mut (MonotonicMillis, PoolAdmissionId)| {
            now >= at.plus_millis(POOL_GAPPED_TX_LIFETIME_MS)
        };
        std::iter::from_fn(|| self.samples.pop_front_if(is_old)).last().map(|(_, id)| id)
    }
}

impl TransactionPool {
    /// Returns whether a transaction with a pool sequence number under `below` is behind a nonce
    /// gap, so that an `ExpireTransactions` entry would remove it.
    pub fn has_expired_transactions(&self, below: PoolAdmissionId) -> bool {
        self.gapped_ids().next().is_some_and(|id| id < below)
    }

    /// Applies the `ExpireTransactions` entry at log index `index`: retires the transactions behind
    /// nonce gaps whose ids are below `below`.
    pub fn expire_nonce_gapped(
        &mut self,
        index: u64,
        below: PoolAdmissionId,
    ) -> Vec<StoredPoolChange> {
        let mut changes = Vec::new();
        for id in self.gapped_ids().take_while(|id| *id < below).collect::<Vec<_>>() {
            self.evict(id, index, PoolRemovalReason::Expired, &mut changes);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pooled_transactions_expire_after_their_lifetime() {
        let mut times = PoolExpiryTracker::default();
        let life = POOL_GAPPED_TX_LIFETIME_MS;
        for (now, next_id, expired) in [
            (0, 5, None),
            (ADMISSION_SAMPLE_INTERVAL_MS - 1, 6, None),
            (ADMISSION_SAMPLE_INTERVAL_MS, 7, None),
            (life - 1, 8, None),
            (life, 9, Some(5)),
            (life + 1, 9, None),
            (2 * life, 10, Some(8)),
        ] {
            let got = times.advance(MonotonicMillis(now), PoolAdmissionId(next_id));
            assert_eq!(got, expired.map(PoolAdmissionId), "at {now}");
        }
    }
}
