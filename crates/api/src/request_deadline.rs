//! The deadline of a request that writes: no leader appends its log entries afterwards.
//!
//! Wall clocks of different machines may be far apart, so a deadline is always a time of the
//! monotonic clock of the process that checks it. A sender converts it with a
//! [`RemoteClockReading`](crate::RemoteClockReading) of the receiver.

use crate::ProcessClockTime;
use blockraft_primitives::limits::RPC_FORWARDER_DEADLINE_MS;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The furthest that a valid request deadline may lie ahead, in milliseconds. A later one was
/// computed for the clock of another process.
const DEADLINE_HORIZON_MS: u64 = 2 * RPC_FORWARDER_DEADLINE_MS;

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
}
