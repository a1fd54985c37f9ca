//! The table of `blockraft-bench speed`.

use super::SpeedBenchCase;
use blockraft_harness::{
    cluster_harness::ScenarioReport,
    stats::{SampleSpread, median},
    text_table::{TableColumn, TableLayout},
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// The columns of the text report.
const SPEED_TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    TableColumn::Left("row", 17),
    TableColumn::Left("unit", 12),
    TableColumn::Right("tested (min-max)", 28),
    TableColumn::Right("reference", 28),
    TableColumn::Right("tested / reference", 21),
]);

/// Work that a node does for one block or batch at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum SerialLane {
    Builder,
    Persister,
    Sealer,
    FollowerApply,
    PoolLock,
}

impl SerialLane {
    pub(super) const ALL: [Self; 5] =
        [Self::Builder, Self::Persister, Self::Sealer, Self::FollowerApply, Self::PoolLock];
}

impl fmt::Display for SerialLane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Builder => "builder",
            Self::Persister => "persister",
            Self::Sealer => "sealer",
            Self::FollowerApply => "follower-apply",
            Self::PoolLock => "pool-lock",
        })
    }
}

/// One measurement of one program, in the unit of its row.
#[derive(Clone, Debug)]
pub(super) struct SpeedBenchSample {
    pub(super) value: f64,
    /// The non-parallelizable time per transaction, by stage; empty for other kinds of measurement.
    pub(super) stages: BTreeMap<String, f64>,
    /// The time per transaction of each lane that was measured; empty for other kinds of
    /// measurement.
    pub(super) lanes: BTreeMap<SerialLane, f64>,
}

impl From<f64> for SpeedBenchSample {
    fn from(value: f64) -> Self {
        Self { value, stages: BTreeMap::new(), lanes: BTreeMap::new() }
    }
}

/// The time per transaction of one serial lane, in microseconds. A figure is absent unless every
/// repetition has measured it.
#[derive(Debug, Serialize)]
struct LaneSummary {
    lane: SerialLane,
    tested: Option<SampleSpread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<SampleSpread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ratio: Option<SampleSpread>,
}

impl LaneSummary {
    fn from_samples(
        lane: SerialLane,
        tested: &[SpeedBenchSample],
        reference: Option<&[SpeedBenchSample]>,
    ) -> Self {
        let times = |samples: &[SpeedBenchSample]| -> Option<Vec<f64>> {
            samples.iter().map(|sample| sample.lanes.get(&lane).copied()).collect()
        };
        let tested = times(tested);
        let reference = reference.and_then(times);
        let ratio = tested.as_ref().zip(reference.as_ref()).map(|(tested, reference)| {
            SampleSpread::from_values(tested.iter().zip(reference).map(|(a, b)| a / b))
        });
        Self {
            lane,
            tested: tested.map(SampleSpread::from_values),
            reference: reference.map(SampleSpread::from_values),
            ratio,
        }
    }

    fn format_line(&self) -> String {
        let name = format!("  {}", self.lane);
        let Some(tested) = &self.tested else {
            return SPEED_TABLE
                .format_row(&[&name, "NOT MEASURED: no thread has sealed a segment"]);
        };

        let tested = format_median_and_range(tested);
        let Some((reference, ratio)) = self.reference.zip(self.ratio) else {
            return SPEED_TABLE.format_row(&[&name, "", &tested]);
        };
        let reference = format_median_and_range(&reference);
        SPEED_TABLE.format_row(&[&name, "", &tested, &reference, &ratio.format_as_ratio()])
    }
}

/// The medians and ranges over the repetitions of one speed measurement.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SpeedBenchSummary {
    tested: SampleSpread,
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<SampleSpread>,
    /// The tested program's value divided by the reference's, taken within each repetition.
    #[serde(skip_serializing_if = "Option::is_none")]
    ratio: Option<SampleSpread>,
    /// The median non-parallelizable time per transaction of each stage, in microseconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stages: BTreeMap<String, f64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lanes: Vec<LaneSummary>,
    /// The lane with the longest median time.
    #[serde(skip_serializing_if = "Option::is_none")]
    limiting_lane: Option<SerialLane>,
    /// The throughput ceiling: the transactions per second at which the serial stages, or the
    /// longest lane, take all of the time.
    #[serde(skip_serializing_if = "Option::is_none")]
    ceiling_per_s: Option<f64>,
}

impl SpeedBenchSummary {
    /// Summarizes the samples of the tested and the reference program, which are in the order of
    /// the repetitions.
    pub(super) fn from_samples(
        tested: &[SpeedBenchSample],
        reference: Option<&[SpeedBenchSample]>,
    ) -> Self {
        let values = |samples: &[SpeedBenchSample]| {
            SampleSpread::from_values(samples.iter().map(|s| s.value))
        };
        let ratios = |reference: &[SpeedBenchSample]| {
            SampleSpread::from_values(tested.iter().zip(reference).map(|(a, b)| a.value / b.value))
        };
        let stage = |name: &String| {
            let times = tested.iter().map(|s| s.stages.get(name).copied().unwrap_or_default());
            (name.clone(), median(times))
        };
        let stages: BTreeMap<_, _> =
            tested.iter().flat_map(|sample| sample.stages.keys()).map(stage).collect();

        let mut lanes = Vec::new();
        if tested.iter().any(|sample| !sample.lanes.is_empty()) {
            lanes.extend(
                SerialLane::ALL.map(|lane| LaneSummary::from_samples(lane, tested, reference)),
            );
        }
        let limiting_lane = lanes
            .iter()
            .filter_map(|summary| Some((summary.lane, summary.tested?.value)))
            .max_by(|(_, one), (_, other)| one.total_cmp(other))
            .map(|(lane, _)| lane);

        let is_serial = !stages.is_empty() || !lanes.is_empty();
        Self {
            tested: values(tested),
            reference: reference.map(values),
            ratio: reference.map(ratios),
            ceiling_per_s: is_serial.then(|| 1e6 / values(tested).value),
            stages,
            lanes,
            limiting_lane,
        }
    }
}

/// The outcome of one speed measurement: its summary, or the reason why it was skipped or failed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum SpeedBenchOutcome {
    Measured(SpeedBenchSummary),
    /// The measurement cannot run; the text says what it needs.
    Skipped(String),
    /// The measurement ended with this error.
    Failed(String),
}

/// A row of the speed report: a measurement's name, unit and outcome.
#[derive(Debug, Serialize)]
pub(super) struct SpeedReportRow {
    row: String,
    unit: &'static str,
    /// The reference program that the measurement is compared against.
    #[serde(skip_serializing_if = "Option::is_none")]
    against: Option<String>,
    #[serde(flatten)]
    outcome: SpeedBenchOutcome,
}

/// The result of the `speed` command, with one row for each selected measurement.
#[derive(Debug, Default, Serialize)]
pub(super) struct SpeedReport {
    rows: Vec<SpeedReportRow>,
}

impl SpeedReport {
    /// Appends a measurement's result to the report, and returns it formatted as a line.
    pub(super) fn add(
        &mut self,
        row: SpeedBenchCase,
        outcome: SpeedBenchOutcome,
    ) -> &SpeedReportRow {
        let against = row.reference_role().map(|role| role.to_string());
        self.rows.push(SpeedReportRow { row: row.name(), unit: row.unit(), against, outcome });
        &self.rows[self.rows.len() - 1]
    }
}

impl ScenarioReport for SpeedReport {
    fn is_passed(&self) -> bool {
        !self.rows.iter().any(|line| matches!(line.outcome, SpeedBenchOutcome::Failed(_)))
    }
}

impl fmt::Display for SpeedReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", SPEED_TABLE.format_header())?;
        self.rows.iter().try_for_each(|line| write!(f, "\n{line}"))
    }
}

impl fmt::Display for SpeedReportRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { row, unit, against, outcome } = self;
        let summary = match outcome {
            SpeedBenchOutcome::Measured(summary) => summary,
            SpeedBenchOutcome::Skipped(reason) => {
                return f.write_str(&SPEED_TABLE.format_row(&[row, &format!("SKIPPED: {reason}")]));
            }
            SpeedBenchOutcome::Failed(error) => {
                return f.write_str(&SPEED_TABLE.format_row(&[row, &format!("FAILED: {error}")]));
            }
        };
        let tested = format_median_and_range(&summary.tested);
        if let Some(reference) = &summary.reference
            && let Some(ratio) = &summary.ratio
            && let Some(against) = against
        {
            let ratio = ratio.format_as_ratio();
            let line = SPEED_TABLE.format_row(&[
                row,
                unit,
                &tested,
                &format_median_and_range(reference),
                &ratio,
            ]);
            write!(f, "{line}  against {against}")?;
        } else {
            f.write_str(&SPEED_TABLE.format_row(&[row, unit, &tested]))?;
        }
        if let Some(ceiling) = summary.ceiling_per_s {
            write!(f, "  ceiling: {ceiling:.0} transactions/s")?;
        }
        if let Some(lane) = summary.limiting_lane {
            write!(f, ", limited by: {lane}")?;
        }
        for lane in &summary.lanes {
            write!(f, "\n{}", lane.format_line())?;
        }
        summary.stages.iter().try_for_each(|(stage, us)| write!(f, "\n  {stage:<27}{us:>28.2}"))
    }
}

/// Formats a median with its minimum and maximum.
fn format_median_and_range(spread: &SampleSpread) -> String {
    let SampleSpread { min, value, max } = spread;
    let decimals = usize::from(*value < 100.0);
    format!("{value:.decimals$} ({min:.decimals$}-{max:.decimals$})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn speedup_ratios_are_computed_per_repetition() {
        let tested = [10.0, 40.0, 30.0];
        let reference = [20.0, 40.0, 120.0];
        let summary = SpeedBenchSummary::from_samples(
            &tested.map(SpeedBenchSample::from),
            Some(&reference.map(SpeedBenchSample::from)),
        );
        assert_eq!(json!(summary)["ratio"], json!({"min": 0.25, "value": 0.5, "max": 1.0}));
    }

    #[test]
    fn speedup_ceiling_is_derived_from_the_median_serial_time() {
        let samples = [2.0, 6.0, 14.0].map(|apply| SpeedBenchSample {
            value: apply + 2.0,
            stages: [("apply".to_owned(), apply), ("cut".to_owned(), 2.0)].into(),
            lanes: BTreeMap::new(),
        });
        let expected = json!({
            "tested": {"min": 4.0, "value": 8.0, "max": 16.0},
            "stages": {"apply": 6.0, "cut": 2.0},
            "ceilingPerS": 125_000.0,
        });
        assert_eq!(json!(SpeedBenchSummary::from_samples(&samples, None)), expected);
    }

    #[test]
    fn longest_lane_limits_and_a_missing_one_is_named() {
        let sample = |builder_us: f64| SpeedBenchSample {
            lanes: [(SerialLane::Builder, builder_us), (SerialLane::Persister, 10.0)].into(),
            ..builder_us.max(10.0).into()
        };
        let summary = SpeedBenchSummary::from_samples(&[sample(5.0)], Some(&[sample(20.0)]));
        let fields = json!(summary);
        assert_eq!(fields["limitingLane"], "persister");
        assert_eq!(fields["ceilingPerS"], 100_000.0);
        assert_eq!(fields["lanes"][0]["ratio"]["value"], 0.25);
        assert_eq!(fields["lanes"][2], json!({"lane": "sealer", "tested": null}));

        let mut report = SpeedReport::default();
        let text =
            report.add(SpeedBenchCase::LanesMix, SpeedBenchOutcome::Measured(summary)).to_string();
        assert!(text.contains("100000 transactions/s, limited by: persister"), "{text}");
        assert!(text.contains("sealer         NOT MEASURED"), "{text}");
    }

    #[test]
    fn benchmark_fails_only_if_a_report_row_fails() {
        let mut report = SpeedReport::default();
        report.add(
            SpeedBenchCase::Scrub,
            SpeedBenchOutcome::Skipped("needs --baseline PROGRAM".to_owned()),
        );
        assert!(report.is_passed());
        report.add(SpeedBenchCase::Backup, SpeedBenchOutcome::Failed("no space".to_owned()));
        assert!(!report.is_passed());
    }
}
