//! Tests of operator mistakes that could split a chain in two, and of members that lose contact
//! with their cluster.

mod relocation;
mod replaced_clusters;

use crate::cluster::{
    distributed_execution::wait_for_agreed_leader,
    harness::{
        Devnet, DevnetNode, assert_same_chain, eventually, latest_block_number, reserve_ports,
        rpc_call, run_on_datadir, send_signal, signed_transfer, wait_for_receipt,
    },
};
use alloy_primitives::{Address, B256};
use blockraft_node::offline::reset_to_genesis;
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command, time::Duration};
use tempfile::TempDir;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts three members. Their data lives as long as the returned directory.
fn start_devnet(block_time: &str) -> (TempDir, Devnet) {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--block-time", block_time];
    let settings = [("BLOCKRAFT_DRAIN", "0")];
    let net = Devnet::start_with_env(&dir.path().join("net"), &flags, &settings);
    (dir, net)
}

/// Starts three members with one block, which has the transfer of key 0. Member 1 leads.
async fn start_devnet_led_by_first() -> (TempDir, Devnet) {
    let (dir, mut net) = start_devnet("0");
    send_first_transfer(&mut net, 1, 0).await;
    move_leadership_to(&mut net, 1).await;
    (dir, net)
}

async fn node_status(node: &DevnetNode) -> Option<Value> {
    rpc_call(&node.client(), "blockraft_status", vec![]).await.ok()
}

async fn is_ready(node: &DevnetNode) -> bool {
    let is_ready =
        |s: Value| s["leader"].is_u64() && s["fault"].is_null() && s["syncing"].is_null();
    node_status(node).await.is_some_and(is_ready)
}

pub(super) async fn wait_until_ready(node: &DevnetNode) {
    eventually("it is ready", POLL_TIMEOUT, async || is_ready(node).await.then_some(())).await;
}

pub(super) async fn wait_for_fault(node: &DevnetNode, text: &str) {
    let has_fault =
        async || node_status(node).await?["fault"].as_str()?.contains(text).then_some(());
    eventually(text, POLL_TIMEOUT, has_fault).await;
}

/// Kills a node and waits until its port has closed.
pub(super) async fn kill_and_wait(node: &mut DevnetNode) {
    node.kill();
    eventually("it has ended", POLL_TIMEOUT, async || {
        node_status(node).await.is_none().then_some(())
    })
    .await;
}

async fn move_leadership_to(net: &mut Devnet, id: u64) {
    if wait_for_agreed_leader(net).await != id {
        run_on_datadir(&net.node(id).datadir, &["member", "move-leader", &id.to_string()]).unwrap();
    }
}

/// Sends an account's first value transfer through member `id`, and waits for its receipt.
pub(super) async fn send_first_transfer(net: &mut Devnet, id: u64, key: usize) -> (B256, String) {
    let (hash, raw) = signed_transfer(&net.keys[key], 0, Address::repeat_byte(1));
    let client = net.node(id).client();
    rpc_call(&client, "eth_sendRawTransaction", vec![raw.clone().into()]).await.unwrap();
    wait_for_receipt(&client, hash).await;
    (hash, raw)
}

/// Makes a member persist what it has applied, by taking a backup.
fn persist_applied_state(node: &DevnetNode) {
    let backup = node.datadir.with_extension("backup");
    run_on_datadir(&node.datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

pub(super) fn copy_while_running(node: &DevnetNode, image: &Path) {
    send_signal(node.pid, "STOP");
    copy_directory(&node.datadir, image);
    send_signal(node.pid, "CONT");
}

/// Makes the majority lose blocks that member 1 keeps. Stops member 1, puts the older `image` in
/// place of member 2's data, and starts members 2 and 3. Member 3 must be down.
async fn continue_from_image(net: &mut Devnet, image: &Path) {
    persist_applied_state(net.node(1));
    kill_and_wait(net.node(1)).await;
    kill_and_wait(net.node(2)).await;
    fs::remove_dir_all(&net.node(2).datadir).unwrap();
    fs::rename(image, &net.node(2).datadir).unwrap();
    net.node(2).restart();
    net.node(3).restart();
    wait_until_ready(net.node(2)).await;
}

/// Replaces a node's data by a backup, under the cluster's name and at the node's own addresses.
fn restore_from_backup(node: &DevnetNode, backup: &Path) {
    let old = node.datadir.with_extension("old");
    fs::rename(&node.datadir, &old).unwrap();
    let member =
        format!("{}={}/{}", node.id, node.raft_addr, node.url.trim_start_matches("http://"));
    let genesis = old.join("genesis.json");
    let [backup, genesis] = [backup, &genesis].map(|path| path.to_str().unwrap());
    let restore = ["snapshot", "restore", backup, "--genesis", genesis, "--member", &member];
    run_on_datadir(&node.datadir, &restore).unwrap();
    for file in ["node.toml", "node.log"] {
        fs::copy(old.join(file), node.datadir.join(file)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_blocks_lost_by_the_majority_becomes_unready_and_rejoins() {
    // Without a block time the chains differ only in that this member is ahead.
    let (dir, mut net) = start_devnet_led_by_first().await;
    let image = dir.path().join("image");
    copy_while_running(net.node(2), &image);
    kill_and_wait(net.node(3)).await;
    let (lost, raw) = send_first_transfer(&mut net, 1, 1).await;
    continue_from_image(&mut net, &image).await;

    net.node(1).restart();
    wait_until_ready(net.node(1)).await;
    let found =
        rpc_call(&net.node(1).client(), "eth_getTransactionByHash", vec![lost.to_string().into()])
            .await;
    assert_eq!(found.unwrap(), Value::Null, "it was ready with the other chain");
    let evidence = fs::read_dir(net.node(1).datadir.join("evidence")).unwrap();
    let saved: Vec<_> =
        evidence.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    assert_eq!(saved, [format!("{raw}\n")]);
    send_first_transfer(&mut net, 1, 1).await;
    assert_same_chain(&net.nodes.iter().map(DevnetNode::client).collect::<Vec<_>>()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_member_does_not_vote_even_after_a_restart_until_it_can_resync() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let image = dir.path().join("image");
    kill_and_wait(net.node(3)).await;
    copy_while_running(net.node(2), &image);
    send_first_transfer(&mut net, 1, 1).await;
    continue_from_image(&mut net, &image).await;
    let (kept, _) = send_first_transfer(&mut net, 2, 2).await;

    kill_and_wait(net.node(3)).await;
    net.node(1).restart();
    let marker = net.node(1).datadir.join("log/QUARANTINE");
    eventually("it is in quarantine", POLL_TIMEOUT, async || marker.exists().then_some(())).await;
    kill_and_wait(net.node(2)).await;
    kill_and_wait(net.node(1)).await;
    net.node(1).restart();
    wait_for_fault(net.node(1), "neither acknowledges entries nor votes").await;

    net.node(2).restart();
    net.node(3).restart();
    wait_until_ready(net.node(1)).await;
    wait_for_receipt(&net.node(1).client(), kept).await;
    assert!(!marker.exists());
    assert_same_chain(&net.nodes.iter().map(DevnetNode::client).collect::<Vec<_>>()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn divergence_is_detected_on_a_busy_dev_chain_despite_a_reused_term() {
    let (dir, mut net) = start_devnet("0.05");
    send_first_transfer(&mut net, 1, 0).await;
    for node in &mut net.nodes {
        node.stop().await;
    }
    let image = dir.path().join("image");
    copy_directory(&net.node(2).datadir, &image);
    net.node(1).restart();
    net.node(2).restart();
    wait_until_ready(net.node(1)).await;
    let (lost, _) = send_first_transfer(&mut net, 1, 1).await;
    // Members 2 and 3 will not know of the last election, so they normally use its term again, and
    // write the same log ids.
    continue_from_image(&mut net, &image).await;
    let (kept, _) = send_first_transfer(&mut net, 2, 2).await;
    net.node(1).restart();
    let client = net.node(1).client();
    let find = async |hash: B256| {
        rpc_call(&client, "eth_getTransactionReceipt", vec![hash.to_string().into()]).await.ok()
    };
    let has_kept = async || find(kept).await.filter(|receipt| !receipt.is_null());
    eventually("it has the majority's chain", POLL_TIMEOUT, has_kept).await;
    assert_eq!(find(lost).await, Some(Value::Null));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_truncated_log_gets_a_new_raft_id_and_loses_no_transaction() {
    let (_dir, mut net) = start_devnet_led_by_first().await;
    kill_and_wait(net.node(3)).await;
    let datadir = net.node(2).datadir.clone();
    let file = datadir.join("log/0000000001.wal");
    let identity = datadir.join("identity");
    let early = fs::read(&file).unwrap();
    let id = fs::read(&identity).unwrap();
    let (persisted, _) = send_first_transfer(&mut net, 1, 1).await;
    wait_for_receipt(&net.node(2).client(), persisted).await;
    persist_applied_state(net.node(2));
    let (last, _) = send_first_transfer(&mut net, 1, 2).await;
    kill_and_wait(net.node(1)).await;
    kill_and_wait(net.node(2)).await;
    fs::write(&file, early).unwrap();

    net.node(2).restart();
    net.node(3).restart();
    eventually("it serves", POLL_TIMEOUT, async || node_status(net.node(2)).await).await;
    assert_ne!(fs::read(&identity).unwrap(), id);
    net.node(1).restart();
    wait_until_ready(net.node(2)).await;
    wait_for_receipt(&net.node(2).client(), last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_refuses_to_start_until_its_lost_log_is_restored_or_abandoned() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("BLOCKRAFT_DRAIN", "0")];
    let mut net =
        Devnet::start_nodes(1, &dir.path().join("net"), &["--block-time", "0"], &settings);
    let (first, _) = send_first_transfer(&mut net, 1, 0).await;
    net.stop();
    let datadir = net.node(1).datadir.clone();
    let log = datadir.join("log");
    let moved_log = dir.path().join("log");
    let recover = || run_on_datadir(&datadir, &["recover", "--accept-log-loss"]);
    assert!(recover().unwrap_err().contains("has lost no entries"));

    fs::rename(&log, &moved_log).unwrap();
    net.node(1).restart();
    assert!(!net.node(1).wait_for_exit().success());
    let node_log = fs::read_to_string(datadir.join("node.log")).unwrap();
    assert!(node_log.contains("--accept-log-loss") && !log.exists(), "{node_log}");
    fs::rename(&moved_log, &log).unwrap();
    net.node(1).restart();
    wait_until_ready(net.node(1)).await;
    assert!(net.node(1).terminate().success());

    fs::remove_dir_all(&log).unwrap();
    recover().unwrap();
    net.node(1).restart();
    wait_until_ready(net.node(1)).await;
    wait_for_receipt(&net.node(1).client(), first).await;
    send_first_transfer(&mut net, 1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_that_is_restored_on_all_members_gives_one_chain() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let backup = dir.path().join("backup");
    run_on_datadir(&net.node(1).datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
    send_first_transfer(&mut net, 1, 1).await;

    // One node continues the chain, and the others report how to join it.
    for node in &mut net.nodes {
        kill_and_wait(node).await;
    }
    for node in &net.nodes {
        restore_from_backup(node, &backup);
    }
    net.node(2).restart();
    wait_until_ready(net.node(2)).await;
    for id in [1, 3] {
        net.node(id).restart();
        wait_for_fault(net.node(id), &format!("blockraft member add {id}=")).await;
    }
    let node = net.node(1);
    let member = format!("1={}/{}", node.raft_addr, node.url.trim_start_matches("http://"));
    run_on_datadir(&net.node(2).datadir, &["member", "add", &member]).unwrap();
    wait_until_ready(net.node(1)).await;
    assert_eq!(latest_block_number(&net.node(1).client()).await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_rejoins_from_a_new_address_and_a_removed_member_is_notified() {
    let (_dir, mut net) = start_devnet("0");
    move_leadership_to(&mut net, 1).await;
    let node = net.node(3);
    kill_and_wait(node).await;
    let config = node.datadir.join("node.toml");
    let moved = format!("127.0.0.1:{}", reserve_ports(1));
    fs::write(&config, fs::read_to_string(&config).unwrap().replace(&node.raft_addr, &moved))
        .unwrap();
    node.restart();
    let (hash, _) = send_first_transfer(&mut net, 1, 0).await;
    wait_for_receipt(&net.node(3).client(), hash).await;
    assert_eq!(node_status(net.node(1)).await.unwrap()["members"][2]["raftAddr"], moved);

    run_on_datadir(&net.node(1).datadir, &["member", "remove", "3"]).unwrap();
    wait_for_fault(net.node(3), "node 3 was removed from its cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_are_recoverable_from_archived_data_after_all_members_reset_to_genesis() {
    let (dir, mut net) = start_devnet("0");
    let mut receipts = Vec::new();
    for key in 0..6 {
        let (hash, _) = send_first_transfer(&mut net, 1 + key as u64 % 3, key).await;
        for node in &net.nodes {
            receipts.push((hash, wait_for_receipt(&node.client(), hash).await));
        }
    }
    // After a kill, the last blocks are normally only in the log.
    net.nodes.iter_mut().for_each(DevnetNode::kill);
    for node in &net.nodes {
        reset_to_genesis(&node.datadir, None).await.unwrap();
    }
    net.nodes.iter_mut().for_each(DevnetNode::restart);
    let backup = |node: &DevnetNode| dir.path().join(format!("{}.backup", node.id));
    for node in &net.nodes {
        let now = eventually("it serves", POLL_TIMEOUT, async || node_status(node).await).await;
        assert_eq!(
            (&now["blockNumber"], &now["retiredGenerations"]),
            (&json!(0), &json!(["chain-1"]))
        );
        let listed = run_on_datadir(&node.datadir, &["db", "retired"]).unwrap();
        let name = listed["retired"][0]["name"].as_str().unwrap();
        run_on_datadir(
            &node.datadir,
            &["db", "retired", "save", name, backup(node).to_str().unwrap()],
        )
        .unwrap();
    }
    for node in &mut net.nodes {
        kill_and_wait(node).await;
    }
    for node in &mut net.nodes {
        restore_from_backup(node, &backup(node));
        node.restart();
        wait_until_ready(node).await;
        for (hash, given) in &receipts {
            assert_eq!(wait_for_receipt(&node.client(), *hash).await, *given);
        }
        kill_and_wait(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_member_with_too_many_archived_chains_resyncs_only_after_one_is_deleted() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let image = dir.path().join("image");
    let spare = dir.path().join("spare");
    copy_while_running(net.node(2), &image);
    copy_directory(&image, &spare);
    for _ in 0..3 {
        reset_to_genesis(&spare, None).await.unwrap();
    }
    kill_and_wait(net.node(3)).await;
    send_first_transfer(&mut net, 1, 1).await;
    continue_from_image(&mut net, &image).await;
    send_first_transfer(&mut net, 2, 2).await;

    let node = net.node(1);
    fs::rename(spare.join("retired"), node.datadir.join("retired")).unwrap();
    node.restart();
    wait_for_fault(node, "already has 3 retired generations").await;
    let head = node_status(node).await.unwrap()["blockHash"].take();
    let refusal =
        run_on_datadir(&node.datadir, &["db", "retired", "remove", "../chain"]).unwrap_err();
    assert!(refusal.contains("no retired generation is named"), "{refusal}");

    // The decision to abandon the chain expires without a majority, and is made again when one
    // returns.
    kill_and_wait(net.node(3)).await;
    wait_for_fault(net.node(1), "start the members that are down").await;
    run_on_datadir(&net.node(1).datadir, &["db", "retired", "remove", "chain-2"]).unwrap();
    net.node(3).restart();
    let node = net.node(1);
    wait_until_ready(node).await;
    let newest =
        run_on_datadir(&node.datadir, &["db", "retired", "list"]).unwrap()["retired"][2].take();
    assert_eq!((&newest["name"], &newest["blockHash"]), (&json!("chain-4"), &head));
}

/// Checks that a retired chain is refused as a backup, and that the advised export works.
fn assert_only_exportable(datadir: &Path) {
    let file = datadir.with_extension("saved");
    let file = file.to_str().unwrap();
    let refusal = run_on_datadir(datadir, &["db", "retired", "save", "chain-1", file]).unwrap_err();
    assert!(refusal.contains("blockraft export"), "{refusal}");
    run_on_datadir(&datadir.join("retired/chain-1"), &["export", "--to", "2", "--out", file])
        .unwrap();
}

/// `BLOCKRAFT_WRONG_ROOT_RUNS=30` repeats the scenario.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_a_wrong_state_root_rejoins_and_followers_keep_their_data() {
    let runs = std::env::var("BLOCKRAFT_WRONG_ROOT_RUNS").map_or(1, |runs| runs.parse().unwrap());
    for run in 0..runs {
        let (_dir, mut net) = start_devnet("0");
        let (first, _) = send_first_transfer(&mut net, 1, 0).await;
        net.node(1).set_env("BLOCKRAFT_INJECT_WRONG_ROOT", "2".to_owned());
        net.node(1).restart_gracefully().await;
        wait_until_ready(net.node(1)).await;
        move_leadership_to(&mut net, 1).await;
        let identities = |net: &Devnet| -> Vec<_> {
            net.nodes.iter().map(|node| fs::read(node.datadir.join("identity")).ok()).collect()
        };
        let before = identities(&net);

        // Each run produces the block at a different point in the members' probe interval.
        tokio::time::sleep(Duration::from_millis(run * 137 % 1000)).await;
        let (second, raw) = signed_transfer(&net.keys[1], 0, Address::repeat_byte(1));
        rpc_call(&net.node(1).client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
        let has_new_log = async || (identities(&net)[0] != before[0]).then_some(());
        eventually("the faulty leader abandons its chain", POLL_TIMEOUT, has_new_log).await;
        wait_until_ready(net.node(1)).await;

        let (third, _) = send_first_transfer(&mut net, 2, 2).await;
        let clients: Vec<_> = net.nodes.iter().map(DevnetNode::client).collect();
        for client in &clients {
            for hash in [first, second, third] {
                wait_for_receipt(client, hash).await;
            }
        }
        assert_same_chain(&clients).await;
        assert_eq!(identities(&net)[1..], before[1..], "run {run}");
        assert_only_exportable(&net.node(1).datadir);
    }
}
