//! Measures the rate at which the leader admits transactions, from one block to the next.

use super::MonotonicMicros;
use blockraft_primitives::PoolAdmissionId;

/// The pool's next admission id at the time when the last block was planned.
#[derive(Debug, Default)]
pub(super) struct ArrivalRate(Option<(MonotonicMicros, PoolAdmissionId)>);

impl ArrivalRate {
    /// Returns the admissions per second since the last call, or 0 for the first. A revert of a
    /// development chain may have lowered `next_id`.
    pub(super) fn measure(&mut self, now: MonotonicMicros, next_id: PoolAdmissionId) -> u64 {
        let Some((since, first_id)) = self.0.replace((now, next_id)) else { return 0 };
        let count = next_id.0.saturating_sub(first_id.0);
        count.saturating_mul(1_000_000) / now.micros_since(since).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_the_time_since_the_last_block() {
        let mut rate = ArrivalRate::default();
        for (now_ms, next_id, expected) in
            [(100, 900, 0), (350, 1_400, 2_000), (600, 1_400, 0), (700, 9, 0), (700, 9, 0)]
        {
            let now = MonotonicMicros(now_ms * 1000);
            assert_eq!(rate.measure(now, PoolAdmissionId(next_id)), expected, "{now_ms} ms");
        }
    }
}
