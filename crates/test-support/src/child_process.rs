//! Child processes that never outlive their test.

use crate::wait_until::{try_wait_until, wait_until};
use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use std::{
    fs,
    ops::{Deref, DerefMut},
    os::unix::process::CommandExt,
    process::{Child, Command, ExitStatus},
    thread,
};

/// A child process that is terminated and reaped on drop, also when the test panics.
#[derive(Debug)]
pub struct ChildProcessGuard {
    child: Child,
    drop_signal: Signal,
    is_group_leader: bool,
}

impl ChildProcessGuard {
    /// Spawns a process that is killed on drop.
    pub fn spawn(command: &mut Command) -> Self {
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { child, drop_signal: Signal::SIGKILL, is_group_leader: false }
    }

    /// Spawns a process that receives SIGTERM on drop, so that it can flush its data or stop its
    /// own children. It is killed if it does not exit in time.
    pub fn spawn_graceful(command: &mut Command) -> Self {
        let mut process = Self::spawn(command);
        process.drop_signal = Signal::SIGTERM;
        process
    }

    /// Spawns a process, such as a shell, in a new process group. The whole group is killed on
    /// drop.
    pub fn spawn_group(command: &mut Command) -> Self {
        let mut process = Self::spawn(command.process_group(0));
        process.is_group_leader = true;
        process
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process is a child of this one")
    }

    /// Waits for the process to exit. Panics if it does not exit in time.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until(&format!("the exit of process {}", self.id()), || self.exit_status())
    }

    /// Sends a signal such as `TERM` unless the process has exited, and waits for its exit.
    #[track_caller]
    pub fn stop(&mut self, signal_name: &str) -> ExitStatus {
        if self.exit_status().is_none() {
            send_signal(self.id(), signal_name);
        }
        self.wait_for_exit()
    }
}

impl Deref for ChildProcessGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for ChildProcessGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for ChildProcessGuard {
    fn drop(&mut self) {
        let pid = Pid::from_raw(self.id().cast_signed());
        if self.is_group_leader {
            let _ = killpg(pid, Signal::SIGKILL);
        }
        if self.exit_status().is_some() {
            return;
        }
        let _ = kill(pid, self.drop_signal);
        if try_wait_until(|| self.exit_status()).is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
            assert!(thread::panicking(), "process {} ignored {}", self.id(), self.drop_signal);
        }
    }
}

/// Sends a signal such as `STOP` to a process that the test started, directly or through a child.
/// On Linux, `STOP` has taken effect when this returns.
pub fn send_signal(pid: u32, name: &str) {
    let signal: Signal = format!("SIG{name}").parse().expect("the name of a signal");
    kill(Pid::from_raw(pid.cast_signed()), signal)
        .unwrap_or_else(|error| panic!("cannot send {signal} to process {pid}: {error}"));

    // The other threads keep running until the one that handles the signal gets a core.
    if signal == Signal::SIGSTOP {
        wait_until(&format!("the pause of process {pid}"), || {
            let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else {
                return Some(());
            };
            (status.contains("State:\tT") || status.contains("State:\tZ")).then_some(())
        });
    }
}

/// Waits until the child of another process has exited, and has released its ports and locks.
#[track_caller]
pub fn wait_for_pid_exit(pid: u32) {
    wait_until(&format!("the exit of process {pid}"), || {
        // Linux shows the exit before the parent reaps the process. Files stay open until the last
        // thread has ended.
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let is_zombie = status.contains("State:\tZ") && status.contains("Threads:\t1\n");
        (is_zombie || kill(Pid::from_raw(pid.cast_signed()), None).is_err()).then_some(())
    });
}
