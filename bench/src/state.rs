//! `blockraft-bench state`: measures the cost of maintaining the state, as ratios within one run.
//!
//! Comparisons on one core are in CPU time of the thread, so that a busy machine does not distort
//! them; comparisons of one core with two are in wall time, the best of several, and need two quiet
//! cores.

mod blocks;
mod chain;
mod history;
mod storage;
mod trie;

use crate::output::Format;
use clap::{Args, ValueEnum};
use nix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::{fmt, path::PathBuf};

/// `blockraft-bench state`
#[derive(Debug, Args)]
pub(crate) struct StateArgs {
    /// Accounts of the state, and slots of the one large contract.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    accounts: u32,
    /// Blocks of the history that balances and logs are read from.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    blocks: u32,
    /// Measure these parts only.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Where databases are made, and removed again.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

/// A part of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The trie in memory.
    Trie,
    /// From memory to disk.
    Persistence,
    /// Blocks with their receipts on disk.
    Blocks,
    /// Reads of earlier blocks, and the log index.
    History,
}

/// One row of the table.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    /// Name of the measurement.
    what: String,
    /// The ratio or size.
    value: f64,
    /// Unit of the value.
    unit: &'static str,
    /// The figures from which the value was derived.
    detail: String,
    /// The required bound, if any.
    must: Option<Bound>,
    /// The target bound, which is desirable but not required.
    reach: Option<Bound>,
    /// Whether `must` holds.
    holds: bool,
}

/// A bound of a value.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    pub(crate) fn holds(self, value: f64) -> bool {
        match self {
            Self::AtLeast(bound) => value >= bound,
            Self::AtMost(bound) => value <= bound,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(bound) => write!(f, ">= {bound}"),
            Self::AtMost(bound) => write!(f, "<= {bound}"),
        }
    }
}

/// The result table of the `state` command.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    rows: Vec<Row>,
}

impl Report {
    pub(crate) fn add(
        &mut self,
        what: impl Into<String>,
        (value, unit): (f64, &'static str),
        detail: impl Into<String>,
        (must, reach): (Option<Bound>, Option<Bound>),
    ) {
        let holds = must.is_none_or(|must| must.holds(value));
        let what = what.into();
        let detail = detail.into();
        self.rows.push(Row { what, value, unit, detail, must, reach, holds });
    }

    /// Returns whether every row meets its required bound.
    pub(crate) fn holds(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| what | got | must | reach for | holds |\n|---|---|---|---|---|")?;
        for row in &self.rows {
            let Row { what, value, unit, detail, must, reach, holds } = row;
            let bound = |bound: &Option<Bound>| {
                bound.map_or_else(|| "-".to_owned(), |b| format!("{b}{unit}"))
            };
            let holds = if must.is_none() {
                "-"
            } else if *holds {
                "yes"
            } else {
                "NO"
            };
            let must = bound(must);
            let reach = bound(reach);
            let decimals = if matches!(*unit, "x" | "us") { 2 } else { 0 };
            writeln!(
                f,
                "| {what} | {value:.decimals$}{unit} ({detail}) | {must} | {reach} | {holds} |"
            )?;
        }
        Ok(())
    }
}

/// A value that must be at least the first, and would be good at the second.
pub(crate) const fn at_least(must: f64, reach: f64) -> (Option<Bound>, Option<Bound>) {
    (Some(Bound::AtLeast(must)), Some(Bound::AtLeast(reach)))
}

/// A value that must be at most the first, and would be good at the second.
pub(crate) const fn at_most(must: f64, reach: f64) -> (Option<Bound>, Option<Bound>) {
    (Some(Bound::AtMost(must)), Some(Bound::AtMost(reach)))
}

/// The bounds of a row that has no limit.
const FREE: (Option<Bound>, Option<Bound>) = (None, None);

/// Runs the measurements and prints the report. Returns `false` if a row misses its required bound.
pub(crate) fn run(args: &StateArgs, format: Format) -> anyhow::Result<bool> {
    let mut report = Report::default();
    let wanted = |part| args.only.is_empty() || args.only.contains(&part);
    if wanted(Part::Trie) {
        trie::measure(args.accounts as usize, &mut report)?;
    }
    if wanted(Part::Persistence) {
        storage::measure(&args.dir, args.accounts as usize, &mut report)?;
    }
    if wanted(Part::Blocks) {
        blocks::measure(&args.dir, &mut report)?;
    }
    if wanted(Part::History) {
        history::measure(&args.dir, u64::from(args.blocks), &mut report)?;
    }
    format.result(&report);
    Ok(report.holds())
}

pub(crate) fn seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock).expect("the clock exists");
    time.tv_sec() as f64 + time.tv_nsec() as f64 / 1e9
}

/// Least CPU seconds that `run` took this thread in several runs.
pub(crate) fn cpu(runs: usize, mut run: impl FnMut()) -> f64 {
    least(ClockId::CLOCK_THREAD_CPUTIME_ID, runs, &mut run)
}

fn least(clock: ClockId, runs: usize, run: &mut dyn FnMut()) -> f64 {
    let times = (0..runs).map(|_| {
        let start = seconds(clock);
        run();
        seconds(clock) - start
    });
    times.fold(f64::MAX, f64::min)
}
