//! A whole member in this process.

use super::*;
use crate::{Distribution, Member, RecoveryPolicy};
use blockraft_primitives::{ClusterGenesis, limits};
use blockraft_storage::Identity;
use std::path::Path;

fn config(datadir: &Path) -> NodeConfig {
    let listen = || "127.0.0.1:0".parse().unwrap();
    let member = Member { raft_addr: "127.0.0.1:1".to_owned(), rpc_addr: "127.0.0.1:2".to_owned() };
    NodeConfig {
        node_id: Some(1),
        datadir: datadir.to_owned(),
        raft_addr: listen(),
        rpc_addr: listen(),
        members: vec![(1, member)],
        bootstrap: true,
        is_unknown: true,
        block_time_ms: None,
        fee_recipient: None,
        distribution: Distribution::Off,
        root_sharing: Distribution::Off,
        security: Default::default(),
        recover_at: RecoveryPolicy::Gateway,
        submission: Default::default(),
        cors_domains: Vec::new(),
        virtual_hosts: Vec::new(),
        namespaces: Vec::new(),
        certificate: None,
        client_version: "blockraft/test".to_owned(),
        commit: String::new(),
        ui: false,
        signers: Vec::new(),
        testing: false,
        script_host: None,
        activity: None,
        holds_clients: false,
        engine_api: None,
        drain: Drain::For(Duration::ZERO),
        raft_heartbeat_ms: 50,
        raft_election_ms: 60,
        snapshot_entry_interval: limits::SNAPSHOT_ENTRY_INTERVAL,
        log_entries_kept: limits::LOG_ENTRIES_KEPT,
        history_blocks: None,
        trie_memory_bytes: None,
        trie_checkpoint: false,
        threads: Some(1),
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
