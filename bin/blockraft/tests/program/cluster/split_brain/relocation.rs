//! Tests of clusters that are moved or copied to other addresses.

use crate::cluster::harness::{
    Devnet, DevnetNode, blockraft_command, eventually, reserve_ports, rpc_call, signed_transfer,
    wait_for_receipt,
};
use alloy_primitives::Address;
use blockraft_test_support::WAIT_TIMEOUT;
use serde_json::json;
use std::{fs, io::ErrorKind, net::TcpListener, path::Path};

/// Starts three members, makes a payment, and stops them. Each retains few log entries.
async fn create_stopped_cluster(dir: &Path) -> Devnet {
    let settings = [
        ("BLOCKRAFT_DRAIN", "0"),
        ("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "2"),
        ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "1"),
    ];
    let mut net = Devnet::start_with_env(&dir.join("net"), &["--block-time", "0"], &settings);
    pay(&net, 0, &[0, 1, 2]).await;
    net.stop();
    net
}

/// Sends the first payment of a key, and waits until the nodes at these indices have it.
async fn pay(net: &Devnet, key: usize, indices: &[usize]) {
    let (hash, raw) = signed_transfer(&net.keys[key], 0, Address::repeat_byte(7));
    for index in indices {
        let client = net.nodes[*index].client();
        eventually("the payment is known", WAIT_TIMEOUT, async || {
            let _ = rpc_call(&client, "eth_sendRawTransaction", vec![json!(raw)]).await;
            let found = rpc_call(&client, "eth_getTransactionByHash", vec![json!(hash)]).await;
            found.ok().filter(|tx| !tx.is_null())
        })
        .await;
        wait_for_receipt(&client, hash).await;
    }
}

/// Gives every node a new Raft address in all configurations, and returns the old ones.
fn relocate(net: &mut Devnet) -> Vec<String> {
    let old: Vec<String> = net.nodes.iter().map(|node| node.raft_addr.clone()).collect();
    let new: Vec<String> = old.iter().map(|_| format!("127.0.0.1:{}", reserve_ports(1))).collect();
    for (node, address) in net.nodes.iter_mut().zip(&new) {
        edit_config(node, |line| replace_all(line, &old, &new));
        node.raft_addr.clone_from(address);
    }
    old
}

fn replace_all(line: &str, old: &[String], new: &[String]) -> String {
    old.iter().zip(new).fold(line.to_owned(), |line, (old, new)| line.replace(old, new))
}

fn edit_config(node: &DevnetNode, edit_line: impl Fn(&str) -> String) {
    let path = node.datadir.join("node.toml");
    let lines: Vec<String> = fs::read_to_string(&path).unwrap().lines().map(edit_line).collect();
    fs::write(path, lines.join("\n")).unwrap();
}

/// Returns the value of `--members` that lists these nodes at their current addresses.
fn members_option(nodes: &[DevnetNode]) -> String {
    let entry = |node: &DevnetNode| {
        let rpc_addr = node.url.trim_start_matches("http://");
        format!("{}={}/{rpc_addr}", node.id, node.raft_addr)
    };
    nodes.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Waits until a node's membership has the current addresses of the first `count` nodes.
async fn wait_for_recorded_addresses(net: &Devnet, index: usize, count: usize) {
    let client = net.nodes[index].client();
    eventually("the addresses are recorded", WAIT_TIMEOUT, async || {
        let status = rpc_call(&client, "blockraft_status", vec![]).await.ok()?;
        let is_recorded = |at: usize| status["members"][at]["raftAddr"] == net.nodes[at].raft_addr;
        (0..count).all(is_recorded).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_never_dials_its_original_even_for_a_member_that_its_list_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = create_stopped_cluster(dir.path()).await;
    let originals: Vec<_> =
        relocate(&mut net).iter().map(|address| TcpListener::bind(address).unwrap()).collect();
    let listed = members_option(&net.nodes[..2]);

    // After the first run, the list shares two addresses with the membership.
    for key in [1, 2] {
        for node in &mut net.nodes[..2] {
            node.set_env("BLOCKRAFT_MEMBERS", listed.clone());
            node.restart();
        }
        wait_for_recorded_addresses(&net, 0, 2).await;
        pay(&net, key, &[0, 1]).await;
        let status = blockraft_command(&["status", "--rpc", &net.nodes[0].url]).output().unwrap();
        let status = String::from_utf8(status.stdout).unwrap();
        assert!(status.contains("3  skipped") && status.contains("--members"), "{status}");
        for node in &mut net.nodes[..2] {
            node.stop().await;
        }
    }

    for original in originals {
        original.set_nonblocking(true).unwrap();
        assert_eq!(original.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_cluster_finds_its_members_after_restarts_with_the_old_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = create_stopped_cluster(dir.path()).await;
    let old_list = members_option(&net.nodes);
    relocate(&mut net);
    net.nodes.iter_mut().for_each(DevnetNode::restart);
    wait_for_recorded_addresses(&net, 0, 3).await;
    pay(&net, 1, &[0, 1, 2]).await;

    for node in &mut net.nodes {
        node.kill();
        node.set_env("BLOCKRAFT_MEMBERS", old_list.clone());
    }
    net.nodes.iter_mut().for_each(DevnetNode::restart);
    pay(&net, 2, &[0, 1, 2]).await;
    wait_for_recorded_addresses(&net, 0, 3).await;
}
