//! The report of `blockraft-bench wallets`.

use super::library::WalletLibrary;
use blockraft_harness::{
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
    "ratio per CPU",
    "p50, ms",
    "p99, ms",
    "busiest member, cores",
    "forwarder, cores",
    "total, cores",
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
    /// The CPU use of the forwarder, if the command has started one.
    pub(super) forwarder_cores: Option<f64>,
    /// The CPU use of all members and the forwarder, if it is known.
    pub(super) total_cores: Option<f64>,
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

    fn payments_per_cpu_second(&self) -> Option<f64> {
        self.total_cores.map(|cores| self.payments_per_s / cores)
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
#[serde(rename_all = "camelCase")]
struct SystemResult {
    client: WalletLibrary,
    system: String,
    /// The throughput relative to the first system's in the same repetition.
    ratio: SampleSpread,
    /// The payments for each second of total CPU time, relative to the first system's in the same
    /// repetition.
    ratio_per_cpu: Option<SampleSpread>,
    runs: Vec<WalletRun>,
}

impl WalletTrafficReport {
    /// Adds the runs of the named systems, of which the first is the baseline.
    pub(super) fn add_comparison(
        &mut self,
        client: WalletLibrary,
        systems: Vec<(String, Vec<WalletRun>)>,
    ) {
        let baseline = systems[0].1.clone();
        for (system, runs) in systems {
            let pairs = || runs.iter().zip(&baseline);
            let ratios = pairs().map(|(run, first)| run.payments_per_s / first.payments_per_s);
            let ratio = SampleSpread::from_values(ratios);
            let ratios_per_cpu: Option<Vec<_>> = pairs()
                .map(|(run, first)| {
                    Some(run.payments_per_cpu_second()? / first.payments_per_cpu_second()?)
                })
                .collect();
            let ratio_per_cpu = ratios_per_cpu.map(SampleSpread::from_values);
            self.rows.push(SystemResult { client, system, ratio, ratio_per_cpu, runs });
        }
    }
}

impl SystemResult {
    /// Formats the medians of the measurements, and the sums of the faults.
    fn format_row(&self) -> String {
        let runs = || self.runs.iter();
        let rounded = |of: fn(&WalletRun) -> f64| format!("{:.0}", median(runs().map(of)));
        let cores = |of: fn(&WalletRun) -> Option<f64>| {
            let cores: Option<Vec<_>> = runs().map(of).collect();
            cores.map_or_else(|| "-".to_owned(), |cores| format!("{:.2}", median(cores)))
        };
        let failed: u64 = runs().map(WalletRun::failed_tx_count).sum();
        let mined: u64 = runs().map(|run| run.mined_txs).sum();
        TABLE.format_row(&[
            &self.client.to_string(),
            &self.system,
            &rounded(|run| run.payments_per_s),
            &format_ratio(Some(self.ratio)),
            &format_ratio(self.ratio_per_cpu),
            &rounded(|run| run.latency.p50_ms),
            &rounded(|run| run.latency.p99_ms),
            &cores(|run| run.busiest_member_cores),
            &cores(|run| run.forwarder_cores),
            &cores(|run| run.total_cores),
            &format!("{failed} of {mined}"),
            &runs().map(|run| run.stale_reads).sum::<u64>().to_string(),
            &runs().flat_map(|run| run.errors.values()).sum::<u64>().to_string(),
        ])
    }
}

fn format_ratio(ratio: Option<SampleSpread>) -> String {
    match ratio {
        Some(SampleSpread { min, value, max }) if value.is_finite() => {
            format!("{value:.2}x ({min:.2} to {max:.2})")
        }
        _ => "-".to_owned(),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn run(payments_per_s: f64, total_cores: Option<f64>) -> WalletRun {
        WalletRun {
            payments_per_s,
            latency: LatencyPercentiles::default(),
            busiest_member_cores: None,
            forwarder_cores: None,
            total_cores,
            is_prepared: false,
            mined_txs: 1,
            failed_txs: BTreeMap::new(),
            stale_reads: 0,
            errors: BTreeMap::new(),
        }
    }

    #[test]
    fn ratio_per_cpu_divides_by_the_total_cpu_if_that_is_known() {
        for (one_node_cores, cluster_cores, expected) in [
            (Some(0.25), Some(1.0), "| 3.00x (3.00 to 3.00) | 0.75x (0.75 to 0.75) |"),
            (None, None, "| 3.00x (3.00 to 3.00) | - |"),
        ] {
            let systems = vec![
                ("1-direct".to_owned(), vec![run(100.0, one_node_cores)]),
                ("3-address".to_owned(), vec![run(300.0, cluster_cores)]),
            ];
            let mut report = WalletTrafficReport::default();
            report.add_comparison(WalletLibrary::Viem, systems);
            assert!(report.to_string().contains(expected), "{report}");
        }
    }
}
