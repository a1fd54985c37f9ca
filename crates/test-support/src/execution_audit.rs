//! Makes every test of a node a test of serial equivalence: the node audits all of its blocks, and
//! a finding in its log fails the test.

use crate::wait_until;
use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

const AUDIT_VARIABLE: &str = "BLOCKRAFT_AUDIT";
/// The log messages of a block that differs, and of one that was skipped without a listed reason.
const FINDINGS: [&str; 2] =
    ["differs from serial execution", "the execution audit could not check a block"];

/// Makes the node that `command` starts audit every block, unless the command chooses a mode.
pub fn audit_every_block(command: &mut Command) -> &mut Command {
    if command.get_envs().all(|(name, _)| name != AUDIT_VARIABLE) {
        command.env(AUDIT_VARIABLE, "all");
    }
    command
}

/// Waits until the node at `url` has audited its blocks. Returns at once if it does not respond, or
/// is of a release without the audit.
pub fn wait_for_audit(url: &str) {
    wait_until("the execution audit", || match pending_audit_count(url) {
        Some(0) | None => Some(()),
        Some(_) => None,
    });
}

/// Panics if a node's log has a finding of the audit.
#[track_caller]
pub fn assert_no_audit_findings(log: &str) {
    let finding = log.lines().find(|line| FINDINGS.iter().any(|text| line.contains(text)));
    assert_eq!(finding, None, "the execution audit has a finding");
}

/// Reads the gauge with a short timeout, because the test may have paused the node.
fn pending_audit_count(url: &str) -> Option<u64> {
    let mut stream = TcpStream::connect(url.strip_prefix("http://")?).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).ok()?;
    page.lines().find_map(|line| line.strip_prefix("blockraft_audit_pending_blocks ")?.parse().ok())
}
