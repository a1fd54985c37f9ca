//! Programs under test, as child processes.

use anyhow::{Context, bail, ensure};
use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Timeout for a program to exit after SIGTERM. A node first drains for up to 10 s if `/readyz` was
/// probed at long intervals, as it is by a forwarder that was paused.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A child process with its log file. It is killed on drop, so that a benchmark leaves no process
/// behind.
#[derive(Debug)]
pub struct ChildProcess {
    child: Child,
    log: PathBuf,
}

impl ChildProcess {
    /// Starts a program whose output is appended to a file.
    pub fn start(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let output = File::options().create(true).append(true).open(log);
        let output = output.with_context(|| format!("cannot open {}", log.display()))?;
        // The stdin pipe closes when this process exits, which `--exit-with-parent` detects.
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        let program = command.get_program().to_owned();
        let child = command.spawn().with_context(|| format!("cannot start {program:?}"))?;
        Ok(Self { child, log: log.to_owned() })
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the file that the program's output is appended to.
    pub(crate) fn log_path(&self) -> &Path {
        &self.log
    }

    /// Fails if the program has exited.
    pub fn ensure_running(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!(
                "a child process exited unexpectedly ({status}); see its log, {}",
                self.log.display()
            ),
            None => Ok(()),
        }
    }

    /// Sends a signal to the process. `name` omits the `SIG` prefix.
    pub fn send_signal(&self, name: &str) -> anyhow::Result<()> {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").arg(format!("-{name}")).arg(&pid).status()?;
        ensure!(sent.success(), "cannot send SIG{name} to {pid}");
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the process to exit. Sends SIGKILL after a timeout.
    pub fn terminate(mut self) -> anyhow::Result<()> {
        let pid = self.child.id().to_string();
        self.send_signal("TERM")?;
        // Close stdin, so that a program that waits for end of input does not block on this
        // process.
        drop(self.child.stdin.take());
        let deadline = Instant::now() + TERMINATE_TIMEOUT;
        while Instant::now() < deadline {
            if self.child.try_wait()?.is_some() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        bail!(
            "process {pid} is still running {TERMINATE_TIMEOUT:?} after SIGTERM; see its log, {}",
            self.log.display()
        )
    }

    /// Waits for the program to exit, and returns whether its exit code is 0.
    pub async fn wait(&mut self, timeout: Duration) -> anyhow::Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status.success());
            }
            let log = self.log.display();
            ensure!(
                Instant::now() < deadline,
                "a child process did not finish within {timeout:?}; see its log, {log}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits for the program to exit, and fails unless its exit code is 0.
    pub async fn wait_for_success(mut self, timeout: Duration) -> anyhow::Result<()> {
        ensure!(
            self.wait(timeout).await?,
            "a child process failed; see its log, {}",
            self.log.display()
        );
        Ok(())
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Errors are ignored, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the path of the `blockraft` program: `explicit_path` if given, otherwise the one next to
/// this program. An unoptimised program is refused, unless `BLOCKRAFT_ALLOW_UNOPTIMISED` is set.
pub fn blockraft_binary(explicit_path: Option<&Path>) -> anyhow::Result<PathBuf> {
    let path = match explicit_path {
        Some(path) => path.to_owned(),
        None => std::env::current_exe()?.with_file_name("blockraft"),
    };
    ensure!(
        path.is_file(),
        "{} does not exist: build it (`cargo build --release`) or specify the binary with --bin",
        path.display()
    );
    require_optimised(&path, || Ok(!program_version(&path)?.ends_with("(unoptimised)")))?;
    Ok(path)
}

/// Checks that the value of `--baseline` is an optimised `blockraft` program.
pub fn check_baseline_binary(path: &Path) -> anyhow::Result<()> {
    ensure!(path.is_file(), "the program of --baseline, {}, is not a file", path.display());
    blockraft_binary(Some(path)).map(drop)
}

/// Refuses a development build of this program, for the benchmarks that measure code in their own
/// process.
pub fn require_optimised_self() -> anyhow::Result<()> {
    require_optimised(&std::env::current_exe()?, || Ok(!cfg!(debug_assertions)))
}

fn require_optimised(
    program: &Path,
    is_optimised: impl FnOnce() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    ensure!(
        std::env::var_os("BLOCKRAFT_ALLOW_UNOPTIMISED").is_some() || is_optimised()?,
        "{} is not optimised: build it with `cargo build --release`, or set BLOCKRAFT_ALLOW_UNOPTIMISED=1 if times do not matter",
        program.display()
    );
    Ok(())
}

/// Returns the output of a program's `--version`.
pub fn program_version(program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Creates a directory for data and logs in the system's temporary directory.
pub fn create_scratch_dir(purpose: &str) -> anyhow::Result<PathBuf> {
    let name = format!("blockraft-{purpose}-{}", std::process::id());
    let dir = std::env::temp_dir().join(name);
    std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}

/// Fails if a port is in use: the bench would then measure another program.
pub fn ensure_port_free(port: u16) -> anyhow::Result<()> {
    std::net::TcpListener::bind(("127.0.0.1", port))
        .map(drop)
        .with_context(|| format!("port {port} is in use: choose another with --port"))
}
