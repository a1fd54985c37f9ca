//! Tests of state transfers to members that the log cannot bring up to date, including from members
//! of the previous release.

use crate::cluster::{
    harness::{
        Devnet, assert_same_chain, eventually, latest_block_number, rpc_call, run_on_datadir,
        signed_transfer, wait_for_receipt,
    },
    upgrade::previous_release,
};
use alloy_primitives::{Address, B256};
use jsonrpsee::http_client::HttpClient;
use serde_json::json;
use std::{fs, time::Duration};

const SHORT_LOG_ENV: [(&str, &str); 2] =
    [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "20"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "5")];
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const RECIPIENT: Address = Address::repeat_byte(7);

/// Sends a value transfer, and waits until the log has moved far beyond it.
async fn send_and_wait_for_compaction(net: &Devnet, client: &HttpClient) -> B256 {
    let (hash, raw) = signed_transfer(&net.keys[0], 0, RECIPIENT);
    rpc_call(client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    let height = latest_block_number(client).await.unwrap();
    let is_far = async || latest_block_number(client).await.filter(|number| *number > height + 100);
    eventually("the log moves on and is cut", POLL_TIMEOUT, is_far).await;
    hash
}

/// Waits until `client` has caught up with `peer`, and asserts that it has the history from before
/// the state transfer.
async fn assert_catches_up(client: HttpClient, peer: HttpClient, hash: B256) {
    let target = latest_block_number(&peer).await.unwrap();
    let has_caught_up =
        async || latest_block_number(&client).await.filter(|number| *number > target);
    eventually("the member catches up", POLL_TIMEOUT, has_caught_up).await;
    assert_eq!(wait_for_receipt(&client, hash).await["status"], "0x1");
    for (block, expected) in [("0x0", "0x0"), ("latest", "0x1")] {
        let balance =
            rpc_call(&client, "eth_getBalance", vec![RECIPIENT.to_string().into(), block.into()]);
        assert_eq!(balance.await.unwrap(), expected);
    }
    assert_same_chain(&[peer, client]).await;
}

/// Kills a follower, and transfers leadership to a member that has had no response from it and so
/// retains no log for it. Returns the ids of the dead member and of the remaining follower.
async fn kill_follower_and_move_leadership(net: &mut Devnet) -> (u64, u64) {
    let old = net.leader;
    let late = old % 3 + 1;
    let new = (old + 1) % 3 + 1;
    net.node(late).kill();
    let datadir = net.node(new).datadir.clone();
    let hand_over =
        async || run_on_datadir(&datadir, &["member", "move-leader", &new.to_string()]).ok();
    eventually("another member leads", POLL_TIMEOUT, hand_over).await;
    net.leader = new;
    (late, old)
}

#[tokio::test(flavor = "multi_thread")]
async fn member_behind_the_compacted_log_fetches_state_from_a_follower_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_with_env(dir.path(), &["--block-time", "0.03"], &SHORT_LOG_ENV);
    let (late, follower) = kill_follower_and_move_leadership(&mut net).await;
    let peer = net.node(follower).client();
    let hash = send_and_wait_for_compaction(&net, &peer).await;
    net.node(late).restart();
    assert_catches_up(net.node(late).client(), peer, hash).await;

    let log = fs::read_to_string(net.node(late).datadir.join("node.log")).unwrap();
    assert_eq!(log.matches("snapshot installed").count(), 1, "{log}");
    assert!(log.contains(&format!("donor={follower}")) && log.contains("keeps=State"), "{log}");
    assert!(net.nodes.iter().all(|node| !node.datadir.join("snapshots").exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_cannot_unwind_fetches_state_at_runtime_and_at_startup() {
    for is_down in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
        let leader = net.node(net.leader).client();
        let short_history_id = net.leader % 3 + 1;
        let call_leader = async |method, params| rpc_call(&leader, method, params).await.unwrap();
        let pay = async |key| {
            let (hash, raw) = signed_transfer(key, 0, RECIPIENT);
            call_leader("eth_sendRawTransaction", vec![raw.into()]).await;
            hash
        };
        let keys = net.keys.clone();
        let node = net.node(short_history_id);
        node.set_env("BLOCKRAFT_HISTORY", "2".to_owned());
        node.restart_gracefully().await;
        let client = node.client();
        let kept = pay(&keys[0]).await;
        wait_for_receipt(&client, kept).await;
        let snapshot = call_leader("evm_snapshot", vec![]).await;
        let reverted = pay(&keys[1]).await;
        let is_pruned = async || {
            call_leader("anvil_mine", vec![json!(2)]).await;
            rpc_call(&client, "eth_getBalance", vec![json!(RECIPIENT), json!("0x1")]).await.err()
        };
        eventually("the member prunes the snapshot's state", POLL_TIMEOUT, is_pruned).await;
        if is_down {
            node.kill();
        }
        assert_eq!(call_leader("evm_revert", vec![snapshot]).await, true);
        let later = pay(&keys[2]).await;
        if is_down {
            node.restart();
        }
        wait_for_receipt(&client, later).await;
        wait_for_receipt(&client, pay(&keys[3]).await).await;
        wait_for_receipt(&client, kept).await;
        let found = rpc_call(&client, "eth_getTransactionReceipt", vec![json!(reverted)]).await;
        assert!(found.unwrap().is_null());
        assert_eq!(assert_same_chain(&[leader.clone(), client]).await, 3);
        let log = fs::read_to_string(node.datadir.join("node.log")).unwrap();
        assert!(log.contains("further than this member's retained history, so"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_transfer_works_from_a_member_of_the_previous_release() {
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = previous_release() else { return };
    let chain = dir.path().join("chain");
    let flags = ["--block-time", "0.03"];
    let mut net = Devnet::start_program(&program, 3, &chain, &flags, &SHORT_LOG_ENV);
    let (late, follower) = kill_follower_and_move_leadership(&mut net).await;
    let peer = net.node(follower).client();
    let hash = send_and_wait_for_compaction(&net, &peer).await;
    net.node(late).restart();
    assert_catches_up(net.node(late).client(), peer, hash).await;
    let log = fs::read_to_string(net.node(late).datadir.join("node.log")).unwrap();
    assert!(log.contains("snapshot installed"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn evm_revert_is_rejected_if_a_majority_of_members_cannot_apply_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let leader = net.node(net.leader).client();
    let snapshot = rpc_call(&leader, "evm_snapshot", vec![]).await.unwrap();
    for id in [net.leader % 3 + 1, (net.leader + 1) % 3 + 1] {
        let node = net.node(id);
        node.set_env("BLOCKRAFT_HISTORY", "2".to_owned());
        node.restart_gracefully().await;
        let is_pruned = async || {
            rpc_call(&leader, "anvil_mine", vec![json!(2)]).await.ok()?;
            rpc_call(&node.client(), "eth_getBalance", vec![json!(RECIPIENT), json!("0x0")])
                .await
                .err()
        };
        eventually("the member prunes the snapshot's state", POLL_TIMEOUT, is_pruned).await;
    }
    let refusal = rpc_call(&leader, "evm_revert", vec![snapshot]).await.unwrap_err();
    assert!(refusal.to_string().contains("block 0 is too far back"), "{refusal}");
    rpc_call(&leader, "anvil_rollback", vec![json!(1)]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_keep_pruning_history_while_clients_call_evm_revert() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0", "--history", "4"]);
    let leader = net.node(net.leader).client();
    let follower = net.node(net.leader % 3 + 1).client();
    let is_pruned = async || {
        rpc_call(&leader, "anvil_mine", vec![json!(2)]).await.unwrap();
        let head = latest_block_number(&leader).await;
        let has_head = async || (latest_block_number(&follower).await == head).then_some(());
        eventually("the follower has the blocks", POLL_TIMEOUT, has_head).await;
        rpc_call(&leader, "anvil_rollback", vec![json!(1)]).await.unwrap();
        rpc_call(&follower, "eth_getBalance", vec![json!(RECIPIENT), json!("0x0")]).await.err()
    };
    // One slow response suspends pruning for a minute.
    let error = eventually("the follower prunes", 3 * POLL_TIMEOUT, is_pruned).await;
    assert!(error.to_string().contains("historical state"), "{error}");
}
