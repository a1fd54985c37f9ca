//! Tests that follow or export a chain whose blocks a consensus client drives.

use crate::cluster::{
    engine_api::authenticated_engine_client,
    harness::{Devnet, blockraft_command, eventually, reserve_ports, rpc_call, run_on_datadir},
    replaced_blocks::{call_with_retries, head_hash, move_leadership_to, wait_for_same_head},
    split_brain::{kill_and_wait, wait_until_ready},
    upgrade::unpack_recording,
};
use alloy_primitives::{Address, B256};
use blockraft_rpc::JwtSecret;
use blockraft_test_support::NodeProcess;
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};

const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const NO_DRAIN_ENV: [(&str, &str); 1] = [("BLOCKRAFT_DRAIN", "0")];
const GENESIS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json");

/// A single-node chain whose blocks the test builds through the Engine API.
struct EngineDrivenChain {
    net: Devnet,
    engine_url: String,
    secret: JwtSecret,
    /// The canonical hashes, from the genesis on.
    hashes: Vec<Value>,
    timestamp: u64,
}

impl EngineDrivenChain {
    async fn start(dir: &Path) -> Self {
        let port = reserve_ports(1).to_string();
        let net = Devnet::start_nodes(
            1,
            dir,
            &["--authrpc.port", &port, "--genesis", GENESIS_PATH],
            &NO_DRAIN_ENV,
        );
        let secret =
            JwtSecret::from_hex(&fs::read_to_string(dir.join("jwtsecret")).unwrap()).unwrap();
        let engine_url = format!("http://127.0.0.1:{port}");
        let hashes = vec![head_hash(&net.nodes[0]).await];
        Self { net, engine_url, secret, hashes, timestamp: u32::MAX.into() }
    }

    /// Replaces the blocks above `parent` with `count` new ones.
    async fn build_blocks(&mut self, parent: usize, count: usize) {
        let engine = authenticated_engine_client(&self.engine_url, &self.secret);
        let genesis = self.hashes[0].clone();
        let update_forkchoice = async |head: &Value, attributes: Value| {
            let state = json!({ "headBlockHash": head, "safeBlockHash": genesis, "finalizedBlockHash": genesis });
            rpc_call(&engine, "engine_forkchoiceUpdatedV3", vec![state, attributes]).await.unwrap()
        };
        self.hashes.truncate(parent + 1);
        for number in parent..parent + count {
            self.timestamp += 1;
            let attributes = json!({
                "timestamp": format!("{:#x}", self.timestamp), "prevRandao": B256::ZERO, "withdrawals": [],
                "suggestedFeeRecipient": Address::ZERO, "parentBeaconBlockRoot": B256::ZERO,
            });
            let id = update_forkchoice(&self.hashes[number], attributes).await["payloadId"].take();
            let mut built = rpc_call(&engine, "engine_getPayloadV5", vec![id]).await.unwrap();
            self.hashes.push(built["executionPayload"]["blockHash"].take());
            update_forkchoice(&self.hashes[number + 1], Value::Null).await;
        }
        assert_eq!(head_hash(&self.net.nodes[0]).await, self.hashes[parent + count]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_cluster_halts_if_its_upstream_reorgs_to_a_block_that_a_majority_has_pruned() {
    let dir = tempfile::tempdir().unwrap();
    let mut upstream = EngineDrivenChain::start(&dir.path().join("upstream")).await;
    upstream.build_blocks(0, 12).await;
    let flags = ["--follow", &upstream.net.nodes[0].url, "--genesis", GENESIS_PATH];
    let mut net = Devnet::start_with_env(&dir.path().join("net"), &flags, &NO_DRAIN_ENV);
    for node in &mut net.nodes[1..] {
        node.set_env("BLOCKRAFT_HISTORY", "4".to_owned());
        node.restart_gracefully().await;
        let is_pruned = async || {
            upstream.build_blocks(upstream.hashes.len() - 1, 1).await;
            wait_for_same_head(node, &upstream.net.nodes[0]).await;
            rpc_call(&node.client(), "eth_getBalance", vec![json!(Address::ZERO), json!("0x2")])
                .await
                .err()
        };
        eventually("the member prunes block 2", POLL_TIMEOUT, is_pruned).await;
    }
    move_leadership_to(&mut net, 1).await;
    upstream.build_blocks(upstream.hashes.len() - 3, 3).await;
    for node in &net.nodes {
        wait_for_same_head(node, &upstream.net.nodes[0]).await;
    }

    let halted_head = head_hash(net.node(1)).await;
    upstream.build_blocks(2, upstream.hashes.len()).await;
    for node in &net.nodes {
        let has_halted = async || {
            let status = call_with_retries(node, "blockraft_status", vec![]).await;
            status["follow"]["fault"].as_str()?.contains("forks off too deep").then_some(())
        };
        eventually("the cluster halts", POLL_TIMEOUT, has_halted).await;
        assert_eq!(head_hash(node).await, halted_head);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn start_without_the_engine_api_does_not_fork_the_clients_chain() {
    let dir = tempfile::tempdir().unwrap();
    let mut chain = EngineDrivenChain::start(dir.path()).await;
    chain.build_blocks(0, 2).await;
    let node = chain.net.node(1);
    let rpc_addr = node.url.trim_start_matches("http://").to_owned();
    let raft_addr = node.raft_addr.clone();
    let assert_refused = |datadir: &Path| {
        let mut command = blockraft_command(&["node", "--raft-addr", &raft_addr]);
        command.args(["--rpc-addr", &rpc_addr, "--datadir"]).arg(datadir);
        let mut refused = NodeProcess::spawn(&mut command);
        assert!(!refused.wait_for_exit().success());
        assert!(refused.stderr().contains("give --authrpc.port"), "{}", refused.stderr());
    };
    kill_and_wait(node).await;
    assert_refused(&node.datadir);

    node.restart();
    wait_until_ready(node).await;
    let backup = dir.path().join("backup").display().to_string();
    run_on_datadir(&node.datadir, &["snapshot", "save", &backup]).unwrap();
    node.stop().await;
    assert_refused(&node.datadir);

    let restored = dir.path().join("restored");
    let member = format!("1={raft_addr}/{rpc_addr}");
    run_on_datadir(&restored, &["snapshot", "restore", &backup, "--member", &member]).unwrap();
    assert_refused(&restored);

    node.restart();
    wait_until_ready(node).await;
    assert_eq!(head_hash(node).await, chain.hashes[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_a_block_keeps_the_settings_of_the_blocks_that_the_client_sends_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut chain = EngineDrivenChain::start(dir.path()).await;
    chain.build_blocks(0, 2).await;
    let datadir = chain.net.node(1).datadir.clone();
    run_on_datadir(&datadir, &["settings", "set", "--gas-limit", "77000000"]).unwrap();
    chain.build_blocks(2, 2).await;

    let backup = dir.path().join("backup").display().to_string();
    run_on_datadir(&datadir, &["snapshot", "save", &backup]).unwrap();
    let member = "1=127.0.0.1:1/127.0.0.1:2";
    let restore = ["snapshot", "restore", &backup, "--member", member, "--to-block", "1"];
    let restored = run_on_datadir(&dir.path().join("restored"), &restore).unwrap();
    assert_eq!(restored["block"], 1);
    assert_eq!(restored["droppedSettings"], json!([]));
}

#[test]
fn chain_export_reimports_after_a_hardfork_was_scheduled_under_release_0_3_0() {
    const RECORDING: &str = "dfeb786/hardfork-under-the-engine-api";
    let dir = unpack_recording(RECORDING);
    let [genesis, file] =
        ["genesis.json", "chain.rlp"].map(|name| dir.path().join(name).display().to_string());
    let datadir = dir.path().join("data/node-1");

    run_on_datadir(&datadir, &["export", "--out", &file]).unwrap();
    let imported = run_on_datadir(
        &dir.path().join("copy"),
        &["import", "--genesis", &genesis, "--chain", &file],
    )
    .unwrap();

    let record =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/compat/{RECORDING}.json"));
    let record: Value = serde_json::from_slice(&fs::read(record).unwrap()).unwrap();
    let head = record["answers"][0][2]["hash"].as_str().unwrap();
    assert!(imported.to_string().contains(head), "{imported}");
}
