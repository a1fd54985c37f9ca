//! Runs apt, which a machine's automatic updates may be using.

use super::{
    operator,
    system::{self, POLL_INTERVAL, Say},
};
use crate::deadline::Deadline;
use anyhow::Context;
use std::{mem, process::Command, thread, time::Duration};

const LOCK_WAIT: Duration = Duration::from_secs(120);

/// Updates the lists of packages.
pub(super) fn update(say: Say<'_>) -> anyhow::Result<()> {
    run_when_unlocked(&mut system::command("apt-get", &["update", "--quiet"]), LOCK_WAIT, say)
}

pub(super) fn install(arguments: &[&str], say: Say<'_>) -> anyhow::Result<()> {
    let options = ["install", "-oDpkg::Options::=--force-confold", "--yes", "--quiet"];
    let mut apt = system::command("apt-get", &options);
    apt.args(arguments).env("DEBIAN_FRONTEND", "noninteractive");
    // Ubuntu's needrestart would otherwise restart any service that uses an outdated library.
    apt.env("NEEDRESTART_SUSPEND", "1");
    run_when_unlocked(&mut apt, LOCK_WAIT, say)
}

/// Waits until no other program is installing packages.
pub(super) fn wait_until_idle(say: Say<'_>) -> anyhow::Result<()> {
    install(&[], say)
}

/// Repeats the command while another program holds one of apt's locks. The option
/// `DPkg::Lock::Timeout` would wait only for those of dpkg, not for the lists or the downloads.
fn run_when_unlocked(apt: &mut Command, wait: Duration, say: Say<'_>) -> anyhow::Result<()> {
    let deadline = Deadline::after(wait);
    let mut is_reported = false;
    loop {
        let Err(error) = system::output_of(apt, &|_| {}) else { return Ok(()) };
        if deadline.has_passed() || !error.to_string().contains("Could not get lock") {
            return Err(error).context("apt has failed");
        }
        operator::ensure_present()?;
        if !mem::replace(&mut is_reported, true) {
            say("waiting for another program, which is using apt");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::Path};

    /// Returns a command that fails as apt does, for as long as the file exists.
    fn locked_by(lock: &Path) -> Command {
        let script = r#"[ -e "$0" ] || exit 0
            echo "E: Could not get lock $0. It is held by process 7 (apt-get)" >&2; exit 100"#;
        system::command("sh", &["-c", script, lock.to_str().unwrap()])
    }

    #[test]
    fn locked_command_is_repeated_until_the_lock_is_released() {
        let lock = tempfile::NamedTempFile::new().unwrap();
        let release = |_: &str| fs::remove_file(&lock).unwrap();
        run_when_unlocked(&mut locked_by(lock.path()), LOCK_WAIT, &release).unwrap();
    }

    #[test]
    fn lock_that_outlasts_the_wait_is_reported_with_its_holder() {
        let lock = tempfile::NamedTempFile::new().unwrap();
        let outcome = run_when_unlocked(&mut locked_by(lock.path()), Duration::ZERO, &|_| {});
        assert!(format!("{:#}", outcome.unwrap_err()).contains("held by process 7"));
    }

    #[test]
    fn other_failure_is_not_repeated() {
        let mut apt = system::command("sh", &["-c", "echo 'E: no such package' >&2; exit 100"]);
        let error = run_when_unlocked(&mut apt, LOCK_WAIT, &|note| panic!("{note}")).unwrap_err();
        assert_eq!(format!("{error:#}"), "apt has failed: E: no such package");
    }
}
