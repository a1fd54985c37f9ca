//! Collects the results of the members' execution audits, which check every block of a chaos run.

use anyhow::ensure;
use blockraft_harness::{
    cluster_harness::{CLUSTER_SETTLE_TIMEOUT, metrics_scraper::fetch_metrics},
    local_cluster::LocalCluster,
};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The texts that a member logs for a block that differs from serial execution, and for one that it
/// skips without a listed reason. Metrics would not survive a restart.
pub(super) const AUDIT_FINDING_LOG_TEXTS: [&str; 2] =
    ["differs from serial execution", "the execution audit could not check a block"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The blocks that the members' processes had audited when the load ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ExecutionAuditReport {
    pub(crate) audited_blocks: u64,
    /// The number of skipped blocks by reason.
    pub(crate) skipped_blocks: BTreeMap<String, u64>,
}

/// Waits until each member has audited its blocks, and sums up their counters.
pub(super) async fn wait_for_audits(
    cluster: &LocalCluster,
) -> anyhow::Result<ExecutionAuditReport> {
    let deadline = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
    let mut report = ExecutionAuditReport::default();
    for endpoint in cluster.endpoints() {
        let mut metrics = fetch_metrics(&endpoint).await?;
        while metrics.value("blockraft_audit_pending_blocks") > 0 {
            ensure!(
                Instant::now() < deadline,
                "the execution audit at {endpoint} did not finish within {CLUSTER_SETTLE_TIMEOUT:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
            metrics = fetch_metrics(&endpoint).await?;
        }

        report.audited_blocks += metrics.value("blockraft_audit_blocks_total");
        let skipped = metrics.values_by_label("blockraft_audit_skipped_blocks_total", "reason");
        for (reason, count) in skipped {
            *report.skipped_blocks.entry(reason).or_default() += count as u64;
        }
    }
    Ok(report)
}

/// Counts the findings of the audit in the logs of all members.
pub(super) fn count_audit_findings(cluster: &LocalCluster) -> anyhow::Result<usize> {
    AUDIT_FINDING_LOG_TEXTS.iter().map(|text| cluster.count_in_logs(text)).sum()
}
