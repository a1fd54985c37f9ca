//! The data model of the results, as written to `data.json` and the CSV files. A figure has panels,
//! and a panel has series of points.

use super::summary_table::SerialBaselineComparison;
use blockraft_harness::stats::SampleSpread;
use clap::ValueEnum;
use serde::Serialize;
use std::fmt::{self, Write};

/// Identifies one of the seven figures of the `paper` command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum FigureName {
    /// Time to produce a block, by conflict rate.
    Conflicts,
    /// Time to produce a block, by number of transactions.
    BlockSize,
    /// Time to produce a block, by number of threads.
    Threads,
    /// Time to produce a block, and the leader's CPU time, by cluster size.
    Members,
    /// Time to produce a block while members crash, and afterwards.
    Crashes,
    /// Time of each stage by conflict rate.
    Stages,
    /// Serial and concurrent updates of a Merkle tree.
    Merkle,
}

/// The results of one experiment: its plots, caption and rows of the summary table.
#[derive(Debug, Serialize)]
pub(super) struct PaperFigure {
    pub(super) name: FigureName,
    /// The sentences of the figure's caption: first the experiment's fixed parameters, then its
    /// findings.
    pub(super) caption: Vec<String>,
    pub(super) panels: Vec<FigurePanel>,
    /// The rows that this figure contributes to the summary table.
    pub(super) comparisons: Vec<SerialBaselineComparison>,
}

/// One plot of a figure. All of its drawn series are milliseconds on one scale.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FigurePanel {
    pub(super) title: String,
    /// A description of the CPU resources that the measured processes had.
    pub(super) cpu: String,
    pub(super) x_label: &'static str,
    pub(super) y_label: &'static str,
    pub(super) is_logarithmic: bool,
    pub(super) x: Vec<usize>,
    /// The x values that were not measured, because killing that many members would leave no
    /// majority.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) no_majority: Vec<usize>,
    pub(super) series: Vec<PlotSeries>,
}

/// A plot's data series: one measured quantity at each x value.
#[derive(Debug, Serialize)]
pub(super) struct PlotSeries {
    pub(super) name: String,
    pub(super) unit: &'static str,
    #[serde(skip)]
    pub(super) style: SeriesStyle,
    pub(super) points: Vec<SeriesPoint>,
}

/// A point of a data series: the samples at one x value, with their median and range.
#[derive(Debug, Serialize)]
pub(super) struct SeriesPoint {
    pub(super) x: usize,
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    #[serde(rename = "turns")]
    pub(super) samples: Vec<f64>,
}

/// The appearance of a series. The number selects a colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SeriesStyle {
    Line(usize),
    Dashed(usize),
    Stacked(usize),
    /// The series is not drawn, and appears only in the data files.
    Hidden,
}

impl FigureName {
    /// Returns the heading of the figure.
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Conflicts => "Conflicts",
            Self::BlockSize => "Block size",
            Self::Threads => "Threads",
            Self::Members => "Members",
            Self::Crashes => "Crashes",
            Self::Stages => "Stages",
            Self::Merkle => "Merkle tree",
        }
    }
}

/// Writes the name that `--only` takes and that files have.
impl fmt::Display for FigureName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

impl PaperFigure {
    /// Creates a figure without rows in the summary table.
    pub(super) fn new(name: FigureName, caption: Vec<String>, panels: Vec<FigurePanel>) -> Self {
        Self { name, caption, panels, comparisons: Vec::new() }
    }

    /// Returns one row for each point of each series, and one for each point that was skipped
    /// because no majority would remain. The format is CSV.
    pub(super) fn to_csv(&self) -> String {
        let mut csv = "panel,x_label,x,series,unit,median,min,max\n".to_owned();
        for FigurePanel { title, x_label, series, no_majority, .. } in &self.panels {
            let mut row = |x: usize, rest: String| {
                writeln!(csv, "\"{title}\",\"{x_label}\",{x},{rest}").expect("a string grows");
            };
            for PlotSeries { name, unit, points, .. } in series {
                for SeriesPoint { x, median, min, max, .. } in points {
                    row(*x, format!("\"{name}\",{unit},{median:.3},{min:.3},{max:.3}"));
                }
            }
            no_majority.iter().for_each(|x| row(*x, "\"no majority\",,,,".to_owned()));
        }
        csv
    }
}

impl FigurePanel {
    /// Creates an empty panel of block times.
    pub(super) fn new(title: impl fmt::Display, x_label: &'static str, cpu: String) -> Self {
        Self { title: title.to_string(), x_label, y_label: "ms a block", cpu, ..Self::default() }
    }

    /// Adds the samples measured at one x value to a data series. A point without samples is
    /// omitted.
    pub(super) fn add_point(
        &mut self,
        name: &str,
        unit: &'static str,
        style: SeriesStyle,
        x: usize,
        samples: impl IntoIterator<Item = f64>,
    ) {
        let samples: Vec<f64> = samples.into_iter().collect();
        if samples.is_empty() {
            return;
        }
        if !self.x.contains(&x) {
            self.x.push(x);
        }
        let index =
            self.series.iter().position(|series| series.name == name).unwrap_or_else(|| {
                self.series.push(PlotSeries {
                    name: name.to_owned(),
                    unit,
                    style,
                    points: Vec::new(),
                });
                self.series.len() - 1
            });
        let SampleSpread { min, value: median, max } =
            SampleSpread::from_values(samples.iter().copied());
        self.series[index].points.push(SeriesPoint { x, median, min, max, samples });
    }

    /// Returns the medians of a series by `x`; none if the panel lacks the series.
    pub(super) fn medians(&self, name: &str) -> Vec<(usize, f64)> {
        let series = self.series.iter().filter(|series| series.name == name);
        series.flat_map(|series| &series.points).map(|point| (point.x, point.median)).collect()
    }

    /// Returns the medians of one series divided by those of another, at each `x` that both have.
    pub(super) fn median_ratios(&self, name: &str, base: &str) -> Vec<(usize, f64)> {
        let base = self.medians(base);
        let ratio = |(x, value): (usize, f64)| {
            base.iter().find(|(at, _)| *at == x).map(|(_, base)| (x, value / base))
        };
        self.medians(name).into_iter().filter_map(ratio).collect()
    }
}

/// Formats the lowest and highest of some values, or one value if they round to the same.
pub(super) fn format_value_range(values: &[(usize, f64)], decimals: usize) -> String {
    let SampleSpread { min, max, .. } =
        SampleSpread::from_values(values.iter().map(|(_, value)| *value));
    let [min, max] = [min, max].map(|value| format!("{value:.decimals$}"));
    if min == max { min } else { format!("{min} to {max}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_csv_has_one_row_per_data_point_and_marks_runs_that_lost_quorum() {
        let mut panel = FigurePanel::new("3 members", "dead members", String::new());
        panel.add_point("a, b", "ms", SeriesStyle::Line(0), 1, [3.0, 1.0, 2.5]);
        panel.add_point("a, b", "ms", SeriesStyle::Line(0), 2, []);
        panel.no_majority.push(2);
        let figure = PaperFigure::new(FigureName::Crashes, Vec::new(), vec![panel]);
        let expected = "panel,x_label,x,series,unit,median,min,max\n\
            \"3 members\",\"dead members\",1,\"a, b\",ms,2.500,1.000,3.000\n\
            \"3 members\",\"dead members\",2,\"no majority\",,,,\n";
        assert_eq!(figure.to_csv(), expected);
    }
}
