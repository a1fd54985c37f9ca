//! `blockraft cluster restore --abandon`: returns to the chain that an unfinished restore has not
//! replaced yet. It uses only scripts, so that it also works on machines of release 0.9.0.

use crate::{
    bundle::{CONFIG_DIR, INSTALLED_MACHINE_FILE, MachineIdentity, NODE_FILE},
    deadline::Deadline,
    fleet::{
        interrupted_restore::describe_interrupted_restore,
        machines::{Fleet, in_parallel},
        session::{Disconnection, say},
        ssh,
        wording::{describe_obstacle, describe_problem},
    },
    protocol::{RESTORE_MARK_FILE, STAGED_CHAINS_DIR},
};
use anyhow::{Context, bail, ensure};
use blockraft_host::{network_names::HostName, text_file::parse_toml};
use blockraft_rollout::{InterruptedRestore, RolloutObstacle};
use blockraft_terminal::terminal_output::{self, OutputFormat, shell_quote};
use std::{thread, time::Duration};

const READ_FILE: &str = r#"echo "$1"; cat "$2""#;
/// Deletes the staged chain `$2`, starts the services, and deletes the restore's mark `$1`.
const RESUME: &str = r#"rm -rf "$2" && systemctl enable --quiet --now blockraft blockraft-forward && rm -f "$1" && sync -f "${1%/*}""#;
const READY_WAIT: Duration = Duration::from_secs(120);
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(300);

pub(super) fn run(fleet: &mut Fleet, format: OutputFormat) -> anyhow::Result<()> {
    let observed = fleet.observed();
    for (index, machine) in fleet.machines.iter().enumerate() {
        if machine.role.described_id().is_some()
            && matches!(machine.session, Err(Disconnection::Unusable(_)))
        {
            bail!(describe_obstacle(fleet, &RolloutObstacle::Refused(index)));
        }
    }
    match observed.interrupted_restore() {
        Some(InterruptedRestore::Reversible) => {}
        Some(restore) => bail!(describe_interrupted_restore(fleet, restore)),
        None => {
            let mut machines = fleet.machines.iter();
            if let Some(silent) = machines.find(|it| it.known.id.is_some() && it.report.is_none()) {
                let problem = describe_problem(silent).unwrap_or_default();
                bail!("only {} may have an unfinished restore: {problem}", silent.known.host);
            }
            format.print(&serde_json::json!({ "abandoned": false }), "no restore is unfinished");
            return Ok(());
        }
    }

    let mut stopped = observed.members_to_resume();
    if fleet.folder.inventory.state.restore.is_some() {
        stopped = return_to_earlier_generation(fleet, &stopped)?;
    } else {
        resume(fleet, &stopped)?;
    }
    wait_for_members(fleet, &stopped)?;
    recall_dropped_members(fleet)?;

    let text = format!(
        "the restore is abandoned, and the members continue their chain\n\nnext:\n  blockraft cluster \
         apply --dir {}",
        shell_quote(fleet.folder.path())
    );
    format.print(&serde_json::json!({ "abandoned": true }), &text);
    Ok(())
}

/// Starts the members of the newest generation that the machines have, and gives the folder its
/// number and its name. Returns those members.
fn return_to_earlier_generation(
    fleet: &mut Fleet,
    machines: &[usize],
) -> anyhow::Result<Vec<usize>> {
    let mut generations = Vec::new();
    for index in machines {
        let identity = read_file(&fleet.machines[*index].known.host, INSTALLED_MACHINE_FILE)?;
        generations.push((MachineIdentity::parse(&identity).generation(), *index));
    }
    let (generation, index) =
        *generations.iter().max().context("no machine has the earlier chain")?;
    let state = &fleet.folder.inventory.state;
    // Release 0.9.0 began another generation for each repetition of a restore.
    let may_have_gaps =
        state.unfinished_restore.as_ref().is_some_and(|it| it.last_member.is_none());
    ensure!(
        generation + 1 == state.generation || may_have_gaps,
        "the machines that respond have only a chain that an earlier restore has replaced, so this \
         restore cannot be abandoned: finish it"
    );

    let options =
        read_file(&fleet.machines[index].known.host, &format!("{CONFIG_DIR}/{NODE_FILE}"))?;
    let options = parse_toml(&options)?;

    // The folder changes last, so that it names the restore until all members have been started.
    let members = generations.into_iter().filter(|(other, _)| *other == generation);
    let members: Vec<_> = members.map(|(_, index)| index).collect();
    resume(fleet, &members)?;

    let state = &mut fleet.folder.inventory.state;
    state.generation = generation;
    state.cluster_name = options.get("cluster-name").and_then(|it| it.as_str()).map(str::to_owned);
    state.restore = None;
    state.unfinished_restore = None;
    fleet.save()?;
    Ok(members)
}

fn resume(fleet: &Fleet, indexes: &[usize]) -> anyhow::Result<()> {
    let machines = indexes.iter().map(|index| &fleet.machines[*index]);
    let mut machines: Vec<_> = machines.map(|it| (&it.known.host, it.bundle.datadir())).collect();
    let results = in_parallel(&mut machines, |(host, datadir)| {
        say(host, "start the services");
        let staged = datadir.join(STAGED_CHAINS_DIR);
        let command = ssh::command(host, RESUME, &[RESTORE_MARK_FILE, &staged.to_string_lossy()]);
        ssh::output_of(command)
            .map(drop)
            .with_context(|| format!("{host}: cannot start the services"))
    });
    results.into_iter().collect()
}

fn wait_for_members(fleet: &mut Fleet, indexes: &[usize]) -> anyhow::Result<()> {
    terminal_output::print_progress("waiting for the members");
    let deadline = Deadline::after(READY_WAIT);
    loop {
        fleet.observe();
        let mut machines = indexes.iter().map(|index| &fleet.machines[*index]);
        let unready = machines.find(|it| !it.report.as_ref().is_some_and(|it| it.state.is_serving));
        let Some(machine) = unready else { return Ok(()) };
        ensure!(
            !deadline.has_passed(),
            "the restore is abandoned, but {} does not serve ({}): see `blockraft cluster status`",
            machine.known.host,
            describe_problem(machine).unwrap_or_default()
        );
        thread::sleep(OBSERVATION_INTERVAL);
    }
}

/// The members that the restore has taken out of the description are still in the membership of the
/// earlier chain. They count as leaving again, so that `cluster apply` removes them.
fn recall_dropped_members(fleet: &mut Fleet) -> anyhow::Result<()> {
    let Some((_, membership)) = fleet.membership() else { return Ok(()) };
    let members = membership.members.clone();
    for former in &mut fleet.folder.inventory.state.former {
        former.has_left &= !former.id.is_some_and(|id| members.contains_key(&id));
    }
    fleet.save()
}

fn read_file(host: &HostName, path: &str) -> anyhow::Result<String> {
    let command = ssh::command(host, READ_FILE, &[ssh::OUTPUT_MARK, path]);
    ssh::output_of(command).with_context(|| format!("{host}: cannot read {path}"))
}
