//! The report of the scaling benchmark.

use crate::{
    cluster_harness::ScenarioReport,
    stats::{self, median},
    text_table::{TableColumn, TableLayout},
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// Maximum variation of the measured CPU speed between runs, in percent. More indicates that
/// another program used the machine.
const CALIBRATION_DRIFT_PERCENT_MAX: f64 = 10.0;

/// The columns of the text report.
const SCALE_TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    TableColumn::Left("workload", 16),
    TableColumn::Right("nodes", 6),
    TableColumn::Right("quota", 8),
    TableColumn::Right("tx/s (min-max)", 24),
    TableColumn::Right("ratio", 8),
    TableColumn::Right("equal CPU", 11),
    TableColumn::Right("CPU us/tx, all nodes", 22),
    TableColumn::Right("leader", 9),
    TableColumn::Right("log/raw", 9),
    TableColumn::Right("wire B", 9),
    TableColumn::Right("followers", 11),
    TableColumn::Trailing("throttled"),
]);

/// The measurements of one run of a workload on one cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterScalingRunResult {
    pub(crate) workload: String,
    pub(crate) nodes: u16,
    /// CPU quota of each node, in percent of a core; 0 means no quota.
    pub(crate) quota: u64,
    /// Whether the cluster ran with `--distribution off`, so that the leader executed all
    /// transactions itself.
    pub(crate) is_sharing_off: bool,
    pub(crate) leader: u64,
    /// Included transactions per second.
    pub(crate) rate: f64,
    /// CPU time per transaction of each node in microseconds, in the order of node ids.
    pub(crate) cpu_us: Vec<f64>,
    pub(crate) loader_us: f64,
    /// For each node, the number of quota periods in which it was throttled.
    pub(crate) throttled: Vec<u64>,
    pub(crate) loader_throttled: u64,
    /// Bytes written to the leader's Raft log.
    pub(crate) log_bytes: u64,
    /// Bytes that all nodes sent to each other.
    pub(crate) wire_bytes: u64,
    /// Number of transactions that a follower executed and whose execution outcome the leader
    /// reused.
    pub(crate) shared: u64,
    /// Total size of the raw transactions, in bytes.
    pub(crate) raw_bytes: u64,
    pub(crate) transactions: u64,
    pub(crate) blocks: u64,
    /// Whether every transaction was included once and succeeded.
    pub(crate) clean: bool,
}

impl ClusterScalingRunResult {
    fn total_cpu_us(&self) -> f64 {
        self.cpu_us.iter().sum()
    }

    fn leader_cpu_percent(&self) -> f64 {
        100.0 * self.cpu_us.get(self.leader as usize - 1).unwrap_or(&0.0)
            / self.total_cpu_us().max(1e-9)
    }

    fn log_bytes_per_raw_byte(&self) -> f64 {
        self.log_bytes as f64 / self.raw_bytes.max(1) as f64
    }

    fn wire_bytes_per_tx(&self) -> f64 {
        self.wire_bytes as f64 / self.transactions.max(1) as f64
    }

    fn follower_executed_percent(&self) -> f64 {
        100.0 * self.shared as f64 / self.transactions.max(1) as f64
    }

    fn are_all_nodes_throttled(&self) -> bool {
        self.throttled.iter().all(|periods| *periods > 0)
    }
}

impl fmt::Display for ClusterScalingRunResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu: Vec<_> = self.cpu_us.iter().map(|us| format!("{us:.0}")).collect();
        write!(
            f,
            "{} on {}{} at {} %: {:.0}/s, CPU us/tx {} (leader {}: {:.0} %, loader {:.0}), throttled {:?} \
             (loader {}), {} blocks, {:.0} % executed by followers",
            self.workload,
            self.nodes,
            if self.is_sharing_off { " without sharing" } else { "" },
            self.quota,
            self.rate,
            cpu.join(" "),
            self.leader,
            self.leader_cpu_percent(),
            self.loader_us,
            self.throttled,
            self.loader_throttled,
            self.blocks,
            self.follower_executed_percent(),
        )
    }
}

/// The range of CPU speeds, in hashes per millisecond, that a fixed loop measured before each run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CpuSpeedCalibration {
    min: f64,
    max: f64,
}

impl CpuSpeedCalibration {
    /// Records one measured speed, in hashes per millisecond.
    pub(crate) fn record_hash_rate(&mut self, rate: f64) {
        self.min = if self.min == 0.0 { rate } else { self.min.min(rate) };
        self.max = self.max.max(rate);
    }

    fn drift_percent(&self) -> f64 {
        100.0 * (self.max - self.min) / self.max.max(1e-9)
    }
}

/// The median, minimum and maximum of repeated measurements, with the field names of this command's
/// JSON report.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct MedianAndRange {
    median: f64,
    min: f64,
    max: f64,
}

impl MedianAndRange {
    fn from_values(values: impl Iterator<Item = f64>) -> Self {
        let stats::SampleSpread { min, value: median, max } =
            stats::SampleSpread::from_values(values);
        Self { median, min, max }
    }
}

/// A row of the scaling report, which aggregates all runs of one configuration.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct ClusterScalingReportRow {
    workload: String,
    nodes: u16,
    quota: u64,
    is_sharing_off: bool,
    rate: MedianAndRange,
    /// Throughput relative to the first cluster configuration that ran the same workload.
    ratio: f64,
    /// Throughput relative to one node with the CPU of all members; absent for a single node, and
    /// where that was not measured.
    ratio_at_equal_cpu: Option<f64>,
    /// CPU time per transaction of all nodes together, in microseconds.
    cpu_us: MedianAndRange,
    leader_percent: MedianAndRange,
    log_ratio: MedianAndRange,
    wire_bytes_per_tx: MedianAndRange,
    /// Percentage of transactions that a follower executed and whose execution outcome the leader
    /// reused.
    shared_percent: MedianAndRange,
    /// Whether the CPU quota was the bottleneck of every node in every run.
    throttled: bool,
    loader_throttled: bool,
}

/// The geometric mean of one cluster size's speedup, with and without distributed execution, over
/// the workloads that ran both ways.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct MeanSpeedup {
    nodes: u16,
    ratio: f64,
    ratio_without_sharing: f64,
}

impl MeanSpeedup {
    /// Returns the mean speedups of each cluster size.
    fn per_cluster_size(rows: &[ClusterScalingReportRow]) -> Vec<Self> {
        let mut logarithms: BTreeMap<u16, Vec<[f64; 2]>> = BTreeMap::new();
        for off in rows.iter().filter(|row| row.is_sharing_off) {
            let is_shared = |row: &&ClusterScalingReportRow| {
                row.workload == off.workload && row.nodes == off.nodes && !row.is_sharing_off
            };
            let pair =
                rows.iter().find(is_shared).map(|shared| [shared.ratio.ln(), off.ratio.ln()]);
            logarithms.entry(off.nodes).or_default().extend(pair);
        }
        let mut means = Vec::new();
        for (nodes, pairs) in logarithms {
            let mean = |index: usize| {
                (pairs.iter().map(|pair| pair[index]).sum::<f64>() / pairs.len() as f64).exp()
            };
            means.push(Self { nodes, ratio: mean(0), ratio_without_sharing: mean(1) });
        }
        means
    }
}

/// The result of the `scale` command.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterScalingReport {
    rows: Vec<ClusterScalingReportRow>,
    means: Vec<MeanSpeedup>,
    calibration: CpuSpeedCalibration,
    runs: Vec<ClusterScalingRunResult>,
}

impl ClusterScalingReport {
    /// Aggregates the runs into one row for each configuration. There must be at least one run.
    pub(crate) fn from_runs(
        runs: Vec<ClusterScalingRunResult>,
        calibration: CpuSpeedCalibration,
    ) -> Self {
        let mut order = Vec::new();
        for run in &runs {
            let key = (run.workload.clone(), run.nodes, run.quota, run.is_sharing_off);
            if !order.contains(&key) {
                order.push(key);
            }
        }
        let mut first_rates = BTreeMap::new();
        let rows = order.into_iter().map(|(workload, nodes, quota, is_sharing_off)| {
            let config_runs: Vec<&ClusterScalingRunResult> = runs
                .iter()
                .filter(|r| r.workload == workload && r.nodes == nodes && r.quota == quota)
                .filter(|run| run.is_sharing_off == is_sharing_off)
                .collect();
            let spread = |value: fn(&ClusterScalingRunResult) -> f64| {
                MedianAndRange::from_values(config_runs.iter().map(|run| value(run)))
            };
            let rate = spread(|run| run.rate);
            let first = *first_rates.entry(workload.clone()).or_insert(rate.median);
            let whole = |run: &&ClusterScalingRunResult| {
                (&run.workload, run.nodes, run.quota) == (&workload, 1, quota * u64::from(nodes))
            };
            let whole: Vec<f64> = runs.iter().filter(whole).map(|run| run.rate).collect();
            let is_comparable = nodes > 1 && quota > 0 && !whole.is_empty();
            ClusterScalingReportRow {
                ratio_at_equal_cpu: is_comparable.then(|| rate.median / median(whole)),
                nodes,
                quota,
                is_sharing_off,
                ratio: rate.median / first,
                rate,
                cpu_us: spread(ClusterScalingRunResult::total_cpu_us),
                leader_percent: spread(ClusterScalingRunResult::leader_cpu_percent),
                log_ratio: spread(ClusterScalingRunResult::log_bytes_per_raw_byte),
                wire_bytes_per_tx: spread(ClusterScalingRunResult::wire_bytes_per_tx),
                shared_percent: spread(ClusterScalingRunResult::follower_executed_percent),
                throttled: config_runs.iter().all(|run| run.are_all_nodes_throttled()),
                loader_throttled: config_runs.iter().any(|run| run.loader_throttled > 0),
                workload,
            }
        });
        let rows: Vec<ClusterScalingReportRow> = rows.collect();
        Self { means: MeanSpeedup::per_cluster_size(&rows), rows, calibration, runs }
    }
}

impl ScenarioReport for ClusterScalingReport {
    fn is_passed(&self) -> bool {
        self.runs.iter().all(|run| run.clean)
    }
}

impl fmt::Display for ClusterScalingReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", SCALE_TABLE.format_header())?;
        for row in &self.rows {
            let spread =
                |s: &MedianAndRange| format!("{:.0} ({:.0}-{:.0})", s.median, s.min, s.max);
            let nodes = format!("{}{}", row.nodes, if row.is_sharing_off { " off" } else { "" });
            let throttling = if row.quota == 0 {
                "no quota"
            } else if !row.throttled {
                "NOT ALL NODES: the quota did not bind"
            } else if row.loader_throttled {
                "nodes, and the loader too"
            } else {
                "nodes"
            };
            let line = SCALE_TABLE.format_row(&[
                &row.workload,
                &nodes,
                &format!("{}%", row.quota),
                &spread(&row.rate),
                &format!("{:.2}x", row.ratio),
                &row.ratio_at_equal_cpu
                    .map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}x")),
                &spread(&row.cpu_us),
                &format!("{:.0}%", row.leader_percent.median),
                &format!("{:.2}", row.log_ratio.median),
                &format!("{:.0}", row.wire_bytes_per_tx.median),
                &format!("{:.0}%", row.shared_percent.median),
                throttling,
            ]);
            writeln!(f, "{line}")?;
        }
        writeln!(
            f,
            "ratio: against the first row of the workload; equal CPU: against one node with the quotas of all members\n\
             followers: transactions that a follower executed and the leader kept"
        )?;
        for MeanSpeedup { nodes, ratio, ratio_without_sharing } in &self.means {
            writeln!(
                f,
                "{nodes} members on real contracts, geometric mean: {ratio:.2}x, and {ratio_without_sharing:.2}x with sharing off"
            )?;
        }
        let drift = self.calibration.drift_percent();
        write!(
            f,
            "every block replayed serially: roots, receipts and gas are equal\ncalibration drift {drift:.1} %"
        )?;
        if drift > CALIBRATION_DRIFT_PERCENT_MAX {
            write!(f, ": something else used the machine, the rates do not count")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(nodes: u16, rate: f64, cpu_us: &[f64]) -> ClusterScalingRunResult {
        ClusterScalingRunResult {
            workload: "transfer".to_owned(),
            nodes,
            quota: 20,
            is_sharing_off: false,
            leader: 1,
            rate,
            cpu_us: cpu_us.to_vec(),
            loader_us: 2.0,
            throttled: vec![1; cpu_us.len()],
            loader_throttled: 0,
            log_bytes: 150,
            wire_bytes: 300,
            shared: 1,
            raw_bytes: 100,
            transactions: 1,
            blocks: 3,
            clean: true,
        }
    }

    #[test]
    fn runs_of_one_configuration_aggregate_into_one_report_row() {
        let runs = vec![run(1, 100.0, &[70.0]), run(3, 210.0, &[40.0, 30.0, 30.0])];
        let more = vec![run(1, 120.0, &[72.0]), run(3, 230.0, &[40.0, 30.0, 30.0])];
        let scale =
            ClusterScalingReport::from_runs([runs, more].concat(), CpuSpeedCalibration::default());
        assert_eq!(scale.rows.len(), 2);
        let row = &scale.rows[1];
        assert_eq!((row.nodes, row.ratio, row.leader_percent.median), (3, 2.0, 40.0));
        assert_eq!(row.rate, MedianAndRange { median: 220.0, min: 210.0, max: 230.0 });
        assert!(row.throttled && scale.is_passed());
        assert_eq!(row.ratio_at_equal_cpu, None);
    }

    #[test]
    fn ratios_with_and_without_sharing_are_averaged_over_the_workloads() {
        let mut runs = vec![run(1, 100.0, &[70.0]), run(3, 900.0, &[40.0; 3])];
        for (workload, shared, off) in [("safe", 100.0, 50.0), ("mix", 400.0, 200.0)] {
            for (nodes, rate, is_sharing_off) in
                [(1, 100.0, false), (3, shared, false), (3, off, true)]
            {
                runs.push(ClusterScalingRunResult {
                    workload: workload.to_owned(),
                    is_sharing_off,
                    ..run(nodes, rate, &[40.0])
                });
            }
        }
        let text =
            ClusterScalingReport::from_runs(runs, CpuSpeedCalibration::default()).to_string();
        assert!(text.contains("geometric mean: 2.00x, and 1.00x with sharing off"), "{text}");
    }

    #[test]
    fn cluster_is_compared_with_a_single_node_of_equal_total_cpu() {
        let whole = ClusterScalingRunResult { quota: 60, ..run(1, 400.0, &[70.0]) };
        let runs = vec![run(1, 100.0, &[70.0]), run(3, 200.0, &[40.0; 3]), whole];
        let scale = ClusterScalingReport::from_runs(runs, CpuSpeedCalibration::default());
        let ratios: Vec<_> = scale.rows.iter().map(|row| row.ratio_at_equal_cpu).collect();
        assert_eq!(ratios, [None, Some(0.5), None]);
        assert!(scale.to_string().contains("2.00x      0.50x"), "{scale}");
    }
}
