//! The commands of `blockraft snapshot` that work only on a bucket.

use anyhow::Context;
use blockraft_bucket::{ListedBackup, PrefixListing};
use blockraft_node::backup::LiveBackupSource;
use blockraft_options::{BucketCommand, BucketUrl};
use blockraft_storage::state_transfer::backup::format_utc_time;
use blockraft_terminal::{
    progress_bar::format_duration,
    terminal_output::{escape_for_terminal, shell_quote},
};
use serde_json::{Value, json};
use std::path::Path;

/// Returns the result as JSON and as text.
pub(super) fn run(command: BucketCommand) -> anyhow::Result<(Value, String)> {
    match command {
        BucketCommand::List { url } => run_list(&url),
        BucketCommand::Check { url, datadir } => run_check(&url, datadir.as_deref()),
        BucketCommand::TakeOver { url, from, node } => {
            run_take_over(&url, from.as_ref(), &node.datadir)
        }
        BucketCommand::Delete { url } => run_delete(&url),
    }
}

fn run_list(url: &BucketUrl) -> anyhow::Result<(Value, String)> {
    let listing =
        blockraft_bucket::list_backups(url).with_context(|| format!("cannot list {url}"))?;
    let result = json!(listing);
    let PrefixListing { writer, backups } = listing;

    let mut lines = vec![if backups.is_empty() {
        format!("{url} has no backup")
    } else {
        format!("{:<20} {:>9} {:>12} {:>10}  {:<8}  URL", "TIME", "AGE", "BLOCK", "MB", "SAVED BY")
    }];
    lines.extend(backups.iter().map(format_row));
    if let Some(writer) = writer {
        let mut line = format!("only the cluster {} saves to this prefix", writer.cluster);
        if !writer.members.is_empty() {
            line += &format!(": {}", escape_for_terminal(&writer.members.join(", ")));
        }
        lines.extend([String::new(), line]);
        lines.extend(writer.continues.map(|backup| format!("it has continued from {backup}")));
    }
    Ok((result, lines.join("\n")))
}

fn format_row(backup: &ListedBackup) -> String {
    let time = format_utc_time(backup.saved_at);
    let age = format_duration(backup.age_seconds as f64);
    let block = backup.block.map_or_else(|| "archived".to_owned(), |block| block.to_string());
    let megabytes = backup.bytes.map(|bytes| format!("{:.1}", bytes as f64 / 1e6));
    let megabytes = megabytes.unwrap_or_default();
    let origin = if backup.is_scheduled { "schedule" } else { "command" };
    format!("{time:<20} {age:>9} {block:>12} {megabytes:>10}  {origin:<8}  {}", backup.url)
}

fn run_check(url: &BucketUrl, datadir: Option<&Path>) -> anyhow::Result<(Value, String)> {
    let mut source = datadir.map(LiveBackupSource::connect).transpose()?;
    blockraft_bucket::check_prefix(url, source.as_mut())
        .with_context(|| format!("cannot save to {url}"))?;

    let text = match source {
        Some(_) => format!("this cluster can save to {url}"),
        None => format!("the server of {url} can hold backups, and the key has all permissions"),
    };
    Ok((json!({ "url": url.to_string() }), text))
}

fn run_take_over(
    url: &BucketUrl,
    from: Option<&BucketUrl>,
    datadir: &Path,
) -> anyhow::Result<(Value, String)> {
    let mut source = LiveBackupSource::connect(datadir)?;
    let result = blockraft_bucket::take_over_prefix(&mut source, url, from)
        .with_context(|| format!("cannot take {url} over"))?;
    if result.was_writer {
        return Ok((json!(result), format!("{url} belongs to this cluster already")));
    }

    let mut text = format!("{url} now belongs to this cluster, and earlier backups stay");
    if let Some(backup) = &result.continues {
        text += &format!("\nuntil this cluster has saved, its newest backup is {backup}");
    }
    text += &format!(
        "\n\nnext, unless backups are scheduled: blockraft snapshot save {} --datadir {}",
        shell_quote(url.to_string()),
        shell_quote(datadir)
    );
    Ok((json!(result), text))
}

fn run_delete(url: &BucketUrl) -> anyhow::Result<(Value, String)> {
    blockraft_bucket::delete_backup(url).with_context(|| format!("cannot delete {url}"))?;
    let text = format!("{url} is deleted; the next save of its cluster frees its files");
    Ok((json!({ "url": url.to_string() }), text))
}
