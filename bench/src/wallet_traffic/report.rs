//! The report of `blockraft-bench wallets`.

use super::library::WalletLibrary;
use crate::{
    cluster_harness::ScenarioReport,
    stats::{SampleSpread, median},
    text_table::TableLayout,
    workload_sender::report::LatencyPercentiles,
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

const TABLE: TableLayout<'static> = TableLayout::Markdown(&[
    "client",
    "system",
    "payments/s",
    "ratio (range)",
    "p50, ms",
    "p99, ms",
    "busiest member, cores",
    "failed transactions",
    "stale reads",
    "errors",
]);

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WalletRun {
    pub(super) payments_per_s: f64,
    /// The time from a payment's first request to its last response.
    pub(super) latency: LatencyPercentiles,
    /// The highest CPU use of a member, if it is known.
    pub(super) busiest_member_cores: Option<f64>,
    /// Whether the transactions had the workload's gas limits and fees.
    pub(super) is_prepared: bool,
    /// Number of transactions that have a receipt, including those outside the measured period.
    pub(super) mined_txs: u64,
    /// Number of those that have failed, by the selector of the function that they call.
    pub(super) failed_txs: BTreeMap<String, u64>,
    pub(super) stale_reads: u64,
    /// Number of errors by their text.
    pub(super) errors: BTreeMap<String, u64>,
}

impl WalletRun {
    pub(super) fn is_passed(&self) -> bool {
        self.payments_per_s > 0.0
            && self.stale_reads == 0
            && self.errors.is_empty()
            && !self.has_too_many_failed_txs()
    }

    fn failed_tx_count(&self) -> u64 {
        self.failed_txs.values().sum()
    }

    /// Returns whether a prepared transaction has failed, or 1 % of the estimated ones. No estimate
    /// covers the work that other wallets' later transactions cause, such as crossing a tick.
    fn has_too_many_failed_txs(&self) -> bool {
        let failed = self.failed_tx_count();
        failed > 0 && (self.is_prepared || 100 * failed >= self.mined_txs)
    }
}

/// The results of each library at each system.
#[derive(Debug, Default, Serialize)]
pub(super) struct WalletTrafficReport {
    rows: Vec<SystemResult>,
}

#[derive(Debug, Serialize)]
struct SystemResult {
    client: WalletLibrary,
    system: String,
    /// The throughput relative to the first system's in the same repetition.
    ratio: SampleSpread,
    runs: Vec<WalletRun>,
}

impl WalletTrafficReport {
    /// Adds the runs of the named systems, of which the first is the baseline.
    pub(super) fn add_comparison(
        &mut self,
        client: WalletLibrary,
        systems: Vec<(String, Vec<WalletRun>)>,
    ) {
        let baseline: Vec<_> = systems[0].1.iter().map(|run| run.payments_per_s).collect();
        for (system, runs) in systems {
            let ratios = runs.iter().zip(&baseline).map(|(run, first)| run.payments_per_s / first);
            let ratio = SampleSpread::from_values(ratios);
            self.rows.push(SystemResult { client, system, ratio, runs });
        }
    }
}

impl SystemResult {
    /// Formats the medians of the measurements, and the sums of the faults.
    fn format_row(&self) -> String {
        let runs = || self.runs.iter();
        let rounded = |of: fn(&WalletRun) -> f64| format!("{:.0}", median(runs().map(of)));
        let cores: Option<Vec<_>> = runs().map(|run| run.busiest_member_cores).collect();
        let SampleSpread { min, value, max } = self.ratio;
        let ratio = format!("{value:.2}x ({min:.2} to {max:.2})");
        let failed: u64 = runs().map(WalletRun::failed_tx_count).sum();
        let mined: u64 = runs().map(|run| run.mined_txs).sum();
        TABLE.format_row(&[
            &self.client.to_string(),
            &self.system,
            &rounded(|run| run.payments_per_s),
            if value.is_finite() { &ratio } else { "-" },
            &rounded(|run| run.latency.p50_ms),
            &rounded(|run| run.latency.p99_ms),
            &cores.map_or_else(|| "-".to_owned(), |cores| format!("{:.2}", median(cores))),
            &format!("{failed} of {mined}"),
            &runs().map(|run| run.stale_reads).sum::<u64>().to_string(),
            &runs().flat_map(|run| run.errors.values()).sum::<u64>().to_string(),
        ])
    }
}

impl ScenarioReport for WalletTrafficReport {
    fn is_passed(&self) -> bool {
        self.rows.iter().flat_map(|row| &row.runs).all(WalletRun::is_passed)
    }
}

impl fmt::Display for WalletTrafficReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&TABLE.format_header())?;
        self.rows.iter().try_for_each(|row| write!(f, "\n{}", row.format_row()))?;
        for SystemResult { client, system, runs, .. } in &self.rows {
            for (text, count) in runs.iter().flat_map(|run| &run.errors) {
                write!(f, "\n{client} at {system}, {count} times: {text:?}")?;
            }
            for (selector, count) in runs.iter().flat_map(|run| &run.failed_txs) {
                write!(f, "\n{client} at {system}: {count} calls of {selector} have failed")?;
            }
            if runs.iter().any(WalletRun::has_too_many_failed_txs) {
                write!(f, "\n{client} at {system}: too many transactions have failed")?;
            }
            if runs.iter().any(|run| run.payments_per_s == 0.0 && run.errors.is_empty()) {
                write!(f, "\n{client} at {system}: no payment ended in time; raise --seconds")?;
            }
        }
        Ok(())
    }
}
