//! Seeds that must pass. `BLOCKRAFT_SIM_SEEDS=10000` runs as many instead of the fixed ones, from
//! `BLOCKRAFT_SIM_FIRST` on; `BLOCKRAFT_SIM_SEED=N` replays one and prints its trace.

use super::{
    faults::{FAULTS, run_fault_schedule},
    run_simulation,
};
use std::collections::BTreeMap;

const DEFAULT_SEED_COUNT: u64 = 50;

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

#[test]
fn every_invariant_holds_in_the_raft_simulator() {
    if let Some(seed) = env_number("BLOCKRAFT_SIM_SEED") {
        let outcome = run_simulation(seed, || run_fault_schedule(None));
        eprintln!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }
    let first = env_number("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    let count = env_number("BLOCKRAFT_SIM_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let mut totals = BTreeMap::<_, u64>::new();
    for seed in first..first + count {
        let outcome = run_simulation(seed, || run_fault_schedule(None));
        if let Some((invariant, problem)) = outcome.violation {
            eprintln!("seed {seed} violates {invariant}: {problem}");
        }
        for (kind, events) in outcome.event_counts {
            *totals.entry(kind).or_default() += events;
        }
    }
    eprintln!("{count} seeds of the raft crate: {totals:#?}");
    let total = |kind| totals.get(kind).copied().unwrap_or(0);
    assert_eq!(
        total("violation"),
        0,
        "replay: BLOCKRAFT_SIM_SEED=N cargo test --release --workspace --lib sim::seeds::every -- --nocapture"
    );
    assert_eq!(total("quarantine stored"), 0, "no disk was rolled back");
    // A simulator in which nothing happens proves nothing.
    let effects = [
        "disk wiped",
        "handed over",
        "log shortened",
        "log truncated",
        "member added",
        "member removed",
        "read",
        "transfer cut off",
        "transfer installed",
        "transfer resumed",
        "write torn",
    ];
    for kind in FAULTS.map(|(name, _)| name).into_iter().chain(effects) {
        assert!(total(kind) >= count / 20, "too seldom: {kind}");
    }
    assert!(total("write acked") > 50 * count && total("leader") > 2 * count);
}

#[test]
fn raft_simulation_is_deterministic_per_seed() {
    for seed in 0..5 {
        assert_eq!(
            run_simulation(seed, || run_fault_schedule(None)),
            run_simulation(seed, || run_fault_schedule(None))
        );
    }
}
