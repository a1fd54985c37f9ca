//! Starts nodes that serve an imported data directory. They are stopped gracefully on drop, so that
//! all of their blocks are on disk.

use crate::{import::harness::blockraft_command, test_node::TestNode};
use blockraft_test_support::{NodeProcess, reserve_ports};
use std::path::Path;

/// Starts `blockraft dev`, and waits for its banner.
pub(crate) fn start_dev(datadir: &Path, extra_args: &[&str]) -> TestNode {
    let port = reserve_ports(1);
    let mut command = blockraft_command();
    command.args(["dev", "-o", "json", "--port", &port.to_string()]).args(extra_args);
    let process = NodeProcess::spawn_graceful(command.arg("--datadir").arg(datadir));
    TestNode::wait_for_banner(process, port)
}

/// Starts `blockraft node`, and waits until it responds.
pub(crate) fn start_node(datadir: &Path, extra_args: &[&str]) -> TestNode {
    let port = reserve_ports(1);
    let mut command = blockraft_command();
    command.args(["node", "--rpc-addr", &format!("127.0.0.1:{port}")]);
    let process =
        NodeProcess::spawn_graceful(command.args(extra_args).arg("--datadir").arg(datadir));
    TestNode::wait_for_rpc(process, port)
}
