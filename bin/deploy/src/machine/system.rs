//! The machine's other programs, and its lock.

use super::operator;
use crate::deadline::Deadline;
use anyhow::{Context, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    env,
    ffi::OsString,
    fs::{DirBuilder, File, TryLockError},
    io::{BufRead, BufReader, Read},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// The user and the group of the package's services.
pub(super) const SERVICE_USER: &str = "blockraft";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOCK_DIR: &str = "/run/blockraft-apply";

/// Reports progress to the operator.
pub(super) type Say<'a> = &'a (dyn Fn(&str) + Sync);

pub(super) fn ensure_root_and_systemd() -> anyhow::Result<()> {
    ensure!(nix::unistd::Uid::effective().is_root(), "run this as root");
    ensure!(
        Path::new("/run/systemd/system").is_dir(),
        "this machine does not run systemd: see docs/operate/deploy.md for the set-up by hand"
    );
    Ok(())
}

/// Takes the lock that keeps other commands from changing this machine, until the file is closed.
pub(super) fn lock_machine(wait: Duration, say: Say<'_>) -> anyhow::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(LOCK_DIR).context(LOCK_DIR)?;
    let lock = File::open(LOCK_DIR).context(LOCK_DIR)?;
    let deadline = Deadline::after(wait);
    let mut is_reported = false;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::Error(error)) => return Err(error).context(LOCK_DIR),
            Err(TryLockError::WouldBlock) if deadline.has_passed() => {
                bail!("another command is changing this machine: repeat this one when it has ended")
            }
            Err(TryLockError::WouldBlock) => {}
        }
        operator::ensure_present()?;
        if !std::mem::replace(&mut is_reported, true) {
            say("waiting for another command, which is changing this machine");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the path of a program, also in the administrator's directories.
pub(super) fn find_program(name: &str) -> Option<PathBuf> {
    env::split_paths(&search_path()).map(|dir| dir.join(name)).find(|path| path.is_file())
}

pub(super) fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", search_path()).env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// Returns a command that runs a program as the services' user, without this process's variables.
pub(super) fn command_as_service(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", SERVICE_USER, "--regid", SERVICE_USER, "--init-groups"]).arg(program);
    command.env_clear().env("PATH", search_path()).current_dir("/").stdin(Stdio::null());
    command
}

pub(super) fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    output_of(&mut command(program, arguments), &|_| {})
}

/// Runs a command, and returns its output. Each line of its standard error is passed to `say`,
/// and the last ones are the message of a failure.
pub(super) fn output_of(command: &mut Command, say: Say<'_>) -> anyhow::Result<String> {
    output_until(command, say, &|| false)
}

/// Runs a command as [`output_of`] does, but ends it as soon as `should_end` returns true.
pub(super) fn output_until(
    command: &mut Command,
    say: Say<'_>,
    should_end: &(dyn Fn() -> bool + Sync),
) -> anyhow::Result<String> {
    const ERROR_LINE_COUNT_MAX: usize = 8;
    let name = command.get_program().to_string_lossy().into_owned();
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("cannot run {name}"))?;
    let mut stdout = child.stdout.take().expect("it is piped");
    let stderr = child.stderr.take().expect("it is piped");

    let mut output = Vec::new();
    let mut lines = Vec::new();
    let pid = Pid::from_raw(child.id().cast_signed());
    thread::scope(|scope| {
        // The child is not reaped before this scope ends, so its id stays valid.
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if should_end() {
                    let _ = kill(pid, Signal::SIGTERM);
                }
            }
        });
        scope.spawn(|| stdout.read_to_end(&mut output));
        for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line).into_owned();
            say(&line);
            lines.push(line);
        }
    });

    let status = child.wait()?;
    if !status.success() {
        let first = lines.iter().rposition(|line| line.starts_with("error: "));
        let first = first.unwrap_or_else(|| lines.len().saturating_sub(ERROR_LINE_COUNT_MAX));
        let message = lines[first..].join("\n");
        ensure!(!message.is_empty(), "{name} has failed ({status})");
        bail!("{}", message.trim_start_matches("error: "));
    }
    Ok(String::from_utf8_lossy(&output).into_owned())
}

fn search_path() -> OsString {
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_never_ends_is_ended_on_request() {
        let mut endless = command("tail", &["-f", "/dev/null"]);
        let error = output_until(&mut endless, &|_| {}, &|| true).unwrap_err();
        assert!(format!("{error}").contains("SIGTERM"), "{error}");
    }
}
