//! Runs other commands of this program, and reads their JSON.

use super::{
    operator, settings_check,
    system::{self, Say},
};
use crate::protocol::BackupSource;
use serde_json::Value;
use std::{env, process::Command, time::Duration};

pub(super) fn command(arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = system::command(&env::current_exe()?.to_string_lossy(), arguments);
    command.args(["--output", "json"]);
    Ok(command)
}

/// Returns a command that is ended if it takes longer than `wait`.
pub(super) fn command_within(wait: Duration, arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = system::command("timeout", &[&wait.as_secs().to_string()]);
    command.arg(env::current_exe()?).args(arguments).args(["--output", "json"]);
    Ok(command)
}

/// Runs a command whose last argument is a backup or a prefix, with the access to its bucket. It
/// ends when the operator is gone, because it may take hours, and holds the machine's lock.
pub(super) fn json_with_bucket(
    command: &mut Command,
    source: &BackupSource,
    say: Say<'_>,
) -> anyhow::Result<Value> {
    command.envs(settings_check::default_variables()).env_remove("BLOCKRAFT_DATADIR");
    let _authority = source.access.lend_to(command)?;
    command.args(["--", &source.location]);
    json_until(command, say, &|| operator::ensure_present().is_err())
}

/// Runs a command, and passes its lines of progress to `say`.
pub(super) fn json_of(command: &mut Command, say: Say<'_>) -> anyhow::Result<Value> {
    json_until(command, say, &|| false)
}

fn json_until(
    command: &mut Command,
    say: Say<'_>,
    should_end: &(dyn Fn() -> bool + Sync),
) -> anyhow::Result<Value> {
    let progress = |line: &str| {
        if error_in(line).is_none() {
            say(line);
        }
    };
    match system::output_until(command, &progress, should_end) {
        Ok(output) => Ok(serde_json::from_str(&output)?),
        Err(error) => {
            Err(error.to_string().lines().find_map(error_in).map_or(error, anyhow::Error::msg))
        }
    }
}

fn error_in(line: &str) -> Option<String> {
    Some(serde_json::from_str::<Value>(line).ok()?["error"].as_str()?.to_owned())
}
