//! `blockraft-bench engine`: compares the block execution engine with a baseline loop over revm,
//! and reports ratios measured within one run.
//!
//! Both sides run the same transactions on the same in-memory state, alternately. Each ratio
//! compares two adjacent runs. A row is judged by the median of its ratios, or by the minimum of
//! its absolute values. Single-threaded work is measured in CPU time of that thread. Multi-threaded
//! work is measured in wall time, which requires one idle core per thread.

mod block_access_lists;
mod block_workloads;
mod mainnet_blocks;
mod report;
mod synthetic_blocks;

use crate::stdout::BenchOutputFormat;
#[cfg(target_os = "linux")]
use anyhow::Context;
use clap::{Args, ValueEnum};
pub(crate) use report::ExecutionBenchReport;
use std::path::PathBuf;

/// `blockraft-bench engine`
#[derive(Debug, Args)]
pub(crate) struct ExecutionBenchArgs {
    /// Repetitions of each comparison.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Only these groups of rows; all when absent.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<ExecutionBenchSection>,
    /// Pack or folder of real blocks with their pre-states; `mainnet-blocks.tar.zst` in the folder
    /// that `BLOCKRAFT_FIXTURES` names when absent.
    #[arg(long)]
    mainnet: Option<PathBuf>,
    /// The `blockraft` program, which replays real blocks; the one beside this program when absent.
    #[arg(long)]
    bin: Option<PathBuf>,
}

/// Rows that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExecutionBenchSection {
    /// One thread with notes of reads and writes.
    Traced,
    /// Two threads on independent work.
    Threads,
    /// Real blocks.
    Mainnet,
    /// One hot contract.
    Hot,
    /// Outcomes that others computed.
    Seeds,
    /// One hot contract among independent work.
    Mix,
    /// Blocks with access lists.
    Amsterdam,
    /// Calls of the precompile that recovers signers.
    Ecrecover,
}

/// A function that measures one group of report rows, given the number of repetitions.
type MeasureBenchSectionFn = fn(usize, &mut ExecutionBenchReport) -> anyhow::Result<()>;

/// Disables transparent huge pages for the execution engine and the revm baseline, as a serving
/// node does.
fn disable_transparent_huge_pages() -> anyhow::Result<()> {
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_thp_disable(true).context("cannot disable transparent huge pages")?;
    Ok(())
}

/// Measures the execution of synthetic blocks on one thread and on two.
pub(crate) fn measure_synthetic_blocks(repeats: usize) -> anyhow::Result<ExecutionBenchReport> {
    disable_transparent_huge_pages()?;
    let mut report = ExecutionBenchReport::default();
    synthetic_blocks::measure_read_write_tracking(repeats, &mut report)?;
    synthetic_blocks::measure_two_threads(repeats, &mut report)?;
    Ok(report)
}

/// Runs the execution engine benchmark and prints its report. Returns `false` if a row misses its
/// required bound.
pub(crate) fn run(args: &ExecutionBenchArgs, format: BenchOutputFormat) -> anyhow::Result<bool> {
    disable_transparent_huge_pages()?;
    let mut report = ExecutionBenchReport::default();
    let repeats = args.repeats as usize;
    let is_selected = |group| args.only.is_empty() || args.only.contains(&group);
    let groups: [(ExecutionBenchSection, MeasureBenchSectionFn); 7] = [
        (ExecutionBenchSection::Traced, synthetic_blocks::measure_read_write_tracking),
        (ExecutionBenchSection::Threads, synthetic_blocks::measure_two_threads),
        (ExecutionBenchSection::Hot, synthetic_blocks::measure_hot_contract),
        (ExecutionBenchSection::Seeds, synthetic_blocks::measure_outcome_commit),
        (ExecutionBenchSection::Mix, synthetic_blocks::measure_mixed_block),
        (ExecutionBenchSection::Amsterdam, block_access_lists::measure),
        (ExecutionBenchSection::Ecrecover, synthetic_blocks::measure_ecrecover_calls),
    ];
    for (group, measure) in groups {
        if is_selected(group) {
            format.print_progress(format_args!("measuring: {group:?}"));
            measure(repeats, &mut report)?;
        }
    }
    if is_selected(ExecutionBenchSection::Mainnet) {
        format.print_progress("measuring: Mainnet");
        mainnet_blocks::measure(args, &mut report)?;
    }
    format.print_result(&report);
    Ok(report.meets_required_bounds())
}
