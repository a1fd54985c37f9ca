//! Tests of log compaction by size.

use super::harness::{start_cluster, test_config, wait_for_leader};
use crate::RaftConfig;

#[tokio::test(flavor = "multi_thread")]
async fn log_with_few_large_entries_is_compacted_by_size() {
    let nodes = start_cluster(1, RaftConfig { log_bytes_max: 100_000, ..test_config() }).await;
    let node = &nodes[&wait_for_leader(&nodes).await];
    for _ in 0..40 {
        node.raft.propose(vec![7; 10_000].into()).await.unwrap();
    }
    let status = node.wait_for_status(|status| status.purged_index >= Some(30)).await;
    assert!(status.purged_index < status.last_log_index, "half of the limit stays");
}
