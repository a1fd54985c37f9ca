//! One `ssh` connection to the program on a machine, and the upload of that program.

use super::ssh;
use crate::protocol::{
    CACHE_DIR, KEEPALIVE_INTERVAL, MachineRequest, MachineResponse, PROTOCOL_VERSION,
};
use alloy_primitives::{B256, hex};
use anyhow::{Context, anyhow};
use blockraft_host::network_names::HostName;
use blockraft_terminal::terminal_output::{self, escape_for_terminal};
use sha2::{Digest, Sha256};
use std::{
    fmt,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    thread,
    time::Duration,
};

/// The silence after which a machine counts as hung, while it connects or is observed.
pub(super) const SHORT_SILENCE: Duration = Duration::from_secs(40);
/// The limit of silence during a step. Long steps report their progress.
const LONG_SILENCE: Duration = Duration::from_secs(600);

/// Runs the program of the unpacked package `$2`. Without one, it prefers the installed program.
/// It begins with a line break, because a login script's text may lack one.
const LAUNCH: &str = r#"echo; if [ -n "$2" ]; then set -- "$1/$2/usr/bin/blockraft"; else set -- /usr/bin/blockraft "$1"/*/usr/bin/blockraft; fi; for p; do "$p" cluster machine --help >/dev/null 2>&1 && exec "$p" cluster machine serve; done; echo '"NoProgram"'"#;
/// Unpacks the package on standard input, whose hash is `$2`. Its folder `$3` appears only when
/// whole.
const UNPACK: &str = r#"set -e; umask 022; mkdir -p "$1"; t=$(mktemp -d "$1/.upload-XXXXXX"); trap 'rm -rf "$t"' EXIT; cat >"$t/blockraft.deb"; echo "$2  $t/blockraft.deb" | sha256sum --check --quiet >&2; dpkg-deb -x "$t/blockraft.deb" "$t"; chmod 755 "$t"; [ -e "$1/$3" ] || mv -T "$t" "$1/$3""#;
/// Precedes [`LAUNCH`] in a dry run, and deletes the unpacked package `$2` when its program ends.
const DELETE_AFTERWARDS: &str =
    r#"c=$1; d=$1/$2; trap 'rm -rf "$d"; rmdir "$c" 2>/dev/null' EXIT; trap : HUP INT PIPE TERM"#;

/// The Debian package on the operator's computer.
pub(super) struct Package {
    path: PathBuf,
    hash: String,
    /// The folder into which a dry run unpacks it. No other command uses that one.
    temporary_name: Option<String>,
}

pub(super) struct Session {
    host: HostName,
    child: Child,
    /// A thread writes these lines to the machine, and keepalives between them.
    requests: SyncSender<String>,
    responses: Receiver<MachineResponse>,
    /// Gets the end of the standard error of `ssh` when that exits.
    errors: Receiver<String>,
}

/// The reason why a machine has no session.
#[derive(Clone, Debug)]
pub(super) enum Disconnection {
    /// `ssh` has failed, or the machine is silent.
    Unreachable(String),
    /// The machine is up, but refuses the operator, or cannot run the program or its member.
    Unusable(String),
}

pub(super) enum CallError {
    /// The machine has refused the request, or failed at it.
    Failed(String),
    Lost(Disconnection),
}

impl Package {
    pub(super) fn open(path: &Path, is_dry_run: bool) -> anyhow::Result<Self> {
        let content = fs::read(path)
            .with_context(|| format!("cannot read the package {}", path.display()))?;
        let hash = hex::encode(Sha256::digest(content));
        let temporary_name =
            is_dry_run.then(|| format!(".dry-run-{}", hex::encode(&B256::random()[..8])));
        Ok(Self { path: path.to_owned(), hash, temporary_name })
    }
}

/// Prints a line of progress that concerns one machine.
pub(super) fn say(host: &HostName, text: &str) {
    terminal_output::print_progress(&format!("{host}: {}", escape_for_terminal(text)));
}

fn temporary_launch() -> String {
    format!("{DELETE_AFTERWARDS}; ({LAUNCH})")
}

impl Session {
    /// Connects to the package's program if the machine is to install it, or has no program that
    /// knows this protocol. Otherwise connects to the installed one.
    pub(super) fn open(
        host: &HostName,
        package: Option<&Package>,
        installs: bool,
    ) -> Result<Self, Disconnection> {
        let hash = package.filter(|_| installs).map_or("", |package| &package.hash);
        if let Some(session) = Self::launch(host, LAUNCH, hash)? {
            return Ok(session);
        }
        let Some(package) = package else {
            let reason =
                "its program is missing, or of an earlier release: give --package blockraft.deb";
            return Err(Disconnection::Unusable(reason.to_owned()));
        };

        say(host, "uploading the package");
        let (name, script) = match &package.temporary_name {
            Some(name) => (name, temporary_launch()),
            None => (&package.hash, LAUNCH.to_owned()),
        };
        let unpack = ssh::command(host, UNPACK, &[CACHE_DIR, &package.hash, name]);
        let feed =
            |input: &mut dyn Write| io::copy(&mut File::open(&package.path)?, input).map(drop);
        ssh::upload(unpack, feed).map_err(|error| {
            Disconnection::Unusable(format!("cannot unpack the package: {error:#}"))
        })?;
        Self::launch(host, &script, name)?.ok_or_else(|| {
            Disconnection::Unusable(format!(
                "the package's program does not run in {CACHE_DIR}: it is for another processor, \
                 or not of this program's release, or that directory is mounted noexec"
            ))
        })
    }

    /// Sends a request, prints the progress, and returns the result.
    pub(super) fn call(&self, request: &MachineRequest) -> Result<serde_json::Value, CallError> {
        let is_short = matches!(request, MachineRequest::Observe { reads_log: false, .. });
        // If the connection has ended, the wait below reports why.
        let _ = self.requests.send(serde_json::to_string(request).expect("it has string keys"));
        loop {
            match self
                .receive(if is_short { SHORT_SILENCE } else { LONG_SILENCE })
                .map_err(CallError::Lost)?
            {
                MachineResponse::Progress(text) => say(&self.host, &text),
                MachineResponse::Done(result) => return Ok(result),
                MachineResponse::Failed(reason) => return Err(CallError::Failed(reason)),
                MachineResponse::Hello(_) | MachineResponse::NoProgram => {}
            }
        }
    }

    /// Returns `None` if the machine has no suitable program.
    fn launch(
        host: &HostName,
        script: &str,
        package_dir: &str,
    ) -> Result<Option<Self>, Disconnection> {
        let session = Self::spawn(host, script, package_dir);
        let session =
            session.map_err(|error| Disconnection::Unusable(format!("cannot run ssh: {error}")))?;
        match session.receive(SHORT_SILENCE) {
            Ok(MachineResponse::Hello(PROTOCOL_VERSION)) => Ok(Some(session)),
            Ok(MachineResponse::Failed(reason)) => Err(Disconnection::Unusable(reason)),
            Ok(_) => Ok(None),
            Err(lost) => Err(match ssh::remedy_for_refusal(&lost.to_string()) {
                Some(remedy) => Disconnection::Unusable(format!("{lost} ({remedy})")),
                None => lost,
            }),
        }
    }

    fn spawn(host: &HostName, script: &str, package_dir: &str) -> io::Result<Self> {
        let mut command = ssh::command(host, script, &[CACHE_DIR, package_dir]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut stdin = child.stdin.take().expect("it is piped");
        let stdout = BufReader::new(child.stdout.take().expect("it is piped"));
        let stderr = child.stderr.take().expect("it is piped");

        let (requests, unsent) = mpsc::sync_channel::<String>(1);
        thread::Builder::new().spawn(move || {
            loop {
                let line = match unsent.recv_timeout(KEEPALIVE_INTERVAL) {
                    Err(RecvTimeoutError::Disconnected) => return,
                    received => received.unwrap_or_default() + "\n",
                };
                if stdin.write_all(line.as_bytes()).is_err() {
                    return;
                }
            }
        })?;

        // A login script may print other lines.
        let (sender, responses) = mpsc::sync_channel(16);
        thread::Builder::new().spawn(move || {
            let lines = stdout.split(b'\n').map_while(Result::ok);
            lines
                .filter_map(|line| serde_json::from_slice(&line).ok())
                .try_for_each(|it| sender.send(it))
        })?;
        let (sender, errors) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || sender.send(ssh::last_lines(stderr, |_| {})))?;
        Ok(Self { host: host.clone(), child, requests, responses, errors })
    }

    fn receive(&self, silence: Duration) -> Result<MachineResponse, Disconnection> {
        self.responses.recv_timeout(silence).map_err(|error| {
            Disconnection::Unreachable(match error {
                RecvTimeoutError::Timeout => {
                    format!("it has been silent for {} s", silence.as_secs())
                }
                RecvTimeoutError::Disconnected => {
                    let errors =
                        self.errors.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
                    format!("`ssh {}` has ended. {errors}", self.host)
                        .trim_end_matches([' ', '.'])
                        .to_owned()
                }
            })
        })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The machine's program ends when its input closes.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl fmt::Display for Disconnection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unreachable(reason) | Self::Unusable(reason)) = self;
        formatter.write_str(reason)
    }
}

impl From<CallError> for anyhow::Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed(reason) => anyhow!(reason),
            CallError::Lost(disconnection) => anyhow!("{disconnection}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn dry_run_leaves_no_package_on_the_machine() {
        let root = tempfile::tempdir().unwrap();
        let cache = root.path().join("cache");
        let programs = cache.join(".dry-run-1/usr/bin");
        fs::create_dir_all(&programs).unwrap();
        std::os::unix::fs::symlink("/bin/echo", programs.join("blockraft")).unwrap();

        let mut shell = Command::new("sh");
        shell.args(["-c", &temporary_launch(), "sh"]).arg(&cache).arg(".dry-run-1");
        assert_eq!(shell.output().unwrap().stdout, b"\ncluster machine serve\n");
        assert!(!cache.exists());
    }

    #[test]
    fn first_response_has_its_own_line_after_a_login_script() {
        let cache = tempfile::tempdir().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("printf 'no line break'; {LAUNCH}"), "sh"]);
        let output = shell.arg(cache.path()).arg("hash").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "no line break\n\"NoProgram\"\n");
    }
}
