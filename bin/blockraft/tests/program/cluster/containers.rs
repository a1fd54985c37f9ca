//! Tests of the flags and commands that Compose, the container image and the Helm chart use.

use super::harness::{
    blockraft_command, eventually, http_client, reserve_ports, rpc_call, run_on_datadir,
};
use blockraft_test_support::ChildProcessGuard;
use jsonrpsee::http_client::HttpClient;
use serde_json::json;
use std::{
    fs,
    path::PathBuf,
    process::{Output, Stdio},
    time::Duration,
};

const GENESIS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/devnet-3.json");
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Three members that are started one by one, as containers are.
struct ContainerCluster {
    members: [Option<ChildProcessGuard>; 3],
    root: tempfile::TempDir,
    base_port: u16,
}

impl ContainerCluster {
    async fn start(is_development: bool) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = Self { root, base_port: reserve_ports(6), members: [None, None, None] };
        (1..=3).for_each(|id| cluster.spawn(id, is_development));
        cluster.wait_until_healthy().await;
        cluster
    }

    fn spawn(&mut self, id: u16, is_development: bool) {
        let address = |offset: u16| format!("127.0.0.1:{}", self.base_port + offset - 1);
        let members = [1, 2, 3].map(|id| format!("{id}={}/{}", address(id + 3), address(id)));
        let process = ChildProcessGuard::spawn(
            blockraft_command(&["node", "--genesis", GENESIS_PATH, "--drain", "0"])
                .args(["--node-id", &id.to_string(), "--members", &members.join(",")])
                .args(["--rpc-addr", &address(id), "--raft-addr", &address(id + 3)])
                .env("BLOCKRAFT_DATADIR", self.datadir(id))
                .env("BLOCKRAFT_DEVELOPMENT", is_development.to_string())
                .stderr(Stdio::null()),
        );
        self.members[usize::from(id) - 1] = Some(process);
    }

    fn stop(&mut self, id: u16) {
        self.members[usize::from(id) - 1].take().unwrap().stop("TERM");
    }

    async fn wait_until_healthy(&self) {
        for id in 1..=3 {
            eventually("a healthy member", POLL_TIMEOUT, async || {
                self.is_healthy(id).then_some(())
            })
            .await;
        }
    }

    fn is_healthy(&self, id: u16) -> bool {
        blockraft_command(&["health", "--rpc", &self.url(id)]).output().unwrap().status.success()
    }

    fn check_upgrade(&self, replicas: u16) -> Output {
        let members = (1..=replicas).map(|id| format!("{id}={}", self.url(id)));
        blockraft_command(&["check-upgrade"]).args(members).output().unwrap()
    }

    fn datadir(&self, id: u16) -> PathBuf {
        self.root.path().join(id.to_string())
    }

    fn url(&self, id: u16) -> String {
        format!("http://127.0.0.1:{}", self.base_port + id - 1)
    }

    fn client(&self, id: u16) -> HttpClient {
        http_client(&self.url(id))
    }
}

fn stderr_of_failure(output: &Output) -> String {
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test]
async fn dev_flag_starts_a_devnet_and_upgrade_check_refuses_changes_that_risk_its_quorum() {
    let mut cluster = ContainerCluster::start(true).await;
    let node = cluster.client(2);
    let accounts = rpc_call(&node, "eth_accounts", vec![]).await.unwrap();
    assert_eq!(accounts.as_array().unwrap().len(), 20);
    let snapshot = eventually("test methods", POLL_TIMEOUT, async || {
        rpc_call(&node, "evm_snapshot", vec![]).await.ok()
    })
    .await;
    let transfer = json!({ "from": accounts[0], "to": accounts[1], "value": "0x1" });
    rpc_call(&node, "eth_sendTransaction", vec![transfer]).await.unwrap();
    assert_eq!(rpc_call(&node, "evm_revert", vec![snapshot]).await.unwrap(), true);

    eventually("a safe upgrade", POLL_TIMEOUT, async || {
        cluster.check_upgrade(3).status.success().then_some(())
    })
    .await;
    assert!(stderr_of_failure(&cluster.check_upgrade(1)).contains("member remove 2"));
    cluster.stop(3);
    assert!(!cluster.is_healthy(3));
    assert!(stderr_of_failure(&cluster.check_upgrade(3)).contains("are not ready"));
    cluster.stop(2);
    cluster.stop(1);
    assert!(cluster.check_upgrade(3).status.success(), "a first install has no members");
}

#[tokio::test]
async fn development_flag_does_not_enable_dev_methods_on_an_existing_chain() {
    let mut cluster = ContainerCluster::start(false).await;
    for id in [2, 3] {
        cluster.stop(id);
        if id == 3 {
            fs::remove_dir_all(cluster.datadir(id)).unwrap();
        }
        cluster.spawn(id, true);
        cluster.wait_until_healthy().await;
    }
    assert_eq!(rpc_call(&cluster.client(2), "eth_accounts", vec![]).await.unwrap(), json!([]));
    let replaced = cluster.client(3);
    eventually("the replaced member leads", POLL_TIMEOUT, async || {
        let _ = run_on_datadir(&cluster.datadir(1), &["member", "move-leader", "3"]);
        let status = rpc_call(&replaced, "blockraft_status", vec![]).await.ok()?;
        (status["role"] == "leader").then_some(())
    })
    .await;
    // This entry comes after the entries that the new leader writes once elected.
    run_on_datadir(&cluster.datadir(3), &["settings", "set", "--gas-limit", "90000000"]).unwrap();
    let edit = vec![json!("0x0000000000000000000000000000000000000001"), json!("0x1")];
    for id in 1..=3 {
        let edited = rpc_call(&cluster.client(id), "anvil_setBalance", edit.clone()).await;
        assert!(edited.is_err(), "node {id}");
    }
}
