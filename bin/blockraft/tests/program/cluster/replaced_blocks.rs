//! State transfers that would replace a member's blocks.

use crate::cluster::{
    distributed::metric,
    harness::{Devnet, Node, assert_same_chain, call, eventually, receipt, run, transfer},
};
use alloy_primitives::Address;
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};

const PATIENCE: Duration = Duration::from_secs(90);
const NO_DRAIN: (&str, &str) = ("BLOCKRAFT_DRAIN", "0");

fn start_with_short_log(dir: &Path) -> Devnet {
    let settings = [
        ("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "10"),
        ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "2"),
        NO_DRAIN,
    ];
    Devnet::start_with(dir, &["--block-time", "0"], &settings)
}

pub(super) async fn request(node: &Node, method: &str, params: Vec<Value>) -> Value {
    eventually(method, PATIENCE, async || call(&node.client(), method, params.clone()).await.ok())
        .await
}

pub(super) async fn head(node: &Node) -> Value {
    request(node, "eth_getBlockByNumber", vec![json!("latest"), json!(false)]).await["hash"].take()
}

pub(super) async fn until_same_head(node: &Node, other: &Node) {
    let is_same = async || (head(node).await == head(other).await).then_some(());
    eventually("the heads are equal", PATIENCE, is_same).await;
}

pub(super) async fn lead(net: &mut Devnet, id: u64) {
    let node = &*net.node(id);
    let leads = async || {
        // The command fails if the member leads already.
        let _ = run(&node.datadir, &["member", "move-leader", &id.to_string()]);
        (request(node, "blockraft_status", vec![]).await["leader"] == id).then_some(())
    };
    eventually("the member leads", PATIENCE, leads).await;
}

/// Makes member 1 lead, and writes entries until both running members have cut their logs beyond that of the stopped member 3.
async fn cut_logs(net: &mut Devnet) {
    // A new leader keeps no entries for a member that it has never heard from.
    lead(net, 2).await;
    lead(net, 1).await;
    let end = metric(&net.nodes[0].url, "blockraft_raft_commit_index");
    let is_cut = async || {
        request(&net.nodes[0], "evm_snapshot", vec![]).await;
        net.nodes[..2]
            .iter()
            .all(|node| metric(&node.url, "blockraft_raft_cut_index") > end)
            .then_some(())
    };
    eventually("the logs are cut", PATIENCE, is_cut).await;
}

fn log(node: &Node) -> String {
    fs::read_to_string(node.datadir.join("node.log")).unwrap()
}

fn retired(node: &Node) -> Vec<Value> {
    run(&node.datadir, &["db", "retired"])
        .map_or(Vec::new(), |list| list["retired"].as_array().unwrap().clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn state_sync_backs_up_the_replaced_head_unless_the_peer_is_known_to_have_reverted_it() {
    for has_journal in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = start_with_short_log(dir.path());
        let snapshot = request(net.node(1), "evm_snapshot", vec![]).await;
        let (hash, raw) = transfer(&net.keys[0], 0, Address::ZERO);
        request(net.node(1), "eth_sendRawTransaction", vec![raw.into()]).await;
        receipt(&net.node(3).client(), hash).await;
        let replaced = head(net.node(3)).await;
        net.node(3).stop().await;
        assert_eq!(request(net.node(1), "evm_revert", vec![snapshot]).await, true);
        cut_logs(&mut net).await;
        if !has_journal {
            net.node(2).replace().await;
            net.node(1).replace().await;
        }
        net.node(3).restart();
        until_same_head(&net.nodes[2], &net.nodes[0]).await;
        let names: Vec<_> = retired(net.node(3)).iter().map(|it| it["name"].clone()).collect();
        let backup = json!(format!("block-1-{}.backup", &replaced.as_str().unwrap()[2..10]));
        assert_eq!(names, Vec::from_iter((!has_journal).then_some(backup)), "{}", log(net.node(3)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_does_not_help_a_chain_with_a_wrong_state_root_gain_a_majority() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_with_short_log(dir.path());
    // The faulty member has the longer history, which makes it the preferred donor.
    for (id, name, value) in
        [(1, "BLOCKRAFT_INJECT_WRONG_ROOT", "9"), (2, "BLOCKRAFT_HISTORY", "2")]
    {
        net.node(id).set(name, value.to_owned());
        net.node(id).replace().await;
    }
    net.node(3).stop().await;
    lead(&mut net, 1).await;
    request(net.node(1), "anvil_mine", vec![json!(8)]).await;
    cut_logs(&mut net).await;
    // The call fails if member 2 enters quarantine before the second block.
    let _ = call(&net.node(1).client(), "anvil_mine", vec![json!(2)]).await;
    net.node(3).restart();

    let outvoted = async || net.nodes.iter().find(|node| !retired(node).is_empty());
    let outvoted = eventually("a member is outvoted", PATIENCE, outvoted).await;
    assert_eq!(outvoted.id, 1, "{}", log(&net.nodes[2]));
    until_same_head(&net.nodes[0], &net.nodes[1]).await;
    assert_same_chain(&net.nodes.iter().map(Node::client).collect::<Vec<_>>()).await;
}
