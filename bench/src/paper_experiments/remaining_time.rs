//! Estimates the time that a run has left.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

/// Weight of the initial duration estimates: they count as much as this many seconds of measured
/// progress.
const PRIOR_WEIGHT_SECONDS: f64 = 10.0;

/// Tracks how many of a run's plot points have been measured, to estimate the remaining time.
#[derive(Debug)]
pub(super) struct ExperimentProgress {
    started_at: Instant,
    /// The estimated seconds needed to measure each plot point, in the order of measurement.
    estimated_point_seconds: Vec<f64>,
    finished_points: AtomicUsize,
}

impl ExperimentProgress {
    pub(super) fn start(estimated_point_seconds: Vec<f64>) -> Self {
        Self {
            started_at: Instant::now(),
            estimated_point_seconds,
            finished_points: AtomicUsize::new(0),
        }
    }

    /// Counts a plot point as measured, and describes the time that is left.
    pub(super) fn finish_point(&self) -> String {
        self.finished_points.fetch_add(1, Ordering::Relaxed);
        self.describe_time_left()
    }

    /// Formats the estimated remaining time for a progress line.
    pub(super) fn describe_time_left(&self) -> String {
        let done = self.finished_points.load(Ordering::Relaxed);
        let seconds = seconds_left(
            &self.estimated_point_seconds,
            done,
            self.started_at.elapsed().as_secs_f64(),
        );
        if seconds < 90.0 {
            format!("about {seconds:.0} s left")
        } else {
            format!("about {:.0} min left", seconds / 60.0)
        }
    }
}

/// Returns the estimated seconds of the remaining points, scaled by how fast the first `done`
/// points ran.
fn seconds_left(costs: &[f64], done: usize, elapsed_seconds: f64) -> f64 {
    let (measured, remaining) = costs.split_at(done.min(costs.len()));
    // `Iterator::sum` returns negative zero for no values.
    let sum = |costs: &[f64]| costs.iter().sum::<f64>().abs();
    sum(remaining) * (elapsed_seconds + PRIOR_WEIGHT_SECONDS)
        / (sum(measured) + PRIOR_WEIGHT_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_follows_the_speed_of_the_measured_points() {
        let costs = [10.0, 20.0, 30.0];
        for (done, elapsed, left) in
            [(0, 0.0, 60.0), (1, 10.0, 50.0), (2, 70.0, 60.0), (3, 9.0, 0.0)]
        {
            assert_eq!(seconds_left(&costs, done, elapsed), left, "after {done} points");
        }
    }
}
