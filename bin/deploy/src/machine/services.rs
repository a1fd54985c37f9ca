//! The machine's systemd services, and the restarts that they are due.

use super::{
    operator,
    system::{self, POLL_INTERVAL, Say},
};
use crate::{bundle::RPC_PORT, deadline::Deadline};
use anyhow::{Context, bail};
use blockraft_options::CLUSTER_PORT_DEFAULT;
use blockraft_storage::write_file_durably;
use std::{
    fs,
    net::{Ipv4Addr, TcpStream},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

/// Has the checksum of each installed file, and the marks of an unfinished installation.
pub(super) const RECORDS_DIR: &str = "/etc/blockraft/.installed";
/// A member builds the state of a large genesis before it listens.
const MEMBER_LISTEN_WAIT: Duration = Duration::from_secs(3_600);
const LISTEN_WAIT: Duration = Duration::from_secs(30);
const NOTE_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Member,
    Forwarder,
    Balancer,
}

impl Service {
    /// Returns the services of a member's machine or a balancer's, in the order of their start.
    pub(super) const fn of_machine(is_member: bool) -> &'static [Self] {
        if is_member { &[Self::Member, Self::Forwarder] } else { &[Self::Balancer] }
    }

    pub(super) const fn unit(self) -> &'static str {
        match self {
            Self::Member => "blockraft",
            Self::Forwarder => "blockraft-forward",
            Self::Balancer => "haproxy",
        }
    }

    pub(super) const fn port(self) -> u16 {
        match self {
            Self::Member => RPC_PORT,
            Self::Forwarder | Self::Balancer => CLUSTER_PORT_DEFAULT,
        }
    }

    /// Returns the id of the service's process, if it runs.
    pub(super) fn pid(self) -> Option<u32> {
        let shown =
            system::run("systemctl", &["show", "--property", "MainPID", "--value", self.unit()]);
        shown.ok()?.trim().parse().ok().filter(|pid| *pid != 0)
    }

    /// Returns whether the last process of the service has exited with an error.
    pub(super) fn has_failed(self) -> bool {
        let shown =
            system::run("systemctl", &["show", "--property", "Result", "--value", self.unit()]);
        shown.is_ok_and(|result| result.trim() == "exit-code")
    }

    pub(super) fn is_enabled(self) -> bool {
        system::run("systemctl", &["is-enabled", "--quiet", self.unit()]).is_ok()
    }

    /// Notes that the service must restart. With `pid`, the note ends with that process.
    pub(super) fn mark_restart(self, pid: Option<u32>) -> anyhow::Result<()> {
        let text = pid.map(|pid| pid.to_string()).unwrap_or_default();
        Ok(write_file_durably(&self.restart_mark(), text.as_bytes())?)
    }

    /// Returns whether the process `pid` has started before its files changed.
    pub(super) fn is_restart_due(self, pid: u32) -> bool {
        fs::read_to_string(self.restart_mark())
            .is_ok_and(|text| text.is_empty() || text == pid.to_string())
    }

    /// Starts the service, or restarts it if that is due, and waits for its port. Returns its pid.
    pub(super) fn start(self, say: Say<'_>) -> anyhow::Result<u32> {
        let unit = self.unit();
        if !self.is_enabled() {
            system::run("systemctl", &["enable", "--quiet", unit])?;
        }
        let action = match self.pid() {
            None => Some(("starting", "restart")),
            Some(pid) if !self.is_restart_due(pid) => None,
            Some(_) if self == Self::Balancer => Some(("reloading", "reload-or-restart")),
            Some(_) => Some(("restarting", "reload-or-restart")),
        };
        if let Some((activity, verb)) = action {
            say(&format!("{activity} {unit}"));
            system::run("systemctl", &[verb, unit]).with_context(|| self.exit_message())?;
        }

        let pid = self.pid().with_context(|| self.exit_message())?;
        let deadline =
            Deadline::after(if self == Self::Member { MEMBER_LISTEN_WAIT } else { LISTEN_WAIT });
        let mut next_note = Deadline::after(NOTE_INTERVAL);
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port())).is_err() {
            self.ensure_alive(pid)?;
            operator::ensure_present()?;
            if deadline.has_passed() {
                bail!("{unit} does not listen on port {}: see journalctl -u {unit}", self.port());
            }
            if next_note.has_passed() {
                say(&format!("{unit} is still starting: {}", self.journal("1")));
                next_note = Deadline::after(NOTE_INTERVAL);
            }
            thread::sleep(POLL_INTERVAL);
        }
        remove_if_exists(&self.restart_mark())?;
        Ok(pid)
    }

    pub(super) fn ensure_alive(self, pid: u32) -> anyhow::Result<()> {
        anyhow::ensure!(Path::new(&format!("/proc/{pid}/exe")).is_symlink(), self.exit_message());
        Ok(())
    }

    /// Stops the service, also for the next boot.
    pub(super) fn disable(self) -> anyhow::Result<()> {
        if self.is_enabled() || self.pid().is_some() {
            system::run("systemctl", &["disable", "--quiet", "--now", self.unit()])?;
        }
        Ok(())
    }

    fn exit_message(self) -> String {
        format!("{} has exited. Its log ends with:\n{}", self.unit(), self.journal("6"))
    }

    fn journal(self, line_count: &str) -> String {
        let arguments =
            ["--unit", self.unit(), "--lines", line_count, "--no-pager", "--output", "cat"];
        system::run("journalctl", &arguments).unwrap_or_default().trim().to_owned()
    }

    fn restart_mark(self) -> PathBuf {
        Path::new(RECORDS_DIR).join(format!("restart-{}", self.unit()))
    }
}

pub(super) fn remove_if_exists(path: &Path) -> anyhow::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot delete {}", path.display())),
    }
}
