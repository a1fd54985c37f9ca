//! Tests that the members of an old cluster undo neither a restore nor a recovery.

use super::*;
use crate::cluster::harness::{blockraft_command, http_client};
use blockraft_test_support::NodeProcess;
use jsonrpsee::http_client::HttpClient;

/// Starts a forwarder for the addresses of all members.
fn start_forwarder(net: &Devnet) -> (NodeProcess, HttpClient) {
    let port = reserve_ports(1);
    let mut command = blockraft_command(&["forward", "--port", &port.to_string()]);
    command.args(net.nodes.iter().map(|node| &node.url));
    (NodeProcess::spawn(&mut command), http_client(&format!("http://127.0.0.1:{port}")))
}

/// Returns whether the first response of a server has a receipt for this transaction.
async fn has_receipt(client: &HttpClient, hash: B256) -> bool {
    let request =
        async || rpc_call(client, "eth_getTransactionReceipt", vec![json!(hash)]).await.ok();
    !eventually("it responds", POLL_TIMEOUT, request).await.is_null()
}

fn save_backup(node: &DevnetNode, backup: &Path) {
    run_on_datadir(&node.datadir, &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
}

async fn kill_all(net: &mut Devnet) {
    for node in &mut net.nodes {
        kill_and_wait(node).await;
    }
}

/// Starts members 2 and 3, and waits until their leader has met the node at member 1's address.
async fn restart_old_members(net: &mut Devnet) {
    net.node(2).restart();
    net.node(3).restart();
    let logs = [2, 3].map(|id| net.node(id).datadir.join("node.log"));
    let has_met = async || {
        let mut logs = logs.iter().map(|log| fs::read_to_string(log).unwrap());
        logs.any(|log| log.contains("was restored or recovered from this one")).then_some(())
    };
    eventually("the old leader meets the new cluster", POLL_TIMEOUT, has_met).await;
}

fn member_argument(node: &DevnetNode) -> String {
    format!("{}={}/{}", node.id, node.raft_addr, node.url.trim_start_matches("http://"))
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_and_forwarders_do_not_undo_a_restore() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let backup = dir.path().join("backup");
    save_backup(net.node(1), &backup);
    let (undone, _) = send_first_transfer(&mut net, 2, 1).await;
    let (_early, early_client) = start_forwarder(&net);
    wait_for_receipt(&early_client, undone).await;

    kill_all(&mut net).await;
    restore_from_backup(net.node(1), &backup);
    restart_and_wait(net.node(1)).await;
    restart_old_members(&mut net).await;
    assert!(!has_receipt(&net.node(1).client(), undone).await);

    // The database now has the new membership, and the old cluster runs when the node starts.
    persist_applied_state(net.node(1));
    kill_and_wait(net.node(1)).await;
    restart_and_wait(net.node(1)).await;
    let (kept, _) = send_first_transfer(&mut net, 1, 2).await;

    let (_late, late_client) = start_forwarder(&net);
    for client in [&net.node(1).client(), &early_client, &late_client] {
        assert!(!has_receipt(client, undone).await);
        wait_for_receipt(client, kept).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_members_and_forwarders_do_not_undo_a_recovery() {
    let (_dir, mut net) = start_devnet_led_by_first().await;
    kill_all(&mut net).await;
    run_on_datadir(&net.node(1).datadir, &["recover", "--force-new-cluster"]).unwrap();
    restart_and_wait(net.node(1)).await;
    let (kept, _) = send_first_transfer(&mut net, 1, 1).await;

    restart_old_members(&mut net).await;
    let (_forwarder, client) = start_forwarder(&net);
    assert!(has_receipt(&client, kept).await);
    assert!(is_ready(net.node(1)).await);
}

async fn restart_and_wait(node: &mut DevnetNode) {
    node.restart();
    wait_until_ready(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_joins_a_restored_cluster_learns_of_the_restore() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let backup = dir.path().join("backup");
    save_backup(net.node(1), &backup);
    kill_all(&mut net).await;
    restore_from_backup(net.node(1), &backup);
    restart_and_wait(net.node(1)).await;

    reset_to_genesis(&net.node(2).datadir, None).await.unwrap();
    let member = member_argument(net.node(2));
    run_on_datadir(&net.node(1).datadir, &["member", "add", &member]).unwrap();
    restart_and_wait(net.node(2)).await;

    let founding = |node: &DevnetNode| {
        let marker = fs::read(node.datadir.join("FOUNDED")).ok()?;
        Some(serde_json::from_slice::<Value>(&marker).unwrap()["founding"].take())
    };
    let learned = eventually("it learns", POLL_TIMEOUT, async || founding(&net.nodes[1])).await;
    assert_eq!(Some(learned), founding(net.node(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_restored_while_its_cluster_runs_rejoins_it() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let backup = dir.path().join("backup");
    save_backup(net.node(1), &backup);
    let (hash, _) = send_first_transfer(&mut net, 1, 1).await;
    let (_forwarder, client) = start_forwarder(&net);
    wait_for_receipt(&client, hash).await;

    // With this spelling of the address, the command does not look for the old cluster.
    let node = net.node(3);
    kill_and_wait(node).await;
    node.raft_addr = node.raft_addr.replace("127.0.0.1", "localhost");
    restore_from_backup(node, &backup);
    node.restart();
    let has_rejoined = async || {
        assert!(has_receipt(&client, hash).await);
        has_receipt(&node.client(), hash).await.then_some(())
    };
    eventually("it rejoins", POLL_TIMEOUT, has_rejoined).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_of_a_running_cluster_is_restored_or_recovered_only_as_a_named_copy() {
    let (dir, mut net) = start_devnet_led_by_first().await;
    let backup = dir.path().join("backup");
    save_backup(net.node(1), &backup);
    kill_and_wait(net.node(3)).await;

    let datadir = dir.path().join("restored");
    let member = member_argument(net.node(3));
    let restore = ["snapshot", "restore", backup.to_str().unwrap(), "--member", &member];
    let refusal = run_on_datadir(&datadir, &restore).unwrap_err();
    assert!(refusal.contains("the old cluster still runs"), "{refusal}");
    assert!(!datadir.exists());

    let recover = ["recover", "--force-new-cluster", "--cluster-name", "copy"];
    let refusal = run_on_datadir(&net.node(3).datadir, &recover[..2]).unwrap_err();
    assert!(refusal.contains("the old cluster still runs"), "{refusal}");

    run_on_datadir(&net.node(3).datadir, &recover).unwrap();
    restart_and_wait(net.node(3)).await;
    let (hash, _) = send_first_transfer(&mut net, 1, 1).await;
    let (_forwarder, client) = start_forwarder(&net);
    assert!(has_receipt(&client, hash).await);
}
