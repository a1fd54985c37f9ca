//! Tests the health that members report while other members are down, paused or killed.

use crate::cluster::harness::{
    Devnet, Node, block_number, blockraft, call, eventually, free_ports, signal, transfer,
};
use alloy_primitives::Address;
use blockraft_test_support::{Process, http_get};
use jsonrpsee::core::ClientError;
use serde_json::Value;
use std::time::Duration;

/// Returns whether a node reports that it is ready, and its block number. Returns `None` if it does
/// not respond.
async fn standing(node: &Node) -> Option<(bool, u64)> {
    let client = node.client();
    let status = call(&client, "blockraft_status", vec![]).await.ok()?;
    let syncing = call(&client, "eth_syncing", vec![]).await.ok()?;
    let is_ready = !status["leader"].is_null() && status["syncing"].is_null();
    // Both methods report the same state, although the second may see a newer block.
    assert!(!is_ready || syncing == Value::Bool(false), "{status} but {syncing}");
    Some((is_ready, status["blockNumber"].as_u64()?))
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_member_is_ready_only_after_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.05"]);
    let absent = net.nodes.iter().map(|n| n.id).find(|id| *id != net.leader).unwrap();
    let leader = net.node(net.leader).client();
    net.node(absent).kill();
    let before = block_number(&leader).await.unwrap();
    eventually("the others go on", Duration::from_secs(30), async || {
        block_number(&leader).await.filter(|n| *n > before + 150)
    })
    .await;
    let missed = block_number(&leader).await.unwrap();
    net.node(absent).restart();
    let node = &*net.node(absent);
    let ready_at = eventually("it is ready again", Duration::from_secs(30), async || {
        standing(node).await.filter(|(is_ready, _)| *is_ready).map(|(_, block)| block)
    })
    .await;
    assert!(ready_at >= missed, "ready at block {ready_at}, it had missed those to {missed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_reports_an_unknown_transaction_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let others: Vec<u32> =
        net.nodes.iter().filter(|n| n.id != net.leader).map(|node| node.pid).collect();
    let (hash, raw) = transfer(&net.keys[0], 0, Address::repeat_byte(5));
    others.iter().for_each(|pid| signal(*pid, "STOP"));
    let leader = &*net.node(net.leader);
    let response = call(&leader.client(), "eth_sendRawTransaction", vec![raw.clone().into()]).await;
    let (is_ready, _) = standing(leader).await.unwrap();
    others.iter().for_each(|pid| signal(*pid, "CONT"));
    let Err(ClientError::Call(error)) = response else { panic!("answered with {response:?}") };
    assert!(error.message().starts_with("outcome unknown"), "{error}");
    assert_eq!((error.code(), is_ready), (-32002, false));
    // Resubmitting the transaction returns its hash, whatever the outcome of the first attempt.
    let client = net.nodes[0].client();
    let again = call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    assert_eq!(again, hash.to_string());
}

/// Returns the exit code and output of `blockraft status --ready`.
fn ready(node: &Node) -> (Option<i32>, String) {
    let output = blockraft(&["status", "--ready", "--rpc", &node.url]).output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_ready_flag_matches_the_readyz_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_many(1, dir.path(), &[], &[]);
    let node = net.node(1);
    let timeout = Duration::from_secs(30);
    for (namespaces, when_ready, when_stopping) in [
        ("eth,blockraft", "Node 1 (leader)", "Node 1 (leader)"),
        ("eth", "ready\n", "not ready: this node is stopping\n"),
    ] {
        node.kill();
        eventually("no answer", timeout, async || (ready(node).0 == Some(2)).then_some(())).await;
        node.set("BLOCKRAFT_HTTP_API", namespaces.to_owned());
        node.set("BLOCKRAFT_DRAIN", "600".to_owned());
        node.restart();
        let reports = |code, text| {
            let output = ready(node);
            (output.0 == Some(code) && output.1.starts_with(text)).then_some(())
        };
        eventually("it is ready", timeout, async || reports(0, when_ready)).await;
        signal(node.pid, "TERM");
        eventually("it drains", timeout, async || reports(5, when_stopping)).await;
    }
}

/// Returns a gauge from `GET /metrics`.
fn gauge(node: &Node, name: &str) -> f64 {
    let (_, text) = http_get(&format!("{}/metrics", node.url)).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn member_reports_optional_tls_and_certificate_renewal_without_reconnecting() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &[]);
    let node = &net.nodes[0];
    let log = std::fs::read_to_string(node.datadir.join("node.log")).unwrap();
    assert!(log.contains("--raft-tls-optional lets any machine connect"), "{log}");
    assert_eq!(gauge(node, "blockraft_network_tls"), 0.0);

    let expiry = || gauge(node, "blockraft_network_certificate_expiry_timestamp_seconds");
    let before = expiry();
    let mut renew = blockraft(&["cluster", "cert", "--node-id", "1", "--days", "1", "--dir"]);
    assert!(renew.arg(dir.path().join("certificates")).output().unwrap().status.success());
    let is_renewed = async || (expiry() < before).then_some(());
    eventually("the metric has the new date", Duration::from_secs(30), is_renewed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_a_missing_bootstrap_member() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(4);
    let [raft, rpc, other_raft, other_rpc] =
        [0, 1, 2, 3].map(|offset| format!("127.0.0.1:{}", port + offset));
    let _node = Process::spawn(
        blockraft(&["node", "--node-id", "1", "--datadir"])
            .arg(dir.path())
            .args(["--raft-addr", &raft, "--rpc-addr", &rpc])
            .args(["--genesis", concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json")])
            .args(["--members", &format!("1={raft}/{rpc},7={other_raft}/{other_rpc}")]),
    );
    eventually("status names node 7", Duration::from_secs(60), async || {
        let status = blockraft(&["status", "--rpc", &rpc]).output().unwrap();
        String::from_utf8_lossy(&status.stdout).contains("node 7").then_some(())
    })
    .await;
}
