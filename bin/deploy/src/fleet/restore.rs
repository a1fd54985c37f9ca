//! `blockraft cluster restore`: begins a new generation of the cluster, from a backup, from an
//! earlier block of its chain, or from the surviving members.
//!
//! The command asks, stops the members, and prepares the new chain beside the old one. Until then
//! the folder does not change. It then records the new generation, and the planner does the rest.

mod abandon;
mod generation;
mod member_chains;
mod question;
mod request;
mod source;

use super::{
    apply::converge,
    interrupted_restore::describe_interrupted_restore,
    machines::{Fleet, RestoreRun},
    session::Disconnection,
    wording::{describe_obstacle, describe_problem},
};
use crate::cluster_folder::ClusterFolder;
use anyhow::{anyhow, bail, ensure};
use blockraft_options::{ClusterRestoreArgs, MEMBER_CERT_DAYS_DEFAULT};
use blockraft_rollout::{RepeatedRestore, RolloutObstacle};
use blockraft_terminal::terminal_output::{self, OutputFormat};
use member_chains::{MemberChains, silent_members};
use request::RequestedRestore;

pub(crate) fn run(args: &ClusterRestoreArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut folder = ClusterFolder::open(&args.dir)?;
    if args.abandon {
        folder.update_state()?;
        return abandon::run(&mut connect(folder, args)?, format);
    }

    let request = RequestedRestore::new(args)?;
    folder.renew_expiring_certificates();
    folder.save(MEMBER_CERT_DAYS_DEFAULT)?;
    // The machines are checked as those that join a chain. This is saved with the generation.
    folder.inventory.state.record_founding();
    let mut fleet = connect(folder, args)?;
    fleet.complete_inventory()?;
    ensure_usable_machines(&fleet)?;

    if let Err(error) = restore(&mut fleet, &request, format) {
        return Err(with_way_on(&mut fleet, error));
    }
    if let Some(warning) = fleet.folder.inventory.few_voters_warning() {
        terminal_output::print_warning(&format!(
            "{warning}: add machines with `blockraft cluster add`"
        ));
    }
    Ok(())
}

fn connect(folder: ClusterFolder, args: &ClusterRestoreArgs) -> anyhow::Result<Fleet> {
    let mut fleet = Fleet::connect(folder, args.package.as_deref(), &[])?;
    // An upgrade needs no backup here, because the earlier data is kept.
    fleet.is_backup_settled = true;
    fleet.restore_run =
        Some(RestoreRun { displaces_running_writer: args.take_over, ..RestoreRun::default() });
    fleet.reload()?;
    fleet.lock()?;
    fleet.observe();
    fleet.ensure_newest_folder(args.overwrite)?;
    Ok(fleet)
}

fn restore(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    if is_begun(fleet, request)? {
        question::confirm_finishing(fleet, request)?;
    } else {
        ensure_silent_members_are_down(fleet)?;
        let chains = MemberChains::read(fleet);
        let source = source::prepare(fleet, request, &chains)?;
        question::confirm_loss(fleet, request, source.as_ref(), &chains)?;
        generation::begin(fleet, request, source.as_ref(), chains, format)?;
    }

    fleet.restore_run.as_mut().expect("this is a restore").is_confirmed = true;
    fleet.save()?;
    fleet.observe();
    converge(fleet, format)
}

/// Returns whether an earlier run of this command has left a chain that must be continued, since it
/// may have acknowledged transactions.
fn is_begun(fleet: &Fleet, request: &RequestedRestore<'_>) -> anyhow::Result<bool> {
    let state = &fleet.folder.inventory.state;
    let Some(record) = &state.unfinished_restore else { return Ok(false) };
    // Release 0.9.0 staged no chain.
    if !request.repeats(record) || (state.restore.is_some() && record.last_member.is_none()) {
        return Ok(false);
    }
    match fleet.observed().repeated_restore(!request.is_recovery()) {
        RepeatedRestore::Finish => Ok(true),
        RepeatedRestore::Restart => Ok(false),
        RepeatedRestore::Unreachable(index) => bail!(
            "{0} does not respond, and may have the chain of the last restore: start it, or take it \
             out with `blockraft cluster remove {0}`, and repeat this command",
            fleet.machines[index].known.host
        ),
    }
}

/// Adds to an error what it leaves undone.
fn with_way_on(fleet: &mut Fleet, error: anyhow::Error) -> anyhow::Error {
    fleet.observe();
    let is_confirmed = fleet.restore_run.as_ref().is_some_and(|run| run.is_confirmed);
    let way_on = match (fleet.observed().interrupted_restore(), fleet.take_over_failure()) {
        (Some(restore), _) => describe_interrupted_restore(fleet, restore),
        (None, Some(failure)) => failure.to_owned(),
        (None, None) if is_confirmed => {
            "the members have the restored chain: do not repeat the restore, but finish the rest with \
             `blockraft cluster apply`"
                .to_owned()
        }
        (None, None) => return error,
    };
    anyhow!("{error:#}\n{way_on}")
}

/// Fails if a member that `ssh` does not reach still works, and would continue the old chain.
fn ensure_silent_members_are_down(fleet: &Fleet) -> anyhow::Result<()> {
    let Some((_, membership)) = fleet.membership() else { return Ok(()) };
    for machine in silent_members(fleet) {
        let member = machine.known.id.and_then(|id| membership.members.get(&id));
        ensure!(
            !member.is_some_and(|member| member.is_ready),
            "the member on {} works, and would continue the old chain: make `ssh` reach it, or \
             switch the machine off ({})",
            machine.known.host,
            describe_problem(machine).unwrap_or_default()
        );
    }
    Ok(())
}

/// Fails for a machine that responds, but could not take part.
fn ensure_usable_machines(fleet: &Fleet) -> anyhow::Result<()> {
    for (index, machine) in
        fleet.machines.iter().enumerate().filter(|(_, it)| it.role.is_described())
    {
        let report = machine.report.as_ref();
        let is_member = machine.known.id.is_some();
        ensure!(
            !report.is_some_and(
                |it| it.state.is_held_back || (is_member && !it.knows_restore_requests)
            ),
            "{} needs this release for a restore: give --package",
            machine.known.host
        );
        if report.is_some_and(|report| report.state.refuses)
            || matches!(machine.session, Err(Disconnection::Unusable(_)))
        {
            bail!(describe_obstacle(fleet, &RolloutObstacle::Refused(index)));
        }
    }
    Ok(())
}
