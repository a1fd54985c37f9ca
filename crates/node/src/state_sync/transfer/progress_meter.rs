//! Measures the progress of a state transfer.

use blockraft_raft::TransferStatus;
use blockraft_storage::transfer::Progress;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between progress messages in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Estimates a state transfer's remaining time from its rate so far, and logs it periodically.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The time and the progress of the first measurement.
    first: Option<(Instant, u64)>,
    logged_at: Option<Instant>,
    /// The progress at the last measurement, in percent.
    pub(super) percent: u8,
}

impl Meter {
    pub(super) fn measure(&mut self, progress: Progress) -> TransferStatus {
        let now = Instant::now();
        let (started_at, initially_done) = *self.first.get_or_insert((now, progress.done));
        let percent = progress.percent();
        let seconds_left = progress.seconds_left(initially_done, now - started_at);
        self.percent = percent;
        if now - *self.logged_at.get_or_insert(now) >= LOG_INTERVAL {
            self.logged_at = Some(now);
            tracing::info!(percent, seconds_left, "pulling the state from another member");
        }
        TransferStatus::Running { percent, seconds_left }
    }
}
