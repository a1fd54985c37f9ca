//! Tests of log compaction by size.

use super::harness::{cluster, config, leader};
use crate::RaftConfig;

#[tokio::test(flavor = "multi_thread")]
async fn log_with_few_large_entries_is_compacted_by_size() {
    let nodes = cluster(1, RaftConfig { log_bytes_max: 100_000, ..config() }).await;
    let node = &nodes[&leader(&nodes).await];
    for _ in 0..40 {
        node.raft.propose(vec![7; 10_000].into()).await.unwrap();
    }
    let status = node.until(|status| status.purged_index >= Some(30)).await;
    assert!(status.purged_index < status.last_log_index, "half of the limit stays");
}
