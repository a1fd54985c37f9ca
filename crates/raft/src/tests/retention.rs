//! The bound of the log in bytes, and snapshot files from a leader of an earlier release.

use super::{
    harness::{CLUSTER, PATIENCE, TestNode, cluster, config, item, leader},
    memory::State,
};
use crate::{
    Plane, RaftConfig, Spawner, Transport, TransportConfig,
    codec::encode,
    network::{SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END, SnapshotBegin, encode_chunk},
    state_machine::snapshot_meta,
    types::Vote,
};
use alloy_primitives::keccak256;
use blockraft_primitives::{AppliedPosition, LogPosition};
use blockraft_storage::Identity;
use bytes::Bytes;

#[tokio::test(flavor = "multi_thread")]
async fn a_log_of_few_large_entries_is_cut_by_its_size() {
    let nodes = cluster(1, RaftConfig { log_bytes_max: 100_000, ..config() }).await;
    let node = &nodes[&leader(&nodes).await];
    for _ in 0..40 {
        node.raft.propose(vec![7; 10_000].into()).await.unwrap();
    }
    let status = node.until(|status| status.purged_index >= Some(30)).await;
    assert!(status.purged_index < status.last_log_index, "half of the limit stays");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_file_from_a_leader_of_an_earlier_release_is_installed() {
    let node = TestNode::start(2, config()).await;
    let position = Some(LogPosition { term: 3, leader: 0, index: 70 });
    let applied = AppliedPosition { position, ..AppliedPosition::default() };
    let state = State { applied, items: vec![item(1)] };
    let mut file = postcard::to_stdvec(&state).unwrap();
    let hash = keccak256(&file);
    file.extend(hash);

    let spawner = Spawner::default();
    let identity = Identity { cluster_id: CLUSTER, node_id: 1 };
    let leader = Transport::new(identity, TransportConfig::default(), spawner.clone());
    leader.set_address(2, &node.address);
    let (vote, meta) = (Vote::new_committed(3, 1), snapshot_meta(&state.applied).unwrap());
    let begin = SnapshotBegin { vote, meta, bytes: file.len() as u64, hash: hash.0 };
    for (kind, payload) in [
        (SNAPSHOT_BEGIN, encode(&begin).into()),
        (SNAPSHOT_CHUNK, encode_chunk(&hash, 0, &file[..10])),
        (SNAPSHOT_CHUNK, encode_chunk(&hash, 10, &file[10..])),
        (SNAPSHOT_END, Bytes::new()),
    ] {
        leader.request(2, Plane::Snapshot, kind, payload, PATIENCE).await.unwrap();
    }
    assert_eq!(node.application.state(), state);
    spawner.stop.cancel();
}
