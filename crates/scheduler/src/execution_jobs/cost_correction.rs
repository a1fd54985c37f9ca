//! Corrects predicted run times for deadlines. If this node took longer than predicted for its own
//! shares of a block, the prediction was wrong, and the other members are not late.

use super::ExecutionJobId;

/// Minimum run time from which the error of a prediction is estimated, in microseconds.
const SAMPLE_RUN_US_MIN: u64 = 500;

/// The actual and the predicted run times of this node's latest shares.
#[derive(Debug, Default)]
pub(super) struct CostCorrection {
    job: Option<ExecutionJobId>,
    /// The actual and predicted run times of this node's shares of `job`, in microseconds.
    local_times: (u64, u64),
    /// The same times of the last job whose local shares ran long enough to measure.
    reference_times: Option<(u64, u64)>,
}

impl CostCorrection {
    /// Begins to sum the run times of a new job.
    pub(super) const fn start_job(&mut self, job: ExecutionJobId) {
        self.job = Some(job);
        self.local_times = (0, 0);
    }

    /// Records the actual and the predicted run time of a share that this node executed. Its job
    /// may be closed by now.
    pub(super) fn record_local_run(
        &mut self,
        job: ExecutionJobId,
        elapsed_us: u64,
        predicted_us: u64,
    ) {
        if self.job != Some(job) {
            return;
        }
        let elapsed_us = self.local_times.0.saturating_add(elapsed_us);
        let predicted_us = self.local_times.1.saturating_add(predicted_us);
        self.local_times = (elapsed_us, predicted_us);
        if elapsed_us.min(predicted_us) > 0 && elapsed_us.max(predicted_us) >= SAMPLE_RUN_US_MIN {
            self.reference_times = Some(self.local_times);
        }
    }

    /// Scales a predicted execution time by the error of this node's last predictions.
    pub(super) fn corrected_cost_us(&self, cost_us: u64) -> u64 {
        let (elapsed, predicted) = self.reference_times.unwrap_or((1, 1));
        let cost_us = u128::from(cost_us) * u128::from(elapsed) / u128::from(predicted);
        u64::try_from(cost_us).unwrap_or(u64::MAX)
    }
}
