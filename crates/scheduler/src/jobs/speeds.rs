//! How fast members run, relative to this node on the same block. If this node took longer than
//! predicted for its own shares, the prediction was wrong, and the other members are neither slow
//! nor late.

use super::{
    JobId,
    workers::{SAMPLE_RUN_US_MIN, WorkerTable},
};
use blockraft_primitives::NodeId;

/// Run times of the latest job.
#[derive(Debug, Default)]
pub(super) struct SpeedSamples {
    job: Option<JobId>,
    /// Answers that came before this node had done a share of its own.
    waiting: Vec<RunSample>,
    /// The actual and predicted run times of this node's own shares, in microseconds.
    own: Option<(u64, u64)>,
    /// The value of `own` from the last job whose own shares ran long enough to measure.
    reference: Option<(u64, u64)>,
}

/// Run time of one unit.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunSample {
    pub(super) node: NodeId,
    pub(super) run_us: u64,
    /// Predicted cost on this node.
    pub(super) cost_us: u64,
}

impl SpeedSamples {
    /// Starts over for a new job.
    pub(super) fn begin(&mut self, job: JobId) {
        self.job = Some(job);
        self.waiting.clear();
        self.own = None;
    }

    /// Records what a share of a job, which may be closed by now, took this node and was predicted
    /// to take.
    pub(super) fn record_own(
        &mut self,
        job: JobId,
        (took_us, predicted_us): (u64, u64),
        workers: &mut WorkerTable,
    ) {
        if self.job != Some(job) {
            return;
        }
        let (took_before_us, predicted_before_us) = self.own.unwrap_or_default();
        let took_us = took_before_us.saturating_add(took_us);
        let predicted_us = predicted_before_us.saturating_add(predicted_us);
        self.own = Some((took_us, predicted_us));
        if took_us.min(predicted_us) > 0 && took_us.max(predicted_us) >= SAMPLE_RUN_US_MIN {
            self.reference = self.own;
        }
        for sample in std::mem::take(&mut self.waiting) {
            self.rate(sample, true, workers);
        }
    }

    /// Records a member's answer.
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
        let (took, predicted) = self.reference.unwrap_or((1, 1));
        let cost_us = u128::from(cost_us) * u128::from(took) / u128::from(predicted);
        u64::try_from(cost_us).unwrap_or(u64::MAX)
    }

    fn rate(&self, sample: RunSample, in_time: bool, workers: &mut WorkerTable) {
        let RunSample { node, run_us, cost_us } = sample;
        workers.record_speed(node, run_us, self.corrected_us(cost_us), in_time);
    }
}
