//! `blockraft-bench report`: compares BlockRaFT with anvil, Hardhat's node and a plain loop over
//! revm, and writes an HTML page with plots and their raw data.

pub(crate) mod html_page;

use crate::{
    anvil_comparison::{self, AnvilComparisonReport, ComparedProgramArgs},
    block_execution::{self, ExecutionBenchReport},
    child_process::create_scratch_dir,
    stdout::BenchOutputFormat,
    workload_generator::{self, GenerateWorkloadArgs, WorkloadKind},
};
use anyhow::Context;
use clap::Args;
use serde::Serialize;
use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

/// Compares BlockRaFT with other nodes and writes a page.
#[derive(Args, Clone, Debug)]
pub(crate) struct ComparisonReportArgs {
    /// Folder for `index.html` and `data.json`. It is created if it does not exist.
    #[arg(long, default_value = "bench-report")]
    out: PathBuf,
    /// Number of transactions in each workload.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Number of repetitions of the comparison with a serial loop over revm.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    #[command(flatten)]
    peers: ComparedProgramArgs,
}

/// The measurements that the HTML comparison page shows, as written to `data.json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ComparisonPageData {
    machine: String,
    command: String,
    nodes: AnvilComparisonReport,
    engine: ExecutionBenchReport,
}

/// Paths of the files that the command wrote.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReportFiles {
    page: PathBuf,
    data: PathBuf,
}

impl fmt::Display for ReportFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "wrote {} and {}", self.page.display(), self.data.display())
    }
}

/// Compares BlockRaFT with other nodes, and writes the HTML report. Returns `false` if a run lost a
/// transaction.
pub(crate) async fn run(
    args: &ComparisonReportArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    let page = args.out.join("index.html");
    let data = args.out.join("data.json");
    fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create the --out folder {}", args.out.display()))?;
    let dir = create_scratch_dir("report")?;
    let files = write_workload_files(args, &dir)?;
    let nodes = anvil_comparison::measure_workload_files(&args.peers, &files, format).await?;
    fs::remove_dir_all(&dir)?;
    format.print_progress("measuring: the block engine");
    let engine = block_execution::measure_synthetic_blocks(args.repeats as usize)?;
    let command = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
    let measured = ComparisonPageData {
        machine: describe_machine(),
        command: format!("blockraft-bench {command}"),
        nodes,
        engine,
    };
    fs::write(&data, serde_json::to_string_pretty(&measured)?)?;
    fs::write(&page, html_page::render_html_page(&measured))?;
    format.print_result(&ReportFiles { page, data });
    Ok(measured.nodes.has_no_lost_transactions())
}

/// Writes one workload file of ether transfers and one of token transfers, and returns their paths.
fn write_workload_files(args: &ComparisonReportArgs, dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let kinds = [(WorkloadKind::Transfer, "transfers"), (WorkloadKind::Erc20, "token transfers")];
    let write = |(workload, name): (WorkloadKind, &str)| {
        let out = dir.join(name).with_extension("ndjson");
        let defaults = GenerateWorkloadArgs::with_defaults(workload);
        let options = GenerateWorkloadArgs { count: args.count, ..defaults };
        workload_generator::generate_workload(&options)?.write(&out)?;
        Ok(out)
    };
    kinds.into_iter().map(write).collect()
}

/// Describes this machine's processor model, core count and memory.
pub(crate) fn describe_machine() -> String {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find(|line| line.starts_with("model name"));
    let model = model.and_then(|line| line.split_once(": ")).map_or("processor", |(_, name)| name);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = blockraft_storage::memory_limit_bytes();
    let memory = memory.map(|bytes| format!(", {} GiB of memory", bytes >> 30));
    format!("{model}, {cores} cores{}", memory.unwrap_or_default())
}
