//! The chain simulator finds every planted bug within 200 seeds. `--nocapture` prints the table.

use blockraft_sim::{Mutant, Options, run};

const SEED_COUNT: u64 = 200;

#[test]
fn chain_simulator_detects_every_planted_bug() {
    let rows: [(Mutant, &[&str]); _] = [
        (Mutant::AckBeforeCommit, &["no_acked_tx_lost"]),
        (Mutant::NoBarrier, &["one_block_at_a_height"]),
        (Mutant::SecondBlock, &["one_block_at_a_height"]),
        (Mutant::StateOfTheHead, &["only_valid_blocks"]),
        (Mutant::ChildBeforeParent, &["one_block_at_a_height"]),
        (Mutant::PoolNotRestored, &["pools_equal"]),
        (Mutant::OwnSettings, &["settings_hold", "only_valid_blocks"]),
        (Mutant::RevertsIgnored, &["progress"]),
        (Mutant::FitnessIgnored, &["time_holds"]),
        (Mutant::HeadersUnchecked, &["only_valid_blocks"]),
        (Mutant::EvictionNotStored, &["pools_equal"]),
        (Mutant::DeniedStayPooled, &["allowlists_hold"]),
        (Mutant::RefusalUnconfirmed, &["refusals_are_current"]),
        (Mutant::LateUnitsAwaited, &["progress"]),
    ];
    eprintln!("| mutant | first seed | invariant |\n|---|---|---|");
    for (mutant, expected) in rows {
        let options = Options { mutant: Some(mutant), whole_trace: false };
        let found = (0..SEED_COUNT).find_map(|seed| Some((seed, run(seed, &options).violation?)));
        let (seed, (invariant, problem)) =
            found.unwrap_or_else(|| panic!("{mutant:?} is not found in {SEED_COUNT} seeds"));
        eprintln!("| {mutant:?} | {seed} | {invariant} |");
        assert!(expected.contains(&invariant), "{mutant:?} is found by {invariant}: {problem}");
    }
}
