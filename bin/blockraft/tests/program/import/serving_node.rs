//! A node that serves an imported data directory.

use crate::import::harness::blockraft_command;
use blockraft_test_support::{NodeProcess, RpcClient, reserve_ports};
use serde_json::Value;
use std::path::Path;

/// A running node. It is stopped gracefully on drop, so that all of its blocks are on disk.
pub(crate) struct ServingNode {
    _process: NodeProcess,
    pub(crate) banner: Value,
    pub(crate) rpc: RpcClient,
}

impl ServingNode {
    /// Starts `blockraft dev`, and waits for its banner.
    pub(crate) fn start_dev(datadir: &Path, extra_args: &[&str]) -> Self {
        let port = reserve_ports(1);
        let mut command = blockraft_command();
        command.args(["dev", "-o", "json", "--port", &port.to_string()]).args(extra_args);
        let mut process = NodeProcess::spawn_graceful(command.arg("--datadir").arg(datadir));
        let banner = process.wait_for_banner().unwrap();
        Self { _process: process, banner, rpc: RpcClient::localhost(port) }
    }

    /// Starts `blockraft node`, and waits until it responds.
    pub(crate) fn start_node(datadir: &Path, extra_args: &[&str]) -> Self {
        let port = reserve_ports(1);
        let mut command = blockraft_command();
        command.args(["node", "--rpc-addr", &format!("127.0.0.1:{port}")]);
        let mut process =
            NodeProcess::spawn_graceful(command.args(extra_args).arg("--datadir").arg(datadir));
        let rpc = process.wait_for_rpc(port);
        Self { _process: process, banner: Value::Null, rpc }
    }

    /// Returns the whole response to a call.
    pub(crate) fn call_raw(&self, method: &str, params: Value) -> Value {
        self.rpc.call_raw(method, params).unwrap()
    }

    /// Returns the result of a call that must succeed.
    pub(crate) fn call(&self, method: &str, params: Value) -> Value {
        self.rpc.call(method, params)
    }
}
