//! A node under test: its process, its captured output, and methods that wait for it to start.

use crate::{
    ChildProcessGuard, RpcClient, assert_no_audit_findings, audit_every_block, wait_until,
};
use serde_json::{Deserializer, Value, json};
use std::{
    fs,
    ops::{Deref, DerefMut},
    process::Command,
    thread,
};
use tempfile::NamedTempFile;

/// A node or devnet process that a test has spawned. Its output is captured, and printed if the
/// test fails. Every wait ends as soon as the process exits. It audits every block, and a finding
/// fails the test.
#[derive(Debug)]
pub struct NodeProcess {
    process: ChildProcessGuard,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl NodeProcess {
    /// Spawns a node that is killed on drop.
    pub fn spawn(command: &mut Command) -> Self {
        Self::spawn_with_captured_output(command, ChildProcessGuard::spawn)
    }

    /// Spawns a node that receives SIGTERM on drop.
    pub fn spawn_graceful(command: &mut Command) -> Self {
        Self::spawn_with_captured_output(command, ChildProcessGuard::spawn_graceful)
    }

    /// Polls until `probe` returns a value. If the node exits first, returns its exit status and
    /// output as the error.
    #[track_caller]
    pub fn wait_until<T>(
        &mut self,
        mut probe: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, String> {
        wait_until("the node's start", || match self.exit_status() {
            Some(status) => Some(Err(format!("{status}\n{}", self.output()))),
            None => probe(self).map(Ok),
        })
    }

    /// Waits for the startup banner that the node prints with `-o json`. Fails like
    /// [`Self::wait_until`], and panics if the output is not JSON.
    #[track_caller]
    pub fn wait_for_banner(&mut self) -> Result<Value, String> {
        self.wait_until(|node| match Deserializer::from_str(&node.stdout()).into_iter().next()? {
            Err(error) if error.is_eof() => None,
            banner => Some(banner.expect("the output is JSON")),
        })
    }

    /// Waits until the node serves JSON-RPC at a loopback port, and returns a client. Panics if the
    /// node exits.
    #[track_caller]
    pub fn wait_for_rpc(&mut self, port: u16) -> RpcClient {
        let client = RpcClient::localhost(port);
        self.wait_until(|_| client.try_call("eth_chainId", json!([])).ok()).unwrap();
        client
    }

    /// Returns what the node has written to standard output so far.
    pub fn stdout(&self) -> String {
        read_captured_output(&self.stdout)
    }

    /// Returns what the node has written to standard error so far.
    pub fn stderr(&self) -> String {
        read_captured_output(&self.stderr)
    }

    /// Returns the standard output, followed by the standard error.
    pub fn output(&self) -> String {
        self.stdout() + &self.stderr()
    }

    fn spawn_with_captured_output(
        command: &mut Command,
        spawn: fn(&mut Command) -> ChildProcessGuard,
    ) -> Self {
        let stdout = NamedTempFile::new().unwrap();
        let stderr = NamedTempFile::new().unwrap();
        command.stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());
        Self { process: spawn(audit_every_block(command)), stdout, stderr }
    }
}

impl Deref for NodeProcess {
    type Target = ChildProcessGuard;

    fn deref(&self) -> &ChildProcessGuard {
        &self.process
    }
}

impl DerefMut for NodeProcess {
    fn deref_mut(&mut self) -> &mut ChildProcessGuard {
        &mut self.process
    }
}

impl Drop for NodeProcess {
    #[allow(clippy::print_stdout, reason = "the test harness shows this output with the failure")]
    fn drop(&mut self) {
        if thread::panicking() {
            println!("output of process {}:\n{}", self.id(), self.output());
        } else {
            assert_no_audit_findings(&self.stderr());
        }
    }
}

fn read_captured_output(file: &NamedTempFile) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned()
}
