//! Tests of state transfers that would replace a member's blocks.

use crate::cluster::{
    distributed::metric,
    harness::{Devnet, Node, assert_same_chain, call, eventually, receipt, run, transfer},
    two_chains::{copy_while_running, kill, pay},
};
use alloy_primitives::Address;
use blockraft_primitives::limits::RETIRED_GENERATION_COUNT_MAX;
use blockraft_test_support::http_get;
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};

const PATIENCE: Duration = Duration::from_secs(90);
const NO_DRAIN: (&str, &str) = ("BLOCKRAFT_DRAIN", "0");

const SHORT_LOG: [(&str, &str); 3] =
    [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "10"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "2"), NO_DRAIN];

fn start_with_short_log(dir: &Path) -> Devnet {
    Devnet::start_with(dir, &["--block-time", "0"], &SHORT_LOG)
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
        // The command fails during an election.
        let _ = run(&node.datadir, &["member", "move-leader", &id.to_string()]);
        (request(node, "blockraft_status", vec![]).await["leader"] == id).then_some(())
    };
    eventually("the member leads", PATIENCE, leads).await;
}

/// Makes member 1 lead, and writes entries until both running members have cut their logs beyond
/// that of the stopped member 3.
async fn cut_logs(net: &mut Devnet) {
    // A new leader retains no entries for a member that has never responded to it.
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
async fn member_whose_head_was_reverted_during_its_absence_saves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_with_short_log(dir.path());
    let snapshot = request(net.node(1), "evm_snapshot", vec![]).await;
    let (hash, raw) = transfer(&net.keys[0], 0, Address::ZERO);
    request(net.node(1), "eth_sendRawTransaction", vec![raw.into()]).await;
    receipt(&net.node(3).client(), hash).await;
    net.node(3).stop().await;
    assert_eq!(request(net.node(1), "evm_revert", vec![snapshot]).await, true);
    cut_logs(&mut net).await;
    // Restarts empty the journals, so that only the leaderships can show that the log has unwound
    // the head.
    net.node(2).replace().await;
    net.node(1).replace().await;
    net.node(3).restart();
    until_same_head(&net.nodes[2], &net.nodes[0]).await;
    let node = net.node(3);
    assert!(log(node).contains("needs a state transfer"), "{}", log(node));
    assert_eq!(retired(node), Vec::<Value>::new(), "{}", log(node));
    assert!(!node.datadir.join("evidence").exists(), "{}", log(node));
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_replica_that_returns_ten_times_after_its_head_was_pruned_retires_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let pruning = [("BLOCKRAFT_BLOCKS", "2"), ("BLOCKRAFT_HISTORY", "2")];
    let settings = [&SHORT_LOG[..], &pruning].concat();
    let mut net = Devnet::start_many(2, dir.path(), &["--block-time", "0"], &settings);
    lead(&mut net, 1).await;
    let [voter, replica] = &mut net.nodes[..] else { panic!("the devnet has two nodes") };
    // The second bootstrap member returns as a replica, with an empty directory.
    let member = format!("2={}/{}", replica.raft, replica.url.trim_start_matches("http://"));
    run(&voter.datadir, &["member", "remove", "2"]).unwrap();
    replica.stop().await;
    blockraft_node::offline::reset_to_genesis(&replica.datadir, None).await.unwrap();
    fs::remove_dir_all(replica.datadir.join("retired")).unwrap();
    run(&voter.datadir, &["member", "add", &member]).unwrap();
    replica.restart();
    request(voter, "anvil_mine", vec![json!(2)]).await;
    until_same_head(replica, voter).await;

    for round in 1..=10 {
        let transfer_count = log(replica).matches("needs a state transfer").count();
        let old_head = request(replica, "eth_blockNumber", vec![]).await;
        replica.stop().await;
        // A restart without this file ends the holds of the last transfer, which last a minute.
        voter.stop().await;
        let _ = fs::remove_file(voter.datadir.join("HOLD"));
        voter.restart();
        request(voter, "anvil_mine", vec![json!(4)]).await;
        let end = metric(&voter.url, "blockraft_raft_commit_index");
        let is_pruned = async || {
            // A member prunes when it persists blocks, which it postpones while only empty ones
            // arrive.
            request(voter, "evm_mine", vec![]).await;
            request(voter, "evm_snapshot", vec![]).await;
            let params = vec![old_head.clone(), json!(false)];
            let error = call(&voter.client(), "eth_getBlockByNumber", params).await.err()?;
            let is_cut = metric(&voter.url, "blockraft_raft_cut_index") > end;
            (is_cut && error.to_string().contains("pruned history unavailable")).then_some(())
        };
        eventually("the head and the log are pruned", PATIENCE, is_pruned).await;

        replica.restart();
        until_same_head(replica, voter).await;
        let url = format!("{}/readyz", replica.url);
        let is_ready = async || http_get(&url).ok().filter(|response| response.0 == 200);
        eventually("the replica is ready", PATIENCE, is_ready).await;
        let text = log(replica);
        assert!(text.matches("needs a state transfer").count() > transfer_count, "{text}");
        assert!(!replica.datadir.join("retired").exists(), "round {round}: {text}");
    }
}

/// Gets a receipt from member 3, and lets the other members continue without it after a rollback.
/// Member 3 stops cleanly, or crashes before it has stored that the entry is committed. Returns the
/// raw transaction.
async fn lose_last_receipt(net: &mut Devnet, stops_cleanly: bool) -> String {
    pay(net, 1, 0).await;
    lead(net, 3).await;
    // These receipts show that both followers have the entries of this term.
    pay(net, 1, 1).await;
    pay(net, 2, 2).await;
    kill(net.node(1)).await;
    let image = net.node(2).datadir.with_extension("image");
    copy_while_running(net.node(2), &image);
    let (_, raw) = pay(net, 3, 3).await;
    if stops_cleanly {
        kill(net.node(2)).await;
        net.node(3).stop().await;
    } else {
        kill(net.node(3)).await;
        kill(net.node(2)).await;
    }
    fs::remove_dir_all(&net.node(2).datadir).unwrap();
    fs::rename(&image, &net.node(2).datadir).unwrap();
    net.node(1).restart();
    net.node(2).restart();
    lead(net, 1).await;
    pay(net, 1, 4).await;
    raw
}

#[tokio::test(flavor = "multi_thread")]
async fn receipt_of_a_leader_that_crashed_at_once_is_saved_from_a_truncated_or_purged_log() {
    for is_cut in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = start_with_short_log(dir.path());
        let raw = lose_last_receipt(&mut net, false).await;
        if is_cut {
            cut_logs(&mut net).await;
        }
        net.node(3).restart();
        until_same_head(&net.nodes[2], &net.nodes[0]).await;
        let node = net.node(3);
        let evidence = fs::read_to_string(node.datadir.join("evidence/log-tail-1.txt"));
        // The member may have persisted the block just before the crash.
        let is_saved = evidence.is_ok_and(|text| text.contains(&raw))
            || node.datadir.join("retired/chain-1").exists();
        assert!(is_saved, "{}", log(node));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_retires_a_database_with_an_entry_that_the_cluster_has_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_with_short_log(dir.path());
    lose_last_receipt(&mut net, true).await;
    cut_logs(&mut net).await;
    let datadir = net.node(3).datadir.clone();
    for number in 1..=RETIRED_GENERATION_COUNT_MAX {
        let folder = datadir.join(format!("retired/chain-{number}"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("retired.json"), "{}").unwrap();
    }
    net.node(3).restart();

    // At its limit the member stops renewing its holds, which it otherwise does every second.
    let is_at_limit = async || log(&net.nodes[2]).contains("already has 3 retired").then_some(());
    eventually("the member reports its limit", PATIENCE, is_at_limit).await;
    let served = || metric(&net.nodes[0].url, "blockraft_transfer_served_bytes_total");
    let is_silent = async || {
        let before = served();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        (before > 0 && served() == before).then_some(())
    };
    eventually("the member leaves its donors alone", PATIENCE, is_silent).await;
    for name in ["chain-3", "chain-2", "chain-1"] {
        run(&datadir, &["db", "retired", "remove", name]).unwrap();
    }

    until_same_head(&net.nodes[2], &net.nodes[0]).await;
    let node = &*net.node(3);
    let listed = eventually("it is retired", PATIENCE, async || retired(node).pop()).await;
    assert_eq!(listed["reason"], "the cluster continued with another chain");
    let status = request(node, "blockraft_status", vec![]).await;
    assert_eq!(status["retiredGenerations"], json!(["chain-4"]));
    let backup = dir.path().join("backup");
    let save = ["db", "retired", "save", "chain-4", backup.to_str().unwrap()];
    let saved = run(&node.datadir, &save).unwrap();
    assert_eq!((&saved["block"], saved["lastEntry"]["term"].is_u64()), (&json!(4), true));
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
