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
mod synthetic_blocks;

use crate::performance_targets::ThresholdReport;
use blockraft_harness::stdout::BenchOutputFormat;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// `blockraft-bench engine`
#[derive(Debug, Args)]
pub(crate) struct ExecutionBenchArgs {
    /// Number of repetitions of each comparison.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Run only these benchmarks. By default, all are run.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<ExecutionBenchSection>,
    /// Archive or folder of real blocks with their pre-states. The default is
    /// `mainnet-blocks.tar.zst` in the folder that `BLOCKRAFT_FIXTURES` names.
    #[arg(long)]
    mainnet: Option<PathBuf>,
    /// Path of the `blockraft` program that replays the real blocks. By default, it is in the same
    /// folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
}

/// Rows that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ExecutionBenchSection {
    /// Overhead of recording each transaction's state reads and writes, on one thread.
    Traced,
    /// Independent transactions on two threads.
    Threads,
    /// Mainnet blocks.
    Mainnet,
    /// Transactions that conflict in one contract.
    Hot,
    /// Validating and committing results that other members computed.
    Seeds,
    /// Conflicting transactions mixed with independent ones.
    Mix,
    /// Blocks with block access lists.
    Amsterdam,
    /// Calls of the `ecrecover` precompile.
    Ecrecover,
}

/// A function that measures one group of report rows, given the number of repetitions.
type MeasureBenchSectionFn = fn(usize, &mut ThresholdReport) -> anyhow::Result<()>;

/// Runs the execution engine benchmark and prints its report. Returns `false` if a row misses its
/// required bound.
pub(crate) fn run(args: &ExecutionBenchArgs, format: BenchOutputFormat) -> anyhow::Result<bool> {
    let mut report = ThresholdReport::default();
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
