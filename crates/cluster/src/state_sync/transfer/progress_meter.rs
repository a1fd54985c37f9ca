//! Measures the progress of a state transfer.

use blockraft_raft::RaftStateTransferStatus;
use blockraft_storage::state_transfer::StateTransferProgress;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between progress messages in the log.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Estimates a state transfer's remaining time from its rate so far, and logs it periodically.
#[derive(Debug, Default)]
pub(super) struct StateTransferProgressMeter {
    /// The time and the progress of the first measurement.
    first_sample: Option<(Instant, u64)>,
    logged_at: Option<Instant>,
    /// The progress at the last measurement, in percent.
    pub(super) percent: u8,
}

impl StateTransferProgressMeter {
    pub(super) fn measure(&mut self, progress: StateTransferProgress) -> RaftStateTransferStatus {
        let now = Instant::now();
        let (started_at, initially_done) = *self.first_sample.get_or_insert((now, progress.done));
        let percent = progress.percent();
        let seconds_left = progress.seconds_left(initially_done, now - started_at);
        self.percent = percent;
        if now - *self.logged_at.get_or_insert(now) >= PROGRESS_LOG_INTERVAL {
            self.logged_at = Some(now);
            tracing::info!(percent, seconds_left, "pulling the state from another member");
        }
        RaftStateTransferStatus::Running { percent, seconds_left }
    }
}
