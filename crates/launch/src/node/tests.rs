//! Tests that run a whole member in this process.

use super::*;
use crate::{RpcOptions, RpcRuntime};
use blockraft_node::{BlocksOptions, Member, RaftOptions};
use blockraft_primitives::ClusterGenesis;
use blockraft_storage::Identity;
use blockraft_test_support::RpcClient;
use serde_json::json;
use std::path::Path;
use tokio::runtime::Builder;

fn config(datadir: &Path) -> NodeConfig {
    let listen = || "127.0.0.1:0".parse().unwrap();
    let member = Member { raft_addr: "127.0.0.1:1".to_owned(), rpc_addr: "127.0.0.1:2".to_owned() };
    NodeConfig {
        node_id: Some(1),
        datadir: datadir.to_owned(),
        raft: RaftOptions {
            is_standalone: true,
            election_ms: 60,
            ..RaftOptions::new(listen(), vec![(1, member)])
        },
        rpc: RpcOptions::new(listen(), "blockraft/test".to_owned()),
        storage: Default::default(),
        blocks: BlocksOptions { threads: Some(1), ..BlocksOptions::default() },
        engine_api: None,
        development: None,
        follow: Default::default(),
        fork: Default::default(),
    }
}

fn datadir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let genesis = include_str!("../../../../genesis/dev.json");
    let identity = Identity { cluster_id: Default::default(), node_id: 1 };
    blockraft_storage::init(dir.path(), &ClusterGenesis::from_json(genesis).unwrap(), &identity)
        .unwrap();
    dir
}

#[test]
fn rpc_is_served_while_the_raft_runtime_is_blocked() {
    let [raft, rpc] = [(); 2]
        .map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let dir = datadir();
    let mut config = config(dir.path());
    config.rpc.runtime = RpcRuntime::Dedicated(rpc.handle().clone());
    let node = raft.block_on(Node::start(config)).unwrap();
    raft.block_on(node.ready()).unwrap();
    let client = RpcClient::local(node.rpc_addr().port());
    // This client blocks the only worker of Raft's runtime until it has its response.
    let logs = raft.spawn(async move { client.call("eth_getLogs", json!([{}])) });
    assert_eq!(raft.block_on(logs).unwrap(), json!([]));
    raft.block_on(node.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn member_shuts_down_when_a_task_panics() {
    let dir = datadir();
    let mut node = Node::start(config(dir.path())).await.unwrap();
    node.ready().await.unwrap();
    let guard = node.services.spawner().guard("block building task");
    node.services.spawner().tasks.spawn_blocking(move || {
        let _guard = guard;
        panic!("a test asked for it")
    });
    let failed = node.failed().await;
    assert_eq!(failed.to_string(), "the block building task ended unexpectedly");
    node.shutdown().await;
}
