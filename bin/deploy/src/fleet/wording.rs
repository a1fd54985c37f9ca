//! The planner's steps and obstacles as text.

use super::{
    interrupted_restore::describe_interrupted_restore,
    machines::{Fleet, FleetMachine},
    session::Disconnection,
};
use crate::{bundle::FIREWALL_FILE, protocol::MachineReport};
use blockraft_primitives::NodeId;
use blockraft_rollout::{ChainOrigin, MachineData, MachineRole, RolloutObstacle, RolloutStep};
use blockraft_terminal::terminal_output::shell_quote;

pub(super) fn describe_step(fleet: &Fleet, step: RolloutStep) -> String {
    let (index, action) = match step {
        RolloutStep::RecordFounding => {
            return "note in the folder that the chain exists".to_owned();
        }
        RolloutStep::EndRestore => {
            return "note in the folder that the restore has ended".to_owned();
        }
        RolloutStep::TakeOverPrefix(index) => {
            (index, "take the prefix of the backups over".to_owned())
        }
        RolloutStep::Install(index) => {
            (index, installation_parts(&fleet.machines[index]).join("; "))
        }
        RolloutStep::InstallPackage(index) => (index, "install the packages".to_owned()),
        RolloutStep::StopServices(index) => (index, "stop the services".to_owned()),
        RolloutStep::Seed(index) if fleet.observed().origin == ChainOrigin::Survivors => {
            (index, "continue the chain from its log".to_owned())
        }
        RolloutStep::Seed(index) => (index, "put the restored chain in place".to_owned()),
        RolloutStep::UpdateFirewall(index) => (index, "update the firewall".to_owned()),
        RolloutStep::RecordDeparture(index) => (index, "end its access".to_owned()),
        RolloutStep::SetAside(index) => (index, "set its earlier data aside".to_owned()),
        RolloutStep::SaveBackup(index) => (index, "save a backup to this computer".to_owned()),
        RolloutStep::AddMember(index) => (index, "add it to the members".to_owned()),
        RolloutStep::Promote(index) => (index, "let it vote".to_owned()),
        RolloutStep::RemoveMember(index) => (index, "remove it from the members".to_owned()),
    };
    format!("{}: {action}", machine_name(fleet, &fleet.machines[index]))
}

/// Returns each item that `items_of` finds in the reports, with the machines that have it.
pub(super) fn group_by_machine<T: PartialEq>(
    fleet: &Fleet,
    items_of: impl Fn(&MachineReport) -> Vec<T>,
) -> Vec<(Vec<String>, T)> {
    let mut groups: Vec<(Vec<String>, T)> = Vec::new();
    for machine in fleet.machines.iter().filter(|machine| machine.role.is_described()) {
        let host = machine.known.host.to_string();
        for item in machine.report.iter().flat_map(&items_of) {
            match groups.iter_mut().find(|(_, known)| *known == item) {
                Some((hosts, _)) => hosts.push(host.clone()),
                None => groups.push((vec![host.clone()], item)),
            }
        }
    }
    groups
}

/// Returns each line that `lines_of` finds in the reports, after the machines that have it.
pub(super) fn lines_by_machine(
    fleet: &Fleet,
    lines_of: impl Fn(&MachineReport) -> Vec<String>,
) -> Vec<String> {
    let groups = group_by_machine(fleet, lines_of).into_iter();
    groups.map(|(hosts, line)| format!("{}: {line}", hosts.join(", "))).collect()
}

/// Returns the remedy for a member that exits whenever it starts.
pub(super) fn remedy_for_failed_member(fleet: &Fleet, machine: &FleetMachine) -> String {
    let dir = shell_quote(fleet.folder.path());
    let Some(id) = machine.known.id.filter(|_| fleet.membership().is_some()) else {
        return format!(
            "If its log names damaged data, and no majority is left, run `blockraft cluster restore \
             --dir {dir}`, with a backup if no member has the chain"
        );
    };

    let host = &machine.known.host;
    let argument = if machine.known.is_dialled_by_name {
        host.to_string()
    } else {
        let addresses: Vec<_> = machine.known.addresses.iter().map(ToString::to_string).collect();
        format!("{host}={}", addresses.join(","))
    };
    format!(
        "If its log names damaged data, replace the member on its own machine with `blockraft \
         cluster add --dir {dir} --replace {id} {argument}`, and then apply that"
    )
}

/// Returns a machine's name. A leaving member gets its id too if its successor has that name.
fn machine_name(fleet: &Fleet, machine: &FleetMachine) -> String {
    let host = &machine.known.host;
    match machine.role {
        MachineRole::Leaving(id)
            if fleet.folder.inventory.description.machines.contains_key(host) =>
        {
            format!("the former member {id} of {host}")
        }
        _ => host.to_string(),
    }
}

/// Returns whether a step is worth a line: it changes more than the records of the folder.
pub(super) fn is_visible(fleet: &Fleet, step: RolloutStep) -> bool {
    let report = |index: usize| fleet.machines[index].report.as_ref();
    match step {
        RolloutStep::RecordFounding | RolloutStep::EndRestore => false,
        RolloutStep::UpdateFirewall(index) => {
            report(index).is_some_and(|report| report.changes_firewall)
        }
        RolloutStep::Install(index) => !installation_parts(&fleet.machines[index]).is_empty(),
        _ => true,
    }
}

pub(super) fn describe_obstacle(fleet: &Fleet, obstacle: &RolloutObstacle) -> String {
    let dir = shell_quote(fleet.folder.path());
    let host = |index: &usize| &fleet.machines[*index].known.host;
    let is_unusable = |machine: &FleetMachine| {
        machine.known.id.is_some() && matches!(machine.session, Err(Disconnection::Unusable(_)))
    };
    match obstacle {
        // A live machine that cannot be asked may have the chain, so a restore is bad advice.
        RolloutObstacle::NoChain | RolloutObstacle::NoLeader
            if let Some(index) = fleet.machines.iter().position(is_unusable) =>
        {
            describe_obstacle(fleet, &RolloutObstacle::Refused(index))
        }
        RolloutObstacle::NoChain | RolloutObstacle::NoLeader
            if fleet.machines.iter().all(|it| it.known.id.is_none() || it.report.is_none()) =>
        {
            "`ssh` reaches no member's machine".to_owned()
        }
        RolloutObstacle::Refused(index)
        | RolloutObstacle::Unreachable(index)
        | RolloutObstacle::NotReady(index)
        | RolloutObstacle::CatchingUp(index) => {
            let problem = describe_problem(&fleet.machines[*index]);
            format!(
                "{}: {}",
                host(index),
                problem.unwrap_or_else(|| "it has not joined yet".to_owned())
            )
        }
        RolloutObstacle::NoChain if !fleet.folder.inventory.state.is_founded => format!(
            "no machine that responds has a chain. The members have changed since `cluster init`, so \
             one is founded only if all of them respond, and one is among the first. If the chain is \
             lost, run `blockraft cluster restore --dir {dir} BACKUP`"
        ),
        RolloutObstacle::NoChain => format!(
            "no machine that responds has the chain, and a second one is never founded: start a \
             machine that has it, or run `blockraft cluster restore --dir {dir} BACKUP`. If this \
             cluster has never run, begin again with `blockraft cluster init` and another --dir"
        ),
        RolloutObstacle::InterruptedRestore(restore) => {
            describe_interrupted_restore(fleet, *restore)
        }
        RolloutObstacle::UnknownMember(id) => format!(
            "the cluster has a node {id}, which cluster.toml lacks: describe its machine with \
             `id = {id}`, or run `blockraft cluster run --dir {dir} member remove {id}`"
        ),
        RolloutObstacle::ReplicaVotes(index) => format!(
            "{} votes, and a voter cannot become a replica: set its role to \"voter\" in \
             cluster.toml, or remove it and add it again",
            host(index)
        ),
        RolloutObstacle::NoBackup => {
            "an upgrade begins with a backup, but no member runs: give --no-backup to go on without"
                .to_owned()
        }
        RolloutObstacle::NoLeader => format!(
            "the members have no leader. If a majority is lost for good, run `blockraft cluster \
             restore --dir {dir}`"
        ),
        RolloutObstacle::NoLockedMajority => {
            "this change needs `ssh` to reach a majority of the voters' machines".to_owned()
        }
        RolloutObstacle::NeededVoter { machine, missing } if missing.is_empty() => format!(
            "{} must stop, and a cluster of one or two voters pauses meanwhile: accept that with \
             --allow-pause",
            host(machine)
        ),
        RolloutObstacle::NeededVoter { machine, missing } => {
            let names: Vec<_> = missing.iter().map(|id| member_name(fleet, *id)).collect();
            format!(
                "{} must stop, but the majority needs it while these are not ready: {}. Start or \
                 replace them first",
                host(machine),
                names.join(", ")
            )
        }
    }
}

/// Returns a machine's problem, apart from changes that are still to be applied.
pub(super) fn describe_problem(machine: &FleetMachine) -> Option<String> {
    let Some(report) = &machine.report else {
        let reason = machine.session.as_ref().err().map(ToString::to_string);
        return Some(reason.unwrap_or_else(|| "it does not report its state".to_owned()));
    };
    if report.refusal.is_some() {
        return report.refusal.clone();
    }
    if !report.unready_reasons.is_empty() {
        let state = if report.state.is_catching_up { "catching up" } else { "not ready" };
        return Some(format!("{state}: {}", report.unready_reasons.join("; ")));
    }
    if report.client_problem.is_some() {
        return report.client_problem.clone();
    }
    if report.state.is_held_back && report.state.needs_install {
        return Some("its release cannot run this folder: upgrade it with --package".to_owned());
    }
    let path = report.kept_edits.first()?;
    Some(format!(
        "{path} has been edited on the machine: put the edit into cluster.toml, and delete the file"
    ))
}

/// Returns what an installation does, which is nothing if only the firewall differs.
fn installation_parts(machine: &FleetMachine) -> Vec<String> {
    let Some(report) = &machine.report else { return Vec::new() };
    let state = &report.state;
    let is_member = machine.role != MachineRole::Balancer;
    if is_member && state.data != MachineData::Own {
        return vec!["install its files, and start the services".to_owned()];
    }
    if !is_member && (report.revision.is_none() || state.data != MachineData::Empty) {
        return vec!["install its files, and start HAProxy".to_owned()];
    }

    let files = report.changed_files.iter().map(String::as_str);
    let files: Vec<_> = files.filter(|name| *name != FIREWALL_FILE).collect();
    let parts = [
        (state.needs_upgrade, "upgrade the program"),
        (!files.is_empty(), &format!("write {}", files.join(", "))),
        (state.needs_restart, "restart the member"),
        (report.restarts_forwarder, "restart the forwarder"),
        (report.reloads_balancer, "reload HAProxy"),
        (report.starts_service, if is_member { "start the services" } else { "start HAProxy" }),
    ];
    let mut parts: Vec<_> =
        parts.into_iter().filter(|(is_due, _)| *is_due).map(|(_, text)| text.to_owned()).collect();
    if parts.is_empty() && report.changed_files.is_empty() {
        parts.push("finish its installation".to_owned());
    }
    parts
}

pub(super) fn member_name(fleet: &Fleet, id: NodeId) -> String {
    let machine = fleet.machines.iter().find(|machine| machine.known.id == Some(id));
    machine.map_or_else(|| format!("node {id}"), |machine| machine.known.host.to_string())
}
