//! The report table: ratios with their spread and required bounds.

use crate::performance_targets::BenchmarkThresholds;
use blockraft_harness::{stats::SampleSpread, text_table::TableLayout};
use serde::Serialize;
use std::fmt;

/// One measurement in the engine benchmark's report.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExecutionBenchReportRow {
    /// Name of the measurement.
    what: String,
    /// The representative value and the range of the measurement over all repetitions.
    spread: SampleSpread,
    /// Unit of the values.
    unit: &'static str,
    /// The raw measurements from which the row's value was derived, as text.
    detail: String,
    #[serde(flatten)]
    bounds: BenchmarkThresholds,
    /// Whether the value meets the required bound.
    holds: bool,
}

/// The results of the engine benchmark, printed as a table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ExecutionBenchReport {
    rows: Vec<ExecutionBenchReportRow>,
}

impl ExecutionBenchReport {
    pub(super) fn add_row(
        &mut self,
        what: impl Into<String>,
        spread: SampleSpread,
        unit: &'static str,
        detail: impl Into<String>,
        bounds: BenchmarkThresholds,
    ) {
        let holds = bounds.are_met_by(spread.value);
        let what = what.into();
        let detail = detail.into();
        self.rows.push(ExecutionBenchReportRow { what, spread, unit, detail, bounds, holds });
    }

    /// Returns whether every row meets its required bound.
    pub(super) fn meets_required_bounds(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for ExecutionBenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = TableLayout::Markdown(&[
            "what",
            "value (least to greatest)",
            "must",
            "reach for",
            "holds",
        ]);
        writeln!(f, "{}", table.format_header())?;
        for ExecutionBenchReportRow { what, spread, unit, detail, bounds, .. } in &self.rows {
            let SampleSpread { min, value, max } = spread;
            let [must, reach, holds] = bounds.table_cells(*value, unit);
            let measured = format!("{value:.2}{unit} ({min:.2} to {max:.2}; {detail})");
            writeln!(f, "{}", table.format_row(&[what, &measured, &must, &reach, &holds]))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::performance_targets::{NO_BOUNDS, upper_bounds};

    #[test]
    fn engine_benchmark_passes_only_if_all_required_targets_are_met() {
        let mut report = ExecutionBenchReport::default();
        report.add_row(
            "a",
            SampleSpread::from_values([3.0, 1.0, 1.1]),
            "x",
            "",
            upper_bounds(1.5, 1.0),
        );
        report.add_row("b", SampleSpread::from_values([9.0]), "x", "", NO_BOUNDS);
        assert!(report.meets_required_bounds());
        report.add_row(
            "c",
            SampleSpread::from_values([1.6, 1.4, 1.7]),
            "x",
            "",
            upper_bounds(1.5, 1.0),
        );
        assert!(!report.meets_required_bounds());
        report.add_row(
            "d",
            SampleSpread::from_values([]),
            "x",
            "nothing measured",
            upper_bounds(1.5, 1.0),
        );
        assert!(!report.rows[3].holds, "no value holds nothing");
        report.add_row(
            "e",
            SampleSpread::from_values_using_min([1.6, 1.4, 1.7]),
            " µs",
            "",
            upper_bounds(1.5, 1.0),
        );
        assert!(report.rows[4].holds);
    }
}
