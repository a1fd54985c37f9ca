//! Seeds of a following cluster. `BLOCKRAFT_SIM_SEEDS` and `BLOCKRAFT_SIM_FIRST` choose others, as
//! in `seeds.rs`.

use crate::seeds::number_from_env;
use blockraft_sim::{run_chain_follow_simulation, run_upstream_reset_simulation};

#[test]
fn every_invariant_holds_under_upstream_faults() {
    let first = number_from_env("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    let count = number_from_env("BLOCKRAFT_SIM_SEEDS").unwrap_or(12);
    let mut blocks = 0;
    let mut reorganisations = 0;
    let mut refused = 0;
    let mut late = 0;
    for seed in first..first + count {
        let summary = run_chain_follow_simulation(seed)
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        blocks += summary.followed_block_count;
        reorganisations += summary.reorg_count;
        refused += summary.invalid_block_count;
        late += summary.deposed_leader_entry_count;
    }
    eprintln!(
        "{count} seeds: {blocks} blocks followed, {reorganisations} reorganisations, {refused} invalid blocks, {late} late entries"
    );
    // Check that the runs actually exercised the faults.
    assert!(blocks > 20 * count && reorganisations > count && refused > count && late > count / 4);
}

#[test]
fn final_blocks_survive_an_upstream_that_is_reset_or_replaced() {
    let first = number_from_env("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    for seed in first..first + number_from_env("BLOCKRAFT_SIM_SEEDS").unwrap_or(16) {
        assert_eq!(run_upstream_reset_simulation(seed), Ok(()), "seed {seed}");
    }
}
