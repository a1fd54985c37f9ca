//! Shows what a restore loses and changes, and asks the operator.

use super::{
    member_chains::{MemberChains, silent_members},
    request::RequestedRestore,
    source::{RestoreSource, survivors},
};
use crate::{
    fleet::{
        machines::Fleet,
        plan,
        prefix::{self, ListedWriter},
        wording::{describe_problem, lines_by_machine},
    },
    protocol::{DataDiskUsage, LaterBlocks, MachineRequest, RestoreRequest},
};
use anyhow::ensure;
use blockraft_rollout::MachineData;
use blockraft_storage::state_transfer::backup::format_utc_time;
use blockraft_terminal::terminal_output::{self, escape_for_terminal};
use serde_json::Value;
use std::io::{self, IsTerminal};

/// The settings that a member's own options decide, unless an operator has set them.
const LOCAL_SETTINGS: [&str; 3] = ["blockTimeMs", "emptyBlockTimeMs", "feeRecipient"];

/// Fails unless the operator accepts the restore. `source` is `None` for a recovery.
pub(super) fn confirm_loss(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
    source: Option<&RestoreSource>,
    chains: &MemberChains,
) -> anyhow::Result<()> {
    let mut lines = Vec::new();
    if let Some(source) = source {
        lines.push(describe_end(source, request.args.backup.is_some()));
        lines.push(describe_later_blocks(fleet, source, chains));
        lines.extend(describe_protection(source, chains, request.args.drop_keys));
        lines.extend(describe_settings(source, chains.settings(), request.args.backup.is_some()));
    } else {
        let hosts = survivors(fleet).into_iter().map(|it| fleet.machines[it].known.host.as_str());
        lines.push(format!(
            "The chain continues from the most advanced log of {}. Transactions, and changes of keys \
             and settings, that only the other members have are lost. If a majority can be started \
             again, do that instead.",
            hosts.collect::<Vec<_>>().join(", ")
        ));
    }
    lines.extend(describe_take_over(fleet, source)?);
    for change in lines_by_machine(fleet, plan::shortened_retentions) {
        lines.push(format!(
            "This edit of cluster.toml applies too, and deletes older data: {change}"
        ));
    }

    lines.push(
        "All members stop, and the cluster gets a new identity. Data that is replaced stays on its \
         machine, in a folder set-aside-* of the data directory."
            .to_owned(),
    );
    for machine in silent_members(fleet) {
        let problem = describe_problem(machine).unwrap_or_default();
        let host = &machine.known.host;
        lines.push(format!("{host} does not respond, and leaves the description ({problem})."));
    }

    warn_of_full_disks(fleet);
    for line in lines {
        terminal_output::print_progress(&escape_for_terminal(&line));
    }
    ask(request.args.yes)
}

/// Continues a restore that was confirmed earlier. Asks again if the earlier chain has gone on.
pub(super) fn confirm_finishing(
    fleet: &mut Fleet,
    request: &RequestedRestore<'_>,
) -> anyhow::Result<()> {
    let chains = MemberChains::read(fleet);
    let has_prefix = prefix::scheduled_prefix(fleet).is_some();
    // Release 0.9.0 took no prefix over.
    if let Some(record) = &mut fleet.folder.inventory.state.unfinished_restore {
        record.needs_take_over |= has_prefix && record.last_member.is_none();
    }
    let record = fleet.folder.inventory.state.unfinished_restore.as_ref();
    let lost_head = record.and_then(|record| record.earlier_head);
    let block = record.and_then(|record| record.block).map(|block| format!(" to block {block}"));
    terminal_output::print_progress(&format!(
        "the chain has been restored already{}: finishing that restore",
        block.unwrap_or_default()
    ));

    let earlier_state = |index: usize| {
        let state = fleet.machines[index].report.as_ref().map(|report| &report.state);
        state.filter(|state| state.data == MachineData::EarlierGeneration)
    };
    let Some((index, chain)) = chains.most_advanced(|index| earlier_state(index).is_some()) else {
        return Ok(());
    };
    let is_running =
        (0..fleet.machines.len()).filter_map(earlier_state).any(|state| state.is_running);
    if !is_running && lost_head.is_none_or(|head| chain.head <= Some(head)) {
        return Ok(());
    }
    terminal_output::print_progress(&format!(
        "The earlier chain has been started again, and is at block {} on {}. All that it has \
         accepted since the restore began is lost too.",
        chain.head.unwrap_or_default(),
        fleet.machines[index].known.host
    ));
    ask(request.args.yes)
}

fn describe_end(source: &RestoreSource, has_backup: bool) -> String {
    let end = source.end();
    let time = end["blockTime"].as_u64().map(|time| format!(" of {}", format_utc_time(time)));
    let block = format!("block {}{}", end["block"], time.unwrap_or_default());
    if source.verified["target"].is_null() {
        return format!("The backup ends at {block}.");
    }

    let hash = end["blockHash"].as_str().unwrap_or_default();
    let mut text = format!("The chain goes back to {block}, with the hash {hash}.");
    if has_backup {
        let number = |key: &str| end[key].as_u64().unwrap_or_default();
        text += &format!(
            " The backup's later part is left out: {} with {}, and {} of its pool.",
            counted(number("droppedBlocks"), "block"),
            counted(number("droppedTransactions"), "transaction"),
            number("droppedPoolTransactions")
        );
    }
    if end["needsExecution"] == true {
        text +=
            " Its state is older than the history, so blocks are executed again, which is slow.";
    }
    text
}

fn describe_later_blocks(
    fleet: &mut Fleet,
    source: &RestoreSource,
    chains: &MemberChains,
) -> String {
    let Some((index, chain)) = chains.most_advanced(|_| true) else {
        return "No machine that responds can read a chain. All later blocks and transactions are lost."
            .to_owned();
    };
    let last = source.last_block();
    let request = MachineRequest::Restore(RestoreRequest::CountLaterBlocks(last));
    let response = fleet.machines[index].call(&request).ok();
    let later = response.and_then(|later| serde_json::from_value(later).ok());
    let mut later: LaterBlocks =
        later.unwrap_or_else(|| LaterBlocks { is_partial: true, ..LaterBlocks::default() });
    later.head = later.head.max(chain.head.unwrap_or_default());

    let mut text = format!("The members are at block {}. ", later.head);
    if later.head < last {
        text += "Any of their blocks that the backup lacks are lost";
    } else {
        text += &format!(
            "The restore loses {} with {}{}",
            counted(later.head - last, "block"),
            if later.is_partial { "at least " } else { "" },
            counted(later.transaction_count, "transaction")
        );
    }
    text += &format!(
        ", their pool of {}, and all that they accept until they stop. The lost transactions are \
         saved in a file.",
        counted(later.pool_count, "transaction")
    );
    if later.parent_hash.is_some_and(|hash| source.end()["blockHash"] != hash.to_string()) {
        text += &format!(
            " Their block {last} differs from the backup's, which is of another branch: all their \
             blocks since the two parted are lost too."
        );
    }
    text
}

fn describe_protection(
    source: &RestoreSource,
    chains: &MemberChains,
    drops_keys: bool,
) -> Vec<String> {
    let verified = &source.verified;
    let mut lines = Vec::from_iter(drops_keys.then(|| "All clients' keys are revoked.".to_owned()));
    if let Some(kept) = chains.protection_over(verified) {
        let mut text = format!(
            "{} public's groups and the allowlists stay as they are now, and are taken from {}.",
            if drops_keys { "The" } else { "The keys, the" },
            kept.host
        );
        if !kept.is_complete {
            text +=
                " It may lack the last changes, because no majority of the members can be read.";
        }
        lines.push(text);
        let present = kept.value();
        for name in ["senders", "deployers"] {
            if !verified[name].is_null() && present["allowlists"][name].is_null() {
                lines.push(format!("  the backup's allowlist of {name} is lifted"));
            }
        }
        return lines;
    }

    lines.push(
        "No member has newer keys and allowlists than the backup, so its own come back, even if they \
         have been changed since:"
            .to_owned(),
    );
    if verified["protection"].is_null() {
        lines.push("  its format does not list them".to_owned());
        return lines;
    }
    match list_of(&verified["keys"]) {
        _ if drops_keys => {}
        Some(keys) => lines.push(format!("  keys: {keys} (--drop-keys revokes them)")),
        None => lines.push("  keys: none".to_owned()),
    }
    let public = match &verified["public"] {
        Value::Null => "as the members' options say".to_owned(),
        groups => list_of(groups).unwrap_or_else(|| "none".to_owned()),
    };
    lines.push(format!("  the public's groups: {public}"));
    for name in ["senders", "deployers"] {
        let count = verified[name].as_u64();
        let accounts = count.map_or_else(|| "any account".to_owned(), |it| counted(it, "account"));
        lines.push(format!("  {name}: {accounts}"));
    }
    lines
}

/// Lists the settings that go back. `present` is the output of `settings show`.
fn describe_settings(
    source: &RestoreSource,
    present: Option<&Value>,
    has_backup: bool,
) -> Vec<String> {
    let restored = source.verified["settings"].as_object().into_iter().flatten();
    let Some(present) = present else {
        let values = restored.filter(|(key, value)| *key != "forks" && !value.is_null());
        let values: Vec<_> = values.map(|(key, value)| format!("{key} {}", plain(value))).collect();
        return vec![format!(
            "Settings and hardforks that have been set since that block go back. The chain then has: {}.",
            if values.is_empty() { "those of the backup".to_owned() } else { values.join(", ") }
        )];
    };

    let mut lines = Vec::new();
    for (key, value) in restored {
        let is_local = LOCAL_SETTINGS.contains(&key.as_str()) && present["set"][key].is_null();
        if !is_local {
            push_differences(&mut lines, key, &present[key], value);
        }
    }
    // Only an older backup can lack a change that is still scheduled.
    for change in present["waiting"].as_array().filter(|_| has_backup).into_iter().flatten() {
        lines.push(format!("  this scheduled change, unless the backup has it: {change}"));
    }
    if !lines.is_empty() {
        lines.insert(0, "These settings go back:".to_owned());
    }
    lines
}

fn push_differences(lines: &mut Vec<String>, name: &str, present: &Value, restored: &Value) {
    if let (Value::Object(first), Value::Object(second)) = (present, restored) {
        for key in first.keys().chain(second.keys().filter(|key| !first.contains_key(*key))) {
            push_differences(lines, key, &present[key], &restored[key]);
        }
    } else if present != restored {
        lines.push(format!("  {name}: from {} to {}", plain(present), plain(restored)));
    }
}

/// Says from which cluster the prefix is taken. Fails if that one is known to run elsewhere.
fn describe_take_over(
    fleet: &mut Fleet,
    source: Option<&RestoreSource>,
) -> anyhow::Result<Option<String>> {
    let Some(prefix) = prefix::scheduled_prefix(fleet) else { return Ok(None) };
    let index = source.map_or_else(|| survivors(fleet)[0], |source| source.machine);
    let taken = format!("The new cluster takes over the prefix {prefix}");
    let listing = match prefix::list(fleet, index, &prefix) {
        Ok(listing) => listing,
        Err(error) => {
            return Ok(Some(format!("{taken}, whose writer is unknown, if it can: {error:#}")));
        }
    };

    let mut writer = listing.writer;
    if let Some(RestoreSource { verified, location, .. }) = source {
        let mut hashes =
            listing.backups.iter().filter_map(|backup| Some(backup.genesis_hash?.to_string()));
        if hashes.clone().next().is_some() && hashes.all(|hash| verified["genesisHash"] != hash) {
            return Ok(Some(format!(
                "{prefix} has the backups of another chain, so the new cluster cannot save there: \
                 give [backup] in cluster.toml another url."
            )));
        }
        // A prefix of release 0.9.0 records no writer, but a backup has its cluster's members.
        let listed = listing.backups.iter().find(|backup| backup.url == *location);
        if let Some(backup) = listed.filter(|_| writer.is_none()) {
            let members = serde_json::from_value(verified["members"].clone()).unwrap_or_default();
            writer = Some(ListedWriter { cluster: backup.cluster.clone(), members });
        }
    }

    let Some(writer) = writer else {
        return Ok(Some(format!(
            "{taken}, which records no writer. No other cluster can then save there."
        )));
    };
    let foreign = prefix::check_foreign_members(fleet, index, &prefix, &writer)?;
    let mut text =
        format!("{taken} from the cluster {} ({}).", writer.cluster, writer.members.join(", "));
    if !foreign.is_empty() {
        text += &format!(
            " That one has other machines than this folder: {}. If it still runs, its backups fail \
             from then on. For a copy of it, give [backup] in cluster.toml another url first.",
            foreign.join(", ")
        );
    }
    Ok(Some(text))
}

/// Warns of each machine that has no room for the present chain once more. That is no reason to
/// refuse, because a backup may be smaller, and a recovery needs only one machine.
fn warn_of_full_disks(fleet: &mut Fleet) {
    let mut disks = Vec::new();
    for machine in fleet.machines.iter_mut().filter(|it| it.role.described_id().is_some()) {
        let response = machine.call(&MachineRequest::MeasureDisk).ok();
        if let Some(Ok(usage)) = response.map(serde_json::from_value::<DataDiskUsage>) {
            disks.push((&machine.known.host, usage));
        }
    }

    let chain_bytes = disks.iter().map(|(_, usage)| usage.data_bytes).max().unwrap_or(0);
    for (host, usage) in disks.iter().filter(|(_, usage)| usage.free_bytes < chain_bytes) {
        terminal_output::print_warning(&format!(
            "{host} has {} MB free beside the data that it keeps, and the chain takes {} MB now: \
             make room there, or the restored chain may not fit",
            usage.free_bytes / 1_000_000,
            chain_bytes.div_ceil(1_000_000)
        ));
    }
}

fn ask(is_confirmed: bool) -> anyhow::Result<()> {
    if is_confirmed {
        return Ok(());
    }
    ensure!(
        io::stdin().is_terminal(),
        "nothing was changed: give --yes to go on without a question"
    );
    ensure!(plan::operator_agrees("go on")?, "nothing was changed");
    Ok(())
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins the strings of an array. Returns `None` if there are none.
pub(super) fn list_of(array: &Value) -> Option<String> {
    let items: Vec<_> = array.as_array()?.iter().filter_map(Value::as_str).collect();
    (!items.is_empty()).then(|| items.join(", "))
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "not set".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
