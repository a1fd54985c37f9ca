//! Tells a block that cannot be built from a build that fails once.

use alloy_primitives::B256;
use std::time::Duration;
use tokio::time::Instant;

/// How long builds on one head must keep failing. Leadership is handed over meanwhile, so another
/// member has tried too.
const STREAK_DURATION_MIN: Duration = Duration::from_secs(3);
/// How long a failure counts without another one. It covers the attempts of other leaders.
const FAILURE_TTL: Duration = Duration::from_secs(5);

/// The failed block builds since this member's last successful one.
#[derive(Debug, Default)]
pub(super) struct BuildFailures(Option<FailureStreak>);

#[derive(Clone, Copy, Debug)]
struct FailureStreak {
    head: B256,
    first_at: Instant,
    last_at: Instant,
    /// The log index of the last test method before the last failure.
    command_index: u64,
}

impl BuildFailures {
    /// Records a failure on this head after the test method at `command_index`, and returns whether
    /// it begins a streak.
    pub(super) fn record(&mut self, head: B256, command_index: u64, now: Instant) -> bool {
        let earlier = self.current_streak(head, now);
        let first_at = earlier.map_or(now, |streak| streak.first_at);
        self.0 = Some(FailureStreak { head, first_at, last_at: now, command_index });
        earlier.is_none()
    }

    /// Returns the last failure's command index, if builds on this head have been failing for
    /// seconds, and still do.
    pub(super) fn persistent_after_command(&self, head: B256, now: Instant) -> Option<u64> {
        self.current_streak(head, now)
            .filter(|streak| streak.last_at - streak.first_at >= STREAK_DURATION_MIN)
            .map(|streak| streak.command_index)
    }

    fn current_streak(&self, head: B256, now: Instant) -> Option<FailureStreak> {
        self.0.filter(|streak| streak.head == head && now - streak.last_at <= FAILURE_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuing_failures_on_the_current_head_are_persistent() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (failed_at, now, expected) in
            [(&[0, 1][..], 4, None), (&[0, 3], 4, Some(3)), (&[0, 3], 9, None), (&[0, 6], 6, None)]
        {
            let mut failures = BuildFailures::default();
            for seconds in failed_at {
                failures.record(B256::ZERO, *seconds, at(*seconds));
            }
            assert_eq!(
                failures.persistent_after_command(B256::ZERO, at(now)),
                expected,
                "{failed_at:?}"
            );
            assert_eq!(failures.persistent_after_command(B256::repeat_byte(1), at(now)), None);
        }
    }
}
