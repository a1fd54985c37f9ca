//! The report table: ratios with their spread and required bounds.

use crate::{bounds::Bounds, stats::Spread, table::TableLayout};
use serde::Serialize;
use std::fmt;

/// One measurement in the engine benchmark's report.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    /// Name of the measurement.
    pub(crate) what: String,
    /// The values over all repetitions.
    pub(crate) spread: Spread,
    /// Unit of the values.
    pub(crate) unit: &'static str,
    /// The figures from which the value was derived.
    pub(crate) detail: String,
    #[serde(flatten)]
    bounds: Bounds,
    /// Whether the value meets the required bound.
    holds: bool,
}

/// The results of the engine benchmark, printed as a table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    rows: Vec<Row>,
}

impl Report {
    pub(super) fn add(
        &mut self,
        what: impl Into<String>,
        spread: Spread,
        unit: &'static str,
        detail: impl Into<String>,
        bounds: Bounds,
    ) {
        let holds = bounds.are_met_by(spread.value);
        let what = what.into();
        let detail = detail.into();
        self.rows.push(Row { what, spread, unit, detail, bounds, holds });
    }

    /// Returns the rows that have a required bound.
    pub(crate) fn rows_with_bounds(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| row.bounds.must.is_some())
    }

    /// Returns whether every row meets its required bound.
    pub(super) fn holds(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = TableLayout::Markdown(&[
            "what",
            "value (least to greatest)",
            "must",
            "reach for",
            "holds",
        ]);
        writeln!(f, "{}", table.header())?;
        for Row { what, spread, unit, detail, bounds, .. } in &self.rows {
            let Spread { min, value, max } = spread;
            let [must, reach, holds] = bounds.table_cells(*value, unit);
            let measured = format!("{value:.2}{unit} ({min:.2} to {max:.2}; {detail})");
            writeln!(f, "{}", table.row(&[what, &measured, &must, &reach, &holds]))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds::{FREE, at_most};

    #[test]
    fn engine_benchmark_passes_only_if_all_required_targets_are_met() {
        let mut report = Report::default();
        report.add("a", Spread::of([3.0, 1.0, 1.1]), "x", "", at_most(1.5, 1.0));
        report.add("b", Spread::of([9.0]), "x", "", FREE);
        assert!(report.holds());
        report.add("c", Spread::of([1.6, 1.4, 1.7]), "x", "", at_most(1.5, 1.0));
        assert!(!report.holds());
        report.add("d", Spread::of([]), "x", "nothing measured", at_most(1.5, 1.0));
        assert!(!report.rows[3].holds, "no value holds nothing");
        report.add("e", Spread::of_absolute([1.6, 1.4, 1.7]), " µs", "", at_most(1.5, 1.0));
        assert!(report.rows[4].holds);
    }
}
