//! Compares the tested program with that of `--baseline`, on clusters of the same size.

use super::{
    paired_ratio::{SPEED_DRIFT_PERCENT_MAX, speed_drift_percent},
    run_result::ClusterScalingRunResult,
};
use blockraft_harness::{
    stats::SampleSpread,
    text_table::{TableColumn, TableLayout},
};
use serde::Serialize;
use std::{collections::BTreeSet, fmt};

/// The columns of the text report.
const COMPARISON_TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    TableColumn::Left("tested / baseline", 17),
    TableColumn::Right("nodes", 7),
    TableColumn::Right("tx/s (min-max)", 22),
    TableColumn::Right("leader's CPU", 22),
    TableColumn::Right("a follower's CPU", 22),
]);

/// The figures of the tested program, divided by those of the baseline in the same group.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProgramComparison {
    workloads: Vec<WorkloadRatios>,
    means: Vec<MeanThroughputRatio>,
}

/// The ratios of one workload on one cluster size.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct WorkloadRatios {
    workload: String,
    nodes: u16,
    rate: SampleSpread,
    leader_cpu: SampleSpread,
    /// Absent for a single node.
    follower_cpu: Option<SampleSpread>,
    /// Whether the machine's speed differed between the programs in the median pair.
    is_skewed_by_drift: bool,
}

/// The geometric mean of the throughput ratios of all workloads, taken within each repetition.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct MeanThroughputRatio {
    nodes: u16,
    rate: SampleSpread,
}

/// The two runs of a group.
struct RunPair<'a> {
    tested: &'a ClusterScalingRunResult,
    baseline: &'a ClusterScalingRunResult,
}

impl ProgramComparison {
    /// Returns `None` if no run used the baseline program.
    pub(super) fn from_runs(runs: &[ClusterScalingRunResult]) -> Option<Self> {
        let mut pairs = Vec::new();
        for baseline in runs.iter().filter(|run| run.is_baseline_program) {
            let tested =
                runs.iter().find(|run| run.group == baseline.group && !run.is_baseline_program)?;
            pairs.push(RunPair { tested, baseline });
        }

        let first_repetition = pairs.first()?.tested.repetition;
        let workloads = pairs
            .iter()
            .filter(|pair| pair.tested.repetition == first_repetition)
            .map(|pair| WorkloadRatios::from_pairs(pair.tested, &pairs))
            .collect();
        let sizes: BTreeSet<_> = pairs.iter().map(|pair| pair.tested.nodes).collect();
        let means = sizes.into_iter().map(|nodes| MeanThroughputRatio::from_pairs(nodes, &pairs));
        Some(Self { workloads, means: means.collect() })
    }
}

impl WorkloadRatios {
    /// Aggregates those of `pairs` that have the configuration of `example`.
    fn from_pairs(example: &ClusterScalingRunResult, pairs: &[RunPair<'_>]) -> Self {
        let ratios = |value: fn(&ClusterScalingRunResult) -> f64| {
            let own_pairs = pairs.iter().filter(|pair| pair.tested.has_config_of(example));
            SampleSpread::from_values(
                own_pairs.map(|pair| value(pair.tested) / value(pair.baseline)),
            )
        };
        let drift = speed_drift_percent(ratios(|run| run.hashes_per_ms).value, 1.0);
        Self {
            workload: example.workload.clone(),
            nodes: example.nodes,
            rate: ratios(|run| run.rate),
            leader_cpu: ratios(ClusterScalingRunResult::leader_cpu_us),
            follower_cpu: (example.nodes > 1)
                .then(|| ratios(ClusterScalingRunResult::follower_cpu_us)),
            is_skewed_by_drift: drift > SPEED_DRIFT_PERCENT_MAX,
        }
    }
}

impl MeanThroughputRatio {
    fn from_pairs(nodes: u16, pairs: &[RunPair<'_>]) -> Self {
        let pairs: Vec<_> = pairs.iter().filter(|pair| pair.tested.nodes == nodes).collect();
        let mut means = Vec::new();
        for repetition in pairs.chunk_by(|a, b| a.tested.repetition == b.tested.repetition) {
            let logarithms =
                repetition.iter().map(|pair| (pair.tested.rate / pair.baseline.rate).ln());
            means.push((logarithms.sum::<f64>() / repetition.len() as f64).exp());
        }
        Self { nodes, rate: SampleSpread::from_values(means) }
    }
}

impl fmt::Display for ProgramComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&COMPARISON_TABLE.format_header())?;
        for row in &self.workloads {
            let mark = if row.is_skewed_by_drift { "?" } else { "" };
            let line = COMPARISON_TABLE.format_row(&[
                &row.workload,
                &row.nodes.to_string(),
                &format!("{mark}{}", row.rate.format_as_ratio()),
                &row.leader_cpu.format_as_ratio(),
                &row.follower_cpu.map_or_else(|| "-".to_owned(), SampleSpread::format_as_ratio),
            ]);
            write!(f, "\n{line}")?;
        }
        for MeanThroughputRatio { nodes, rate } in &self.means {
            let cells = ["geometric mean", &nodes.to_string(), &rate.format_as_ratio()];
            write!(f, "\n{}", COMPARISON_TABLE.format_row(&cells))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_compared_within_groups_and_averaged_within_repetitions() {
        let mut runs = Vec::new();
        // The machine is twice as fast in the second repetition.
        let groups = [(1, "mix", 1.0), (1, "safe", 4.0), (2, "mix", 2.0), (2, "safe", 8.0)];
        for (group, (repetition, workload, speedup)) in (1..).zip(groups) {
            let baseline = ClusterScalingRunResult {
                workload: workload.to_owned(),
                nodes: 3,
                leader: 2,
                rate: 100.0 * f64::from(repetition),
                cpu_us: vec![30.0, 100.0, 50.0],
                repetition,
                group,
                is_baseline_program: true,
                hashes_per_ms: 1_000.0,
                ..Default::default()
            };
            let tested = ClusterScalingRunResult {
                leader: 1,
                rate: baseline.rate * speedup,
                cpu_us: vec![90.0, 20.0, 20.0],
                is_baseline_program: false,
                hashes_per_ms: if workload == "safe" { 1_200.0 } else { 1_050.0 },
                ..baseline.clone()
            };
            runs.extend([tested, baseline]);
        }

        let text = ProgramComparison::from_runs(&runs).unwrap().to_string();
        let rows: Vec<_> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        let expected = [
            "mix 3 1.50x (1.00-2.00) 0.90x (0.90-0.90) 0.50x (0.50-0.50)",
            "safe 3 ?6.00x (4.00-8.00) 0.90x (0.90-0.90) 0.50x (0.50-0.50)",
            "geometric mean 3 3.00x (2.00-4.00)",
        ];
        assert_eq!(rows[1..], expected);
        assert_eq!(ProgramComparison::from_runs(&runs[..1]), None);
    }
}
