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
fn an_old_id_that_votes_without_its_log_is_found() {
    check(Mutant::OldIdWithoutLog, "no_acked_write_lost");
}

#[test]
fn an_old_id_that_leads_while_it_gets_its_log_again_is_found() {
    check(Mutant::OldIdLeadsInReplay, "no_acked_write_lost");
}

#[test]
fn a_log_that_is_not_synced_is_found() {
    check(Mutant::TailLostAfterAck, "no_acked_write_lost");
}

#[test]
fn a_leader_that_ignores_the_barrier_is_found() {
    check(Mutant::NoBarrier, "reads_are_linearizable");
}

#[test]
fn a_log_that_is_not_held_for_a_transfer_is_found() {
    check(Mutant::HoldsIgnored, "progress");
}

#[test]
fn a_shortened_log_that_keeps_its_id_is_found() {
    check_in(shortened_log, Mutant::ShortenedLogKeepsId, "no_acked_write_lost");
}

#[test]
fn an_append_behind_contradicted_entries_is_found() {
    check_in(rolled_back_disk, Mutant::ContradictionSpliced, "no_spliced_log");
}
