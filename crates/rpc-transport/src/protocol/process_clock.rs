//! The monotonic clocks in which deadlines pass between processes.

use alloy_primitives::B64;
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;
use tokio::time::Instant;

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

#[cfg(test)]
mod tests {
    use super::*;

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
