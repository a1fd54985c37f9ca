//! Planted bugs are found within 200 seeds, by the harm that they do to clients.

use super::{
    RaftMutant,
    faults::run_fault_schedule,
    lost_entries::{rolled_back_disk, shortened_log},
    run_simulation,
};

const SEED_COUNT: u64 = 200;

fn check(mutant: RaftMutant, expected: &str) {
    check_in_scenario(run_fault_schedule, mutant, expected);
}

fn check_in_scenario<F: Future<Output = ()> + 'static>(
    scenario: fn(Option<RaftMutant>) -> F,
    mutant: RaftMutant,
    expected: &str,
) {
    let found = (0..SEED_COUNT).find_map(|seed| {
        let (invariant, problem) = run_simulation(seed, || scenario(Some(mutant))).violation?;
        (invariant == expected).then_some((seed, problem))
    });
    let (seed, problem) =
        found.unwrap_or_else(|| panic!("{mutant:?} is not found in {SEED_COUNT} seeds"));
    eprintln!("raft crate, {mutant:?}: seed {seed}, {expected}: {problem}");
}

#[test]
fn simulator_detects_a_wiped_member_voting_under_its_old_id() {
    check(RaftMutant::OldIdWithoutLog, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_wiped_member_leading_while_catching_up() {
    check(RaftMutant::OldIdLeadsInReplay, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_missing_log_fsync() {
    check(RaftMutant::TailLostAfterAck, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_leader_ignoring_the_read_barrier() {
    check(RaftMutant::NoBarrier, "reads_are_linearizable");
}

#[test]
fn simulator_detects_log_compaction_during_a_state_transfer() {
    check(RaftMutant::HoldsIgnored, "progress");
}

#[test]
fn simulator_detects_a_truncated_log_keeping_its_raft_id() {
    check_in_scenario(shortened_log, RaftMutant::ShortenedLogKeepsId, "no_acked_write_lost");
}

#[test]
fn simulator_detects_an_append_after_conflicting_entries() {
    check_in_scenario(rolled_back_disk, RaftMutant::ContradictionSpliced, "no_spliced_log");
}
