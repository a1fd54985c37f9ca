//! `blockraft db stats|check|scrub|repair|compact`: inspects and maintains the state and blocks in
//! a stopped node's data directory.

use crate::{
    cli::{DbArgs, DbCommand, DbRepairArgs},
    commands::node::runtime,
    system::{
        output::{self, OutputFormat},
        progress::copy_progress,
    },
};
use blockraft_node::offline::{
    self, Damage, EnvironmentSize, Maintenance, Progress, RepairReport, ScrubReport, Source,
    StoreOptions,
};
use blockraft_storage::StorageError;
use std::{
    cell::Cell,
    fmt::Write as _,
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
};

/// Exit code if damage was found or, for `repair`, remains afterwards.
const EXIT_DAMAGED: u8 = 1;
/// Exit code for an inconclusive check: a node has locked the directory, or its contents cannot be
/// opened.
const EXIT_UNKNOWN: u8 = 2;
/// Number of state partitions scrubbed between two progress lines.
const PROGRESS_PARTITIONS: usize = 32;

/// Runs a `db` subcommand. Errors are printed here, because they have their own exit code.
pub(crate) fn run(command: DbCommand, format: OutputFormat) -> ExitCode {
    let result = match command {
        DbCommand::Stats(args) => stats(&args, format),
        DbCommand::Check(args) => check(&args, format),
        DbCommand::Scrub(args) => scrub(&args, format),
        DbCommand::Repair(args) => repair(&args, format),
        DbCommand::Compact(args) => compact(&args, format),
        DbCommand::Retired(args) => super::retired::run(args, format).map(|()| true),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_DAMAGED),
        Err(error) => {
            output::error(&error, format);
            ExitCode::from(EXIT_UNKNOWN)
        }
    }
}

fn open(args: &DbArgs) -> anyhow::Result<Maintenance> {
    if let Some(threads) = args.threads {
        // The global pool can be built only once, and a process runs only one command.
        rayon::ThreadPoolBuilder::new().num_threads(threads).build_global()?;
    }
    Maintenance::open(&args.datadir, StoreOptions::default()).map_err(with_advice)
}

fn with_advice(error: StorageError) -> anyhow::Error {
    match error {
        StorageError::Locked { .. } => {
            anyhow::Error::new(error).context("stop the node before running this command")
        }
        other => other.into(),
    }
}

fn compact(args: &DbArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let compaction =
        blockraft_storage::compact(&args.datadir, output::progress).map_err(with_advice)?;
    match format {
        OutputFormat::Json => output::print_json(&serde_json::to_value(compaction)?),
        OutputFormat::Text => output::print(&format!(
            "compacted the chain and state from {} bytes to {} bytes",
            compaction.bytes_before, compaction.bytes_after
        )),
    }
    Ok(true)
}

fn stats(args: &DbArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let maintenance = open(args)?;
    let sizes = maintenance.sizes();
    let snapshots = maintenance.snapshots()?;
    match format {
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "block": maintenance.head().number,
            "blockHash": maintenance.head().hash(),
            "stateRoot": maintenance.head().state_root,
            "shards": maintenance.shard_count(),
            "environments": sizes,
            "snapshots": snapshots,
        })),
        OutputFormat::Text => {
            let head = maintenance.head();
            output::print(&sizes_table(head.number, &sizes, snapshots.len()));
        }
    }
    Ok(true)
}

fn sizes_table(block: u64, sizes: &[EnvironmentSize], snapshots: usize) -> String {
    let mut out = format!("block {block}, {snapshots} snapshots\n");
    let mut line = |text: String| {
        out.push_str(text.trim_end());
        out.push('\n');
    };
    line(format!("{:<10} {:<16} {:>14} {:>14}", "environ.", "table", "records", "bytes"));
    for size in sizes {
        let mut note = String::new();
        if let Some(block) = size.block {
            note = format!("at block {block}");
        }
        if let Some(oldest) = size.oldest_state {
            let _ = write!(note, ", states from {oldest}");
        }
        if let Some(problem) = &size.problem {
            note = format!("cannot be read: {problem}");
        }
        line(format!(
            "{:<10} {:<16} {:>14} {:>14}  {note}",
            size.name, "(file)", "", size.file_bytes
        ));
        for table in &size.tables {
            line(format!(
                "{:<10} {:<16} {:>14} {:>14}",
                "", table.name, table.entries, table.bytes
            ));
        }
    }
    out
}

fn check(args: &DbArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let maintenance = open(args)?;
    let damage = maintenance.check();
    match format {
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "clean": damage.is_empty(),
            "block": maintenance.head().number,
            "damage": damage,
        })),
        OutputFormat::Text if damage.is_empty() => output::print(&format!(
            "clean: {} shards at block {}",
            maintenance.shard_count(),
            maintenance.head().number
        )),
        OutputFormat::Text => output::print(&damage_lines(&damage)),
    }
    Ok(damage.is_empty())
}

fn scrub(args: &DbArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let mut maintenance = open(args)?;
    let mut report = scrub_and_locate(&mut maintenance)?;
    let mut found = scrub_blocks(&maintenance)?;
    found.retain(|new| !report.damage.iter().any(|d| (d.table, d.block) == (new.table, new.block)));
    report.damage.extend(found);
    print_report(&report, format);
    Ok(report.is_clean())
}

fn scrub_blocks(maintenance: &Maintenance) -> anyhow::Result<Vec<Damage>> {
    let blocks = maintenance.head().number + 1;
    let last_reported = Cell::new(0);
    Ok(maintenance.scrub_blocks(|scrubbed_count| {
        let tenth = 10 * scrubbed_count / blocks;
        if last_reported.replace(tenth) < tenth {
            output::progress(&format!("{scrubbed_count} of {blocks} blocks"));
        }
    })?)
}

/// Repairs stored blocks and their index. Returns the open data directory, the damage found, and
/// the damage that remains.
fn repair_blocks(args: &DbRepairArgs) -> anyhow::Result<(Maintenance, Vec<Damage>, Vec<Damage>)> {
    let maintenance = open(&args.db)?;
    let found = scrub_blocks(&maintenance)?;
    if found.is_empty() {
        return Ok((maintenance, found, Vec::new()));
    }
    found.iter().for_each(|damage| output::progress(&damage.to_string()));
    let (maintenance, repaired_count) = match &args.from {
        Some(backup) => {
            let repaired_count = maintenance.repair_blocks_from(backup)?;
            (maintenance, repaired_count)
        }
        None => {
            let peer = args.peer.as_ref().map(|peer| anyhow::Ok((peer, args.raft_tls.security()?)));
            runtime()?.block_on(offline::repair_blocks(maintenance, peer.transpose()?))?
        }
    };
    let remaining = scrub_blocks(&maintenance)?;
    output::progress(&format!("{repaired_count} blocks were replaced"));
    if !remaining.is_empty() && args.peer.is_none() && args.from.is_none() {
        output::progress(
            "repairing damaged blocks requires an intact copy: specify a member with --peer or a backup with \
             --from, or start this member so that it fetches them",
        );
    }
    Ok((maintenance, found, remaining))
}

fn scrub_and_locate(maintenance: &mut Maintenance) -> anyhow::Result<ScrubReport> {
    let mut report = offline::scrub(maintenance, progress())?;
    if !report.root_matches() {
        output::progress("the state root is wrong: rebuilding the shards to locate the damage");
        offline::locate(maintenance, &mut report)?;
    }
    Ok(report)
}

fn repair(args: &DbRepairArgs, format: OutputFormat) -> anyhow::Result<bool> {
    let (mut maintenance, mut found, mut remaining) = repair_blocks(args)?;
    let report = scrub_and_locate(&mut maintenance)?;
    for damage in &report.damage {
        output::progress(&damage.to_string());
    }
    let mut repaired = match &args.peer {
        Some(peer) => offline::repair_from_peer(
            &mut maintenance,
            &report,
            peer,
            args.raft_tls.security()?,
            runtime()?.handle(),
            &mut copy_progress("pulled"),
            progress(),
        )?,
        None => {
            match offline::repair(&mut maintenance, &report, args.from.as_deref(), progress()) {
                Err(error) if args.from.is_none() => {
                    output::progress(&format!("{error}\nre-executing the stored blocks instead"));
                    let mut rebuild_progress = copy_progress("executed");
                    offline::repair_by_replay(
                        &mut maintenance,
                        &report,
                        &mut rebuild_progress,
                        progress(),
                    )?
                }
                repaired => repaired?,
            }
        }
    };
    remaining.retain(|damage| !repaired.report.damage.contains(damage));
    repaired.report.damage.extend(remaining);
    found.retain(|damage| !report.damage.contains(damage));
    found.extend(report.damage);
    match format {
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "found": found,
            "repaired": repaired,
        })),
        OutputFormat::Text => output::print(&repaired_lines(&repaired, found.is_empty())),
    }
    Ok(repaired.report.is_clean())
}

fn repaired_lines(repaired: &RepairReport, was_clean: bool) -> String {
    let mut out = match &repaired.source {
        None if was_clean => "nothing to repair\n".to_owned(),
        None => "the state needs no repair\n".to_owned(),
        Some(source) => {
            let source = match source {
                Source::Genesis => "the genesis".to_owned(),
                Source::Snapshot(file) => file.display().to_string(),
                Source::Blocks => "the stored blocks".to_owned(),
                Source::Peer(id) => format!("node {id}"),
            };
            format!("rebuilt shards {:?} from {source} and the log\n", repaired.shards)
        }
    };
    out.push_str(&report_lines(&repaired.report));
    out
}

fn print_report(report: &ScrubReport, format: OutputFormat) {
    match format {
        OutputFormat::Json => {
            let mut value = serde_json::to_value(report).expect("a report has string keys");
            value["clean"] = report.is_clean().into();
            output::print_json(&value);
        }
        OutputFormat::Text => output::print(&report_lines(report)),
    }
}

fn report_lines(report: &ScrubReport) -> String {
    let ScrubReport { block, state_root, expected_state_root, accounts, slots, damage } = report;
    let mut out = format!("block {block}: {accounts} accounts, {slots} slots hashed\n");
    if report.root_matches() {
        let _ = writeln!(out, "state root {state_root} matches the block header");
    } else {
        let _ = writeln!(out, "state root is {state_root}, the header says {expected_state_root}");
    }
    out.push_str(&if damage.is_empty() { "clean".to_owned() } else { damage_lines(damage) });
    out
}

fn damage_lines(damage: &[Damage]) -> String {
    let lines: Vec<String> = damage.iter().map(|damage| format!("damaged: {damage}")).collect();
    format!(
        "{}\nnext: put back a file that was moved or replaced; otherwise run `blockraft db repair`, with --peer or --from for \
         damaged blocks",
        lines.join("\n")
    )
}

/// Returns a callback that prints the progress of a scrub to standard error.
fn progress() -> impl Fn(Progress) + Sync {
    let last_reported = AtomicUsize::new(0);
    move |progress: Progress| {
        let step = progress.partitions / PROGRESS_PARTITIONS;
        if last_reported.fetch_max(step, Ordering::Relaxed) < step {
            output::progress(&format!(
                "{} of 256 partitions, {} accounts, {} slots",
                progress.partitions, progress.accounts, progress.slots
            ));
        }
    }
}
