//! Every bug planted into the simulated shell is found within 200 seeds. `--nocapture` prints the table.

use blockraft_sim::{Mutant, Options, run};

const SEED_COUNT: u64 = 200;

/// The invariants that notice a committed entry which was lost.
const LOST_ENTRY: &[&str] =
    &["no_acked_tx_lost", "one_block_at_a_height", "pools_equal", "settings_hold", "applies"];

#[test]
fn every_planted_bug_is_found() {
    let lost_log = [LOST_ENTRY, &["one_leader_per_term"]].concat();
    let rows: [(Mutant, &[&str]); _] = [
        (Mutant::AckBeforeCommit, &["no_acked_tx_lost"]),
        (Mutant::NoBarrier, &["one_block_at_a_height"]),
        (Mutant::SecondBlock, &["one_block_at_a_height"]),
        (Mutant::StateOfTheHead, &["applies", "nonces_contiguous", "serial_equivalence"]),
        (Mutant::ChildBeforeParent, &["one_block_at_a_height"]),
        (Mutant::PoolNotRestored, &["pools_equal"]),
        (Mutant::OwnSettings, &["settings_hold"]),
        (Mutant::TurnsIgnored, &["progress"]),
        (Mutant::OwnClock, &["time_holds"]),
        (Mutant::TailLostAfterAck, LOST_ENTRY),
        (Mutant::OldIdWithoutLog, &lost_log),
        (Mutant::OldIdLeadsInReplay, &lost_log),
        (Mutant::HoldsIgnored, &["log_is_held"]),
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
