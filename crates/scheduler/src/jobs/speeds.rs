//! Measures how fast members execute, relative to this node on the same block. If this node took
//! longer than predicted for its own shares, the prediction was wrong, and the other members are
//! neither slow nor late.

use super::{
    JobId,
    workers::{SAMPLE_RUN_US_MIN, WorkerTable},
};
use blockraft_primitives::NodeId;

/// Run times of the latest job.
#[derive(Debug, Default)]
pub(super) struct SpeedSamples {
    job: Option<JobId>,
    /// Remote run times that arrived before this node had finished a local share.
    waiting: Vec<RunSample>,
    /// The actual and predicted run times of this node's own shares, in microseconds.
    own: Option<(u64, u64)>,
    /// The actual and predicted local run times of the last job whose local shares ran long enough
    /// to measure.
    reference: Option<(u64, u64)>,
}

/// The measured run time of one work unit on a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunSample {
    pub(super) node: NodeId,
    pub(super) run_us: u64,
    /// Predicted cost on this node.
    pub(super) cost_us: u64,
}

impl SpeedSamples {
    /// Resets the samples for a new job.
    pub(super) fn begin(&mut self, job: JobId) {
        self.job = Some(job);
        self.waiting.clear();
        self.own = None;
    }

    /// Records the actual and the predicted run time of a local share. Its job may be closed by
    /// now.
    pub(super) fn record_own(
        &mut self,
        job: JobId,
        elapsed_us: u64,
        predicted_us: u64,
        workers: &mut WorkerTable,
    ) {
        if self.job != Some(job) {
            return;
        }
        let (elapsed_before_us, predicted_before_us) = self.own.unwrap_or_default();
        let elapsed_us = elapsed_before_us.saturating_add(elapsed_us);
        let predicted_us = predicted_before_us.saturating_add(predicted_us);
        self.own = Some((elapsed_us, predicted_us));
        if elapsed_us.min(predicted_us) > 0 && elapsed_us.max(predicted_us) >= SAMPLE_RUN_US_MIN {
            self.reference = self.own;
        }
        for sample in std::mem::take(&mut self.waiting) {
            self.rate(sample, true, workers);
        }
    }

    /// Records the run time that a member reported with its result.
    pub(super) fn record_answer(
        &mut self,
        sample: RunSample,
        in_time: bool,
        workers: &mut WorkerTable,
    ) {
        if in_time && self.own.is_none() {
            self.waiting.push(sample);
        } else {
            self.rate(sample, in_time, workers);
        }
    }

    /// Corrects a predicted cost by the error of this node's last predictions.
    pub(super) fn corrected_us(&self, cost_us: u64) -> u64 {
        let (elapsed, predicted) = self.reference.unwrap_or((1, 1));
        let cost_us = u128::from(cost_us) * u128::from(elapsed) / u128::from(predicted);
        u64::try_from(cost_us).unwrap_or(u64::MAX)
    }

    fn rate(&self, sample: RunSample, in_time: bool, workers: &mut WorkerTable) {
        let RunSample { node, run_us, cost_us } = sample;
        workers.record_speed(node, run_us, self.corrected_us(cost_us), in_time);
    }
}
