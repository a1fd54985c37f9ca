//! The lifetime of transactions behind nonce gaps.
//!
//! The pool has no clock. The leader uses its own to determine which ids have expired, and proposes
//! an `Expire` entry.

use super::{Departure, Pool};
use blockraft_primitives::{AdmissionId, PoolChange, Tick, limits::POOL_GAPPED_LIFETIME_MS};
use std::collections::VecDeque;

/// Interval between samples of the pool's next id, in milliseconds. A transaction may outlive its
/// lifetime by twice this.
const SAMPLE_INTERVAL_MS: u64 = 60_000;

/// Samples of a pool's next admission id over time, from which the age of transactions follows.
/// Every member keeps them, so that a leader change does not extend any lifetime; a restart does.
#[derive(Clone, Debug, Default)]
pub struct AdmissionTimes {
    /// The samples, oldest first.
    samples: VecDeque<(Tick, AdmissionId)>,
}

impl AdmissionTimes {
    /// Takes a sample if one is due. Returns an id below which all transactions were admitted a
    /// lifetime ago, at most once for each sample.
    pub fn advance(&mut self, now: Tick, next_id: AdmissionId) -> Option<AdmissionId> {
        if self.samples.back().is_none_or(|(at, _)| now >= at.after(SAMPLE_INTERVAL_MS)) {
            self.samples.push_back((now, next_id));
        }
        let is_old = |(at, _): &mut (Tick, AdmissionId)| now >= at.after(POOL_GAPPED_LIFETIME_MS);
        std::iter::from_fn(|| self.samples.pop_front_if(is_old)).last().map(|(_, id)| id)
    }
}

impl Pool {
    /// Returns whether an `Expire` entry with this id would remove a transaction.
    pub fn has_expired(&self, below: AdmissionId) -> bool {
        self.gapped().next().is_some_and(|id| id < below)
    }

    /// Applies the `Expire` entry at log index `index`: retires the transactions behind nonce gaps
    /// whose ids are below `below`.
    pub fn expire(&mut self, index: u64, below: AdmissionId) -> Vec<PoolChange> {
        let mut changes = Vec::new();
        for id in self.gapped().take_while(|id| *id < below).collect::<Vec<_>>() {
            self.evict(id, index, Departure::Expired, &mut changes);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pooled_transactions_expire_after_their_lifetime() {
        let mut times = AdmissionTimes::default();
        let life = POOL_GAPPED_LIFETIME_MS;
        for (now, next_id, expired) in [
            (0, 5, None),
            (SAMPLE_INTERVAL_MS - 1, 6, None),
            (SAMPLE_INTERVAL_MS, 7, None),
            (life - 1, 8, None),
            (life, 9, Some(5)),
            (life + 1, 9, None),
            (2 * life, 10, Some(8)),
        ] {
            let got = times.advance(Tick(now), AdmissionId(next_id));
            assert_eq!(got, expired.map(AdmissionId), "at {now}");
        }
    }
}
