//! The required and the target bounds of a measurement.

use serde::Serialize;
use std::fmt;

/// A lower or upper bound on a measured value.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum MeasurementBound {
    AtLeast(f64),
    AtMost(f64),
}

impl MeasurementBound {
    fn is_met_by(self, value: f64) -> bool {
        match self {
            Self::AtLeast(bound) => value >= bound,
            Self::AtMost(bound) => value <= bound,
        }
    }
}

impl fmt::Display for MeasurementBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(f, ">= {bound}"),
            Self::AtMost(bound) => write!(f, "<= {bound}"),
        }
    }
}

/// The bounds that a row of a report is checked against.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct BenchmarkThresholds {
    /// The required bound, if any.
    must: Option<MeasurementBound>,
    /// The target bound, which is desirable but not required.
    reach: Option<MeasurementBound>,
}

impl BenchmarkThresholds {
    /// Returns whether a value meets the required bound, or there is none.
    pub(crate) fn are_met_by(self, value: f64) -> bool {
        self.must.is_none_or(|must| must.is_met_by(value))
    }

    /// Formats the required bound, the target bound, and whether `value` meets the required one.
    pub(crate) fn table_cells(self, value: f64, unit: &str) -> [String; 3] {
        let format_bound = |bound: Option<MeasurementBound>| {
            bound.map_or_else(|| "-".to_owned(), |bound| format!("{bound}{unit}"))
        };
        let verdict = match self.must {
            None => "-",
            Some(must) if must.is_met_by(value) => "yes",
            Some(_) => "NO",
        };
        [format_bound(self.must), format_bound(self.reach), verdict.to_owned()]
    }
}

/// Returns the bounds of a value that must be at least `must`, with `reach` as its target.
pub(crate) const fn lower_bounds(required: f64, target: f64) -> BenchmarkThresholds {
    BenchmarkThresholds {
        must: Some(MeasurementBound::AtLeast(required)),
        reach: Some(MeasurementBound::AtLeast(target)),
    }
}

/// Returns the bounds of a value that must be at most `must`, with `reach` as its target.
pub(crate) const fn upper_bounds(required: f64, target: f64) -> BenchmarkThresholds {
    BenchmarkThresholds {
        must: Some(MeasurementBound::AtMost(required)),
        reach: Some(MeasurementBound::AtMost(target)),
    }
}

/// No bounds, for a row that is only informative.
pub(crate) const NO_BOUNDS: BenchmarkThresholds = BenchmarkThresholds { must: None, reach: None };
