//! The transfers that are sent while a cluster is disrupted, and their outcomes.

use super::check_agreement;
use crate::{
    accounts::DEV_ACCOUNT_COUNT,
    cluster::Cluster,
    generate::{GenArgs, Kind, generate},
    genesis::CHAIN_ID,
    http::Endpoint,
    send::{
        expected_hashes,
        lane::{Load, SenderReport, Verdict},
        report::Latency,
        run_lanes,
        watch::{AnyNode, Receipts},
    },
};
use anyhow::ensure;
use serde::Serialize;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// Number of connections over which the load is sent.
const CONNECTIONS: usize = 18;
/// Timeout for the remaining receipts after sending has stopped.
const RECEIPTS_WITHIN: Duration = Duration::from_secs(60);

/// A steady load of transfers that is sent in the background while a scenario runs.
#[derive(Debug)]
pub(crate) struct RunningLoad {
    load: Arc<Load>,
    lanes: JoinSet<SenderReport>,
}

impl RunningLoad {
    /// Sends `tps` transfers a second over all members, for `seconds` at most.
    pub(crate) fn start(cluster: &Cluster, tps: f64, seconds: f64) -> anyhow::Result<Self> {
        let workload = generate(&GenArgs {
            count: (tps * seconds) as u64,
            accounts: DEV_ACCOUNT_COUNT,
            chain_id: CHAIN_ID,
            ..GenArgs::of(Kind::Transfer)
        })?;
        let start = Instant::now();
        let load = Arc::new(Load {
            txs: workload.measured,
            endpoints: cluster.endpoints(),
            batch: 1,
            tps: Some(tps),
            start,
            deadline: start + Duration::from_secs_f64(2.0 * seconds) + RECEIPTS_WITHIN,
            stop: AtomicBool::new(false),
        });
        let mut lanes = JoinSet::new();
        let shared = Arc::clone(&load);
        lanes.spawn(async move { run_lanes(&shared, CONNECTIONS).await });
        Ok(Self { load, lanes })
    }

    /// Fails if the load has already finished.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.lanes.try_join_next().is_none(),
            "the load generator stopped before the scenario finished"
        );
        Ok(())
    }

    /// Stops sending, waits for every receipt and for all members to reach one height, and verifies
    /// that they have the same chain.
    pub(crate) async fn finish(self, cluster: &mut Cluster) -> anyhow::Result<LoadReport> {
        let report = self.confirm(&cluster.endpoints()).await?;
        check_agreement(cluster, report.height).await?;
        Ok(report)
    }

    /// Stops sending, and waits for every receipt at `endpoints`, which must retain all blocks.
    pub(crate) async fn confirm(mut self, endpoints: &[Endpoint]) -> anyhow::Result<LoadReport> {
        self.load.stop.store(true, Ordering::Relaxed);
        let submissions = self.lanes.join_next().await.expect("the load was still running")?;
        let expected = expected_hashes(&self.load, &submissions.sent);
        let mut node = AnyNode::new(endpoints);
        let deadline = Instant::now() + RECEIPTS_WITHIN;
        let (height, receipts) = loop {
            let head = node.head().await?;
            let receipts = Receipts::read(&mut node, 1, head).await?;
            if receipts.check(&expected).lost.is_empty() || Instant::now() >= deadline {
                break (head, receipts);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        let summary = receipts.check(&expected);
        let count =
            |wanted: Verdict| submissions.sent.iter().filter(|s| s.verdict == wanted).count();
        let refusal = |verdict: &Verdict| match verdict {
            Verdict::Rejected(text) => Some(text.clone()),
            _ => None,
        };
        let refusals: Vec<_> =
            submissions.sent.iter().filter_map(|s| refusal(&s.verdict)).collect();
        Ok(LoadReport {
            sent: submissions.sent.len(),
            acked: count(Verdict::Acked),
            known: count(Verdict::Known),
            rejected: refusals.len(),
            refusals: refusals.into_iter().take(5).collect(),
            retries: submissions.retries,
            ack: Latency::of(submissions.sent.iter().map(|s| s.until_us.saturating_sub(s.from_us))),
            lost: summary.lost.len(),
            failed: summary.failed.len(),
            duplicated: receipts.duplicates.len(),
            height,
        })
    }
}

/// Outcomes of the submitted transactions.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LoadReport {
    /// Number of transactions that were sent.
    pub(crate) sent: usize,
    /// Number of transactions that were acknowledged with their hash.
    pub(crate) acked: usize,
    /// Number of transactions that the node already knew when they were retried.
    pub(crate) known: usize,
    /// Number of transactions that were rejected permanently.
    pub(crate) rejected: usize,
    /// Error messages of the first few refused transactions.
    pub(crate) refusals: Vec<String>,
    /// Number of requests that were retried.
    pub(crate) retries: u64,
    /// Latency from a transaction's scheduled time to its response, including retries.
    pub(crate) ack: Latency,
    /// Number of acknowledged transactions without a receipt.
    pub(crate) lost: usize,
    /// Number of acknowledged transactions whose receipt has status 0.
    pub(crate) failed: usize,
    /// Number of transactions with more than one receipt.
    pub(crate) duplicated: usize,
    /// Number of the last block. All members agree on hash and state root up to it.
    pub(crate) height: u64,
}

impl LoadReport {
    /// Returns whether no transaction was refused, lost, failed or included twice.
    pub(crate) fn is_whole(&self) -> bool {
        self.rejected + self.lost + self.failed + self.duplicated == 0
    }
}

impl fmt::Display for LoadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, acked, known, rejected, retries, lost, failed, duplicated, .. } = self;
        writeln!(
            f,
            "transactions  {sent} sent, {acked} acknowledged, {known} known, {rejected} rejected, {retries} requests repeated"
        )?;
        for refusal in &self.refusals {
            writeln!(f, "refused       {refusal}")?;
        }
        writeln!(f, "ack           {}", self.ack)?;
        writeln!(f, "receipts      {lost} lost, {failed} failed, {duplicated} duplicated")?;
        write!(
            f,
            "agreement     same hash and state root on all nodes, blocks 0 to {}",
            self.height
        )
    }
}
