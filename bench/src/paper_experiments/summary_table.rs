//! The summary table: systems relative to the serial node that executed the same blocks.

use super::{
    QUOTA_PERIODS_PER_BLOCK_MIN,
    experiment_session::{BenchmarkBlockParams, PlotPointSamples, SERIAL_SYSTEM_NAME},
    system_under_test::BlockMeasurement,
};
use blockraft_harness::{
    cluster_harness::cgroup::CPU_QUOTA_PERIOD_US,
    stats::{SampleSpread, median},
};
use serde::Serialize;

/// Column headings of the summary table, in the order of [`SerialBaselineComparison::table_cells`].
pub(super) const SUMMARY_HEADINGS: [&str; 8] =
    ["workload", "conflict", "system", "kept", "executions", "CPU", "block time", "verdict"];

/// A row of the summary table, which compares one system under test with the single-threaded
/// baseline (the serial node) on the same blocks. Ratios divide the system's medians by those of
/// the serial node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SerialBaselineComparison {
    workload: String,
    conflict_percent: u8,
    system: String,
    /// Percentage of the followers' execution outcomes that the leader reused; absent if followers
    /// executed nothing.
    kept_percent: Option<f64>,
    /// The busiest member's number of transaction executions, divided by the block's transaction
    /// count.
    executions: Option<f64>,
    /// CPU time of the busiest member, relative to that of the single-threaded baseline node.
    cpu_ratio: Option<f64>,
    time_ratio: f64,
    verdict: SpeedComparisonVerdict,
}

/// Whether a system's block times are faster than the serial node's, slower, or inconclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum SpeedComparisonVerdict {
    Faster,
    Slower,
    RangesOverlap,
    /// Inconclusive, because a single repetition gives no range to compare.
    OneRepetition,
    /// Inconclusive, because the baseline's block spans too few CPU quota periods for the quota to
    /// act like a slow processor.
    BlockTooShort,
}

impl SerialBaselineComparison {
    /// Compares the system `name` with the single-threaded baseline node. `label` describes the
    /// system in the table.
    pub(super) fn new(point: &PlotPointSamples, name: &str, label: String) -> Self {
        let samples = point.system_samples(name);
        let serial = point.system_samples(SERIAL_SYSTEM_NAME);
        let median_of = |samples: &[BlockMeasurement],
                         value: fn(&BlockMeasurement) -> Option<f64>| {
            let values: Vec<_> = samples.iter().filter_map(value).collect();
            (!values.is_empty()).then(|| median(values))
        };
        let cpu = |samples| median_of(samples, |sample| sample.busiest_cpu_ms);
        let [times, serial_times] =
            [samples, serial].map(|all| all.iter().map(|s| s.block_ms).collect::<Vec<_>>());
        let BenchmarkBlockParams { variant, conflict_percent, .. } = point.shape;
        Self {
            workload: variant.to_string(),
            conflict_percent,
            system: label,
            kept_percent: median_of(samples, |sample| sample.kept_outcome_percent),
            executions: median_of(samples, |sample| sample.busiest_executions),
            cpu_ratio: cpu(samples).zip(cpu(serial)).map(|(cpu, serial)| cpu / serial),
            verdict: SpeedComparisonVerdict::from_block_times(
                &times,
                &serial_times,
                point.has_quota,
            ),
            time_ratio: median(times) / median(serial_times),
        }
    }

    /// Formats the cells of this row of the summary table.
    pub(super) fn table_cells(&self) -> [String; 8] {
        let ratio =
            |value: Option<f64>| value.map(|value| format!("{value:.2}x")).unwrap_or_default();
        let verdict = match self.verdict {
            SpeedComparisonVerdict::Faster => "faster",
            SpeedComparisonVerdict::Slower => "slower",
            SpeedComparisonVerdict::RangesOverlap => "none: ranges overlap",
            SpeedComparisonVerdict::OneRepetition => "none: one repetition",
            SpeedComparisonVerdict::BlockTooShort => "none: block too short",
        };
        [
            self.workload.clone(),
            format!("{} %", self.conflict_percent),
            self.system.clone(),
            self.kept_percent.map(|percent| format!("{percent:.0} %")).unwrap_or_default(),
            ratio(self.executions),
            ratio(self.cpu_ratio),
            ratio(Some(self.time_ratio)),
            verdict.to_owned(),
        ]
    }
}

impl SpeedComparisonVerdict {
    fn from_block_times(times_ms: &[f64], serial_ms: &[f64], has_quota: bool) -> Self {
        let [times, serial] =
            [times_ms, serial_ms].map(|all| SampleSpread::from_values(all.iter().copied()));
        if times_ms.len() < 2 {
            Self::OneRepetition
        } else if has_quota
            && serial.value * 1e3 < (QUOTA_PERIODS_PER_BLOCK_MIN * CPU_QUOTA_PERIOD_US) as f64
        {
            Self::BlockTooShort
        } else if times.max < serial.min {
            Self::Faster
        } else if times.min > serial.max {
            Self::Slower
        } else {
            Self::RangesOverlap
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_is_inconclusive_if_timings_overlap_or_runs_are_too_short_or_too_few() {
        for (times, serial, has_quota, expected) in [
            (&[100.0, 290.0][..], &[300.0, 320.0][..], true, SpeedComparisonVerdict::Faster),
            (&[330.0, 400.0], &[300.0, 320.0], true, SpeedComparisonVerdict::Slower),
            (&[100.0, 310.0], &[300.0, 320.0], true, SpeedComparisonVerdict::RangesOverlap),
            (&[10.0, 11.0], &[30.0, 32.0], true, SpeedComparisonVerdict::BlockTooShort),
            (&[10.0, 11.0], &[30.0, 32.0], false, SpeedComparisonVerdict::Faster),
            (&[10.0], &[300.0], false, SpeedComparisonVerdict::OneRepetition),
        ] {
            assert_eq!(
                SpeedComparisonVerdict::from_block_times(times, serial, has_quota),
                expected,
                "{times:?}"
            );
        }
    }
}
