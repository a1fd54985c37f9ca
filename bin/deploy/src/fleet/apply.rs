//! `blockraft cluster apply`: makes the machines match the description.

use super::{
    health,
    machines::{Fleet, FleetMachine},
    plan::{self, Plan},
    prefix, steps,
    wording::{
        describe_obstacle, describe_problem, describe_step, is_visible, member_name,
        remedy_for_failed_member,
    },
};
use crate::{cluster_folder::ClusterFolder, deadline::Deadline};
use anyhow::{anyhow, bail, ensure};
use blockraft_options::{ClusterApplyArgs, MEMBER_CERT_DAYS_DEFAULT};
use blockraft_rollout::{RolloutDecision, RolloutStep};
use blockraft_terminal::terminal_output::{self, OutputFormat, escape_for_terminal};
use serde::Serialize;
use std::{collections::BTreeMap, thread, time::Duration};

/// How long an obstacle may last. The timer restarts with each step, and whenever a member gets
/// closer to its leader.
const OBSTACLE_WAIT: Duration = Duration::from_secs(60);
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(300);
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// A step that succeeds this often has no lasting effect, and ends the command.
const STEP_REPETITION_COUNT_MAX: usize = 10;
const NO_CHANGE: &str = "there is nothing to change";

/// The result in JSON.
#[derive(Default, Serialize)]
pub(super) struct ApplyOutcome {
    #[serde(flatten)]
    plan: Plan,
    done: Vec<String>,
    /// Whether the machines match the description, and there are no problems.
    matches: bool,
    /// The reasons why clients are not served, or backups do not succeed.
    problems: Vec<String>,
    warnings: Vec<String>,
}

pub(crate) fn run(args: &ClusterApplyArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut folder = ClusterFolder::open(&args.dir)?;
    if !args.dry_run {
        folder.renew_expiring_certificates();
    }
    folder.update_state()?;
    if let Some(warning) = folder.inventory.voter_warning() {
        terminal_output::print_warning(warning);
    }
    if args.dry_run {
        folder.begin_dry_run()?;
    } else {
        folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
    }

    let mut fleet = Fleet::connect(folder, args.package.as_deref(), &args.only)?;
    fleet.allows_pause = args.allow_pause;
    fleet.is_backup_settled = args.no_backup;
    if !args.dry_run {
        fleet.lock()?;
    }
    fleet.observe();
    fleet.ensure_newest_folder(args.overwrite)?;
    fleet.complete_inventory()?;
    prefix::ensure_no_backups_before_founding(&mut fleet)?;
    plan::check_new_certificate(&fleet)?;

    if args.dry_run {
        return show_dry_run(&fleet, format);
    }
    let shortened = prefix::shortened_by_new_schedule(&mut fleet);
    let mut outcome = announce(&fleet, shortened, format);
    outcome.plan.confirm(args.yes)?;
    fleet.save()?;
    let result = carry_out(&mut fleet, !args.only.is_empty(), &mut outcome);
    if result.is_ok() {
        outcome.problems = health::await_problems(&mut fleet, !outcome.done.is_empty());
    }
    conclude(outcome, result, format)
}

/// Shows the remaining plan of a restore, and takes steps until the cluster matches its description
/// or none is safe.
pub(super) fn converge(fleet: &mut Fleet, format: OutputFormat) -> anyhow::Result<()> {
    let mut outcome = announce(fleet, None, format);
    let result = carry_out(fleet, false, &mut outcome);
    if result.is_ok() {
        outcome.problems = match fleet.take_over_failure() {
            Some(_) => vec!["the prefix of the backups was not taken over".to_owned()],
            None => health::await_problems(fleet, true),
        };
    }
    conclude(outcome, result, format)
}

/// Prints the warnings and the plan, and returns them. `shortened` is a retention that the machines
/// cannot report.
fn announce(fleet: &Fleet, shortened: Option<String>, format: OutputFormat) -> ApplyOutcome {
    let warnings = plan::print_warnings(fleet);
    let mut plan = Plan::of(fleet);
    plan.shortened_retentions.extend(shortened);
    let text = plan.to_text();
    if format == OutputFormat::Text && !text.is_empty() {
        terminal_output::print_banner(&text);
    }
    ApplyOutcome { plan, warnings, ..ApplyOutcome::default() }
}

/// Takes the steps. With `is_limited`, machines of an earlier release may keep their files.
fn carry_out(
    fleet: &mut Fleet,
    is_limited: bool,
    outcome: &mut ApplyOutcome,
) -> anyhow::Result<()> {
    let mut result = take_steps(fleet, &mut outcome.done);
    if fleet.membership().is_some() {
        let stopped = steps::retire_former_machines(fleet, !outcome.done.is_empty())?;
        for line in stopped {
            terminal_output::print_progress(&line);
            outcome.done.push(line);
        }
    }

    let described = || fleet.machines.iter().filter(|machine| machine.role.is_described());
    let is_left_out = |index: &usize| {
        is_limited
            && fleet.machines[*index]
                .report
                .as_ref()
                .is_some_and(|report| report.state.is_held_back)
    };
    let outdated: Vec<_> =
        (0..described().count()).filter(|index| !fleet.machines[*index].is_current()).collect();
    if result.is_ok() && !outdated.iter().all(is_left_out) {
        result = Err(anyhow!("the cluster does not match its description"));
    }
    outcome.matches = result.is_ok() && outdated.is_empty();
    if let Err(error) = result {
        let error = format!("{error:#}");
        bail!("{error}\n{}", summarise_machines(fleet, &error));
    }

    let state = &mut fleet.folder.inventory.state;
    state.settled_id = state.highest_id();
    fleet.save()
}

/// Prints the outcome. Fails if the steps have failed, or a problem remains.
fn conclude(
    mut outcome: ApplyOutcome,
    result: anyhow::Result<()>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    outcome.matches &= outcome.problems.is_empty();
    if format == OutputFormat::Json {
        terminal_output::print_json(&outcome);
    }
    result?;
    let changes = if outcome.done.is_empty() { NO_CHANGE } else { "the changes are made" };
    ensure_no_problems(changes, &outcome.problems)?;

    if format == OutputFormat::Text {
        terminal_output::print_result(match (outcome.matches, outcome.done.is_empty()) {
            (true, true) => "nothing to do: the cluster matches its description",
            (true, false) => "the cluster matches its description",
            (false, _) => {
                "the machines of --only are done: repeat the command without it for the others"
            }
        });
    }
    Ok(())
}

fn ensure_no_problems(changes: &str, problems: &[String]) -> anyhow::Result<()> {
    ensure!(
        problems.is_empty(),
        "{changes}, but {}:\n  {}",
        health::VERDICT,
        problems.join("\n  ")
    );
    Ok(())
}

fn take_steps(fleet: &mut Fleet, done: &mut Vec<String>) -> anyhow::Result<()> {
    let mut deadline = Deadline::after(OBSTACLE_WAIT);
    let mut next_note = Deadline::after(NOTE_INTERVAL);
    let mut furthest_progress = BTreeMap::new();
    let mut taken = Vec::new();
    loop {
        let obstacle = match fleet.observed().decide() {
            RolloutDecision::Done => return Ok(()),
            RolloutDecision::Stop(obstacle) => bail!(describe_obstacle(fleet, &obstacle)),
            RolloutDecision::Wait(obstacle) => Some(describe_obstacle(fleet, &obstacle)),
            RolloutDecision::Take(step) => {
                let text = describe_step(fleet, step);
                let repetitions = taken.iter().filter(|earlier| **earlier == step).count();
                ensure!(
                    repetitions < STEP_REPETITION_COUNT_MAX,
                    "this step has no lasting effect: {text}"
                );
                let is_shown = is_visible(fleet, step);
                if is_shown {
                    terminal_output::print_progress(&text);
                }

                match steps::take(fleet, step) {
                    Ok(()) => {
                        done.extend(is_shown.then_some(text));
                        taken.push(step);
                        deadline = Deadline::after(OBSTACLE_WAIT);
                        next_note = Deadline::after(NOTE_INTERVAL);
                        None
                    }
                    Err(error) if may_pass(fleet, step) => Some(format!("{error:#}")),
                    Err(error) => {
                        let Some(index) = member_that_stays_down(fleet, step) else {
                            fleet.observe();
                            return Err(error);
                        };
                        terminal_output::print_warning(&format!(
                            "continuing without {}",
                            fleet.machines[index].known.host
                        ));
                        let remedy = remedy_for_failed_member(fleet, &fleet.machines[index]);
                        fleet.machines[index].give_up(format!("{}\n{remedy}", error.root_cause()));
                        None
                    }
                }
            }
        };

        if let Some(obstacle) = obstacle {
            for machine in &fleet.machines {
                let progress = machine.report.as_ref().map_or(0, |report| report.progress);
                let furthest = furthest_progress.entry(machine.known.id).or_insert(0);
                if progress > *furthest {
                    *furthest = progress;
                    deadline = Deadline::after(OBSTACLE_WAIT);
                }
            }
            ensure!(!deadline.has_passed(), obstacle);
            if next_note.has_passed() {
                let cause = obstacle.split(". ").next().unwrap_or_default();
                terminal_output::print_progress(&format!(
                    "waiting: {}",
                    escape_for_terminal(cause)
                ));
                next_note = Deadline::after(NOTE_INTERVAL);
            }
            thread::sleep(OBSERVATION_INTERVAL);
        }
        fleet.observe();
    }
}

/// Returns whether the command continues after this step has failed. A failed installation ends it,
/// because the same change could harm the next member too.
fn may_pass(fleet: &Fleet, step: RolloutStep) -> bool {
    match step {
        RolloutStep::AddMember(_) | RolloutStep::Promote(_) | RolloutStep::RemoveMember(_) => true,
        RolloutStep::InstallPackage(index)
        | RolloutStep::UpdateFirewall(index)
        | RolloutStep::SetAside(index) => fleet.machines[index].session.is_err(),
        _ => false,
    }
}

/// Returns the machine of a failed installation whose member was down before it. A cluster that has
/// a leader treats that machine as a dead one, and continues.
fn member_that_stays_down(fleet: &Fleet, step: RolloutStep) -> Option<usize> {
    let RolloutStep::Install(index) = step else { return None };
    let machine = &fleet.machines[index];
    let was_down = machine.known.id.is_some() && !machine.report.as_ref()?.state.is_running;
    (was_down && fleet.membership().is_some()).then_some(index)
}

/// Returns whether the cluster matches its description, apart from the records of revisions.
pub(super) fn matches_description(fleet: &Fleet) -> bool {
    let plan = Plan::of(fleet);
    let is_current = fleet.machines.iter().all(FleetMachine::is_current);
    plan.steps.is_empty()
        && plan.obstacle.is_none()
        && is_current
        && fleet.folder.expiring_certificates().is_empty()
}

fn show_dry_run(fleet: &Fleet, format: OutputFormat) -> anyhow::Result<()> {
    let warnings = plan::print_warnings(fleet);
    let mut plan = Plan::of(fleet);
    let renewals = fleet.folder.expiring_certificates().into_iter();
    let renewals = renewals.map(|id| format!("{}: renew its certificate", member_name(fleet, id)));
    plan.steps.splice(..0, renewals);
    let obstacle = plan.obstacle.as_ref().map(|obstacle| describe_obstacle(fleet, obstacle));

    // The steps of a plan may be the remedy for the present problems.
    let is_idle = matches_description(fleet);
    let problems = if is_idle { health::problems(fleet) } else { Vec::new() };
    let matches = is_idle && problems.is_empty();
    let text = match (matches, plan.steps.is_empty()) {
        (true, _) => "nothing to do: the cluster matches its description".to_owned(),
        (false, true) => summarise_machines(fleet, obstacle.as_deref().unwrap_or_default()),
        (false, false) => format!("{}\nnothing was changed", plan.to_text()),
    };
    let outcome = ApplyOutcome { plan, done: Vec::new(), matches, problems, warnings };
    format.print(&outcome, &text);
    obstacle.map_or_else(
        || ensure_no_problems(NO_CHANGE, &outcome.problems),
        |obstacle| bail!(obstacle),
    )
}

/// Says which machines match the description, and why the others do not, unless `said` does.
fn summarise_machines(fleet: &Fleet, said: &str) -> String {
    let described = fleet.machines.iter().filter(|machine| machine.role.is_described());
    let lines = described.map(|machine| {
        let state = if machine.is_current() { "up to date" } else { "not up to date" };
        let problem = describe_problem(machine).filter(|problem| !said.contains(problem));
        format!(
            "  {}: {state}{}",
            machine.known.host,
            problem.map(|it| format!("; {it}")).unwrap_or_default()
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}
