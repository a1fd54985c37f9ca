//! `blockraft cluster status`: shows every machine, and changes nothing.

use super::{
    apply::matches_description,
    backup_health::BackupHealth,
    health,
    machines::{Fleet, FleetMachine},
    plan,
    wording::{describe_obstacle, describe_problem, remedy_for_failed_member},
};
use crate::cluster_folder::ClusterFolder;
use blockraft_options::ClusterFolderArgs;
use blockraft_primitives::NodeId;
use blockraft_rollout::{MachineRole, ObservedMembership, RolloutDecision, RolloutObstacle};
use blockraft_terminal::terminal_output::{OutputFormat, escape_for_terminal, shell_quote};
use serde::Serialize;
use std::process::ExitCode;

/// The exit code of `blockraft status` for a cluster that is not ready.
const NOT_READY_EXIT_CODE: u8 = 5;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MachineRow {
    host: String,
    node_id: Option<NodeId>,
    role: &'static str,
    version: Option<String>,
    block: Option<u64>,
    ready: bool,
    current: bool,
    problem: Option<String>,
}

pub(crate) fn run(args: &ClusterFolderArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let mut folder = ClusterFolder::read(&args.dir)?;
    folder.update_state()?;
    let mut fleet = Fleet::connect(folder, None, &[])?;
    fleet.observe();
    fleet.complete_inventory()?;

    let membership = fleet.membership().map(|(_, membership)| membership.clone());
    let rows: Vec<_> =
        fleet.machines.iter().map(|machine| row(machine, membership.as_ref())).collect();
    let warnings = plan::print_warnings(&fleet);
    let backups = BackupHealth::of(&fleet);
    let dir = shell_quote(&args.dir);
    let verdict = match (fleet.ensure_newest_folder(false), fleet.observed().decide()) {
        (Err(error), _) => Some(error.to_string()),
        (_, RolloutDecision::Stop(obstacle @ RolloutObstacle::InterruptedRestore(_))) => {
            Some(describe_obstacle(&fleet, &obstacle))
        }
        _ if matches_description(&fleet) => None,
        _ if let Some(advice) = describe_failed_member(&fleet) => Some(advice),
        (_, RolloutDecision::Done) if rows.iter().all(|row| row.current) => Some(format!(
            "certificates are near their end: run `blockraft cluster apply --dir {dir}`"
        )),
        (_, RolloutDecision::Take(_)) => Some(format!(
            "the cluster does not match its description: run `blockraft cluster apply --dir {dir}`"
        )),
        (
            _,
            RolloutDecision::Done
            | RolloutDecision::Stop(RolloutObstacle::Refused(_) | RolloutObstacle::Unreachable(_))
            | RolloutDecision::Wait(RolloutObstacle::NotReady(_) | RolloutObstacle::CatchingUp(_)),
        ) => Some("the cluster does not match its description".to_owned()),
        (_, RolloutDecision::Wait(obstacle) | RolloutDecision::Stop(obstacle)) => {
            Some(describe_obstacle(&fleet, &obstacle))
        }
    };

    let problems = health::problems(&fleet);
    let matches = verdict.is_none() && problems.is_empty();

    let json = serde_json::json!({
        "matches": matches,
        "leader": membership.map(|membership| membership.leader),
        "backupAgeSeconds": backups.age_seconds,
        "backupError": backups.error,
        "problems": problems,
        "warnings": warnings,
        "machines": rows,
    });
    let conclusion = match (verdict, matches) {
        (Some(verdict), _) => verdict,
        (None, true) => "the cluster matches its description".to_owned(),
        (None, false) => {
            let lines: Vec<_> = problems.iter().map(|line| escape_for_terminal(line)).collect();
            format!("{}:\n  {}", health::VERDICT, lines.join("\n  "))
        }
    };
    let backups = escape_for_terminal(&backups.summary());
    format.print(&json, &format!("{}\n{backups}\n{conclusion}", format_table(&rows)));
    Ok(if matches { ExitCode::SUCCESS } else { ExitCode::from(NOT_READY_EXIT_CODE) })
}

fn row(machine: &FleetMachine, membership: Option<&ObservedMembership>) -> MachineRow {
    let id = machine.known.id;
    let member = membership.zip(id).map(|(membership, id)| membership.members.get(&id));
    let role = match (machine.role, member) {
        (MachineRole::Balancer, _) => "balancer",
        (MachineRole::Leaving(_), _) => "leaving",
        _ if membership.map(|membership| membership.leader) == id => "leader",
        (_, Some(None)) => "new",
        (_, Some(Some(member))) if member.is_voter => "voter",
        (MachineRole::Voter(_), None) => "voter",
        _ => "replica",
    };
    let report = machine.report.as_ref();
    let version = report.and_then(|report| report.version.as_ref());
    MachineRow {
        host: machine.known.host.to_string(),
        node_id: id,
        role,
        // The client's version has the form name/release/platform/compiler.
        version: version.map(|text| {
            text.split('/').find(|part| part.starts_with('v')).unwrap_or(text).to_owned()
        }),
        block: report.and_then(|report| report.block),
        ready: report
            .is_some_and(|report| report.state.is_serving && report.client_problem.is_none()),
        current: machine.is_current(),
        problem: describe_problem(machine),
    }
}

fn format_table(rows: &[MachineRow]) -> String {
    let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
    let mut lines = vec![["machine", "id", "role", "release", "block", "state"].map(str::to_owned)];
    for row in rows {
        let ready = if row.current { "ready" } else { "ready; changes are pending" };
        let state = escape_for_terminal(row.problem.as_deref().unwrap_or(ready));
        let version = escape_for_terminal(row.version.as_deref().unwrap_or_default());
        lines.push([
            row.host.clone(),
            number(row.node_id),
            row.role.to_owned(),
            version,
            number(row.block),
            state,
        ]);
    }

    let width = |column: usize| lines.iter().map(|line| line[column].len()).max().unwrap_or(0);
    let mut text = String::new();
    for line in &lines {
        let cells =
            line.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column)));
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text += "\n";
    }
    text
}

/// Returns the advice for a member that exits with the settings that it should have. `apply` would
/// only start it once more.
fn describe_failed_member(fleet: &Fleet) -> Option<String> {
    let machine = fleet.machines.iter().find(|machine| {
        let report = machine.report.as_ref().filter(|_| machine.role.is_described());
        report.is_some_and(|report| report.has_failed && report.changed_files.is_empty())
    })?;
    Some(format!(
        "the member of {} exits with an error: see journalctl -u blockraft there. {}",
        machine.known.host,
        remedy_for_failed_member(fleet, machine)
    ))
}
