//! The deadline of a request that writes: no leader appends its log entries afterwards.
//!
//! Wall clocks of different machines may be far apart, so a deadline is always a time of the
//! monotonic clock of the process that checks it. A sender converts it with a
//! [`RemoteClockReading`] of the receiver.

use alloy_primitives::B64;
use blockraft_primitives::limits::RPC_FORWARDER_DEADLINE_MS;
use serde::{Deserialize, Serialize};
use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::time::Instant;

/// The furthest that a valid request deadline may lie ahead, in milliseconds. A later one was
/// computed for the clock of another process.
const DEADLINE_HORIZON_MS: u64 = 2 * RPC_FORWARDER_DEADLINE_MS;

tokio::task_local! {
    static CURRENT_DEADLINE: RequestDeadline;
}

/// A reading of one process's monotonic clock, in milliseconds. The clock starts at a random value,
/// so a time of another process, or of an earlier run, is recognisably invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProcessClockTime(pub u64);

impl ProcessClockTime {
    /// Reads this process's clock.
    pub fn now() -> Self {
        static ORIGIN: LazyLock<(u64, Instant)> =
            LazyLock::new(|| (u64::from(B64::random()) >> 1, Instant::now()));
        let (origin_ms, started_at) = *ORIGIN;
        Self(origin_ms + started_at.elapsed().as_millis() as u64)
    }
}

/// A sample of another process's clock, paired with the local time, for converting between the two.
#[derive(Clone, Copy, Debug)]
pub struct RemoteClockReading {
    /// The time that the other process reported.
    pub remote: ProcessClockTime,
    /// The local time, read after the other process's report had arrived.
    pub local: ProcessClockTime,
}

impl RemoteClockReading {
    /// Converts a local time to the other process's clock. The result is early by the time that the
    /// sample was in transit, and never late.
    pub fn to_remote_time(self, local: ProcessClockTime) -> ProcessClockTime {
        ProcessClockTime(self.remote.0.saturating_add(local.0).saturating_sub(self.local.0))
    }

    /// Returns a sample for use at the local time `now`. It is set back by a thousandth of its age,
    /// which is the most by which NTP lets two clocks drift apart.
    pub fn with_drift_margin(self, now: ProcessClockTime) -> Self {
        let margin_ms = now.0.saturating_sub(self.local.0) / 1000;
        Self { remote: ProcessClockTime(self.remote.0.saturating_sub(margin_ms)), ..self }
    }
}

/// The deadline of a request, on this process's clock. Clones share it, so they all see an
/// extension.
#[derive(Clone, Debug)]
pub struct RequestDeadline(Arc<AtomicU64>);

impl RequestDeadline {
    /// Creates a deadline. It has already expired if `time` belongs to another process.
    pub fn expiring_at(time: ProcessClockTime) -> Self {
        let deadline = Self(Arc::default());
        deadline.extend_to(time);
        deadline
    }

    /// Returns the deadline of the request that the current task serves, if it has one.
    pub fn current() -> Option<Self> {
        CURRENT_DEADLINE.try_with(Self::clone).ok()
    }

    /// Runs `request` with this deadline as the [current](Self::current) one.
    pub fn scope<F: Future>(self, request: F) -> impl Future<Output = F::Output> {
        CURRENT_DEADLINE.scope(self, request)
    }

    /// Moves the deadline to `time`, if that is later.
    pub fn extend_to(&self, time: ProcessClockTime) {
        if time.0 <= ProcessClockTime::now().0 + DEADLINE_HORIZON_MS {
            self.0.fetch_max(time.0, Relaxed);
        }
    }

    /// Returns the time at which the deadline expires, unless it is extended.
    pub fn expires_at(&self) -> ProcessClockTime {
        ProcessClockTime(self.0.load(Relaxed))
    }

    /// Returns whether the deadline has passed.
    pub fn is_expired(&self) -> bool {
        ProcessClockTime::now() >= self.expires_at()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_accepts_only_later_times_of_its_own_process() {
        let now = ProcessClockTime::now().0;
        for foreign in [0, now - 1, now + 100 * DEADLINE_HORIZON_MS, u64::MAX] {
            assert!(
                RequestDeadline::expiring_at(ProcessClockTime(foreign)).is_expired(),
                "{foreign}"
            );
        }
        let deadline = RequestDeadline::expiring_at(ProcessClockTime(now));
        for time in [now + DEADLINE_HORIZON_MS, now + 1, u64::MAX] {
            deadline.extend_to(ProcessClockTime(time));
            assert_eq!(deadline.expires_at(), ProcessClockTime(now + DEADLINE_HORIZON_MS));
        }
    }

    #[test]
    fn clock_sample_converts_earlier_and_later_times() {
        let sample =
            RemoteClockReading { remote: ProcessClockTime(500), local: ProcessClockTime(9_000) };
        let converted =
            [0, 8_900, 9_100].map(|local| sample.to_remote_time(ProcessClockTime(local)).0);
        assert_eq!(converted, [0, 400, 600]);
        let minute_later = ProcessClockTime(69_000);
        assert_eq!(sample.with_drift_margin(minute_later).to_remote_time(minute_later).0, 60_440);
    }
}
