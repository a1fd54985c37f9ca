//! Caches the reading of a leader's clock, against which requests state their deadlines.

use blockraft_api::{ProcessClockTime, RemoteClockReading};
use blockraft_primitives::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;

/// How long a reading of the leader's clock is reused, in milliseconds. Its margin for drift then
/// shortens a deadline by 0.3 s.
const LEADER_CLOCK_AGE_MS_MAX: u64 = 300_000;

/// The last reading of a leader's clock, with that leader and its term; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LeaderClockCache(Arc<Mutex<Option<(NodeId, u64, RemoteClockReading)>>>);

impl LeaderClockCache {
    /// Returns the reading of this leader's clock, if there is a recent one from this term.
    pub(super) fn get(
        &self,
        leader: NodeId,
        term: u64,
        now: ProcessClockTime,
    ) -> Option<RemoteClockReading> {
        let (read_leader, read_term, reading) = (*self.0.lock())?;
        let is_recent = now.0.saturating_sub(reading.local.0) < LEADER_CLOCK_AGE_MS_MAX;
        let is_valid = is_recent && (read_leader, read_term) == (leader, term);
        is_valid.then(|| reading.with_drift_margin(now))
    }

    /// Stores a new reading of this leader's clock.
    pub(super) fn set(&self, leader: NodeId, term: u64, reading: RemoteClockReading) {
        *self.0.lock() = Some((leader, term, reading));
    }

    /// Forgets the reading. A leader that has restarted has another clock, and refuses every
    /// deadline that was computed for the former one.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_reading_is_reused_only_for_its_leader_and_term_and_while_it_is_recent() {
        let reading =
            RemoteClockReading { remote: ProcessClockTime(900), local: ProcessClockTime(0) };
        let cache = LeaderClockCache(Arc::new(Mutex::new(Some((1, 5, reading)))));
        for (leader, term, now_ms, expected) in [
            (1, 5, 0, Some(900)),
            (1, 5, 100_000, Some(800)),
            (1, 5, LEADER_CLOCK_AGE_MS_MAX, None),
            (1, 6, 0, None),
            (2, 5, 0, None),
        ] {
            let found = cache.get(leader, term, ProcessClockTime(now_ms));
            assert_eq!(found.map(|it| it.remote.0), expected, "{leader} {term} {now_ms}");
        }
    }
}
