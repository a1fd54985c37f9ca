//! The report table: ratios with their spread and required bounds.

use crate::{state::Bound, stats::Spread};
use serde::Serialize;
use std::fmt;

/// One row of the table.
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
    /// The required bound, if any.
    must: Option<Bound>,
    /// The target bound, which is desirable but not required.
    reach: Option<Bound>,
    /// Whether `must` holds of the value.
    holds: bool,
}

/// The table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    rows: Vec<Row>,
}

/// No bounds, for a row that only explains another row.
pub(super) const FREE: (Option<Bound>, Option<Bound>) = (None, None);

impl Report {
    pub(super) fn add(
        &mut self,
        what: impl Into<String>,
        (spread, unit): (Spread, &'static str),
        detail: impl Into<String>,
        (must, reach): (Option<Bound>, Option<Bound>),
    ) {
        let holds = must.is_none_or(|must| must.holds(spread.value));
        let what = what.into();
        let detail = detail.into();
        self.rows.push(Row { what, spread, unit, detail, must, reach, holds });
    }

    /// The rows of which something must hold.
    pub(crate) fn rows_with_bounds(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| row.must.is_some())
    }

    /// Returns whether every row meets its required bound.
    pub(super) fn holds(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| what | value (least to greatest) | must | reach for | holds |")?;
        writeln!(f, "|---|---|---|---|---|")?;
        for Row { what, spread, unit, detail, must, reach, holds } in &self.rows {
            let Spread { min, value, max } = spread;
            let bound = |bound: &Option<Bound>| {
                bound.map_or_else(|| "-".to_owned(), |bound| format!("{bound}{unit}"))
            };
            let holds = match (must, holds) {
                (None, _) => "-",
                (_, true) => "yes",
                (_, false) => "NO",
            };
            let must = bound(must);
            let reach = bound(reach);
            writeln!(
                f,
                "| {what} | {value:.2}{unit} ({min:.2} to {max:.2}; {detail}) | {must} | {reach} | {holds} |"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::at_most;

    #[test]
    fn engine_benchmark_passes_only_if_all_required_targets_are_met() {
        let mut report = Report::default();
        report.add("a", (Spread::of([3.0, 1.0, 1.1]), "x"), "", at_most(1.5, 1.0));
        report.add("b", (Spread::of([9.0]), "x"), "", FREE);
        assert!(report.holds());
        report.add("c", (Spread::of([1.6, 1.4, 1.7]), "x"), "", at_most(1.5, 1.0));
        assert!(!report.holds());
        report.add("d", (Spread::of([]), "x"), "nothing measured", at_most(1.5, 1.0));
        assert!(!report.rows[3].holds, "no value holds nothing");
        report.add("e", (Spread::of_absolute([1.6, 1.4, 1.7]), " µs"), "", at_most(1.5, 1.0));
        assert!(report.rows[4].holds);
    }
}
