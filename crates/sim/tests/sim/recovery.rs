//! Seeds of a cluster that recovers from a fault outside Raft's model, and the bugs that are
//! planted in it. The environment variables of `seeds.rs` apply.

use crate::seeds::number_from_env;
use blockraft_sim::{
    ClusterRecoveryMutant, DataLossSafeguard, FaultOutsideRaftModel, RecoverySimulationOutcome,
    RecoverySimulationStats, run_recovery_simulation, run_recovery_without_safeguard,
};

#[test]
fn every_invariant_holds_after_faults_outside_the_raft_model() {
    if let Some(seed) = number_from_env("BLOCKRAFT_SIM_SEED") {
        let outcome = run_recovery_simulation(seed, None);
        eprintln!("{}\n{:?}", outcome.trace.join("\n"), outcome.summary);
        return assert_eq!(outcome.violation, None);
    }
    let first = number_from_env("BLOCKRAFT_SIM_FIRST").unwrap_or(0);
    let count = number_from_env("BLOCKRAFT_SIM_SEEDS").unwrap_or(200);
    let mut summaries = Vec::new();
    let mut failed = Vec::new();
    for seed in first..first + count {
        let outcome = run_recovery_simulation(seed, None);
        if let Some((invariant, problem)) = outcome.violation {
            eprintln!("seed {seed} violates {invariant}: {problem}");
            failed.push(seed);
        }
        summaries.push(outcome.summary);
    }
    let sum =
        |count_of: fn(&RecoverySimulationStats) -> u64| summaries.iter().map(count_of).sum::<u64>();
    let events = [
        (
            "wrong roots condemned",
            sum(|it| {
                it.abandoned_diverged_chains
                    * u64::from(it.injected_fault == Some(FaultOutsideRaftModel::WrongRoot))
            }),
        ),
        (
            "rolled-back chains condemned",
            sum(|it| {
                it.abandoned_diverged_chains
                    * u64::from(it.injected_fault == Some(FaultOutsideRaftModel::Rollback))
            }),
        ),
        ("chains yielded", sum(|it| it.split_brain_chains_abandoned)),
        ("chains kept", sum(|it| it.split_brain_chains_retained)),
        ("half-applied entries", sum(|it| it.half_applied_log_entries)),
        ("transfers after a cut of the log", sum(|it| it.state_transfers)),
        ("heads that the donor had pruned", sum(|it| it.transfers_with_pruned_head)),
        ("bare majorities", sum(|it| it.ran_with_minimal_quorum.into())),
    ];
    let discards = [
        ("rolled-back leaders", sum(|it| it.leader_disk_rollbacks)),
        (
            "reused terms",
            sum(|it| {
                (it.has_reused_term && it.injected_fault == Some(FaultOutsideRaftModel::Rollback))
                    .into()
            }),
        ),
        ("differences in the pool alone", sum(|it| it.pool_only_divergences)),
        ("differences in the settings alone", sum(|it| it.settings_only_divergences)),
        ("transactions in truncated entries", sum(|it| it.truncated_transactions)),
        ("transactions in purged entries", sum(|it| it.purged_transactions)),
        ("databases retired by transfers", sum(|it| it.databases_retired_by_transfer)),
    ];
    let undecidable = sum(|it| it.lacks_majority_chain.into());
    eprintln!(
        "{count} seeds: {events:?}, {discards:?}, {undecidable} without a majority for any chain"
    );
    assert!(failed.is_empty(), "replay these with BLOCKRAFT_SIM_SEED: {failed:?}");
    // Check that the runs actually exercised the decisions.
    assert!(events.iter().all(|(_, total)| *total >= count / 50) && undecidable <= count / 100);
    // Only a fifth of the seeds has a rollback, and there are eight kinds of it.
    assert!(sum(|it| it.databases_retired_by_transfer) >= count / 100, "{discards:?}");
    assert!(discards.iter().all(|(_, total)| *total >= count / 200), "{discards:?}");
}

#[test]
fn members_that_joined_two_leaders_of_a_term_at_different_indexes_notice_it() {
    let outcome = run_recovery_simulation(852, None);
    assert!(outcome.summary.has_reused_term, "the seed no longer has this case");
    assert_eq!(outcome.violation, None);
    // The five members have three different states, so none may be abandoned.
    assert!(outcome.summary.lacks_majority_chain && outcome.summary.abandoned_diverged_chains == 0);
}

#[test]
fn recovery_simulator_detects_every_planted_bug() {
    // A seed modulo 5 selects the fault outside Raft's model.
    for (mutant, first, expected) in [
        (ClusterRecoveryMutant::InstantBlocksUnused, 3, "used_chain_is_kept"),
        (ClusterRecoveryMutant::LeaderOpinionTrusted, 1, "majority_keeps_its_chain"),
        (ClusterRecoveryMutant::HalfAppliedIsExact, 4, "no_false_alarm"),
        (ClusterRecoveryMutant::TransferKeepsHead, 4, "no_false_alarm"),
        (ClusterRecoveryMutant::DisputesIgnored, 1, "refused_block_is_not_pulled"),
        (ClusterRecoveryMutant::SilentFoundersIgnored, 0, "one_cluster"),
    ] {
        let finds = |seed: &u64| {
            run_recovery_simulation(*seed, Some(mutant))
                .violation
                .is_some_and(|it| it.0 == expected)
        };
        let seed = (first..2000)
            .step_by(5)
            .find(finds)
            .unwrap_or_else(|| panic!("{mutant:?} is not found"));
        eprintln!("| {mutant:?} | {seed} | {expected} |");
        assert_eq!(
            run_recovery_simulation(seed, None).violation,
            None,
            "seed {seed} fails without the bug"
        );
    }
}

#[test]
fn acknowledged_transactions_are_lost_without_any_one_safeguard() {
    // A seed modulo 40 selects the kind of rollback, and modulo 120 whether blocks follow a lost
    // setting. Each search starts at a seed that has shown the loss.
    for (loss, safeguard, first, step) in [
        ("a crashed member's last receipt", DataLossSafeguard::TruncatedTail, 857, 40),
        ("the same after a cut of the log", DataLossSafeguard::PurgedTail, 157, 40),
        ("a branch that has changed a setting", DataLossSafeguard::Retirement, 6832, 120),
        ("a pool", DataLossSafeguard::Retirement, 27, 40),
    ] {
        let loses = |seed: &u64| {
            let violation = run_recovery_without_safeguard(*seed, safeguard).violation;
            violation.is_some_and(|it| it.0 == "acknowledged_is_kept")
        };
        let seed = (first..).step_by(step).take(100).find(loses);
        let seed = seed.unwrap_or_else(|| panic!("{safeguard:?} is not needed for {loss}"));
        eprintln!("| {safeguard:?} | {seed} | {loss} |");
        assert_eq!(
            run_recovery_simulation(seed, None).violation,
            None,
            "seed {seed} fails with it"
        );
    }
}

#[test]
fn faulty_leader_is_outvoted_even_if_a_lagging_member_syncs_state_from_it() {
    let mut runs = (1..2000).step_by(5).map(|seed| run_recovery_simulation(seed, None));
    let outcome = runs.find(|it| {
        it.summary.refused_state_transfers > 0 && it.summary.abandoned_diverged_chains > 0
    });
    let RecoverySimulationOutcome { violation, summary, trace } =
        outcome.expect("a transfer is refused");
    assert_eq!((violation, summary.lacks_majority_chain), (None, false), "{}", trace.join("\n"));
}

#[test]
fn cluster_recovers_in_rare_regression_scenarios() {
    for (seed, scenario) in [
        (3322, "a member with another log keeps winning elections"),
        (4186, "the only other voter can neither confirm nor refute a quarantined member"),
        (4191, "a member that already has a disputed block needs another transfer"),
        (7122, "the leader has joined after the quarantine began"),
        (8491, "unwinds remove a wrong root, and the admissions that differed because of it"),
        (8876, "a leader that has applied its wrong root returns by a transfer after an unwind"),
    ] {
        assert_eq!(run_recovery_simulation(seed, None).violation, None, "{scenario}");
    }
}

#[test]
fn recovery_simulation_is_deterministic_per_seed() {
    (0..5).for_each(|seed| {
        assert_eq!(run_recovery_simulation(seed, None), run_recovery_simulation(seed, None))
    });
}
