//! The table of `blockraft-bench speed`.

use super::SpeedBenchCase;
use crate::{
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

/// One measurement of one program, in the unit of its row.
#[derive(Clone, Debug)]
pub(super) struct SpeedBenchSample {
    pub(super) value: f64,
    /// The non-parallelizable time per transaction, by stage; empty for other kinds of measurement.
    pub(super) stages: BTreeMap<String, f64>,
}

impl From<f64> for SpeedBenchSample {
    fn from(value: f64) -> Self {
        Self { value, stages: BTreeMap::new() }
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
    /// The throughput ceiling: the transactions per second at which the serial stages take all of
    /// the time.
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
        Self {
            tested: values(tested),
            reference: reference.map(values),
            ratio: reference.map(ratios),
            ceiling_per_s: (!stages.is_empty()).then(|| 1e6 / values(tested).value),
            stages,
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
            let ratio = format!("{:.2}x ({:.2}-{:.2})", ratio.value, ratio.min, ratio.max);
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
        });
        let expected = json!({
            "tested": {"min": 4.0, "value": 8.0, "max": 16.0},
            "stages": {"apply": 6.0, "cut": 2.0},
            "ceilingPerS": 125_000.0,
        });
        assert_eq!(json!(SpeedBenchSummary::from_samples(&samples, None)), expected);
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
