//! The commands of `blockraft snapshot` that work only on a bucket.

use anyhow::Context;
use blockraft_options::{BucketCommand, BucketUrl};
use blockraft_terminal::progress_bar::format_duration;
use serde_json::{Value, json};

/// Returns the result as JSON and as text.
pub(super) fn run(command: BucketCommand) -> anyhow::Result<(Value, String)> {
    match command {
        BucketCommand::List { url } => run_list(&url),
    }
}

fn run_list(url: &BucketUrl) -> anyhow::Result<(Value, String)> {
    let backups =
        blockraft_bucket::list_backups(url).with_context(|| format!("cannot list {url}"))?;
    let result = json!({ "backups": backups });
    if backups.is_empty() {
        return Ok((result, format!("{url} has no backup")));
    }

    let mut text = format!("{:>9} {:>12} {:>10}  URL", "AGE", "BLOCK", "MB");
    for backup in &backups {
        let age = format_duration(backup.age_seconds as f64);
        let megabytes = backup.bytes as f64 / 1e6;
        text += &format!("\n{age:>9} {:>12} {megabytes:>10.1}  {}", backup.block, backup.url);
    }
    Ok((result, text))
}
