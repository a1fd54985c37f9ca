//! Planted bugs are found within 200 seeds, by the harm that they do to clients.

use super::{
    Mutant,
    faults::schedule,
    lost_entries::{rolled_back_disk, shortened_log},
    run,
};

const SEED_COUNT: u64 = 200;

fn check(mutant: Mutant, expected: &str) {
    check_in(schedule, mutant, expected);
}

fn check_in<F: Future<Output = ()> + 'static>(
    scenario: fn(Option<Mutant>) -> F,
    mutant: Mutant,
    expected: &str,
) {
    let found = (0..SEED_COUNT).find_map(|seed| {
        let (invariant, problem) = run(seed, || scenario(Some(mutant))).violation?;
        (invariant == expected).then_some((seed, problem))
    });
    let (seed, problem) =
        found.unwrap_or_else(|| panic!("{mutant:?} is not found in {SEED_COUNT} seeds"));
    eprintln!("raft crate, {mutant:?}: seed {seed}, {expected}: {problem}");
}

#[test]
fn simulator_detects_a_wiped_member_voting_under_its_old_id() {
    check(Mutant::OldIdWithoutLog, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_wiped_member_leading_while_catching_up() {
    check(Mutant::OldIdLeadsInReplay, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_missing_log_fsync() {
    check(Mutant::TailLostAfterAck, "no_acked_write_lost");
}

#[test]
fn simulator_detects_a_leader_ignoring_the_read_barrier() {
    check(Mutant::NoBarrier, "reads_are_linearizable");
}

#[test]
fn simulator_detects_log_compaction_during_a_state_transfer() {
    check(Mutant::HoldsIgnored, "progress");
}

#[test]
fn simulator_detects_a_truncated_log_keeping_its_raft_id() {
    check_in(shortened_log, Mutant::ShortenedLogKeepsId, "no_acked_write_lost");
}

#[test]
fn simulator_detects_an_append_after_conflicting_entries() {
    check_in(rolled_back_disk, Mutant::ContradictionSpliced, "no_spliced_log");
}
