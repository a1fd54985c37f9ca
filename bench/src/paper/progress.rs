//! Estimates the time that a run has left.

use super::{Plan, crashes, figure::Name, merkle, session::Shape};
use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

/// Assumed seconds for signing, sending, executing and checking one call on all systems of a
/// figure, and for each of the call's hashes.
const CALL_SECONDS: f64 = 0.000_5;
const HASH_SECONDS: f64 = 0.000_007;
/// Assumed seconds for the requests and checks of an empty block, on all systems of a figure.
const BLOCK_SECONDS: f64 = 0.2;
/// Assumed seconds for one repetition of the Merkle tree, for each of its accounts.
const ACCOUNT_SECONDS: f64 = 0.000_008;
/// Weight of the assumed speed against the measured one, in seconds of the run.
const ASSUMPTION_SECONDS: f64 = 10.0;

/// The points of a run, and how many of them are measured.
#[derive(Debug)]
pub(super) struct Progress {
    start: Instant,
    /// The assumed seconds of each point, in the order of measurement.
    costs: Vec<f64>,
    done: AtomicUsize,
}

impl Progress {
    pub(super) fn start(plan: &Plan) -> Self {
        let costs = plan.figures.iter().flat_map(|name| repetition_costs(plan, *name));
        let costs = costs.map(|seconds| seconds * plan.repeats as f64).collect();
        Self { start: Instant::now(), costs, done: AtomicUsize::new(0) }
    }

    /// Counts a point as measured, and describes the time that is left.
    pub(super) fn finish_point(&self) -> String {
        self.done.fetch_add(1, Ordering::Relaxed);
        self.time_left()
    }

    /// Describes the time that is left.
    pub(super) fn time_left(&self) -> String {
        let done = self.done.load(Ordering::Relaxed);
        let seconds = seconds_left(&self.costs, done, self.start.elapsed().as_secs_f64());
        if seconds < 90.0 {
            format!("about {seconds:.0} s left")
        } else {
            format!("about {:.0} min left", seconds / 60.0)
        }
    }
}

/// Scales the costs of the remaining points by the speed of the first `done`.
fn seconds_left(costs: &[f64], done: usize, elapsed_seconds: f64) -> f64 {
    let (measured, remaining) = costs.split_at(done.min(costs.len()));
    // `Iterator::sum` returns negative zero for no values.
    let sum = |costs: &[f64]| costs.iter().sum::<f64>().abs();
    sum(remaining) * (elapsed_seconds + ASSUMPTION_SECONDS) / (sum(measured) + ASSUMPTION_SECONDS)
}

/// Returns the assumed seconds of one repetition of each point of a figure.
fn repetition_costs(plan: &Plan, name: Name) -> Vec<f64> {
    let cost = |shape: Shape| {
        BLOCK_SECONDS
            + shape.count as f64 * (CALL_SECONDS + HASH_SECONDS * shape.variant.weight as f64)
    };
    let shapes = plan.variants_of(name).into_iter().map(|variant| plan.shape(variant));
    let usual: Vec<f64> = shapes.clone().map(cost).collect();
    match name {
        // Both figures come from one sweep.
        Name::Stages if plan.figures.contains(&Name::Conflicts) => Vec::new(),
        Name::Conflicts | Name::Stages => {
            usual.into_iter().flat_map(|seconds| vec![seconds; plan.levels.len()]).collect()
        }
        Name::BlockSize => {
            let sizes = |shape: Shape| {
                plan.block_sizes(shape.variant).map(|count| cost(Shape { count, ..shape }))
            };
            shapes.flat_map(sizes).collect()
        }
        Name::Threads => usual.repeat(plan.thread_counts().len()),
        Name::Members => usual.repeat(plan.members.len()),
        Name::Crashes => vec![cost(plan.shape(plan.heaviest())); crashes::point_count(plan)],
        Name::Merkle => vec![plan.operations as f64 * ACCOUNT_SECONDS; merkle::point_count(plan)],
    }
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
