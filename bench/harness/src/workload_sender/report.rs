//! The report of a load run.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::fmt;

/// Latency percentiles, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LatencyPercentiles {
    /// Median latency.
    pub p50_ms: f64,
    /// 90th percentile.
    pub p90_ms: f64,
    /// 99th percentile.
    pub p99_ms: f64,
    /// 99.9th percentile.
    pub p999_ms: f64,
    /// Maximum latency.
    pub max_ms: f64,
}

impl LatencyPercentiles {
    /// Computes the percentiles of durations in microseconds, to three significant digits.
    pub fn from_micros(durations_us: impl IntoIterator<Item = u64>) -> Self {
        let mut histogram = Histogram::<u64>::new(3).expect("three digits are allowed");
        for duration_us in durations_us {
            histogram.record(duration_us).expect("the histogram grows by itself");
        }
        let at = |quantile| histogram.value_at_quantile(quantile) as f64 / 1e3;
        Self {
            p50_ms: at(0.5),
            p90_ms: at(0.9),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: histogram.max() as f64 / 1e3,
        }
    }
}

impl fmt::Display for LatencyPercentiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { p50_ms, p90_ms, p99_ms, p999_ms, max_ms } = self;
        write!(
            f,
            "p50 {p50_ms:.2}  p90 {p90_ms:.2}  p99 {p99_ms:.2}  p99.9 {p999_ms:.2}  max {max_ms:.2} ms"
        )
    }
}

/// Statistics of the non-empty blocks that were produced during a load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockProductionStats {
    /// Number of the first block with a transaction.
    pub first: u64,
    /// Number of the last block with a transaction.
    pub(crate) last: u64,
    /// Number of non-empty blocks.
    pub count: usize,
    /// Maximum number of transactions per block.
    pub(crate) tx_max: u64,
    /// Median number of transactions per block.
    pub(crate) tx_p50: u64,
    /// Time between consecutive blocks, at the resolution of the polling interval.
    pub interval: LatencyPercentiles,
    /// Total gas used by all transactions.
    pub(crate) gas_total: u64,
}

/// CPU time that one process used during the run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProcessCpuUsage {
    /// Process id.
    pub pid: u32,
    /// User and system time of all its threads, in milliseconds.
    pub(crate) ms: u64,
    /// CPU time per included transaction, in milliseconds.
    pub ms_per_tx: f64,
}

/// The result of sending a workload: transaction outcomes, throughput, latency and CPU time.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SendWorkloadReport {
    /// The client version that the node reports.
    pub client: String,
    /// Number of transactions in the workload, excluding setup transactions.
    pub count: usize,
    /// Number of transactions that were acknowledged with their hash.
    pub acked: usize,
    /// Number of transactions that the node already knew when they were retried.
    pub known: usize,
    /// Number of transactions that were rejected permanently.
    pub rejected: usize,
    /// Number of transactions without a response at the timeout.
    pub unanswered: usize,
    /// Number of receipts with status 1.
    pub succeeded: u64,
    /// Number of receipts with status 0.
    pub failed: usize,
    /// Number of acknowledged transactions without a receipt.
    pub lost: usize,
    /// Number of transactions with more than one receipt.
    pub duplicated: usize,
    /// Error messages of the first few refused transactions.
    pub refusals: Vec<String>,
    /// Seconds from the first send to the last acknowledgement.
    pub submit_s: f64,
    /// Seconds from the first send until the last block was seen.
    pub include_s: f64,
    /// Acknowledged transactions per second.
    pub submitted_per_s: f64,
    /// Included transactions per second, from the first send to the last block.
    pub included_per_s: f64,
    /// Latency from sending a transaction (or its scheduled time, with a rate) to its
    /// acknowledgement.
    pub ack: LatencyPercentiles,
    /// Latency from sending a transaction (or its scheduled time) until its block was seen, at the
    /// resolution of the polling interval.
    pub inclusion: LatencyPercentiles,
    /// Statistics of the produced blocks.
    pub blocks: BlockProductionStats,
    /// Number of HTTP requests that carried transactions.
    pub requests: u64,
    /// Number of requests that were retried.
    pub retries: u64,
    /// CPU usage of each process under test.
    pub cpu: Vec<ProcessCpuUsage>,
    /// CPU usage of the load generator itself.
    pub own_cpu: Option<ProcessCpuUsage>,
}

impl SendWorkloadReport {
    /// Returns whether every transaction of the workload was accepted and succeeded exactly once.
    pub fn all_succeeded_once(&self) -> bool {
        self.rejected + self.unanswered + self.failed + self.lost + self.duplicated == 0
            && self.succeeded == self.count as u64
    }
}

impl fmt::Display for SendWorkloadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.client)?;
        writeln!(
            f,
            "  transactions  {} sent, {} acknowledged, {} known, {} rejected, {} unanswered",
            self.count, self.acked, self.known, self.rejected, self.unanswered
        )?;
        writeln!(
            f,
            "  receipts      {} succeeded, {} failed, {} lost, {} duplicated",
            self.succeeded, self.failed, self.lost, self.duplicated
        )?;
        for refusal in &self.refusals {
            writeln!(f, "  refused       {refusal}")?;
        }
        writeln!(
            f,
            "  submitted     {:.0}/s over {:.2} s ({} requests, {} repeated)",
            self.submitted_per_s, self.submit_s, self.requests, self.retries
        )?;
        writeln!(f, "  included      {:.0}/s over {:.2} s", self.included_per_s, self.include_s)?;
        writeln!(f, "  ack           {}", self.ack)?;
        writeln!(f, "  inclusion     {}", self.inclusion)?;
        let BlockProductionStats { first, last, count, tx_max, tx_p50, interval, gas_total } =
            self.blocks;
        writeln!(
            f,
            "  blocks        {count} with transactions ({first} to {last}), p50 {tx_p50}, max {tx_max} transactions, {:.1} Mgas/s",
            gas_total as f64 / 1e6 / self.include_s.max(1e-9)
        )?;
        writeln!(f, "  block time    {interval}")?;
        for ProcessCpuUsage { pid, ms, ms_per_tx } in &self.cpu {
            writeln!(f, "  cpu pid {pid:<6} {ms} ms, {ms_per_tx:.4} ms a transaction")?;
        }
        if let Some(ProcessCpuUsage { ms, ms_per_tx, .. }) = &self.own_cpu {
            write!(f, "  cpu loader    {ms} ms, {ms_per_tx:.4} ms a transaction")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_test_percentiles_are_computed_over_all_samples() {
        let latency = LatencyPercentiles::from_micros((1..=1000).map(|ms| ms * 1000));
        let LatencyPercentiles { p50_ms, p90_ms, p99_ms, max_ms, .. } = latency;
        for (found, expected) in
            [(p50_ms, 500.0), (p90_ms, 900.0), (p99_ms, 990.0), (max_ms, 1000.0)]
        {
            assert!((found / expected - 1.0).abs() < 0.002, "{found} {expected}");
        }
        assert_eq!(LatencyPercentiles::from_micros([]), LatencyPercentiles::default());
    }

    #[test]
    fn load_test_passes_only_if_every_transaction_succeeded_exactly_once() {
        let clean =
            || SendWorkloadReport { count: 2, acked: 2, succeeded: 2, ..Default::default() };
        assert!(clean().all_succeeded_once());
        for dirty in [
            SendWorkloadReport { succeeded: 1, lost: 1, ..clean() },
            SendWorkloadReport { succeeded: 1, failed: 1, ..clean() },
            SendWorkloadReport { rejected: 1, ..clean() },
            SendWorkloadReport { duplicated: 1, ..clean() },
            SendWorkloadReport { unanswered: 1, ..clean() },
        ] {
            assert!(!dirty.all_succeeded_once(), "{dirty:?}");
        }
    }
}
