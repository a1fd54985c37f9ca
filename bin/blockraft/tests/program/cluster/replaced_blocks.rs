//! Tests of state transfers that would replace a member's blocks.

use crate::cluster::{
    distributed_execution::read_metric,
    harness::{
        Devnet, DevnetNode, assert_same_chain, eventually, rpc_call, run_on_datadir,
        signed_transfer, wait_for_receipt,
    },
    split_brain::{copy_while_running, kill_and_wait, send_first_transfer},
};
use alloy_primitives::Address;
use blockraft_primitives::limits::RETIRED_GENERATION_COUNT_MAX;
use blockraft_test_support::{http_get, is_left_to_full_run};
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};

const POLL_TIMEOUT: Duration = Duration::from_secs(90);
const NO_DRAIN_ENV: (&str, &str) = ("BLOCKRAFT_DRAIN", "0");

const SHORT_LOG_ENV: [(&str, &str); 3] = [
    ("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "10"),
    ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "2"),
    NO_DRAIN_ENV,
];

fn start_with_short_log(dir: &Path) -> Devnet {
    Devnet::start_with_env(dir, &["--block-time", "0"], &SHORT_LOG_ENV)
}

pub(super) async fn call_with_retries(
    node: &DevnetNode,
    method: &str,
    params: Vec<Value>,
) -> Value {
    eventually(method, POLL_TIMEOUT, async || {
        rpc_call(&node.client(), method, params.clone()).await.ok()
    })
    .await
}

pub(super) async fn head_hash(node: &DevnetNode) -> Value {
    call_with_retries(node, "eth_getBlockByNumber", vec![json!("latest"), json!(false)]).await["hash"].take()
}

pub(super) async fn wait_for_same_head(node: &DevnetNode, other: &DevnetNode) {
    let is_same = async || (head_hash(node).await == head_hash(other).await).then_some(());
    eventually("the heads are equal", POLL_TIMEOUT, is_same).await;
}

pub(super) async fn move_leadership_to(net: &mut Devnet, id: u64) {
    let node = &*net.node(id);
    let leads = async || {
        // The command fails during an election.
        let _ = run_on_datadir(&node.datadir, &["member", "move-leader", &id.to_string()]);
        (call_with_retries(node, "blockraft_status", vec![]).await["leader"] == id).then_some(())
    };
    eventually("the member leads", POLL_TIMEOUT, leads).await;
}

/// Makes member 1 lead, and writes entries until both running members have cut their logs beyond
/// that of the stopped member 3.
async fn compact_logs(net: &mut Devnet) {
    // A new leader retains no entries for a member that has never responded to it.
    move_leadership_to(net, 2).await;
    move_leadership_to(net, 1).await;
    let end = read_metric(&net.nodes[0].url, "blockraft_raft_commit_index");
    let is_cut = async || {
        call_with_retries(&net.nodes[0], "evm_snapshot", vec![]).await;
        net.nodes[..2]
            .iter()
            .all(|node| read_metric(&node.url, "blockraft_raft_cut_index") > end)
            .then_some(())
    };
    eventually("the logs are cut", POLL_TIMEOUT, is_cut).await;
}

fn read_node_log(node: &DevnetNode) -> String {
    fs::read_to_string(node.datadir.join("node.log")).unwrap()
}

fn retired_generations(node: &DevnetNode) -> Vec<Value> {
    run_on_datadir(&node.datadir, &["db", "retired"])
        .map_or(Vec::new(), |list| list["retired"].as_array().unwrap().clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn member_whose_head_was_reverted_during_its_absence_saves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_with_short_log(dir.path());
    let snapshot = call_with_retries(net.node(1), "evm_snapshot", vec![]).await;
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::ZERO);
    call_with_retries(net.node(1), "eth_sendRawTransaction", vec![raw.into()]).await;
    wait_for_receipt(&net.node(3).client(), hash).await;
    net.node(3).stop().await;
    assert_eq!(call_with_retries(net.node(1), "evm_revert", vec![snapshot]).await, true);
    compact_logs(&mut net).await;
    // Restarts empty the journals, so that only the leaderships can show that the log has unwound
    // the head.
    net.node(2).restart_gracefully().await;
    net.node(1).restart_gracefully().await;
    net.node(3).restart();
    wait_for_same_head(&net.nodes[2], &net.nodes[0]).await;
    let node = net.node(3);
    assert!(read_node_log(node).contains("needs a state transfer"), "{}", read_node_log(node));
    assert_eq!(retired_generations(node), Vec::<Value>::new(), "{}", read_node_log(node));
    assert!(!node.datadir.join("evidence").exists(), "{}", read_node_log(node));
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_replica_that_returns_repeatedly_after_its_head_was_pruned_retires_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let pruning = [("BLOCKRAFT_BLOCKS", "2"), ("BLOCKRAFT_HISTORY", "2")];
    let settings = [&SHORT_LOG_ENV[..], &pruning].concat();
    let mut net = Devnet::start_nodes(2, dir.path(), &["--block-time", "0"], &settings);
    move_leadership_to(&mut net, 1).await;
    let [voter, replica] = &mut net.nodes[..] else { panic!("the devnet has two nodes") };
    // The second bootstrap member returns as a replica, with an empty directory.
    let member = format!("2={}/{}", replica.raft_addr, replica.url.trim_start_matches("http://"));
    run_on_datadir(&voter.datadir, &["member", "remove", "2"]).unwrap();
    replica.stop().await;
    blockraft_node::offline::reset_to_genesis(&replica.datadir, None).await.unwrap();
    fs::remove_dir_all(replica.datadir.join("retired")).unwrap();
    run_on_datadir(&voter.datadir, &["member", "add", &member]).unwrap();
    replica.restart();
    call_with_retries(voter, "anvil_mine", vec![json!(2)]).await;
    wait_for_same_head(replica, voter).await;

    let round_count = if is_left_to_full_run("all but three of ten returns") { 3 } else { 10 };
    for round in 1..=round_count {
        let transfer_count = read_node_log(replica).matches("needs a state transfer").count();
        let old_head = call_with_retries(replica, "eth_blockNumber", vec![]).await;
        replica.stop().await;
        // A restart without this file ends the holds of the last transfer, which last a minute.
        voter.stop().await;
        let _ = fs::remove_file(voter.datadir.join("HOLD"));
        voter.restart();
        call_with_retries(voter, "anvil_mine", vec![json!(4)]).await;
        let end = read_metric(&voter.url, "blockraft_raft_commit_index");
        let is_pruned = async || {
            // A member prunes when it persists blocks, which it postpones while only empty ones
            // arrive.
            call_with_retries(voter, "evm_mine", vec![]).await;
            call_with_retries(voter, "evm_snapshot", vec![]).await;
            let params = vec![old_head.clone(), json!(false)];
            let error = rpc_call(&voter.client(), "eth_getBlockByNumber", params).await.err()?;
            let is_cut = read_metric(&voter.url, "blockraft_raft_cut_index") > end;
            (is_cut && error.to_string().contains("pruned history unavailable")).then_some(())
        };
        eventually("the head and the log are pruned", POLL_TIMEOUT, is_pruned).await;

        replica.restart();
        wait_for_same_head(replica, voter).await;
        let url = format!("{}/readyz", replica.url);
        let is_ready = async || http_get(&url).ok().filter(|response| response.0 == 200);
        eventually("the replica is ready", POLL_TIMEOUT, is_ready).await;
        let text = read_node_log(replica);
        assert!(text.matches("needs a state transfer").count() > transfer_count, "{text}");
        assert!(!replica.datadir.join("retired").exists(), "round {round}: {text}");
    }
}

/// Gets a receipt from member 3, and lets the other members continue without it after a rollback.
/// Member 3 stops cleanly, or crashes before it has stored that the entry is committed. Returns the
/// raw transaction.
async fn lose_last_receipt(net: &mut Devnet, stops_cleanly: bool) -> String {
    send_first_transfer(net, 1, 0).await;
    move_leadership_to(net, 3).await;
    // These receipts show that both followers have the entries of this term.
    send_first_transfer(net, 1, 1).await;
    send_first_transfer(net, 2, 2).await;
    kill_and_wait(net.node(1)).await;
    let image = net.node(2).datadir.with_extension("image");
    copy_while_running(net.node(2), &image);
    let (_, raw) = send_first_transfer(net, 3, 3).await;
    if stops_cleanly {
        kill_and_wait(net.node(2)).await;
        net.node(3).stop().await;
    } else {
        kill_and_wait(net.node(3)).await;
        kill_and_wait(net.node(2)).await;
    }
    fs::remove_dir_all(&net.node(2).datadir).unwrap();
    fs::rename(&image, &net.node(2).datadir).unwrap();
    net.node(1).restart();
    net.node(2).restart();
    move_leadership_to(net, 1).await;
    send_first_transfer(net, 1, 4).await;
    raw
}

#[tokio::test(flavor = "multi_thread")]
async fn receipt_of_a_leader_that_crashed_at_once_is_saved_from_a_truncated_or_purged_log() {
    for is_cut in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = start_with_short_log(dir.path());
        let raw = lose_last_receipt(&mut net, false).await;
        if is_cut {
            compact_logs(&mut net).await;
        }
        net.node(3).restart();
        wait_for_same_head(&net.nodes[2], &net.nodes[0]).await;
        let node = net.node(3);
        let evidence = fs::read_to_string(node.datadir.join("evidence/log-tail-1.txt"));
        // The member may have persisted the block just before the crash.
        let is_saved = evidence.is_ok_and(|text| text.contains(&raw))
            || node.datadir.join("retired/chain-1").exists();
        assert!(is_saved, "{}", read_node_log(node));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_retires_a_database_with_an_entry_that_the_cluster_has_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = start_with_short_log(dir.path());
    lose_last_receipt(&mut net, true).await;
    compact_logs(&mut net).await;
    let datadir = net.node(3).datadir.clone();
    for number in 1..=RETIRED_GENERATION_COUNT_MAX {
        let folder = datadir.join(format!("retired/chain-{number}"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("retired.json"), "{}").unwrap();
    }
    net.node(3).restart();

    // At its limit the member stops renewing its holds, which it otherwise does every second.
    let is_at_limit =
        async || read_node_log(&net.nodes[2]).contains("already has 3 retired").then_some(());
    eventually("the member reports its limit", POLL_TIMEOUT, is_at_limit).await;
    let served = || read_metric(&net.nodes[0].url, "blockraft_transfer_served_bytes_total");
    let is_silent = async || {
        let before = served();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        (before > 0 && served() == before).then_some(())
    };
    eventually("the member leaves its donors alone", POLL_TIMEOUT, is_silent).await;
    for name in ["chain-3", "chain-2", "chain-1"] {
        run_on_datadir(&datadir, &["db", "retired", "remove", name]).unwrap();
    }

    wait_for_same_head(&net.nodes[2], &net.nodes[0]).await;
    let node = &*net.node(3);
    let listed =
        eventually("it is retired", POLL_TIMEOUT, async || retired_generations(node).pop()).await;
    assert_eq!(listed["reason"], "the cluster continued with another chain");
    let status = call_with_retries(node, "blockraft_status", vec![]).await;
    assert_eq!(status["retiredGenerations"], json!(["chain-4"]));
    let backup = dir.path().join("backup");
    let save = ["db", "retired", "save", "chain-4", backup.to_str().unwrap()];
    let saved = run_on_datadir(&node.datadir, &save).unwrap();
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
        net.node(id).set_env(name, value.to_owned());
        net.node(id).restart_gracefully().await;
    }
    net.node(3).stop().await;
    move_leadership_to(&mut net, 1).await;
    call_with_retries(net.node(1), "anvil_mine", vec![json!(8)]).await;
    compact_logs(&mut net).await;
    // The call fails if member 2 enters quarantine before the second block.
    let _ = rpc_call(&net.node(1).client(), "anvil_mine", vec![json!(2)]).await;
    net.node(3).restart();

    let outvoted = async || net.nodes.iter().find(|node| !retired_generations(node).is_empty());
    let outvoted = eventually("a member is outvoted", POLL_TIMEOUT, outvoted).await;
    assert_eq!(outvoted.id, 1, "{}", read_node_log(&net.nodes[2]));
    wait_for_same_head(&net.nodes[0], &net.nodes[1]).await;
    assert_same_chain(&net.nodes.iter().map(DevnetNode::client).collect::<Vec<_>>()).await;
}
