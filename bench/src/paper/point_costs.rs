//! Estimates how long each measurement of a run takes, for the display of the remaining time.

use super::{Plan, crashes, figure::Name, merkle, session::Shape};

/// Assumed seconds for signing, sending, executing and checking one call on all systems of a
/// figure, and for each of the call's hashes.
const CALL_SECONDS: f64 = 0.000_5;
const HASH_SECONDS: f64 = 0.000_007;
/// Assumed seconds for the requests and checks of an empty block, on all systems of a figure.
const BLOCK_SECONDS: f64 = 0.2;
/// Assumed seconds per account for one repetition of the Merkle tree experiment.
const ACCOUNT_SECONDS: f64 = 0.000_008;

/// Returns the assumed seconds of each point of a run, in the order of measurement.
pub(super) fn point_costs(plan: &Plan) -> Vec<f64> {
    let costs = plan.figures.iter().flat_map(|name| repetition_costs(plan, *name));
    costs.map(|seconds| seconds * plan.repeats as f64).collect()
}

/// Returns the assumed seconds of one repetition of each point of a figure.
fn repetition_costs(plan: &Plan, name: Name) -> Vec<f64> {
    let cost = |shape: Shape| {
        BLOCK_SECONDS
            + shape.count as f64 * (CALL_SECONDS + HASH_SECONDS * shape.variant.weight as f64)
    };
    let shapes = plan.variants_of(name).into_iter().map(|variant| plan.shape(variant));
    let default_costs: Vec<f64> = shapes.clone().map(cost).collect();
    match name {
        // Both figures come from one sweep.
        Name::Stages if plan.figures.contains(&Name::Conflicts) => Vec::new(),
        Name::Conflicts | Name::Stages => {
            default_costs.into_iter().flat_map(|seconds| vec![seconds; plan.levels.len()]).collect()
        }
        Name::BlockSize => {
            let sizes = |shape: Shape| {
                plan.block_sizes(shape.variant).map(|count| cost(Shape { count, ..shape }))
            };
            shapes.flat_map(sizes).collect()
        }
        Name::Threads => default_costs.repeat(plan.thread_counts().len()),
        Name::Members => default_costs.repeat(plan.members.len()),
        Name::Crashes => vec![cost(plan.shape(plan.heaviest())); crashes::point_count(plan)],
        Name::Merkle => vec![plan.operations as f64 * ACCOUNT_SECONDS; merkle::point_count(plan)],
    }
}
