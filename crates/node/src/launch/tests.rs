//! A whole member in this process.

use super::*;
use crate::{BlocksOptions, Member, RaftOptions, RpcOptions};
use blockraft_primitives::ClusterGenesis;
use blockraft_storage::Identity;
use std::path::Path;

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

#[tokio::test(flavor = "multi_thread")]
async fn a_member_ends_when_a_task_panics() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = include_str!("../../../../genesis/dev.json");
    let identity = Identity { cluster_id: Default::default(), node_id: 1 };
    blockraft_storage::init(dir.path(), &ClusterGenesis::from_json(genesis).unwrap(), &identity)
        .unwrap();
    let mut node = Node::start(config(dir.path())).await.unwrap();
    node.ready().await.unwrap();
    let guard = node.spawner.guard("building of a block");
    node.spawner.tasks.spawn_blocking(move || {
        let _guard = guard;
        panic!("a test asked for it")
    });
    let failed = node.failed().await;
    assert_eq!(failed.to_string(), "the building of a block ended unexpectedly");
    node.shutdown().await;
}
