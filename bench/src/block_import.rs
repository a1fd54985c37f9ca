//! `blockraft-bench import`: compares importing chain files with a plain serial loop over the same
//! blocks.
//!
//! The loop executes the blocks sequentially on in-memory state with known senders. Unlike an
//! import, it does no decoding, sender recovery, trie update or disk I/O. The two run alternately,
//! and the results are medians of wall time.

mod chain_file;

use crate::{
    child_process::blockraft_binary, stats::median, stdout::BenchOutputFormat,
    text_table::TableLayout,
};
use anyhow::{Context, ensure};
use blockraft_execution::execute_block;
use blockraft_primitives::MemoryState;
use chain_file::ChainFile;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

/// `blockraft-bench import`
#[derive(Debug, Args)]
pub(crate) struct BlockImportBenchArgs {
    /// Genesis file of an existing chain to measure in addition to the generated ones.
    #[arg(long, requires = "chain")]
    genesis: Option<PathBuf>,
    /// File with the blocks of that chain, as concatenated RLP.
    #[arg(long, requires = "genesis")]
    chain: Option<PathBuf>,
    /// Number of full blocks in each generated chain.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=32))]
    blocks: u64,
    /// Block gas limit of the generated chains, in millions.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1000))]
    mgas: u64,
    /// Number of repetitions of the import and of the serial loop.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
    /// Split the execution of each block among this many simulated cluster members.
    #[arg(long, default_value_t = 1)]
    executors: u32,
    /// Number of import threads. The default is one per core.
    #[arg(long)]
    threads: Option<u32>,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
}

/// The import and serial execution rates measured on one chain.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ImportBenchmarkRow {
    chain: String,
    blocks: usize,
    transactions: usize,
    mgas: f64,
    serial_mgas_per_second: f64,
    import_mgas_per_second: f64,
    import_transactions_per_second: f64,
    /// The throughput of `blockraft import`, divided by that of serial in-memory execution.
    ratio: f64,
}

#[derive(Debug, Serialize)]
struct ImportBenchmarkReport {
    rows: Vec<ImportBenchmarkRow>,
}

impl fmt::Display for ImportBenchmarkReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = TableLayout::Markdown(&[
            "chain",
            "blocks",
            "transactions",
            "Mgas",
            "serial loop Mgas/s",
            "import Mgas/s",
            "import tx/s",
            "ratio",
        ]);
        writeln!(f, "{}", table.format_header())?;
        for row in &self.rows {
            let line = table.format_row(&[
                &row.chain,
                &row.blocks.to_string(),
                &row.transactions.to_string(),
                &format!("{:.0}", row.mgas),
                &format!("{:.0}", row.serial_mgas_per_second),
                &format!("{:.0}", row.import_mgas_per_second),
                &format!("{:.0}", row.import_transactions_per_second),
                &format!("{:.2}", row.ratio),
            ]);
            writeln!(f, "{line}")?;
        }
        Ok(())
    }
}

/// The report of `blockraft import -o json`.
#[derive(Debug, Deserialize)]
struct ImportCommandOutput {
    imported: usize,
    seconds: f64,
}

/// Runs the import benchmark and prints its report.
pub(crate) fn run(args: &BlockImportBenchArgs, format: BenchOutputFormat) -> anyhow::Result<bool> {
    let binary = blockraft_binary(args.bin.as_deref())?;
    let dir = tempfile::tempdir()?;
    let mut rows = Vec::new();
    if let (Some(genesis), Some(blocks)) = (&args.genesis, &args.chain) {
        let chain = ChainFile::read(genesis, blocks)?;
        rows.push(measure(args, &binary, dir.path(), &chain, format)?);
    }
    for kind in chain_file::GENERATED_WORKLOAD_KINDS {
        format.print_progress(format_args!("signing and building: {kind:?}"));
        let chain = ChainFile::generate(kind, args.blocks, args.mgas * 1_000_000, dir.path())?;
        rows.push(measure(args, &binary, dir.path(), &chain, format)?);
    }
    format.print_result(&ImportBenchmarkReport { rows });
    Ok(true)
}

fn measure(
    args: &BlockImportBenchArgs,
    binary: &Path,
    dir: &Path,
    chain: &ChainFile,
    format: BenchOutputFormat,
) -> anyhow::Result<ImportBenchmarkRow> {
    let gas = chain.total_gas_used() as f64;
    let mut serial = Vec::new();
    let mut import = Vec::new();
    for repetition in 0..args.repeats {
        format.print_progress(format_args!(
            "measuring: {}, repetition {}",
            chain.name,
            repetition + 1
        ));
        serial.push(measure_serial_loop_seconds(chain)?);
        import.push(measure_import_seconds(args, binary, dir, chain)?);
    }
    let serial = median(serial);
    let import = median(import);
    Ok(ImportBenchmarkRow {
        chain: chain.name.clone(),
        blocks: chain.blocks.len(),
        transactions: chain.transaction_count(),
        mgas: gas / 1e6,
        serial_mgas_per_second: gas / 1e6 / serial,
        import_mgas_per_second: gas / 1e6 / import,
        import_transactions_per_second: chain.transaction_count() as f64 / import,
        ratio: serial / import,
    })
}

/// Returns the seconds needed to execute the chain's blocks serially in memory.
fn measure_serial_loop_seconds(chain: &ChainFile) -> anyhow::Result<f64> {
    let mut state = MemoryState::default();
    state.apply(&chain.genesis.to_state_diff());
    state.block_hashes.insert(0, chain.genesis.hash());
    let spec = &chain.genesis.spec;
    let started_at = Instant::now();
    for block in &chain.blocks {
        let withdrawals = block.withdrawals.as_deref().map_or(&[][..], |list| list);
        let executed = execute_block(
            spec,
            &state,
            &block.header,
            &block.transactions,
            &block.ommers,
            withdrawals,
        )?;
        state.apply(&executed.diff);
        state.block_hashes.insert(block.header.number, block.header.hash());
    }
    Ok(started_at.elapsed().as_secs_f64())
}

/// Returns the seconds needed to import the whole chain file into a new data directory, including
/// disk writes.
fn measure_import_seconds(
    args: &BlockImportBenchArgs,
    binary: &Path,
    dir: &Path,
    chain: &ChainFile,
) -> anyhow::Result<f64> {
    let datadir = tempfile::tempdir_in(dir)?;
    let mut command = Command::new(binary);
    command.args(["import", "-o", "json", "--executors", &args.executors.to_string()]);
    command.arg("--genesis").arg(&chain.genesis_file).arg("--chain").arg(&chain.blocks_file);
    command.arg("--datadir").arg(datadir.path());
    if let Some(threads) = args.threads {
        command.args(["--threads", &threads.to_string()]);
    }
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(
        output.status.success(),
        "the import of {} failed: see the output of `blockraft import` above",
        chain.name
    );
    let imported: ImportCommandOutput = serde_json::from_slice(&output.stdout)
        .context("cannot parse the output of `blockraft import`: use a --bin of the same release as this program")?;
    let expected = chain.blocks.len();
    ensure!(
        imported.imported == expected,
        "`blockraft import` imported only {} of {expected} blocks",
        imported.imported
    );
    Ok(imported.seconds)
}
