//! Stops the members, prepares the restored chain, and then begins a new generation in the folder.

use super::{
    member_chains::{MemberChains, silent_members},
    question::{counted, list_of},
    request::RequestedRestore,
    source::RestoreSource,
};
use crate::{
    cluster_folder::{DescribedRole, KeptProtection, PendingRestore, UnfinishedRestore},
    fleet::{
        machines::{Fleet, in_parallel},
        prefix::{backup_source, scheduled_prefix},
        session::say,
        steps,
    },
    protocol::{MachineRequest, RestoreRequest, SavedTransactions, StagedChain, StagingOrder},
};
use alloy_primitives::{B256, hex};
use anyhow::{Context, bail, ensure};
use blockraft_host::network_names::HostName;
use blockraft_options::BucketUrl;
use blockraft_terminal::terminal_output::{self, OutputFormat};

/// Takes a confirmed restore to the point from which the planner continues it. `source` is `None`
/// for a recovery.
pub(super) fn begin(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    source: Option<&RestoreSource>,
    chains: MemberChains,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let silent: Vec<_> = silent_members(fleet).map(|machine| machine.known.host.clone()).collect();
    if format == OutputFormat::Text {
        show_plan(fleet, source);
    }
    stop_members(fleet, &request.arguments)?;
    // An operator may have revoked a key while the question was open.
    let chains = chains.read_again(fleet);
    ensure_all_stopped(fleet, &silent)?;

    let state = &fleet.folder.inventory.state;
    let generation = state.generation + u64::from(!fleet.observed().has_unused_generation());
    let cluster_name = format!("restore-{generation}-{}", hex::encode(&B256::random()[..4]));
    let mut record = UnfinishedRestore {
        arguments: request.arguments.clone(),
        backup_stamp: request.backup_stamp.clone(),
        last_member: Some(state.highest_id()),
        earlier_head: chains.most_advanced(|_| true).and_then(|(_, chain)| chain.head),
        needs_take_over: scheduled_prefix(fleet).is_some(),
        ..UnfinishedRestore::default()
    };
    let mut pending = PendingRestore::Survivors;
    if let Some(source) = source {
        record.block = Some(source.last_block());
        record.backup_url = Some(source.location.clone()).filter(|it| BucketUrl::has_scheme(it));
        record.protection = chains.protection_over(&source.verified).cloned();

        let staged = stage(fleet, request, source, record.protection.as_ref(), &cluster_name)?;
        save_lost_transactions(fleet, request, source, &staged, &chains);
        let member = fleet.machines[source.machine].known.id.expect("it is a member's machine");
        pending = PendingRestore::Backup { member };
    }

    ensure_all_stopped(fleet, &silent)?;
    record_generation(fleet, &silent, generation, cluster_name, pending, record)?;
    steps::retire_former_machines(fleet, true).map(drop)
}

fn show_plan(fleet: &Fleet, source: Option<&RestoreSource>) {
    let host = |index: usize| &fleet.machines[index].known.host;
    let stopped = fleet.observed().members_to_stop().into_iter();
    let mut plan: Vec<_> = stopped.map(|it| format!("{}: stop the services", host(it))).collect();
    plan.extend(source.map(|it| format!("{}: restore beside its present data", host(it.machine))));
    plan.push("start the new cluster on one machine, and add the others".to_owned());
    terminal_output::print_banner(&format!("plan:\n  {}\n", plan.join("\n  ")));
}

/// Stops all members at once, so that they accept as little as possible after the question.
fn stop_members(fleet: &mut Fleet, arguments: &str) -> anyhow::Result<()> {
    let due = fleet.observed().members_to_stop();
    let machines = fleet.machines.iter_mut().enumerate();
    let mut due: Vec<_> = machines.filter(|(index, _)| due.contains(index)).collect();
    let results = in_parallel(&mut due, |(_, machine)| {
        say(&machine.known.host, "stop the services");
        // A leaving member keeps its release.
        let request = if machine.report.as_ref().is_some_and(|it| it.knows_restore_requests) {
            MachineRequest::Restore(RestoreRequest::Stop(arguments.to_owned()))
        } else {
            MachineRequest::StopServices
        };
        machine.request(&request).map(drop)
    });
    results.into_iter().collect()
}

/// Fails if a member runs, or has fallen silent since the question, and so may run.
fn ensure_all_stopped(fleet: &mut Fleet, silent: &[HostName]) -> anyhow::Result<()> {
    fleet.observe();
    if let Some(machine) = silent_members(fleet).find(|it| !silent.contains(&it.known.host)) {
        bail!("{} no longer responds", machine.known.host);
    }
    if let Some(index) = fleet.observed().members_to_stop().first() {
        bail!("the member on {} has been started again", fleet.machines[*index].known.host);
    }
    Ok(())
}

fn stage(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    source: &RestoreSource,
    protection: Option<&KeptProtection>,
    cluster_name: &str,
) -> anyhow::Result<StagedChain> {
    let backup = backup_source(&fleet.folder, &source.location)?;
    let machine = &mut fleet.machines[source.machine];
    let order = StagingOrder {
        backup,
        to_block: request.args.target.is_set().then(|| source.last_block()),
        protection: protection.map(KeptProtection::value),
        drops_keys: request.args.drop_keys,
        member: machine.known.to_argument(),
        cluster_name: cluster_name.to_owned(),
    };
    say(&machine.known.host, "restore beside its present data");
    let staged = machine.request(&MachineRequest::Restore(RestoreRequest::Stage(order)))?;
    let staged: StagedChain = serde_json::from_value(staged)?;

    // The file behind a URL may have been replaced.
    ensure!(
        staged.restored["blockHash"] == source.end()["blockHash"],
        "the backup has changed since the question, and now ends at block {}",
        staged.restored["block"]
    );
    if let Some(keys) = list_of(&staged.restored["keys"]).filter(|_| protection.is_none()) {
        say(
            &machine.known.host,
            &format!(
                "warning: the backup's keys work again: {keys}. If one has been revoked since, run \
                 `blockraft cluster run --dir FOLDER key revoke NAME`"
            ),
        );
    }
    Ok(staged)
}

/// Has each member save the transactions that the restored chain lacks, and names the fullest file.
/// A failure only warns, because the earlier data stays, and may be damaged.
fn save_lost_transactions(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    source: &RestoreSource,
    staged: &StagedChain,
    chains: &MemberChains,
) {
    let last = source.last_block();
    // A machine that is behind shares all its blocks, which says nothing of the others' later ones.
    let own_head =
        chains.most_advanced(|index| index == source.machine).and_then(|(_, it)| it.head);
    let after = staged.common_block.filter(|common| Some(*common) < own_head).unwrap_or(last);

    let machines = fleet.machines.iter_mut().enumerate();
    let mut holders: Vec<_> =
        machines.filter(|(index, _)| chains.holders().any(|holder| holder == *index)).collect();
    let saved = in_parallel(&mut holders, |(_, machine)| {
        let request = MachineRequest::Restore(RestoreRequest::SaveLaterTransactions(after));
        match machine.request(&request).and_then(|saved| Ok(serde_json::from_value(saved)?)) {
            Ok(SavedTransactions { count, file }) => {
                Some((count, machine.known.host.clone(), file?))
            }
            Err(error) => {
                let warning = format!("the lost transactions cannot be saved: {error:#}");
                terminal_output::print_warning(&warning);
                None
            }
        }
    });

    if let Some((count, host, file)) = saved.into_iter().flatten().rev().max_by_key(|it| it.0) {
        let lost = counted(count, "transaction");
        say(&host, &format!("saved {lost} from after block {after} in {}", file.display()));
    }
    if let Some(file) = staged.restored["droppedTransactionsFile"].as_str()
        && request.args.backup.is_some()
    {
        let host = &fleet.machines[source.machine].known.host;
        say(host, &format!("the backup's later transactions will be in {file}"));
    }
}

/// Gives the cluster a new name. Members that do not respond leave it, so that neither a firewall
/// nor a forwarder knows them if they return with the old chain.
fn record_generation(
    fleet: &mut Fleet,
    silent: &[HostName],
    generation: u64,
    cluster_name: String,
    pending: PendingRestore,
    record: UnfinishedRestore,
) -> anyhow::Result<()> {
    let inventory = &mut fleet.folder.inventory;
    let description = &mut inventory.description;
    description.machines.retain(|host, _| !silent.contains(host));
    description.remove_cluster_name();
    if description.machines.values().all(|machine| machine.role != DescribedRole::Voter) {
        let mut machines = description.machines.values_mut();
        machines.find(|machine| machine.id.is_some()).context("no member is left")?.role =
            DescribedRole::Voter;
    }

    let state = &mut inventory.state;
    state.generation = generation;
    state.cluster_name = Some(cluster_name);
    state.record_founding();
    state.restore = Some(pending);
    state.unfinished_restore = Some(record);

    fleet.folder.update_state()?;
    fleet.folder.inventory.state.forget_earlier_members();
    fleet.save()
}
