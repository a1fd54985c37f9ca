//! The table of `blockraft-bench speed`.

use super::Row;
use crate::{
    scenario::ScenarioReport,
    stats::{Spread, median},
    table::{Column, TableLayout},
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// The columns of the text report.
const TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    Column::Left("row", 17),
    Column::Left("unit", 12),
    Column::Right("tested (min-max)", 28),
    Column::Right("reference", 28),
    Column::Right("tested / reference", 21),
]);

/// One measurement of one program, in the unit of its row.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) value: f64,
    /// The parts of a serial time, by stage; empty in other rows.
    pub(super) stages: BTreeMap<String, f64>,
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self { value, stages: BTreeMap::new() }
    }
}

/// The medians and ranges of a row's repetitions.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    tested: Spread,
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<Spread>,
    /// The tested program's value divided by the reference's, taken within each repetition.
    #[serde(skip_serializing_if = "Option::is_none")]
    ratio: Option<Spread>,
    /// The median serial time of each stage, in microseconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stages: BTreeMap<String, f64>,
    /// The throughput ceiling: the transactions per second at which the serial stages take all of
    /// the time.
    #[serde(skip_serializing_if = "Option::is_none")]
    ceiling_per_s: Option<f64>,
}

impl Summary {
    /// Summarizes the samples of both programs, which are in the order of the repetitions.
    pub(super) fn of(tested: &[Sample], reference: Option<&[Sample]>) -> Self {
        let values = |samples: &[Sample]| Spread::of(samples.iter().map(|s| s.value));
        let ratios = |reference: &[Sample]| {
            Spread::of(tested.iter().zip(reference).map(|(a, b)| a.value / b.value))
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
pub(super) enum Outcome {
    Measured(Summary),
    /// The row cannot run; the text says what it needs.
    Skipped(String),
    /// The row ended with this error.
    Failed(String),
}

/// A row of the speed report: a measurement's name, unit and outcome.
#[derive(Debug, Serialize)]
pub(super) struct Line {
    row: String,
    unit: &'static str,
    /// The program that the row compares with.
    #[serde(skip_serializing_if = "Option::is_none")]
    against: Option<String>,
    #[serde(flatten)]
    outcome: Outcome,
}

/// The result of the `speed` command, with one row for each selected measurement.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    rows: Vec<Line>,
}

impl Report {
    /// Appends a row's result, and returns its line.
    pub(super) fn add(&mut self, row: Row, outcome: Outcome) -> &Line {
        let against = row.reference().map(|role| role.to_string());
        self.rows.push(Line { row: row.name(), unit: row.unit(), against, outcome });
        &self.rows[self.rows.len() - 1]
    }
}

impl ScenarioReport for Report {
    fn is_passed(&self) -> bool {
        !self.rows.iter().any(|line| matches!(line.outcome, Outcome::Failed(_)))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", TABLE.header())?;
        self.rows.iter().try_for_each(|line| write!(f, "\n{line}"))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { row, unit, against, outcome } = self;
        let summary = match outcome {
            Outcome::Measured(summary) => summary,
            Outcome::Skipped(reason) => {
                return f.write_str(&TABLE.row(&[row, &format!("SKIPPED: {reason}")]));
            }
            Outcome::Failed(error) => {
                return f.write_str(&TABLE.row(&[row, &format!("FAILED: {error}")]));
            }
        };
        let tested = range(&summary.tested);
        if let Some(reference) = &summary.reference
            && let Some(ratio) = &summary.ratio
            && let Some(against) = against
        {
            let ratio = format!("{:.2}x ({:.2}-{:.2})", ratio.value, ratio.min, ratio.max);
            let line = TABLE.row(&[row, unit, &tested, &range(reference), &ratio]);
            write!(f, "{line}  against {against}")?;
        } else {
            f.write_str(&TABLE.row(&[row, unit, &tested]))?;
        }
        if let Some(ceiling) = summary.ceiling_per_s {
            write!(f, "  ceiling: {ceiling:.0} transactions/s")?;
        }
        summary.stages.iter().try_for_each(|(stage, us)| write!(f, "\n  {stage:<27}{us:>28.2}"))
    }
}

/// Formats a median with its minimum and maximum.
fn range(spread: &Spread) -> String {
    let Spread { min, value, max } = spread;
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
        let summary = Summary::of(&tested.map(Sample::from), Some(&reference.map(Sample::from)));
        assert_eq!(json!(summary)["ratio"], json!({"min": 0.25, "value": 0.5, "max": 1.0}));
    }

    #[test]
    fn speedup_ceiling_is_derived_from_the_median_serial_time() {
        let samples = [2.0, 6.0, 14.0].map(|apply| Sample {
            value: apply + 2.0,
            stages: [("apply".to_owned(), apply), ("cut".to_owned(), 2.0)].into(),
        });
        let expected = json!({
            "tested": {"min": 4.0, "value": 8.0, "max": 16.0},
            "stages": {"apply": 6.0, "cut": 2.0},
            "ceilingPerS": 125_000.0,
        });
        assert_eq!(json!(Summary::of(&samples, None)), expected);
    }

    #[test]
    fn benchmark_fails_only_if_a_report_row_fails() {
        let mut report = Report::default();
        report.add(Row::Scrub, Outcome::Skipped("needs --baseline PROGRAM".to_owned()));
        assert!(report.is_passed());
        report.add(Row::Backup, Outcome::Failed("no space".to_owned()));
        assert!(!report.is_passed());
    }
}
