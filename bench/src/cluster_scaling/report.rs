//! The report of the scaling benchmark.

use super::{
    cpu_model::{ClusterCpuModel, ClusterCpuTimes, MODEL_TABLE},
    paired_ratio::{PairedRatio, SPEED_DRIFT_PERCENT_MAX, ThroughputSample, speed_drift_percent},
    program_comparison::ProgramComparison,
    run_result::ClusterScalingRunResult,
};
use blockraft_harness::{
    cluster_harness::ScenarioReport,
    stats,
    text_table::{TableColumn, TableLayout},
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// The columns of the text report.
const SCALE_TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    TableColumn::Left("workload", 16),
    TableColumn::Right("nodes", 8),
    TableColumn::Right("quota", 8),
    TableColumn::Right("tx/s (min-max)", 24),
    TableColumn::Right("ratio (min-max)", 20),
    TableColumn::Right("equal CPU", 20),
    TableColumn::Right("CPU us/tx, all nodes", 22),
    TableColumn::Right("leader", 22),
    TableColumn::Right("a follower", 22),
    TableColumn::Right("sealed", 8),
    TableColumn::Right("log/raw", 9),
    TableColumn::Right("wire B", 9),
    TableColumn::Right("followers", 11),
    TableColumn::Trailing("throttled"),
]);

/// The range of CPU speeds, in hashes per millisecond, that a fixed loop measured around the runs.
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
        speed_drift_percent(self.min, self.max)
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
    is_baseline_program: bool,
    rate: MedianAndRange,
    /// Throughput relative to the baseline: the median of `paired_ratio`.
    ratio: f64,
    paired_ratio: PairedRatio,
    /// Throughput relative to one node with the CPU of all members; absent for a single node, and
    /// where that was not measured.
    ratio_at_equal_cpu: Option<f64>,
    /// The pairs of which `ratio_at_equal_cpu` is the median.
    paired_ratio_at_equal_cpu: Option<PairedRatio>,
    /// CPU time per transaction of all nodes together, in microseconds.
    cpu_us: MedianAndRange,
    leader_cpu_us: MedianAndRange,
    /// The mean over the followers; absent for a single node.
    follower_cpu_us: Option<MedianAndRange>,
    leader_percent: MedianAndRange,
    sealed_percent: MedianAndRange,
    /// The model that follows from this cluster; absent if one node was not measured.
    model: Option<ClusterCpuModel>,
    log_ratio: MedianAndRange,
    wire_bytes_per_tx: MedianAndRange,
    /// Percentage of transactions that a follower executed and whose execution outcome the leader
    /// reused.
    shared_percent: MedianAndRange,
    /// Whether the CPU quota was the bottleneck of every node in every run.
    throttled: bool,
    loader_throttled: bool,
}

impl ClusterScalingReportRow {
    /// Aggregates those of `runs` that have the configuration of `example`.
    fn from_runs(example: &ClusterScalingRunResult, runs: &[ClusterScalingRunResult]) -> Self {
        let samples = throughput_samples(runs, |run| run.has_config_of(example));
        let baselines = throughput_samples(runs, |run| run.is_baseline);
        let equal_cpu_nodes = throughput_samples(runs, |run| run.has_total_quota_of(example));
        let paired_ratio =
            PairedRatio::from_samples(&samples, &baselines).expect("every group has a baseline");
        let paired_ratio_at_equal_cpu = PairedRatio::from_samples(&samples, &equal_cpu_nodes);

        let own_runs: Vec<_> = runs.iter().filter(|run| run.has_config_of(example)).collect();
        let spread = |value: fn(&ClusterScalingRunResult) -> f64| {
            MedianAndRange::from_values(own_runs.iter().map(|run| value(run)))
        };
        Self {
            workload: example.workload.clone(),
            nodes: example.nodes,
            quota: example.quota,
            is_sharing_off: example.is_sharing_off,
            is_baseline_program: example.is_baseline_program,
            rate: spread(|run| run.rate),
            ratio: paired_ratio.median,
            paired_ratio,
            ratio_at_equal_cpu: paired_ratio_at_equal_cpu.map(|ratio| ratio.median),
            paired_ratio_at_equal_cpu,
            cpu_us: spread(ClusterScalingRunResult::total_cpu_us),
            leader_cpu_us: spread(ClusterScalingRunResult::leader_cpu_us),
            follower_cpu_us: (example.nodes > 1)
                .then(|| spread(ClusterScalingRunResult::follower_cpu_us)),
            sealed_percent: spread(|run| run.sealed_percent),
            model: None,
            leader_percent: spread(ClusterScalingRunResult::leader_cpu_percent),
            log_ratio: spread(ClusterScalingRunResult::log_bytes_per_raw_byte),
            wire_bytes_per_tx: spread(ClusterScalingRunResult::wire_bytes_per_tx),
            shared_percent: spread(ClusterScalingRunResult::follower_executed_percent),
            throttled: own_runs.iter().all(|run| run.are_all_nodes_throttled()),
            loader_throttled: own_runs.iter().any(|run| run.loader_throttled > 0),
        }
    }

    /// Derives the model from this row and the comparable ones of `rows`.
    fn fit_model(&self, rows: &[Self]) -> Option<ClusterCpuModel> {
        if self.nodes == 1 || self.is_sharing_off {
            return None;
        }

        let comparable = rows.iter().filter(|row| {
            row.workload == self.workload
                && row.quota == self.quota
                && row.is_baseline_program == self.is_baseline_program
        });
        let one_node = comparable.clone().find(|row| row.nodes == 1)?;
        let off = comparable.clone().find(|row| row.nodes == self.nodes && row.is_sharing_off);
        let off = off.map(Self::cpu_times);
        Some(ClusterCpuModel::fit(one_node.cpu_us.median, self.nodes, self.cpu_times(), off))
    }

    fn cpu_times(&self) -> ClusterCpuTimes {
        ClusterCpuTimes {
            total_us: self.cpu_us.median,
            leader_us: self.leader_cpu_us.median,
            follower_share: self.shared_percent.median / 100.0,
        }
    }

    fn format_nodes(&self) -> String {
        let mode = if self.is_sharing_off { " off" } else { "" };
        let program = if self.is_baseline_program { " base" } else { "" };
        format!("{}{mode}{program}", self.nodes)
    }

    fn has_skewed_ratio(&self) -> bool {
        self.paired_ratio.is_skewed_by_drift
            || self.paired_ratio_at_equal_cpu.is_some_and(|ratio| ratio.is_skewed_by_drift)
    }

    fn format_line(&self) -> String {
        let spread = |s: &MedianAndRange| format!("{:.0} ({:.0}-{:.0})", s.median, s.min, s.max);
        let precise = |s: &MedianAndRange| format!("{:.1} ({:.1}-{:.1})", s.median, s.min, s.max);
        let throttling = if self.quota == 0 {
            "no quota"
        } else if !self.throttled {
            "NOT ALL NODES reached their quota"
        } else if self.loader_throttled {
            "nodes and load generator"
        } else {
            "nodes"
        };

        SCALE_TABLE.format_row(&[
            &self.workload,
            &self.format_nodes(),
            &format!("{}%", self.quota),
            &spread(&self.rate),
            &self.paired_ratio.to_string(),
            &self
                .paired_ratio_at_equal_cpu
                .map_or_else(|| "-".to_owned(), |ratio| ratio.to_string()),
            &spread(&self.cpu_us),
            &precise(&self.leader_cpu_us),
            &self.follower_cpu_us.as_ref().map_or_else(|| "-".to_owned(), precise),
            &format!("{:.0}%", self.sealed_percent.median),
            &format!("{:.2}", self.log_ratio.median),
            &format!("{:.0}", self.wire_bytes_per_tx.median),
            &format!("{:.0}%", self.shared_percent.median),
            throttling,
        ])
    }
}

fn throughput_samples(
    runs: &[ClusterScalingRunResult],
    is_selected: impl Fn(&ClusterScalingRunResult) -> bool,
) -> Vec<ThroughputSample> {
    let selected = runs.iter().filter(|run| is_selected(run));
    selected
        .map(|run| ThroughputSample {
            group: run.group,
            rate: run.rate,
            hashes_per_ms: run.hashes_per_ms,
        })
        .collect()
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
    #[serde(skip_serializing_if = "Option::is_none")]
    against_baseline: Option<ProgramComparison>,
    calibration: CpuSpeedCalibration,
    runs: Vec<ClusterScalingRunResult>,
}

impl ClusterScalingReport {
    /// Aggregates the runs into one row for each configuration. Every group must have a baseline.
    pub(crate) fn from_runs(
        runs: Vec<ClusterScalingRunResult>,
        calibration: CpuSpeedCalibration,
    ) -> Self {
        let mut examples: Vec<&ClusterScalingRunResult> = Vec::new();
        for run in &runs {
            if !examples.iter().any(|example| example.has_config_of(run)) {
                examples.push(run);
            }
        }

        // A workload's rows are its baseline, the other sizes, the sizes without sharing, and the
        // single nodes with a larger quota.
        examples.sort_by_key(|example| {
            let workload_position = runs.iter().position(|run| run.workload == example.workload);
            (workload_position, example.quota, example.is_sharing_off, !example.is_baseline)
        });
        let mut rows: Vec<_> = examples
            .into_iter()
            .map(|example| ClusterScalingReportRow::from_runs(example, &runs))
            .collect();
        for index in 0..rows.len() {
            rows[index].model = rows[index].fit_model(&rows);
        }

        Self {
            means: MeanSpeedup::per_cluster_size(&rows),
            against_baseline: ProgramComparison::from_runs(&runs),
            rows,
            calibration,
            runs,
        }
    }

    /// Writes whether the figures include sealing.
    fn write_sealing(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percents = self.runs.iter().map(|run| run.sealed_percent);
        let unsealed_count = percents.clone().filter(|percent| *percent == 0.0).count();
        if unsealed_count > 0 {
            return writeln!(
                f,
                "SEALING IS NOT INCLUDED in {unsealed_count} of {} runs, in which a node wrote no segment: \
                 runs are long enough without --count",
                self.runs.len()
            );
        }

        let lowest = MedianAndRange::from_values(percents).min;
        writeln!(
            f,
            "sealing is included: in every run, every node sealed at least {lowest:.0} % of the measured transactions"
        )
    }

    fn write_models(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rows.iter().all(|row| row.model.is_none()) {
            return Ok(());
        }

        writeln!(f, "\n{}", MODEL_TABLE.format_header())?;
        for row in &self.rows {
            if let Some(model) = &row.model {
                writeln!(f, "{}", model.format_line(&row.workload, &row.format_nodes()))?;
            }
        }
        writeln!(
            f,
            "D: divisible work; L: the leader's own work; F: work that every follower repeats\n\
             the busiest of N members needs max((D + L + (N - 1) F) / N, L); ceiling: any number of members against one node"
        )
    }

    /// Writes how much the machine's speed varied, and which figures that makes unreliable.
    fn write_drift(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let drift = self.calibration.drift_percent();
        write!(f, "the machine's speed varied by {drift:.1} %")?;
        if drift <= SPEED_DRIFT_PERCENT_MAX {
            return Ok(());
        }

        f.write_str(", so tx/s and CPU times are approximate\n")?;
        if self.rows.iter().any(ClusterScalingReportRow::has_skewed_ratio) {
            f.write_str(
                "it also differed between paired runs, so ratios marked ? and their means are unreliable: \
                 raise --repeats, or use a quieter machine",
            )
        } else {
            f.write_str("the ratios are valid: paired runs had similar speeds")
        }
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
            writeln!(f, "{}", row.format_line())?;
        }
        let reference = if self.against_baseline.is_some() {
            "the same size with the baseline program (base)"
        } else {
            "the first row of the workload"
        };
        writeln!(
            f,
            "ratio: against {reference}; equal CPU: against one node with the quotas of all members\n\
             both are medians of the ratios between neighbouring runs\n\
             leader, a follower: CPU us/tx; followers: transactions that a follower executed and the leader kept"
        )?;

        for MeanSpeedup { nodes, ratio, ratio_without_sharing } in &self.means {
            writeln!(
                f,
                "{nodes} members on real contracts, geometric mean: {ratio:.2}x, and {ratio_without_sharing:.2}x with sharing off"
            )?;
        }

        self.write_models(f)?;
        if let Some(comparison) = &self.against_baseline {
            writeln!(f, "\n{comparison}")?;
        }

        writeln!(f, "\nevery block replayed serially: roots, receipts and gas are equal")?;
        self.write_sealing(f)?;
        self.write_drift(f)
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
            group: 1,
            is_baseline: nodes == 1,
            hashes_per_ms: 1_000.0,
            ..Default::default()
        }
    }

    /// Returns a report on one node and on three members that are twice as fast. Each element has
    /// the machine's speed during the two runs of a group.
    fn report_at_speeds(speeds: &[[f64; 2]]) -> ClusterScalingReport {
        let mut runs = Vec::new();
        let mut calibration = CpuSpeedCalibration::default();
        for (group, pair) in (1..).zip(speeds) {
            for (nodes, rate, hashes_per_ms) in [(1, pair[0], pair[0]), (3, 2.0 * pair[1], pair[1])]
            {
                calibration.record_hash_rate(hashes_per_ms);
                runs.push(ClusterScalingRunResult {
                    group,
                    hashes_per_ms,
                    ..run(nodes, rate, &[40.0])
                });
            }
        }
        ClusterScalingReport::from_runs(runs, calibration)
    }

    #[test]
    fn runs_of_one_configuration_aggregate_into_one_report_row() {
        let runs = vec![run(1, 100.0, &[70.0]), run(3, 150.0, &[40.0, 30.0, 30.0])];
        let more = [run(3, 300.0, &[40.0, 30.0, 30.0]), run(1, 120.0, &[72.0])]
            .map(|run| ClusterScalingRunResult { group: 2, ..run })
            .to_vec();
        let scale =
            ClusterScalingReport::from_runs([runs, more].concat(), CpuSpeedCalibration::default());
        assert_eq!(scale.rows.len(), 2);
        let row = &scale.rows[1];
        assert_eq!((row.nodes, row.ratio, row.leader_percent.median), (3, 2.0, 40.0));
        assert_eq!(row.rate, MedianAndRange { median: 225.0, min: 150.0, max: 300.0 });
        assert!(row.throttled && scale.is_passed());
        assert_eq!(row.ratio_at_equal_cpu, None);
    }

    #[test]
    fn ratios_with_and_without_sharing_are_averaged_over_the_workloads() {
        let mut runs = vec![run(1, 100.0, &[70.0]), run(3, 900.0, &[40.0; 3])];
        for (group, workload, shared, off) in [(2, "safe", 100.0, 50.0), (3, "mix", 400.0, 200.0)] {
            for (nodes, rate, is_sharing_off) in
                [(1, 100.0, false), (3, shared, false), (3, off, true)]
            {
                runs.push(ClusterScalingRunResult {
                    workload: workload.to_owned(),
                    is_sharing_off,
                    group,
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
        let whole =
            ClusterScalingRunResult { quota: 60, is_baseline: false, ..run(1, 400.0, &[70.0]) };
        let runs = vec![run(1, 100.0, &[70.0]), run(3, 200.0, &[40.0; 3]), whole];
        let scale = ClusterScalingReport::from_runs(runs, CpuSpeedCalibration::default());
        let ratios: Vec<_> = scale.rows.iter().map(|row| row.ratio_at_equal_cpu).collect();
        assert_eq!(ratios, [None, Some(0.5), None]);
        assert!(scale.to_string().contains(&format!("2.00x{:>20}", "0.50x")), "{scale}");
    }

    #[test]
    fn baseline_is_the_first_row_whatever_the_order_of_the_runs() {
        let off = ClusterScalingRunResult { is_sharing_off: true, ..run(3, 150.0, &[40.0; 3]) };
        let whole =
            ClusterScalingRunResult { quota: 60, is_baseline: false, ..run(1, 400.0, &[70.0]) };
        let runs = vec![whole, off, run(3, 200.0, &[40.0; 3]), run(1, 100.0, &[70.0])];
        let scale = ClusterScalingReport::from_runs(runs, CpuSpeedCalibration::default());
        let ratios: Vec<_> = scale.rows.iter().map(|row| row.ratio).collect();
        assert_eq!(ratios, [1.0, 2.0, 1.5, 4.0]);
    }

    #[test]
    fn model_comes_from_one_node_with_the_same_quota_and_both_modes_of_the_cluster() {
        let off = ClusterScalingRunResult {
            is_sharing_off: true,
            shared: 0,
            ..run(3, 100.0, &[300.0, 50.0, 50.0])
        };
        let shared =
            ClusterScalingRunResult { transactions: 2, ..run(3, 150.0, &[200.0, 110.0, 90.0]) };
        let whole =
            ClusterScalingRunResult { quota: 60, is_baseline: false, ..run(1, 400.0, &[250.0]) };
        let runs = vec![whole, off, shared, run(1, 100.0, &[300.0])];
        let report = ClusterScalingReport::from_runs(runs, CpuSpeedCalibration::default());

        let has_model: Vec<_> = report.rows.iter().map(|row| row.model.is_some()).collect();
        assert_eq!(has_model, [false, true, false, false]);
        let row = serde_json::to_value(&report.rows[1]).unwrap();
        assert_eq!(row["leaderCpuUs"]["median"], 200.0);
        assert_eq!(row["followerCpuUs"]["median"], 100.0);
        assert_eq!(row["model"]["ceiling"], 3.0);
    }

    #[test]
    fn report_says_whether_every_run_includes_sealing() {
        for (percents, expected) in [
            ([100.0, 93.0], "every node sealed at least 93 %"),
            ([100.0, 0.0], "SEALING IS NOT INCLUDED in 1 of 2 runs"),
        ] {
            let runs = percents.map(|sealed_percent| ClusterScalingRunResult {
                sealed_percent,
                ..run(1, 100.0, &[70.0])
            });
            let report = ClusterScalingReport::from_runs(runs.into(), Default::default());
            assert!(report.to_string().contains(expected), "{report}");
        }
    }

    #[test]
    fn drift_warning_names_only_the_figures_that_it_affects() {
        for (speeds, ending) in [
            ([[100.0, 100.0], [95.0, 95.0]], "the machine's speed varied by 5.0 %"),
            (
                [[100.0, 100.0], [50.0, 50.0]],
                "the ratios are valid: paired runs had similar speeds",
            ),
            ([[100.0, 50.0], [100.0, 50.0]], "raise --repeats, or use a quieter machine"),
        ] {
            let text = report_at_speeds(&speeds).to_string();
            assert!(text.ends_with(ending), "{text}");
        }
    }

    #[test]
    fn json_has_each_ratio_as_a_number_beside_its_pairs() {
        let report = report_at_speeds(&[[100.0, 100.0], [100.0, 50.0], [50.0, 50.0]]);
        let report = serde_json::to_value(report).unwrap();
        let pairs = serde_json::json!({
            "median": 2.0, "min": 1.0, "max": 2.0, "pairs": 3, "isSkewedByDrift": false,
        });
        assert_eq!(report["rows"][1]["ratio"], 2.0);
        assert_eq!(report["rows"][1]["pairedRatio"], pairs);
        assert_eq!(report["calibration"], serde_json::json!({ "min": 50.0, "max": 100.0 }));
    }
}
