//! Seeds of a following cluster. `BLOCKRAFT_SIM_SEEDS` and `BLOCKRAFT_SIM_FIRST` choose others, as
//! in `seeds.rs`.

use crate::seeds::number;
use blockraft_sim::{run_following, run_upstream_reset};

#[test]
fn every_invariant_holds_under_upstream_faults() {
    let first = number("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    let count = number("BLOCKRAFT_SIM_SEEDS").unwrap_or(12);
    let mut blocks = 0;
    let mut reorganisations = 0;
    let mut refused = 0;
    let mut late = 0;
    for seed in first..first + count {
        let summary = run_following(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        blocks += summary.blocks;
        reorganisations += summary.reorganisations;
        refused += summary.refused;
        late += summary.late_entries;
    }
    eprintln!(
        "{count} seeds: {blocks} blocks followed, {reorganisations} reorganisations, {refused} invalid blocks, {late} late entries"
    );
    // Check that the runs actually exercised the faults.
    assert!(blocks > 20 * count && reorganisations > count && refused > count && late > count / 4);
}

#[test]
fn final_blocks_survive_an_upstream_that_is_reset_or_replaced() {
    let first = number("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    for seed in first..first + number("BLOCKRAFT_SIM_SEEDS").unwrap_or(16) {
        assert_eq!(run_upstream_reset(seed), Ok(()), "seed {seed}");
    }
}
