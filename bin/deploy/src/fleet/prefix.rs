//! The prefix to which the cluster saves its backups. No chain is founded over its backups, and a
//! restore makes the new cluster its writer.

use super::machines::Fleet;
use crate::{
    bucket_access::BucketAccess,
    bundle::{NODE_FILE, RAFT_PORT},
    cluster_folder::ClusterFolder,
    protocol::{BackupSource, BackupStatus, MachineRequest, RestoreRequest},
    writer_probe::WriterProbe,
};
use alloy_primitives::B256;
use anyhow::{Context, bail, ensure};
use blockraft_host::text_file::parse_toml;
use blockraft_options::{BucketUrl, config_file::parse_config};
use blockraft_rollout::{ChainOrigin, RolloutDecision};
use blockraft_terminal::terminal_output::{self, escape_for_terminal, shell_quote};
use serde::Deserialize;
use std::{
    env,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

const LOOPBACK_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// The output of `snapshot list`.
#[derive(Deserialize)]
pub(super) struct PrefixListing {
    pub(super) backups: Vec<ListedPrefixBackup>,
    pub(super) writer: Option<ListedWriter>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListedPrefixBackup {
    pub(super) url: String,
    pub(super) cluster: String,
    /// `None` for an archived backup.
    pub(super) genesis_hash: Option<B256>,
    is_scheduled: bool,
}

#[derive(Clone, Deserialize)]
pub(super) struct ListedWriter {
    pub(super) cluster: String,
    /// Raft addresses.
    pub(super) members: Vec<String>,
}

/// Returns the prefix of the members' scheduled backups.
pub(super) fn scheduled_prefix(fleet: &Fleet) -> Option<BucketUrl> {
    fleet.machines.iter().find_map(|machine| {
        let options = parse_toml(machine.bundle.text(NODE_FILE)).ok()?;
        options.get("backup-url")?.as_str()?.parse().ok()
    })
}

/// Fails if the command could found a chain, and the prefix has backups or cannot be listed.
pub(super) fn ensure_no_backups_before_founding(fleet: &mut Fleet) -> anyhow::Result<()> {
    let observed = fleet.observed();
    let Some(prefix) = scheduled_prefix(fleet) else { return Ok(()) };
    let mut states = observed.machines.iter().filter_map(|machine| machine.state.as_ref());
    if observed.origin != ChainOrigin::Genesis
        || observed.membership.is_some()
        || states.any(|state| state.is_running && !state.lacks_chain)
    {
        return Ok(());
    }

    let mut machines = fleet.machines.iter();
    let responding =
        machines.position(|it| it.role.described_id().is_some() && it.report.is_some());
    let Some(index) = responding else { return Ok(()) };
    let listing = list(fleet, index, &prefix);
    // The command then ends anyway, with a more exact cause.
    if listing.is_err() && matches!(observed.decide(), RolloutDecision::Stop(_)) {
        return Ok(());
    }
    let listing = listing.with_context(|| {
        format!("no chain is founded while it is unknown whether {prefix} has backups")
    })?;
    ensure!(
        listing.backups.is_empty(),
        "{prefix} has backups, so no empty chain is founded. To continue their chain, run `blockraft \
         cluster restore --dir {} {}`. For a new chain, give [backup] in cluster.toml another url",
        shell_quote(fleet.folder.path()),
        shell_quote(prefix.to_string())
    );
    Ok(())
}

/// Describes the backups that a schedule deletes if it begins on a prefix to which the cluster has
/// saved before. If the prefix cannot be listed, the machines' own check refuses the change.
pub(super) fn shortened_by_new_schedule(fleet: &mut Fleet) -> Option<String> {
    let prefix = scheduled_prefix(fleet)?;
    let is_other_url = |status: &BackupStatus| status.url != Some(prefix.to_string());
    let index = fleet.machines.iter().position(|machine| {
        let report = machine.report.as_ref().filter(|_| machine.role.described_id().is_some());
        report.is_some_and(|it| it.state.is_running && it.backup.as_ref().is_none_or(is_other_url))
    })?;
    let options = parse_config(fleet.machines[index].bundle.text(NODE_FILE)).ok()?;
    let keep = options.backup.keep_count().get() as usize;

    let PrefixListing { backups, writer } = list(fleet, index, &prefix).ok()?;
    let deletable = backups.iter().filter(|backup| {
        backup.is_scheduled && writer.as_ref().is_none_or(|writer| writer.cluster == backup.cluster)
    });
    let count = deletable.count();
    (count > keep).then(|| format!("it will keep {keep} of the {count} backups in {prefix}"))
}

/// Has a member's machine list a prefix.
pub(super) fn list(
    fleet: &mut Fleet,
    index: usize,
    prefix: &BucketUrl,
) -> anyhow::Result<PrefixListing> {
    let source = backup_source(&fleet.folder, &prefix.to_string())?;
    let machine = &mut fleet.machines[index];
    ensure!(
        machine.report.as_ref().is_some_and(|report| report.knows_restore_requests),
        "{} needs this release: give --package",
        machine.known.host
    );
    let listed = machine.request(&MachineRequest::Restore(RestoreRequest::ListPrefix(source)))?;
    Ok(serde_json::from_value(listed)?)
}

/// Returns the members of a prefix's writer that are on other machines. Fails if one of them
/// responds to this computer or to the machine `index`, unless the operator has accepted that.
pub(super) fn check_foreign_members(
    fleet: &mut Fleet,
    index: usize,
    prefix: &BucketUrl,
    writer: &ListedWriter,
) -> anyhow::Result<Vec<String>> {
    let own = || fleet.machines.iter().map(|machine| &machine.known);
    let mut probe = WriterProbe {
        members: writer.members.clone(),
        own_addresses: own().flat_map(|known| known.addresses.iter().copied()).collect(),
    };
    probe.members.retain(|member| {
        !own().any(|known| known.endpoint(RAFT_PORT).eq_ignore_ascii_case(member))
    });
    let is_accepted = fleet.restore_run.as_ref().is_some_and(|run| run.displaces_running_writer);
    if probe.members.is_empty() || is_accepted {
        return Ok(probe.members);
    }

    let mut responding = probe.responding_members();
    if responding.is_empty() {
        let mut remote = probe.clone();
        // There, a loopback address would be the machine's own member.
        remote.own_addresses.extend(LOOPBACK_ADDRESSES);
        let request = MachineRequest::Restore(RestoreRequest::Probe(remote));
        responding = serde_json::from_value(fleet.machines[index].request(&request)?)?;
    }
    if !responding.is_empty() {
        bail!(
            "the cluster that saves its backups to {prefix} still runs on other machines ({}), and \
             could save no more after a take-over. For a copy of that cluster, give [backup] in \
             cluster.toml another url. To replace it, stop it, or give --take-over",
            escape_for_terminal(&responding.join(", "))
        );
    }
    Ok(probe.members)
}

/// Makes the restored cluster the writer of its prefix. A failure does not hold up the other steps,
/// and is kept for the end of the command.
pub(super) fn take_over(fleet: &mut Fleet, index: usize) -> anyhow::Result<()> {
    let result = try_take_over(fleet, index);
    if let Some(record) = &mut fleet.folder.inventory.state.unfinished_restore {
        record.needs_take_over = result.is_err();
    }
    let failure = result.err().map(|error| format!("{error:#}\n{}", take_over_advice(fleet)));
    let run = fleet.restore_run.as_mut().expect("only a restore takes a prefix over");
    run.take_over = Some(failure.map_or(Ok(()), Err));
    fleet.save()
}

/// Says how to take the prefix over after the restore has ended.
pub(super) fn take_over_advice(fleet: &Fleet) -> String {
    let prefix = scheduled_prefix(fleet);
    let mut command = format!(
        "blockraft cluster run --dir {} snapshot take-over {}",
        shell_quote(fleet.folder.path()),
        shell_quote(prefix.as_ref().map(ToString::to_string).unwrap_or_default())
    );
    if let Some(backup) = prefix.and_then(|prefix| continued_backup(fleet, &prefix)) {
        command += &format!(" --from {}", shell_quote(backup));
    }
    format!(
        "The chain is restored, but its backups are refused until it takes its prefix over. Do not \
         repeat the restore for that, but run `{command}`"
    )
}

/// Returns a backup with its credentials. Those of this process count if the description has none,
/// or if they have a key and the backup is in another bucket than the description's.
pub(super) fn backup_source(
    folder: &ClusterFolder,
    location: &str,
) -> anyhow::Result<BackupSource> {
    let bucket_of = |url: &str| url.parse::<BucketUrl>().ok().map(|url| url.bucket);
    let Some(bucket) = bucket_of(location) else {
        return Ok(BackupSource { location: location.to_owned(), access: BucketAccess::default() });
    };

    let scheduled = folder.inventory.description.backup.as_ref().and_then(|it| bucket_of(&it.url));
    let prefers_own = env::var_os("AWS_ACCESS_KEY_ID").is_some() && scheduled != Some(bucket);
    let described = folder.bucket_access()?.filter(|_| !prefers_own);
    let access = described.map_or_else(BucketAccess::from_environment, Ok)?;
    Ok(BackupSource { location: location.to_owned(), access })
}

fn try_take_over(fleet: &mut Fleet, index: usize) -> anyhow::Result<()> {
    let Some(prefix) = scheduled_prefix(fleet) else { return Ok(()) };
    // The bucket may have been down, or have had another writer, when the operator was asked.
    let listing = list(fleet, index, &prefix)?;
    if let Some(writer) = &listing.writer {
        let foreign = check_foreign_members(fleet, index, &prefix, writer)?;
        if !foreign.is_empty() {
            terminal_output::print_warning(&format!(
                "the cluster on {} loses {prefix}: if it still runs, its backups fail from now on",
                escape_for_terminal(&foreign.join(", "))
            ));
        }
    }

    let from = continued_backup(fleet, &prefix)
        .filter(|url| listing.backups.iter().any(|backup| backup.url == *url));
    let source = backup_source(&fleet.folder, &prefix.to_string())?;
    let request = RestoreRequest::TakeOverPrefix { prefix: source, from };
    let taken = fleet.machines[index].request(&MachineRequest::Restore(request));
    taken.map(drop).with_context(|| format!("cannot take {prefix} over"))
}

/// Returns the URL of the restored backup, if that is below the prefix.
fn continued_backup(fleet: &Fleet, prefix: &BucketUrl) -> Option<String> {
    let record = fleet.folder.inventory.state.unfinished_restore.as_ref()?;
    record.backup_url.clone().filter(|url| url.starts_with(&format!("{prefix}/")))
}
