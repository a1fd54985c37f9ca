//! `blockraft-bench state`: measures the cost of maintaining the state, as ratios within one run.
//!
//! Comparisons on one core are in CPU time of the thread, so that a busy machine does not distort
//! them; comparisons of one core with two are in wall time, the best of several, and need two quiet
//! cores.

mod block_storage;
mod historical_reads;
mod persistence;
pub(crate) mod synthetic_chain;
mod trie;

use crate::{
    cpu_time::PROCESS_CPU_CLOCK, performance_targets::BenchmarkThresholds,
    stdout::BenchOutputFormat, text_table::TableLayout,
};
use clap::{Args, ValueEnum};
use nix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::{fmt, path::PathBuf};

/// `blockraft-bench state`
#[derive(Debug, Args)]
pub(crate) struct StateMaintenanceBenchArgs {
    /// Number of accounts in the state, and of storage slots in its one large contract.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    accounts: u32,
    /// Number of blocks in the history from which balances and logs are read.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    blocks: u32,
    /// Measure only these parts. By default, all are measured.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<StateBenchSection>,
    /// Folder for the temporary databases.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

/// A group of measurements of the `state` command, which `--only` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum StateBenchSection {
    /// Updates and memory use of the state trie.
    Trie,
    /// Writing state changes to disk.
    Persistence,
    /// Storing blocks and their receipts on disk.
    Blocks,
    /// Reading past state, and searching the log index.
    History,
}

/// A report row: one measured value, its bounds, and whether it meets the required one.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct BenchThresholdRow {
    /// Name of the measurement.
    what: String,
    /// The measured value, which is a ratio or a size.
    value: f64,
    /// Unit of the value.
    unit: &'static str,
    /// The raw measurements from which the row's value was derived, as text.
    detail: String,
    #[serde(flatten)]
    bounds: BenchmarkThresholds,
    /// Whether the value meets the required bound.
    holds: bool,
}

/// A table of measured values that are checked against bounds, as printed by the `state` and
/// `recovery` commands.
#[derive(Debug, Default, Serialize)]
pub(crate) struct BenchThresholdReport {
    rows: Vec<BenchThresholdRow>,
}

impl BenchThresholdReport {
    pub(crate) fn add(
        &mut self,
        what: impl Into<String>,
        value: f64,
        unit: &'static str,
        detail: impl Into<String>,
        bounds: BenchmarkThresholds,
    ) {
        let holds = bounds.are_met_by(value);
        let what = what.into();
        let detail = detail.into();
        self.rows.push(BenchThresholdRow { what, value, unit, detail, bounds, holds });
    }

    /// Returns whether every row meets its required bound.
    pub(crate) fn meets_required_bounds(&self) -> bool {
        self.rows.iter().all(|row| row.holds)
    }
}

impl fmt::Display for BenchThresholdReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = TableLayout::Markdown(&["what", "got", "must", "reach for", "holds"]);
        writeln!(f, "{}", table.format_header())?;
        for BenchThresholdRow { what, value, unit, detail, bounds, .. } in &self.rows {
            let [must, reach, holds] = bounds.table_cells(*value, unit);
            let decimals = if matches!(*unit, "x" | "us") { 2 } else { 0 };
            let measured = format!("{value:.decimals$}{unit} ({detail})");
            writeln!(f, "{}", table.format_row(&[what, &measured, &must, &reach, &holds]))?;
        }
        Ok(())
    }
}

/// Runs the state storage benchmark and prints its report. Returns `false` if a row misses its
/// required bound.
pub(crate) fn run(
    args: &StateMaintenanceBenchArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    let mut report = BenchThresholdReport::default();
    let wanted = |part| args.only.is_empty() || args.only.contains(&part);
    if wanted(StateBenchSection::Trie) {
        trie::measure_trie(args.accounts as usize, &mut report)?;
    }
    if wanted(StateBenchSection::Persistence) {
        persistence::measure_persistence(&args.dir, args.accounts as usize, &mut report)?;
    }
    if wanted(StateBenchSection::Blocks) {
        block_storage::measure_block_storage(&args.dir, &mut report)?;
    }
    if wanted(StateBenchSection::History) {
        historical_reads::measure_history_reads(&args.dir, u64::from(args.blocks), &mut report)?;
    }
    format.print_result(&report);
    Ok(report.meets_required_bounds())
}

/// Returns the current reading of a clock, in seconds.
pub(crate) fn clock_seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock).expect("the clock exists");
    time.tv_sec() as f64 + time.tv_nsec() as f64 / 1e9
}

/// Calls `run`, and returns the seconds that it took on `clock`, and its result.
pub(crate) fn measure_seconds<T>(clock: ClockId, run: impl FnOnce() -> T) -> (f64, T) {
    let start = clock_seconds(clock);
    let result = run();
    (clock_seconds(clock) - start, result)
}

/// Returns the CPU time that all threads use during `run`, in seconds.
fn process_cpu_seconds<E>(run: impl FnOnce() -> Result<(), E>) -> Result<f64, E> {
    let (seconds, result) = measure_seconds(PROCESS_CPU_CLOCK, run);
    result.map(|()| seconds)
}

/// Calls `run` several times, and returns the minimum CPU time of this thread in seconds.
pub(crate) fn min_thread_cpu_seconds(runs: usize, mut run: impl FnMut()) -> f64 {
    let times = (0..runs).map(|_| measure_seconds(ClockId::CLOCK_THREAD_CPUTIME_ID, &mut run).0);
    times.fold(f64::MAX, f64::min)
}
