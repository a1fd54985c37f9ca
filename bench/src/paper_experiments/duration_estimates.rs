//! Estimates how long each measurement of a run takes, for the display of the remaining time.

use super::{
    ExperimentPlan, crash_experiment, experiment_session::BenchmarkBlockParams,
    figure_data::FigureName, merkle_experiment,
};

/// Estimated seconds to sign, send, execute and verify one contract call on all compared systems.
/// [`ESTIMATED_HASH_SECONDS`] is added for each hash that the call computes.
const ESTIMATED_CALL_SECONDS: f64 = 0.000_5;
const ESTIMATED_HASH_SECONDS: f64 = 0.000_007;
/// Estimated seconds to request and verify an empty block on all compared systems.
const ESTIMATED_EMPTY_BLOCK_SECONDS: f64 = 0.2;
/// Estimated seconds per account for one repetition of the Merkle tree experiment.
const ESTIMATED_TRIE_ACCOUNT_SECONDS: f64 = 0.000_008;

/// Returns the estimated seconds needed to measure each plot point of a run, in the order of
/// measurement.
pub(super) fn estimate_point_seconds(plan: &ExperimentPlan) -> Vec<f64> {
    let costs = plan.figures.iter().flat_map(|name| estimate_repetition_seconds(plan, *name));
    costs.map(|seconds| seconds * plan.repeats as f64).collect()
}

/// Returns the estimated seconds needed to measure each plot point of a figure once.
fn estimate_repetition_seconds(plan: &ExperimentPlan, name: FigureName) -> Vec<f64> {
    let cost = |shape: BenchmarkBlockParams| {
        ESTIMATED_EMPTY_BLOCK_SECONDS
            + shape.tx_count as f64
                * (ESTIMATED_CALL_SECONDS
                    + ESTIMATED_HASH_SECONDS * shape.variant.hashes_per_call as f64)
    };
    let shapes =
        plan.figure_variants(name).into_iter().map(|variant| plan.default_block_shape(variant));
    let default_costs: Vec<f64> = shapes.clone().map(cost).collect();
    match name {
        // Both figures come from one sweep.
        FigureName::Stages if plan.figures.contains(&FigureName::Conflicts) => Vec::new(),
        FigureName::Conflicts | FigureName::Stages => default_costs
            .into_iter()
            .flat_map(|seconds| vec![seconds; plan.conflict_percents.len()])
            .collect(),
        FigureName::BlockSize => {
            let sizes = |shape: BenchmarkBlockParams| {
                plan.block_sizes(shape.variant)
                    .map(|tx_count| cost(BenchmarkBlockParams { tx_count, ..shape }))
            };
            shapes.flat_map(sizes).collect()
        }
        FigureName::Threads => default_costs.repeat(plan.thread_counts().len()),
        FigureName::Members => default_costs.repeat(plan.cluster_sizes.len()),
        FigureName::Crashes => vec![
            cost(plan.default_block_shape(plan.heaviest_variant()));
            crash_experiment::crash_point_count(plan)
        ],
        FigureName::Merkle => vec![
            plan.merkle_operations as f64 * ESTIMATED_TRIE_ACCOUNT_SECONDS;
            merkle_experiment::merkle_point_count(plan)
        ],
    }
}
