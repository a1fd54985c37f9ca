//! Carries out one step of the planner.

use super::{
    backup_download::download_backup,
    machines::{Fleet, in_parallel},
    prefix,
    session::say,
    ssh,
};
use crate::{
    bundle::{INSTALLED_MACHINE_FILE, RAFT_PORT, RPC_PORT},
    cluster_folder::{DescribedRole, KnownMachine, PendingRestore},
    protocol::{MachineRequest, RestoreRequest, UPLOADED_GENESIS},
};
use anyhow::Context;
use blockraft_node::{membership::MembershipCommand, unix_now_seconds};
use blockraft_rollout::RolloutStep;
use blockraft_storage::create_dirs_durably;
use blockraft_terminal::terminal_output;
use std::io::{self, Write};

/// A former machine may be gone for good, and must not hold up every later command.
const FORMER_CONNECT_SECONDS: u32 = 2;

const UPLOAD: &str = r#"umask 022 && mkdir -p "${1%/*}" && cat >"$1""#;
/// Stops the services `$4..`, and deletes the secrets beside the file `$1`, if that shows that the
/// machine is still the former one.
const RETIRE: &str = r#"grep -qsxF "MACHINE_CLUSTER=$2" "$1" && grep -qxF "MACHINE_ROLE=$3" "$1" || exit 0; cd "${1%/*}" && shift 3 && systemctl disable --quiet --now "$@" && rm -f node.key https.pem.key backup.env"#;

pub(super) fn take(fleet: &mut Fleet, step: RolloutStep) -> anyhow::Result<()> {
    let bundle = |index: usize| fleet.machines[index].bundle.clone();
    let member = |index: usize| fleet.machines[index].known.id.expect("the step is a member's");
    let (index, request) = match step {
        RolloutStep::InstallPackage(index) => {
            (index, MachineRequest::InstallPackage(bundle(index)))
        }
        RolloutStep::StopServices(index) => (index, MachineRequest::StopServices),
        RolloutStep::UpdateFirewall(index) => {
            (index, MachineRequest::UpdateFirewall(bundle(index)))
        }
        RolloutStep::SetAside(index) => (index, MachineRequest::SetAside(bundle(index))),
        RolloutStep::Install(index) => {
            upload_genesis(fleet, index)?;
            (
                index,
                MachineRequest::Install { bundle: bundle(index), allows_pause: fleet.allows_pause },
            )
        }
        RolloutStep::AddMember(index) => {
            let [raft_addr, rpc_addr] =
                [RAFT_PORT, RPC_PORT].map(|port| fleet.machines[index].known.endpoint(port));
            membership_request(
                fleet,
                MembershipCommand::Add { id: member(index), raft_addr, rpc_addr },
            )
        }
        RolloutStep::Promote(index) => {
            membership_request(fleet, MembershipCommand::Promote { id: member(index) })
        }
        RolloutStep::RemoveMember(index) => {
            membership_request(fleet, MembershipCommand::Remove { id: member(index) })
        }
        RolloutStep::RecordFounding => {
            fleet.folder.inventory.state.record_founding();
            return fleet.save();
        }
        RolloutStep::RecordDeparture(index) => {
            let id = Some(member(index));
            for former in &mut fleet.folder.inventory.state.former {
                former.has_left |= former.id == id;
            }
            return fleet.save();
        }
        RolloutStep::SaveBackup(index) => return save_backup(fleet, index),
        RolloutStep::Seed(index) => return seed(fleet, index),
        RolloutStep::TakeOverPrefix(index) => return prefix::take_over(fleet, index),
        RolloutStep::EndRestore => return end_restore(fleet),
    };
    fleet.machines[index].request(&request).map(drop)
}

/// Stops the services of the former machines that respond. Their data stays. Returns a line for
/// each. With `insists`, a machine gets the usual time to respond, and its silence is reported.
pub(super) fn retire_former_machines(
    fleet: &mut Fleet,
    insists: bool,
) -> anyhow::Result<Vec<String>> {
    let inventory = &mut fleet.folder.inventory;
    let cluster = inventory.state.id.to_string();
    let is_due = |former: &&mut KnownMachine| {
        (former.has_left || former.id.is_none())
            && !former.is_retired
            && !inventory.description.machines.contains_key(&former.host)
    };
    let mut due: Vec<_> = inventory.state.former.iter_mut().filter(is_due).collect();

    let stopped = in_parallel(&mut due, |former| {
        let role = former.role_name();
        let mut arguments = vec![INSTALLED_MACHINE_FILE, &cluster, &role];
        arguments.extend(if former.id.is_some() {
            &["blockraft-forward", "blockraft"][..]
        } else {
            &["haproxy"]
        });
        let seconds = if insists { ssh::CONNECT_SECONDS } else { FORMER_CONNECT_SECONDS };
        let stop = ssh::command_within(seconds, &former.host, RETIRE, &arguments);
        let stopped = ssh::output_of(stop);
        if let Some(error) = stopped.as_ref().err().filter(|_| insists) {
            let host = &former.host;
            terminal_output::print_warning(&format!(
                "a later command stops the services of {host}, which has left: {error}"
            ));
        }
        former.is_retired = stopped.is_ok();
        former.is_retired.then(|| format!("{}: stop its services", former.host))
    });

    let stopped: Vec<_> = stopped.into_iter().flatten().collect();
    if !stopped.is_empty() {
        fleet.save()?;
    }
    Ok(stopped)
}

/// Sends the genesis to a machine that lacks it.
pub(super) fn upload_genesis(fleet: &Fleet, index: usize) -> anyhow::Result<()> {
    let machine = &fleet.machines[index];
    if machine.report.as_ref().is_some_and(|report| report.lacks_genesis) {
        let genesis = fleet.folder.genesis();
        let feed = |input: &mut dyn Write| genesis.copy_to(input).map_err(io::Error::other);
        let upload = ssh::command(&machine.known.host, UPLOAD, &[UPLOADED_GENESIS]);
        ssh::upload(upload, feed)
            .with_context(|| format!("{}: cannot upload the genesis", machine.known.host))?;
    }
    Ok(())
}

fn membership_request(fleet: &Fleet, command: MembershipCommand) -> (usize, MachineRequest) {
    let (index, _) = fleet.membership().expect("the planner changes members only under a leader");
    (index, MachineRequest::Members(command))
}

fn save_backup(fleet: &mut Fleet, index: usize) -> anyhow::Result<()> {
    let machine = &fleet.machines[index];
    let host = &machine.known.host;
    let dir = fleet.folder.path().join("backups");
    let path = dir.join(format!("before-upgrade-{}.snap", unix_now_seconds()));

    let save = || {
        create_dirs_durably(&dir)?;
        download_backup(host, &machine.bundle.datadir().to_string_lossy(), &path)
    };
    save().with_context(|| {
        format!("{host}: cannot save a backup (--no-backup upgrades without one)")
    })?;
    say(host, &format!("the backup is {}", path.display()));
    fleet.is_backup_settled = true;
    Ok(())
}

fn end_restore(fleet: &mut Fleet) -> anyhow::Result<()> {
    let record = fleet.folder.inventory.state.unfinished_restore.as_ref();
    // A restore reports that itself, as its error.
    if fleet.restore_run.is_none() && record.is_some_and(|record| record.needs_take_over) {
        terminal_output::print_warning(&prefix::take_over_advice(fleet));
    }
    fleet.folder.inventory.state.unfinished_restore = None;
    fleet.save()
}

fn seed(fleet: &mut Fleet, index: usize) -> anyhow::Result<()> {
    let state = &fleet.folder.inventory.state;
    let is_recovery = state.restore == Some(PendingRestore::Survivors);
    let cluster_name = state.cluster_name.clone().context("the restore has named no cluster")?;
    let machine = &mut fleet.machines[index];
    let bundle = machine.bundle.clone();
    machine.request(&MachineRequest::Restore(RestoreRequest::Seed {
        bundle,
        cluster_name,
        is_recovery,
    }))?;

    let inventory = &mut fleet.folder.inventory;
    inventory.state.restore = None;
    if let Some(described) = inventory.description.machines.get_mut(&machine.known.host) {
        described.role = DescribedRole::Voter;
    }
    fleet.save()
}
