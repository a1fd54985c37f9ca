//! The table of `blockraft-bench age`.

use blockraft_harness::text_table::TableLayout;
use serde::Serialize;
use std::fmt;

/// The bound that a measurement must meet.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum ChainAgeBenchThreshold {
    None,
    /// An upper bound on the measurement of the older or larger chain.
    AtMost(f64),
    /// An upper bound on the ratio of the older or larger chain's measurement to the younger or
    /// smaller chain's.
    RatioAtMost(f64),
    RatioAtLeast(f64),
}

/// One measurement, taken on a chain and on one that is ten times as old or as large.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ChainAgeReportRow {
    what: String,
    small: Option<f64>,
    large: f64,
    limit: ChainAgeBenchThreshold,
    holds: bool,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct ChainAgeReport {
    rows: Vec<ChainAgeReportRow>,
}

impl ChainAgeReport {
    /// Adds a row and returns whether it meets its limit.
    pub(super) fn add_row(
        &mut self,
        what: impl ToString,
        small: Option<f64>,
        large: f64,
        limit: ChainAgeBenchThreshold,
    ) -> bool {
        let ratio = large / small.unwrap_or(large);
        let holds = match limit {
            ChainAgeBenchThreshold::None => true,
            ChainAgeBenchThreshold::AtMost(upper_bound) => large <= upper_bound,
            ChainAgeBenchThreshold::RatioAtMost(upper_bound) => ratio <= upper_bound,
            ChainAgeBenchThreshold::RatioAtLeast(lower_bound) => ratio >= lower_bound,
        };
        self.rows.push(ChainAgeReportRow { what: what.to_string(), small, large, limit, holds });
        holds
    }

    pub(super) fn meets_all_limits(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for ChainAgeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table =
            TableLayout::Markdown(&["what", "a tenth", "the whole", "ratio", "must", "holds"]);
        writeln!(f, "{}", table.format_header())?;
        let format_value = |value: f64| format!("{value:.*}", if value < 100.0 { 2 } else { 0 });
        for ChainAgeReportRow { what, small, large, limit, holds } in &self.rows {
            let ratio = small.map(|small| format!("{:.2}", large / small)).unwrap_or_default();
            let must = match limit {
                ChainAgeBenchThreshold::None => String::new(),
                ChainAgeBenchThreshold::AtMost(upper_bound) => format!("at most {upper_bound}"),
                ChainAgeBenchThreshold::RatioAtMost(upper_bound) => {
                    format!("ratio at most {upper_bound}")
                }
                ChainAgeBenchThreshold::RatioAtLeast(lower_bound) => {
                    format!("ratio at least {lower_bound}")
                }
            };
            let small = small.map(format_value).unwrap_or_default();
            let large = format_value(*large);
            let holds = if *holds { "yes" } else { "NO" };
            writeln!(f, "{}", table.format_row(&[what, &small, &large, &ratio, &must, holds]))?;
        }
        Ok(())
    }
}
