//! Runs the planner against a model of machines that die, return, refuse or hang between any two
//! steps, for operators whose commands are killed, overlap, or use an older copy of the folder.
//!
//! `ROLLOUT_SEED=N` repeats one run.

mod world;

use crate::{
    InterruptedRestore, MachineRole, ObservedCluster, ObservedMachine, ObservedState,
    RolloutDecision, RolloutObstacle, RolloutStep,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::collections::{BTreeMap, BTreeSet};
use world::{Command, Folder, HOST_COUNT, World};

const SEED_COUNT: u64 = 500;
const EVENT_COUNT: usize = 400;

/// How often each kind of step or obstacle has occurred.
type Coverage = BTreeMap<String, usize>;

#[test]
fn rollouts_are_safe_with_failing_machines_and_finish_without() {
    let seeds = match std::env::var("ROLLOUT_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..SEED_COUNT).collect(),
    };
    let mut coverage = Coverage::new();
    for seed in &seeds {
        let run = std::panic::AssertUnwindSafe(|| simulate(*seed, &mut coverage));
        assert!(std::panic::catch_unwind(run).is_ok(), "ROLLOUT_SEED={seed} repeats this failure");
    }

    let expected = "AddMember Install NeededVoter NoChain NoLockedMajority Promote RecordDeparture \
                    RecordFounding Refused RemoveMember SaveBackup Seed SetAside StopServices \
                    Unreachable UpdateFirewall EndRestore InterruptedRestore TakeOverPrefix \
                    Abandon";
    for kind in expected.split_whitespace().filter(|_| seeds.len() > 1) {
        assert!(coverage.get(kind) > Some(&10), "{kind} is hardly tested: {coverage:?}");
    }
}

#[test]
fn upgrade_saves_a_backup_first_and_restarts_the_leader_last() {
    let (mut world, mut folder) = founded(5);
    world.leader = Some(2);
    folder.edit(|folder| folder.release += 1);
    let (plan, obstacle) = observe_once(&mut world, &folder).preview();

    let expected =
        [RolloutStep::SaveBackup(0)].into_iter().chain([0, 2, 3, 4, 1].map(RolloutStep::Install));
    let visible = plan.iter().filter(|step| !matches!(step, RolloutStep::UpdateFirewall(_)));
    assert_eq!(visible.copied().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    assert_eq!(obstacle, None);
    assert_eq!(apply_calmly(&mut world, &mut folder), (plan, RolloutDecision::Done));
}

#[test]
fn backup_before_an_upgrade_comes_from_the_previous_release() {
    let (mut world, mut folder) = founded(3);
    folder.edit(|folder| folder.release += 1);
    let mut cluster = observe_once(&mut world, &folder);
    cluster.machines[0].state.as_mut().unwrap().needs_upgrade = false;
    let (plan, _) = cluster.preview();
    assert!(plan.contains(&RolloutStep::SaveBackup(1)), "{plan:?}");
}

#[test]
fn dead_machine_blocks_only_the_restarts_that_need_it() {
    for (voter_count, restart_count) in [(3, 0), (5, 4)] {
        let (mut world, mut folder) = founded(voter_count);
        world.hosts[2].is_up = false;
        folder.edit(|folder| folder.settings += 1);

        let (steps, end) = apply_calmly(&mut world, &mut folder);
        let restarts = steps.iter().filter(|step| matches!(step, RolloutStep::Install(_)));
        assert_eq!(restarts.count(), restart_count);
        match end {
            RolloutDecision::Stop(RolloutObstacle::NeededVoter { missing, .. })
                if voter_count == 3 =>
            {
                assert_eq!(missing, [3]);
            }
            end => assert_eq!(end, RolloutDecision::Stop(RolloutObstacle::Unreachable(2))),
        }
    }
}

#[test]
fn replica_restarts_while_the_majority_needs_every_voter() {
    let (mut world, mut folder) = founded(3);
    folder.add(3, false);
    assert_eq!(apply_calmly(&mut world, &mut folder).1, RolloutDecision::Done);
    world.hosts[2].is_up = false;
    folder.edit(|folder| folder.settings += 1);

    let (mut steps, _) = apply_calmly(&mut world, &mut folder);
    steps.retain(|step| matches!(step, RolloutStep::Install(_)));
    assert_eq!(steps, [RolloutStep::Install(3)]);
}

#[test]
fn replica_joins_after_the_voters_have_founded_the_chain() {
    let mut cluster = observe_once(&mut World::default(), &Folder::new(3));
    cluster.machines[0].role = MachineRole::Replica(1);
    let (steps, obstacle) = cluster.preview();
    assert_eq!(steps[3..], [RolloutStep::RecordFounding, RolloutStep::AddMember(0)]);
    assert_eq!(obstacle, None);
}

#[test]
fn founders_change_only_while_one_of_them_shows_that_there_is_no_chain() {
    use MachineRole::{Leaving, Voter};
    let mut cluster = observe_once(&mut World::default(), &Folder::new(2));
    // Each machine lacks a chain, may have one, or does not respond.
    for (machines, expected) in [
        ([(Voter(1), Some(true)), (Voter(3), Some(true)), (Leaving(2), None)], true),
        ([(Voter(1), Some(true)), (Voter(3), Some(true)), (Leaving(2), Some(false))], false),
        ([(Voter(1), Some(true)), (Voter(2), None), (Voter(3), Some(true))], false),
        ([(Voter(3), Some(true)), (Leaving(1), None), (Leaving(2), None)], false),
    ] {
        cluster.machines.clear();
        for (role, lacks_chain) in machines {
            let state =
                lacks_chain.map(|lacks_chain| ObservedState { lacks_chain, ..Default::default() });
            cluster.machines.push(ObservedMachine { role, state });
        }
        assert_eq!(cluster.is_unfounded(2), expected, "{machines:?}");
    }
}

#[test]
fn restore_disables_a_member_that_would_start_again_by_itself() {
    let (mut world, mut folder) = founded(3);
    let mut command = Command::start_restore(&mut world, &folder, 0, true).unwrap();
    while command.is_stopping() {
        assert!(world.prepare_restore(&mut command, &mut folder));
    }
    let mut cluster = world.observe(&command, &folder);
    let state = cluster.machines[1].state.as_mut().unwrap();
    (state.is_running, state.is_enabled) = (false, true);

    let (steps, _) = cluster.preview();
    let before_seed = steps.split(|step| matches!(step, RolloutStep::Seed(_))).next().unwrap();
    assert!(before_seed.contains(&RolloutStep::StopServices(1)), "{steps:?}");
}

#[test]
fn restore_that_ends_before_a_member_stops_leaves_nothing() {
    let (mut world, mut folder) = founded(3);
    assert!(Command::start_restore(&mut world, &folder, 0, true).is_some());
    world.unlock(0);
    assert_eq!(apply_calmly(&mut world, &mut folder), (Vec::new(), RolloutDecision::Done));
}

#[test]
fn apply_only_names_a_restore_that_has_stopped_a_member() {
    // The fourth step begins the generation.
    for step_count in 1..=4 {
        let (mut world, mut folder) = founded(3);
        let mut command = Command::start_restore(&mut world, &folder, 0, true).unwrap();
        for _ in 0..step_count {
            assert!(world.prepare_restore(&mut command, &mut folder));
        }
        world.unlock(0);

        let obstacle = RolloutObstacle::InterruptedRestore(InterruptedRestore::Reversible);
        let refusal = (Vec::new(), RolloutDecision::Stop(obstacle));
        assert_eq!(apply_calmly(&mut world, &mut folder), refusal);
        assert!(world.abandon_restore(&mut folder, 0));
        assert_eq!(apply_calmly(&mut world, &mut folder).1, RolloutDecision::Done);
        assert_eq!(world.chain_count(), 1);
    }
}

#[test]
fn restore_ends_without_its_balancer() {
    let (mut world, mut folder) = founded(3);
    let mut command = Command::start_restore(&mut world, &folder, 0, true).unwrap();
    while command.is_stopping() {
        assert!(world.prepare_restore(&mut command, &mut folder));
    }
    let mut cluster = world.observe(&command, &folder);
    cluster.machines.push(ObservedMachine { role: MachineRole::Balancer, state: None });

    let (steps, obstacle) = cluster.preview();
    assert_eq!(steps.last(), Some(&RolloutStep::EndRestore));
    assert_eq!(obstacle, Some(RolloutObstacle::Unreachable(3)));
}

#[test]
fn working_member_is_removed_only_after_its_successor_votes() {
    let (mut world, mut folder) = founded(3);
    folder.remove(0);
    folder.add(3, true);
    let (steps, end) = apply_calmly(&mut world, &mut folder);
    let position = |wanted| steps.iter().position(|step| *step == wanted).unwrap();
    assert!(
        position(RolloutStep::Promote(2)) < position(RolloutStep::RemoveMember(3)),
        "{steps:?}"
    );
    assert_eq!(end, RolloutDecision::Done);
}

#[test]
fn members_are_replaced_on_their_own_machines_one_at_a_time() {
    let (mut world, mut folder) = founded(3);
    for _ in 0..2 {
        let host = folder.remove(0);
        folder.add(host, true);
    }

    let mut random = SmallRng::seed_from_u64(0);
    let mut command = Command::start(&mut world, &folder, 0).unwrap();
    let (mut observed, successor) = loop {
        world.run(&mut random);
        let observed = world.observe(&command, &folder);
        let decision = observed.decide();
        if let RolloutDecision::Take(RolloutStep::Promote(index)) = decision {
            break (observed, index);
        }
        assert!(world.carry_out(&mut command, &mut folder, &decision, false), "{decision:?}");
    };

    // The first successor needs time to fetch the chain.
    let id = observed.machines[successor].role.node_id().unwrap();
    observed.membership.as_mut().unwrap().members.get_mut(&id).unwrap().is_ready = false;
    let (steps, _) = observed.preview();
    assert!(!steps.iter().any(|step| matches!(step, RolloutStep::RemoveMember(_))), "{steps:?}");
    assert_eq!(observed.membership.unwrap().voters().len(), 2);
}

fn simulate(seed: u64, coverage: &mut Coverage) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut world = World::default();
    let first = Folder::new([1, 2, 3, 3, 3, 5][random.random_range(0..6)]);
    // The second operator's copy is taken now and then, and so grows old.
    let mut folders = [first.clone(), first];
    let mut commands: [Option<Command>; 2] = [None, None];

    for _ in 0..EVENT_COUNT {
        let operator = usize::from(random.random_ratio(1, 6));
        let is_idle = commands[0].is_none();
        match random.random_range(0..100) {
            0..=9 => world.disturb(&mut random),
            10..=24 => world.repair(&mut random),
            25..=27 if is_idle => edit(&mut folders[0], &mut random),
            28 | 33 if is_idle => {
                let has_backup = random.random_bool(0.5);
                commands[0] = Command::start_restore(&mut world, &folders[0], 0, has_backup);
            }
            34..=36 if commands[operator].is_none() => {
                let is_abandoned = world.abandon_restore(&mut folders[operator], operator);
                *coverage.entry("Abandon".to_owned()).or_default() += usize::from(is_abandoned);
            }
            37..=39 => world.start_by_hand(&folders[0], &mut random),
            29 if commands[1].is_none() => folders[1] = folders[0].clone(),
            30..=32 => {
                commands[operator] = None;
                world.unlock(operator);
            }
            _ => {
                let folder = &mut folders[operator];
                let started = commands[operator]
                    .take()
                    .or_else(|| Command::start(&mut world, folder, operator));
                let Some(mut command) = started else { continue };
                if command.is_stopping() {
                    if world.prepare_restore(&mut command, folder) {
                        commands[operator] = Some(command);
                    } else {
                        world.unlock(operator);
                    }
                    continue;
                }

                let decision = world.observe(&command, folder).decide();
                let name = format!("{decision:?}");
                *coverage
                    .entry(name.split(['(', ')', ' ']).nth(1).unwrap_or("Done").to_owned())
                    .or_default() += 1;

                // The world moves on between the observation and the step.
                if matches!(decision, RolloutDecision::Take(_)) && random.random_ratio(1, 12) {
                    world.disturb(&mut random);
                }
                if world.carry_out(&mut command, folder, &decision, random.random_ratio(1, 15)) {
                    commands[operator] = Some(command);
                } else {
                    world.unlock(operator);
                }
            }
        }
        world.run(&mut random);
    }
    finish(&mut world, folders);
}

/// Once all machines work again, the newest folder must lead to its description, if necessary
/// through a restore. A further command must then do nothing.
fn finish(world: &mut World, folders: [Folder; 2]) {
    world.heal();
    let [mut folder, _] = folders;
    // Each copy may have recorded a step of its own, and the operator then overwrites.
    world.overwrite_with(&mut folder);
    folder.edit(|folder| folder.has_mistake = false);

    // The first abandonment may return to a generation whose own restore was interrupted.
    while world.abandon_restore(&mut folder, 0) {}
    let mut end = apply_calmly(world, &mut folder).1;
    if matches!(end, RolloutDecision::Stop(RolloutObstacle::InterruptedRestore(_))) {
        let command = Command::start_restore(world, &folder, 0, true).unwrap();
        end = run_calmly(world, &mut folder, command).1;
    }
    if end != RolloutDecision::Done {
        assert!(!world.could_continue(&folder), "a cluster with a majority was not finished");
        let command = Command::start_new_restore(world, &folder).unwrap();
        assert_eq!(run_calmly(world, &mut folder, command).1, RolloutDecision::Done);
    }
    assert_eq!(apply_calmly(world, &mut folder), (Vec::new(), RolloutDecision::Done));
}

fn edit(folder: &mut Folder, random: &mut SmallRng) {
    let used: BTreeSet<_> = folder.members.iter().map(|member| member.host).collect();
    let free: Vec<_> = (0..HOST_COUNT).filter(|host| !used.contains(host)).collect();
    let index = random.random_range(0..folder.members.len());
    let is_removable = folder.members.iter().filter(|member| member.is_voter).count() > 1;
    match random.random_range(0..8) {
        0 => folder.edit(|folder| folder.release += 1),
        1 if folder.is_founded && !free.is_empty() => {
            folder.add(free[random.random_range(0..free.len())], random.random_bool(0.7));
        }
        2 if folder.is_founded && is_removable => drop(folder.remove(index)),
        3 | 4 if folder.is_founded && is_removable => {
            let host = folder.remove(index);
            folder.add(
                free.first().copied().filter(|_| random.random_bool(0.5)).unwrap_or(host),
                true,
            );
        }
        _ => {
            let has_mistake = random.random_ratio(1, 5);
            folder.edit(|folder| {
                (folder.settings, folder.has_mistake) = (folder.settings + 1, has_mistake)
            });
        }
    }
}

fn founded(voter_count: usize) -> (World, Folder) {
    let (mut world, mut folder) = (World::default(), Folder::new(voter_count));
    assert_eq!(apply_calmly(&mut world, &mut folder).1, RolloutDecision::Done);
    (world, folder)
}

fn observe_once(world: &mut World, folder: &Folder) -> ObservedCluster {
    let command = Command::start(world, folder, 0).unwrap();
    let observed = world.observe(&command, folder);
    world.unlock(0);
    observed
}

fn apply_calmly(world: &mut World, folder: &mut Folder) -> (Vec<RolloutStep>, RolloutDecision) {
    let command = Command::start(world, folder, 0).unwrap();
    run_calmly(world, folder, command)
}

/// Runs one command while nothing fails. Returns its steps, and its last decision.
fn run_calmly(
    world: &mut World,
    folder: &mut Folder,
    mut command: Command,
) -> (Vec<RolloutStep>, RolloutDecision) {
    while command.is_stopping() {
        assert!(world.prepare_restore(&mut command, folder));
    }

    let mut random = SmallRng::seed_from_u64(0);
    let mut steps = Vec::new();
    loop {
        world.run(&mut random);
        let decision = world.observe(&command, folder).decide();
        if let RolloutDecision::Take(step) = decision {
            steps.push(step);
            assert!(steps.len() < 500, "the command does not end: {steps:?}");
        }
        if !world.carry_out(&mut command, folder, &decision, false) {
            world.unlock(0);
            return (steps, decision);
        }
    }
}
