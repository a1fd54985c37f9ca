//! A node that serves an imported data directory.

use crate::import::files::blockraft;
use blockraft_test_support::{Process, RpcClient, free_ports, until};
use serde_json::{Value, json};
use std::{path::Path, process::Stdio};

/// A running node. It is stopped gracefully on drop, so that all of its blocks are on disk.
pub(crate) struct Server {
    _process: Process,
    pub(crate) banner: Value,
    pub(crate) rpc: RpcClient,
}

impl Server {
    /// Starts `blockraft dev`, and waits for its banner.
    pub(crate) fn dev(datadir: &Path, more: &[&str]) -> Self {
        let port = free_ports(1);
        let mut command = blockraft();
        command.args(["dev", "-o", "json", "--port", &port.to_string()]).args(more);
        command.arg("--datadir").arg(datadir).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = Process::spawn_graceful(&mut command);
        let banner = process.read_json().expect("the node prints its banner");
        Self { _process: process, banner, rpc: RpcClient::local(port) }
    }

    /// Starts `blockraft node`, and waits until it responds.
    pub(crate) fn node(datadir: &Path, more: &[&str]) -> Self {
        let port = free_ports(1);
        let mut command = blockraft();
        command.args(["node", "--rpc-addr", &format!("127.0.0.1:{port}")]);
        command.args(more).arg("--datadir").arg(datadir).stderr(Stdio::null());
        let (process, rpc) = (Process::spawn_graceful(&mut command), RpcClient::local(port));
        until("the first response", || rpc.response("eth_chainId", json!([])).ok());
        Self { _process: process, banner: Value::Null, rpc }
    }

    /// Returns the whole response to a call.
    pub(crate) fn call(&self, method: &str, params: Value) -> Value {
        self.rpc.response(method, params).unwrap()
    }

    /// Returns the result of a call that must succeed.
    pub(crate) fn result(&self, method: &str, params: Value) -> Value {
        self.rpc.call(method, params)
    }
}
