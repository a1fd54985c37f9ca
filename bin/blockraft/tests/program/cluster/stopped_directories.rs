//! Tests what a stopped directory keeps: the blocks of its log for offline commands, and its
//! retention for the next start.

use super::harness::{Devnet, blockraft_command, run_on_datadir};
use crate::test_node::TestNode;
use blockraft_storage::Store;
use blockraft_test_support::{NodeProcess, RpcClient, reserve_ports};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

const GENESIS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json");

fn start_dev(datadir: &Path) -> TestNode {
    let port = reserve_ports(1);
    let mut dev = blockraft_command(&["dev", "--port", &port.to_string(), "--datadir"]);
    TestNode::wait_for_rpc(NodeProcess::spawn(dev.arg(datadir)), port)
}

fn copy_folder(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().unwrap().success());
}

/// Gives `stale` the later entries of the log in `later`, without applying them, and without
/// recording that they are committed.
fn append_later_entries(stale: &Path, later: &Path) {
    let log = Store::open(stale).unwrap().raft_log();
    let later_log = Store::open(later).unwrap().raft_log();
    let next = log.bounds().unwrap().last.map_or(0, |last| last + 1);
    log.append(&later_log.read(next..u64::MAX, usize::MAX).unwrap()).unwrap();
}

fn export(datadir: &Path, range: &[&str]) -> Result<Value, String> {
    let file = datadir.with_extension("rlp");
    run_on_datadir(datadir, &[&["export", "--out", file.to_str().unwrap()], range].concat())
}

#[test]
fn offline_commands_see_the_blocks_in_the_log_of_the_only_voter() {
    let dir = tempfile::tempdir().unwrap();
    let [later, stale] = ["later", "stale"].map(|name| dir.path().join(name));
    start_dev(&later).stop();
    copy_folder(&later, &stale);
    let node = start_dev(&later);
    node.call("anvil_mine", json!([3]));
    node.stop();
    append_later_entries(&stale, &later);

    for command in ["stats", "check", "scrub"] {
        let copy = dir.path().join(command);
        copy_folder(&stale, &copy);
        assert_eq!(run_on_datadir(&copy, &["db", command]).unwrap()["block"], 3, "{command}");
    }

    assert_eq!(export(&stale, &[]).unwrap()["to"], 3);
    let mut piped = blockraft_command(&["export", "--out", "/dev/stdout", "--datadir"]);
    let expected = piped.arg(&later).output().unwrap().stdout;
    assert_eq!(fs::read(stale.with_extension("rlp")).unwrap(), expected);

    let node = start_dev(&stale);
    node.call("anvil_mine", json!([1]));
    assert_eq!(node.head_number(), 4);
}

#[test]
fn export_of_a_member_has_its_committed_blocks_and_refuses_unconfirmed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("net");
    let stale = dir.path().join("stale");
    let mut net = Devnet::start(&root, &["--block-time", "0"]);
    let datadir = net.node(net.leader).datadir.clone();
    RpcClient::new(&net.node(net.leader).url).call("anvil_mine", json!([2]));
    blockraft_test_support::wait_for_audit(&net.node(net.leader).url);
    net.node(net.leader).kill();
    net.interrupt();
    drop(net);
    assert_eq!(export(&datadir, &[]).unwrap()["to"], 2);

    copy_folder(&datadir, &stale);
    let mut net = Devnet::start(&root, &["--block-time", "0"]);
    let member = net.nodes.iter().find(|node| node.datadir == datadir).unwrap();
    let client = RpcClient::new(&member.url);
    client.call("anvil_mine", json!([1]));
    assert_eq!(client.call("eth_blockNumber", json!([])), "0x3");
    net.stop();
    append_later_entries(&stale, &datadir);

    for range in [&[][..], &["--to", "3"]] {
        let refusal = export(&stale, range).unwrap_err();
        assert!(refusal.contains("`--to 2`"), "{refusal}");
    }
    assert_eq!(export(&stale, &["--to", "2"]).unwrap()["to"], 2);
}

#[test]
fn import_refuses_an_empty_file_and_a_directory_whose_blocks_are_only_in_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let [later, stale, empty] = ["later", "stale", "empty"].map(|name| dir.path().join(name));
    let node = start_dev(&later);
    node.call("anvil_mine", json!([2]));
    node.stop();
    export(&later, &["--to", "1"]).unwrap();
    let genesis = later.join("genesis.json");
    let import = |file: &Path| {
        let paths = ["--genesis", genesis.to_str().unwrap(), "--chain", file.to_str().unwrap()];
        run_on_datadir(&stale, &[&["import"][..], &paths].concat()).unwrap_err()
    };

    fs::write(&empty, "").unwrap();
    let refusal = import(&empty);
    assert!(refusal.contains("has no blocks"), "{refusal}");

    append_later_entries(&stale, &later);
    let refusal = import(&later.with_extension("rlp"));
    assert!(refusal.contains("does not know whether"), "{refusal}");
}

#[test]
fn node_without_flags_keeps_all_states_of_a_development_chain() {
    let dir = tempfile::tempdir().unwrap();
    let [developed, new] = ["developed", "new"].map(|name| dir.path().join(name));
    start_dev(&developed).stop();
    run_on_datadir(&new, &["init", "--genesis", GENESIS_PATH]).unwrap();

    let window = json!({ "type": "window", "retentionBlocks": "0x186a0" });
    for (datadir, expected) in [(developed, Value::Null), (new, window)] {
        let port = reserve_ports(2);
        let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let members = format!("1={raft}/{rpc}");
        let mut node = blockraft_command(&["node", "--rpc-addr", &rpc, "--raft-addr", &raft]);
        node.args(["--members", &members, "--datadir"]).arg(&datadir);
        let node = TestNode::wait_for_rpc(NodeProcess::spawn(&mut node), port);
        assert_eq!(node.call("eth_capabilities", json!([]))["state"]["deleteStrategy"], expected);
    }
}
