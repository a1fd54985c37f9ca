//! Helpers that run the `blockraft` binary as real processes, and call them over JSON-RPC.

use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, TxKind, U256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::{
    ChildProcessGuard, NodeProcess, WAIT_TIMEOUT, assert_no_audit_findings, audit_every_block,
    report_skipped_test, wait_for_audit, wait_for_pid_exit,
};
use jsonrpsee::{
    core::{ClientError, client::ClientT},
    http_client::{HttpClient, HttpClientBuilder},
    rpc_params,
};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

pub(crate) use blockraft_test_support::{eventually, reserve_ports, send_signal};

/// Chain id of the built-in genesis.
pub(crate) const CHAIN_ID: u64 = 1337;

/// A running `blockraft devnet` process and its nodes. They audit every block, and a finding fails
/// the test when this is dropped.
pub(crate) struct Devnet {
    pub(crate) nodes: Vec<DevnetNode>,
    supervisor: NodeProcess,
    pub(crate) keys: Vec<PrivateKeySigner>,
    /// The id of the leader at startup.
    pub(crate) leader: u64,
    /// The cluster address; `None` for releases without one.
    pub(crate) cluster_url: Option<String>,
}

/// One node of a [`Devnet`]. Once the test has restarted it, it is a child process of the test.
pub(crate) struct DevnetNode {
    pub(crate) id: u64,
    pub(crate) url: String,
    pub(crate) raft_addr: String,
    pub(crate) datadir: PathBuf,
    pub(crate) pid: u32,
    /// Environment variables for the next start.
    pub(crate) env_vars: Vec<(String, String)>,
    /// The node's process, if the test started it instead of the devnet.
    child_process: Option<ChildProcessGuard>,
}

/// Returns a command for the binary under test, which inherits no environment variable but `PATH`.
pub(crate) fn blockraft_command(args: &[&str]) -> Command {
    let mut command = command_with_clean_env(Path::new(crate::binary_path()));
    command.args(args);
    command
}

fn command_with_clean_env(program: &Path) -> Command {
    // The pipes and connections of parallel tests add up.
    blockraft_storage::raise_open_file_limit();
    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var("PATH").unwrap_or_default());
    command
}

/// Compiles C source into a library for `LD_PRELOAD`. If the program under test cannot load one,
/// this reports a skip and returns `None`.
pub(crate) fn compile_preload_library(folder: &Path, source: &str) -> Option<PathBuf> {
    let source_path = folder.join("preload.c");
    let library = folder.join("preload.so");
    std::fs::write(&source_path, source).expect("a writable folder");

    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source_path).arg("-ldl");
    let libraries = Command::new("ldd").arg(crate::binary_path()).output();
    let loads_glibc =
        libraries.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("libc.so.6"));
    let Some(output) = cc.output().ok().filter(|_| loads_glibc) else {
        report_skipped_test("`cc`, and a program that links glibc dynamically", None);
        return None;
    };
    assert!(output.status.success(), "{output:?}");
    Some(library)
}

/// Runs a command on a data directory and returns its JSON output, or its error.
pub(crate) fn run_on_datadir(datadir: &Path, args: &[&str]) -> Result<Value, String> {
    let command = blockraft_command(args).args(["-o", "json", "--datadir"]).arg(datadir).output();
    let output = command.expect("the binary runs");
    let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).expect("JSON");
    if output.status.success() {
        return Ok(parse(&output.stdout));
    }
    Err(parse(&output.stderr)["error"].as_str().expect("a reason").to_owned())
}

impl Devnet {
    /// Starts three nodes and waits until they are ready.
    pub(crate) fn start(datadir: &Path, extra_flags: &[&str]) -> Self {
        Self::start_with_env(datadir, extra_flags, &[])
    }

    /// Starts three nodes, each with the environment variables `env_vars`.
    pub(crate) fn start_with_env(
        datadir: &Path,
        extra_flags: &[&str],
        env_vars: &[(&str, &str)],
    ) -> Self {
        Self::start_nodes(3, datadir, extra_flags, env_vars)
    }

    /// Starts `count` nodes of the binary under test.
    pub(crate) fn start_nodes(
        count: u16,
        datadir: &Path,
        extra_flags: &[&str],
        env_vars: &[(&str, &str)],
    ) -> Self {
        Self::start_program(Path::new(crate::binary_path()), count, datadir, extra_flags, env_vars)
    }

    /// Starts `count` nodes of `program`, which may be any release.
    pub(crate) fn start_program(
        program: &Path,
        count: u16,
        datadir: &Path,
        extra_flags: &[&str],
        env_vars: &[(&str, &str)],
    ) -> Self {
        let port = reserve_ports(2 * count);
        let rpc = port.to_string();
        let raft = (port + count).to_string();
        let mut supervisor = NodeProcess::spawn_graceful(
            command_with_clean_env(program)
                .args(["devnet", "-o", "json", "--port", &rpc, "--raft-port", &raft])
                .args(["--nodes", &count.to_string()])
                .arg("--datadir")
                .arg(datadir)
                .args(extra_flags)
                .envs(env_vars.iter().copied()),
        );
        let banner = supervisor.wait_for_banner().unwrap();
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let nodes = banner["nodes"].as_array().expect("nodes").iter().map(|node| DevnetNode {
            id: node["id"].as_u64().expect("an id"),
            url: text(&node["rpc"]),
            raft_addr: text(&node["raft"]),
            datadir: text(&node["datadir"]).into(),
            pid: node["pid"].as_u64().expect("a pid") as u32,
            env_vars: env_vars.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            child_process: None,
        });
        let keys = banner["accounts"].as_array().expect("accounts").iter();
        Self {
            nodes: nodes.collect(),
            keys: keys.map(|a| text(&a["privateKey"]).parse().expect("a key")).collect(),
            leader: banner["leader"].as_u64().expect("a leader"),
            cluster_url: banner.get("rpc").map(text),
            supervisor,
        }
    }

    /// Starts an additional node that is not a member of the cluster. It has the devnet's genesis
    /// and new addresses.
    pub(crate) fn start_non_member(&mut self, id: u64, datadir: PathBuf) -> &DevnetNode {
        let port = reserve_ports(2);
        let [rpc, raft_addr] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let child = ChildProcessGuard::spawn(
            blockraft_command(&["node", "--node-id", &id.to_string()])
                .args(["--rpc-addr", &rpc, "--raft-addr", &raft_addr, "--datadir"])
                .arg(&datadir)
                .arg("--genesis")
                .arg(self.nodes[0].datadir.join("genesis.json"))
                .stderr(Stdio::null()),
        );
        let pid = child.id();
        let url = format!("http://{rpc}");
        let env_vars = Vec::new();
        self.nodes.push(DevnetNode {
            id,
            url,
            raft_addr,
            datadir,
            pid,
            env_vars,
            child_process: Some(child),
        });
        self.nodes.last().expect("it was just pushed")
    }

    /// Returns the node with this id.
    pub(crate) fn node(&mut self, id: u64) -> &mut DevnetNode {
        self.nodes.iter_mut().find(|n| n.id == id).expect("a node of the devnet")
    }

    /// Stops all nodes.
    pub(crate) fn stop(&mut self) {
        self.nodes.iter().for_each(|node| wait_for_audit(&node.url));
        for node in &mut self.nodes {
            if node.child_process.is_some() {
                node.terminate();
            }
        }
        self.interrupt();
    }

    /// Sends SIGINT to the devnet process, and returns its exit status.
    pub(crate) fn interrupt(&mut self) -> ExitStatus {
        self.supervisor.stop("INT")
    }
}

impl Drop for Devnet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            wait_for_audit(&node.url);
            // The test may have removed the directory.
            let log = std::fs::read(node.datadir.join("node.log")).unwrap_or_default();
            assert_no_audit_findings(&String::from_utf8_lossy(&log));
        }
    }
}

impl DevnetNode {
    /// Sends SIGKILL, and waits until the node has exited.
    pub(crate) fn kill(&mut self) {
        send_signal(self.pid, "KILL");
        match &mut self.child_process {
            Some(process) => drop(process.wait_for_exit()),
            None => wait_for_pid_exit(self.pid),
        }
    }

    /// Sends SIGTERM, and waits until the node has exited.
    pub(crate) async fn stop(&mut self) {
        let pid = self.pid;
        send_signal(pid, "TERM");
        match &mut self.child_process {
            Some(process) => drop(process.wait_for_exit()),
            None => tokio::task::spawn_blocking(move || wait_for_pid_exit(pid)).await.unwrap(),
        }
    }

    /// Stops the node with SIGTERM, restarts it with the binary under test, and waits until it
    /// knows a leader.
    pub(crate) async fn restart_gracefully(&mut self) {
        self.stop().await;
        self.restart();
        let client = self.client();
        eventually("the node is ready again", WAIT_TIMEOUT, async || {
            let status = rpc_call(&client, "blockraft_status", vec![]).await.ok()?;
            status["leader"].as_u64()
        })
        .await;
    }

    /// Sets an environment variable for the node's next start.
    pub(crate) fn set_env(&mut self, name: &str, value: String) {
        self.env_vars.retain(|(known, _)| known != name);
        self.env_vars.push((name.to_owned(), value));
    }

    /// Sends SIGTERM to a node that this test started, and returns its exit status.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        send_signal(self.pid, "TERM");
        self.wait_for_exit()
    }

    /// Waits until a node that this test started has exited.
    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        self.child_process.as_mut().expect("a node of this test").wait_for_exit()
    }

    /// Starts the node again from its `node.toml`, as a devnet's user would.
    pub(crate) fn restart(&mut self) {
        self.restart_with_program(Path::new(crate::binary_path()));
    }

    /// Starts the node again with the program of any release.
    pub(crate) fn restart_with_program(&mut self, program: &Path) {
        let log = std::fs::OpenOptions::new()
            .append(true)
            .open(self.datadir.join("node.log"))
            .expect("the node's log");
        let child = ChildProcessGuard::spawn(
            audit_every_block(&mut command_with_clean_env(program))
                .args(["node", "--config"])
                .arg(self.datadir.join("node.toml"))
                .envs(self.env_vars.iter().map(|(name, value)| (name, value)))
                .stderr(log),
        );
        self.pid = child.id();
        self.child_process = Some(child);
    }

    /// Returns an HTTP client for this node.
    pub(crate) fn client(&self) -> HttpClient {
        http_client(&self.url)
    }
}

/// Returns an HTTP client for `url` with a request timeout of 15 seconds.
pub(crate) fn http_client(url: &str) -> HttpClient {
    http_client_with_timeout(url, Duration::from_secs(15))
}

/// Returns an HTTP client for `url` with the given request timeout.
pub(crate) fn http_client_with_timeout(url: &str, timeout: Duration) -> HttpClient {
    HttpClientBuilder::default().request_timeout(timeout).build(url).expect("an HTTP address")
}

/// Signs a transfer of one wei, and returns its hash and hexadecimal bytes.
pub(crate) fn signed_transfer(key: &PrivateKeySigner, nonce: u64, to: Address) -> (B256, String) {
    let tx = TxEip1559 {
        chain_id: CHAIN_ID,
        nonce,
        gas_limit: 21_000,
        max_fee_per_gas: 100_000_000_000,
        max_priority_fee_per_gas: 1_000_000_000,
        to: TxKind::Call(to),
        value: U256::from(1),
        ..Default::default()
    };
    sign_transaction(key, tx)
}

/// Signs a transaction, and returns its hash and hexadecimal bytes.
pub(crate) fn sign_transaction(key: &PrivateKeySigner, tx: TxEip1559) -> (B256, String) {
    let signature = key.sign_hash_sync(&tx.signature_hash()).expect("a local key signs");
    let envelope = TxEnvelope::from(tx.into_signed(signature));
    (*envelope.tx_hash(), format!("0x{}", alloy_primitives::hex::encode(envelope.encoded_2718())))
}

/// Calls a JSON-RPC method with positional parameters.
pub(crate) async fn rpc_call(
    client: &HttpClient,
    method: &str,
    params: Vec<Value>,
) -> Result<Value, ClientError> {
    let mut array = rpc_params![];
    for param in params {
        array.insert(param).expect("JSON");
    }
    client.request(method, array).await
}

/// Parses a hexadecimal JSON-RPC quantity.
pub(crate) fn parse_quantity(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().expect("a quantity").trim_start_matches("0x"), 16)
        .expect("hexadecimal")
}

/// Waits until a node has the receipt of a transaction, and returns it.
pub(crate) async fn wait_for_receipt(client: &HttpClient, hash: B256) -> Value {
    eventually(&format!("receipt of {hash}"), WAIT_TIMEOUT, async || {
        rpc_call(client, "eth_getTransactionReceipt", vec![hash.to_string().into()])
            .await
            .ok()
            .filter(|receipt| !receipt.is_null())
    })
    .await
}

/// Returns a node's latest block number, or `None` if the request fails.
pub(crate) async fn latest_block_number(client: &HttpClient) -> Option<u64> {
    rpc_call(client, "eth_blockNumber", vec![]).await.ok().as_ref().map(parse_quantity)
}

/// Asserts that all nodes have the same block at every height up to the lowest head, and returns
/// that head's number.
pub(crate) async fn assert_same_chain(clients: &[HttpClient]) -> u64 {
    let mut lowest = u64::MAX;
    for client in clients {
        lowest = lowest.min(latest_block_number(client).await.expect("a node that answers"));
    }
    for number in 0..=lowest {
        let mut blocks = Vec::new();
        for client in clients {
            let params = vec![format!("0x{number:x}").into(), false.into()];
            let block = rpc_call(client, "eth_getBlockByNumber", params).await.expect("a block");
            blocks.push((block["hash"].clone(), block["stateRoot"].clone()));
        }
        assert!(
            blocks.iter().all(|b| *b == blocks[0] && !b.0.is_null()),
            "block {number}: {blocks:?}"
        );
    }
    lowest
}
