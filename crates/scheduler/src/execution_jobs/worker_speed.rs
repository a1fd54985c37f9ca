//! Measures how fast members execute, relative to this node on the same block. If this node took
//! longer than predicted for its own shares, the prediction was wrong, and the other members are
//! neither slow nor late.

use super::{
    ExecutionJobId,
    worker_table::{SAMPLE_RUN_US_MIN, WorkerTable},
};
use blockraft_primitives::NodeId;

/// The execution times of the latest distributed block, from which the members' relative speeds are
/// estimated.
#[derive(Debug, Default)]
pub(super) struct WorkerSpeedSamples {
    job: Option<ExecutionJobId>,
    /// Other members' execution times that arrived before this node had measured its own for
    /// comparison.
    deferred_samples: Vec<WorkUnitDurationSample>,
    /// The actual and predicted run times of this node's own part of the block, in microseconds.
    local_times: Option<(u64, u64)>,
    /// The actual and predicted local execution times of the last distributed block whose local
    /// part ran long enough to measure.
    reference_times: Option<(u64, u64)>,
}

/// The measured time that another member took to execute one share of a block.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkUnitDurationSample {
    pub(super) node: NodeId,
    pub(super) run_us: u64,
    /// The predicted time to execute the same transactions on this node, in microseconds.
    pub(super) cost_us: u64,
}

impl WorkerSpeedSamples {
    /// Resets the execution time samples for a new distributed block.
    pub(super) fn start_job(&mut self, job: ExecutionJobId) {
        self.job = Some(job);
        self.deferred_samples.clear();
        self.local_times = None;
    }

    /// Records the actual and the predicted run time of a share of a block that this node executed.
    /// Its job may be closed by now.
    pub(super) fn record_local_run(
        &mut self,
        job: ExecutionJobId,
        elapsed_us: u64,
        predicted_us: u64,
        workers: &mut WorkerTable,
    ) {
        if self.job != Some(job) {
            return;
        }
        let (elapsed_before_us, predicted_before_us) = self.local_times.unwrap_or_default();
        let elapsed_us = elapsed_before_us.saturating_add(elapsed_us);
        let predicted_us = predicted_before_us.saturating_add(predicted_us);
        self.local_times = Some((elapsed_us, predicted_us));
        if elapsed_us.min(predicted_us) > 0 && elapsed_us.max(predicted_us) >= SAMPLE_RUN_US_MIN {
            self.reference_times = self.local_times;
        }
        for sample in std::mem::take(&mut self.deferred_samples) {
            self.update_worker_speed(sample, true, workers);
        }
    }

    /// Records the run time that a member reported with its result.
    pub(super) fn record_remote_run(
        &mut self,
        sample: WorkUnitDurationSample,
        in_time: bool,
        workers: &mut WorkerTable,
    ) {
        if in_time && self.local_times.is_none() {
            self.deferred_samples.push(sample);
        } else {
            self.update_worker_speed(sample, in_time, workers);
        }
    }

    /// Scales a predicted execution time by the error of this node's last predictions.
    pub(super) fn corrected_cost_us(&self, cost_us: u64) -> u64 {
        let (elapsed, predicted) = self.reference_times.unwrap_or((1, 1));
        let cost_us = u128::from(cost_us) * u128::from(elapsed) / u128::from(predicted);
        u64::try_from(cost_us).unwrap_or(u64::MAX)
    }

    fn update_worker_speed(
        &self,
        sample: WorkUnitDurationSample,
        in_time: bool,
        workers: &mut WorkerTable,
    ) {
        let WorkUnitDurationSample { node, run_us, cost_us } = sample;
        workers.record_speed(node, run_us, self.corrected_cost_us(cost_us), in_time);
    }
}
