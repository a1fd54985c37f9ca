//! Seeds that must pass. `BLOCKRAFT_SIM_SEEDS=10000` runs that many seeds instead of the fixed
//! ones, from `BLOCKRAFT_SIM_FIRST` on; `BLOCKRAFT_SIM_SEED=N` replays one and prints its trace.

use blockraft_sim::{
    ChainSimulationOptions, ChainSimulationOutcome, InstantBlockBuildCounts, run_chain_simulation,
};

const DEFAULT_SEED_COUNT: u64 = 50;

pub(crate) fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

fn assert_no_violation(seed: u64, outcome: &ChainSimulationOutcome) {
    if let Some((invariant, problem)) = &outcome.violation {
        panic!(
            "seed {seed} violates {invariant}: {problem}\n{}\nreplay: BLOCKRAFT_SIM_SEED={seed} \
             cargo test --release --workspace --test sim seeds -- --nocapture",
            outcome.trace.join("\n"),
        );
    }
}

#[test]
fn every_invariant_holds_in_the_chain_simulator() {
    if let Some(seed) = number_from_env("BLOCKRAFT_SIM_SEED") {
        let outcome = run_chain_simulation(
            seed,
            &ChainSimulationOptions {
                retains_whole_trace: true,
                ..ChainSimulationOptions::default()
            },
        );
        eprintln!("{}\n{:?}", outcome.trace.join("\n"), outcome.summary);
        return assert_no_violation(seed, &outcome);
    }
    let first = number_from_env("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    let count = number_from_env("BLOCKRAFT_SIM_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let mut blocks = 0;
    let mut pipelined = 0;
    let mut transactions = 0;
    let mut terms = 0;
    let mut wipes = 0;
    let mut wrong_clocks = 0;
    let mut unwound = 0;
    let mut repeated = 0;
    let mut evicted = 0;
    let mut refused = 0;
    let mut denied = 0;
    let mut remote = 0;
    let mut first_failure = None;
    let mut instant = InstantBlockBuildCounts::default();
    for seed in first..first + count {
        let outcome = run_chain_simulation(seed, &ChainSimulationOptions::default());
        if let Some((invariant, problem)) = &outcome.violation {
            eprintln!("seed {seed} violates {invariant}: {problem}");
            first_failure.get_or_insert_with(|| (seed, outcome.clone()));
        }
        blocks += outcome.summary.final_height;
        pipelined += outcome.summary.pipelined_blocks;
        transactions += outcome.summary.transactions;
        remote += outcome.summary.remote_tx_outcomes;
        terms += outcome.summary.last_raft_term;
        unwound += outcome.summary.unwound_blocks;
        repeated += outcome.summary.reapplied_blocks;
        evicted += outcome.summary.evicted_transactions as u64;
        denied += outcome.summary.disallowed_transactions as u64;
        refused += outcome.summary.rejected_blocks as u64;
        instant.appended_with_batch += outcome.summary.instant_blocks.appended_with_batch;
        instant.rejected += outcome.summary.instant_blocks.rejected;
        instant.overdue += outcome.summary.instant_blocks.overdue;
        instant.failed += outcome.summary.instant_blocks.failed;
        wipes += outcome.summary.disk_wipes;
        wrong_clocks += outcome.summary.clock_faults;
    }
    eprintln!(
        "{count} seeds: {blocks} blocks, {pipelined} begun on one that was not applied, \
         {transactions} transactions, {terms} terms, {wipes} disks lost, {wrong_clocks} clocks wrong, \
         {unwound} blocks unwound, {repeated} repeated, {refused} refused, {evicted} transactions evicted, {denied} denied, \
         {remote} executed by followers, {instant:?}"
    );
    if let Some((seed, outcome)) = first_failure {
        assert_no_violation(seed, &outcome);
    }
    // Check that the runs actually exercised the faults.
    assert!(pipelined > count && wipes > count / 4 && wrong_clocks > count / 8);
    assert!(unwound > count / 2 && repeated as u64 > count / 10);
    assert!(evicted > count && refused > count / 4 && denied > count / 2);
    assert!(remote > 2 * count);
    assert!(instant.appended_with_batch > count && instant.failed > count / 2);
    assert!(instant.overdue > count / 10);
    assert!(blocks > 10 * count && transactions as u64 > 50 * count && terms > 3 * count);
}

/// The event is too rare for a count over a fixed set of seeds, so this test runs seeds until it
/// has occurred often enough.
#[test]
fn every_invariant_holds_when_automined_blocks_are_rejected() {
    let mut rejected = 0;
    // The clients of every seventh seed wait for inclusion, which yields instant blocks.
    let is_covered = (0..1400).step_by(7).any(|seed| {
        let outcome = run_chain_simulation(seed, &ChainSimulationOptions::default());
        assert_no_violation(seed, &outcome);
        rejected += outcome.summary.instant_blocks.rejected;
        rejected >= 4
    });
    assert!(is_covered, "only {rejected} instant blocks were rejected");
}

#[test]
fn every_invariant_holds_in_second_rounds() {
    let mut outcomes = 0;
    // Every eleventh seed is among those that distribute execution.
    let is_covered = (0..2200).step_by(11).any(|seed| {
        let outcome = run_chain_simulation(seed, &ChainSimulationOptions::default());
        assert_no_violation(seed, &outcome);
        outcomes += outcome.summary.second_round_outcomes;
        outcomes >= 10
    });
    assert!(is_covered, "followers ran only {outcomes} transactions on predicted slots");
}

/// These seeds fail if the leader refuses a nonce because it is in a proposed block, which then
/// does not join the chain.
#[test]
fn uncommitted_block_does_not_consume_a_nonce() {
    for seed in [885, 1416] {
        assert_no_violation(seed, &run_chain_simulation(seed, &ChainSimulationOptions::default()));
    }
}

#[test]
fn chain_simulation_is_deterministic_per_seed() {
    for seed in [3, 14] {
        let options = ChainSimulationOptions {
            retains_whole_trace: true,
            ..ChainSimulationOptions::default()
        };
        assert_eq!(run_chain_simulation(seed, &options), run_chain_simulation(seed, &options));
    }
}
