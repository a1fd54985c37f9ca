//! The chain simulator finds every planted bug within 200 seeds. `--nocapture` prints the table.

use blockraft_sim::{ChainSimulationMutant, ChainSimulationOptions, run_chain_simulation};

const SEED_COUNT: u64 = 200;

#[test]
fn chain_simulator_detects_every_planted_bug() {
    let rows: [(ChainSimulationMutant, &[&str]); _] = [
        (ChainSimulationMutant::AckBeforeCommit, &["no_acked_tx_lost"]),
        (ChainSimulationMutant::NoBarrier, &["one_block_at_a_height"]),
        (ChainSimulationMutant::SecondBlock, &["one_block_at_a_height"]),
        (ChainSimulationMutant::StateOfTheHead, &["only_valid_blocks"]),
        (ChainSimulationMutant::ChildBeforeParent, &["one_block_at_a_height"]),
        (ChainSimulationMutant::PoolNotRestored, &["pools_equal"]),
        (ChainSimulationMutant::OwnSettings, &["settings_hold", "only_valid_blocks"]),
        (ChainSimulationMutant::RevertsIgnored, &["progress"]),
        (ChainSimulationMutant::FitnessIgnored, &["time_holds"]),
        (ChainSimulationMutant::HeadersUnchecked, &["only_valid_blocks"]),
        (ChainSimulationMutant::EvictionNotStored, &["pools_equal"]),
        (ChainSimulationMutant::DeniedStayPooled, &["allowlists_hold"]),
        (ChainSimulationMutant::RefusalUnconfirmed, &["refusals_are_current"]),
        (ChainSimulationMutant::LateUnitsAwaited, &["progress"]),
    ];
    eprintln!("| mutant | first seed | invariant |\n|---|---|---|");
    for (mutant, expected) in rows {
        let options =
            ChainSimulationOptions { injected_bug: Some(mutant), retains_whole_trace: false };
        let found = (0..SEED_COUNT)
            .find_map(|seed| Some((seed, run_chain_simulation(seed, &options).violation?)));
        let (seed, (invariant, problem)) =
            found.unwrap_or_else(|| panic!("{mutant:?} is not found in {SEED_COUNT} seeds"));
        eprintln!("| {mutant:?} | {seed} | {invariant} |");
        assert!(expected.contains(&invariant), "{mutant:?} is found by {invariant}: {problem}");
    }
}
