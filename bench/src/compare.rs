//! `blockraft-bench compare-anvil`: sends one workload to BlockRaFT and anvil alternately and
//! reports the ratios. Hardhat's node is included if it is given.

use crate::{
    accounts::{DEV_ACCOUNT_COUNT, DEV_MNEMONIC},
    floors::{self, Floors},
    genesis::CHAIN_ID,
    launcher::NodeLauncher,
    output::Format,
    process::{blockraft_binary, scratch_dir},
    send::{SendOptions, drive, report::Report},
    stats::{Spread, median},
    table::{Column, TableLayout},
    workload::Workload,
};
use anyhow::{Context, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;
use std::{
    fmt,
    path::{Path, PathBuf},
    process::Command,
    str::FromStr,
};

/// Block gas limit on both sides. anvil's default of 30 million holds only 1,428 transfers and
/// would be the bottleneck.
const GAS_LIMIT: u64 = 1_000_000_000;
/// Number of receipts that are read after a run. anvil needs minutes for all of them.
const RECEIPT_SAMPLE: usize = 200;

/// Transactions per block when the minimum stage costs are measured. It is below one second of
/// load, so that a block of any workload fits.
const FLOORS_BLOCK: usize = 10_000;

/// The columns of the text report.
const TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    Column::Left("workload", 20),
    Column::Left("sending", 9),
    Column::Left("node", 10),
    Column::Right("included/s (min-max)", 24),
    Column::Right("ratio", 8),
    Column::Right("CPU us/tx (min-max)", 24),
    Column::Right("ratio", 8),
    Column::Right("floors", 8),
]);

/// Sends the same files to fresh `blockraft dev`, a fresh cluster and fresh anvil, alternately.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompareArgs {
    /// A workload from `gen`, signed from nonce 0 by at most 20 accounts; may be repeated.
    #[arg(long, required = true)]
    file: Vec<PathBuf>,
    #[command(flatten)]
    peers: PeerArgs,
    /// Also writes the report as JSON to this file.
    #[arg(long)]
    report: Option<PathBuf>,
}

/// The programs that are compared, and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct PeerArgs {
    /// The anvil program (npm package `@foundry-rs/anvil`).
    #[arg(long, default_value = "anvil")]
    anvil: PathBuf,
    /// The Hardhat program of a project (`node_modules/.bin/hardhat`); its node is left out when
    /// absent.
    #[arg(long)]
    hardhat: Option<PathBuf>,
    /// The `blockraft` program; the one beside this program when absent.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// Runs of each.
    #[arg(long, default_value_t = 3)]
    runs: u32,
    /// Nodes of ours, on this machine: 1 is `blockraft dev`, more a `blockraft devnet`. Several are
    /// measured alternately.
    #[arg(long, value_delimiter = ',', default_values_t = [1])]
    nodes: Vec<u16>,
    /// Seconds between blocks on both sides. anvil's other mode makes a block a transaction.
    #[arg(long, default_value_t = 1.0)]
    block_time: f64,
    /// Ways of sending, each CONNECTIONSxBATCH and a row of its own: `1x1,20x1,8x100` is a wallet,
    /// many of them, and a load generator. `--connections` and `--batch` when absent.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["connections", "batch"])]
    sending: Vec<Sending>,
    /// More arguments for `blockraft dev` and `devnet`.
    #[arg(long, allow_hyphen_values = true)]
    blockraft_arg: Vec<String>,
    /// Port that all are started on; nodes of a cluster use those that follow, and from 100 above.
    #[arg(long, default_value_t = 21845)]
    port: u16,
    #[command(flatten)]
    options: SendOptions,
}

/// The number of connections on which a client sends, and the number of transactions per request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Sending {
    pub(crate) connections: usize,
    pub(crate) batch: usize,
}

impl FromStr for Sending {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let count = |text: &str| text.trim().parse().ok().filter(|count| *count > 0);
        let counts =
            text.split_once(['x', 'X']).and_then(|(left, right)| count(left).zip(count(right)));
        let (connections, batch) = counts.ok_or(
            "expected a connection count and a batch size as CONNECTIONSxBATCH, such as 20x1",
        )?;
        Ok(Self { connections, batch })
    }
}

impl fmt::Display for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}x{}", self.connections, self.batch))
    }
}

/// The results of all runs on BlockRaFT, anvil and Hardhat, grouped by workload file.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Comparison {
    pub(crate) files: Vec<Workloads>,
}

/// The runs of one workload file with one sending mode.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Workloads {
    pub(crate) file: PathBuf,
    pub(crate) sending: Sending,
    pub(crate) anvil: Vec<Report>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) hardhat: Vec<Report>,
    pub(crate) blockraft: Vec<ClusterRuns>,
    pub(crate) floors: Floors,
}

/// Runs of BlockRaFT with one number of nodes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterRuns {
    pub(crate) nodes: u16,
    pub(crate) runs: Vec<Report>,
    /// Median rate of included transactions, divided by anvil's.
    included_ratio: f64,
    /// Median CPU time per transaction, summed over all nodes and divided by anvil's.
    cpu_ratio: f64,
    /// Median CPU per transaction, divided by the sum of the stages' minimum costs.
    floors_ratio: f64,
}

/// Runs the command. Returns false if a run lost a transaction.
pub(crate) async fn run(args: &CompareArgs, format: Format) -> anyhow::Result<bool> {
    let comparison = measure(&args.peers, &args.file, format).await?;
    if let Some(path) = &args.report {
        std::fs::write(path, serde_json::to_string_pretty(&comparison)?)?;
    }
    format.result(&comparison);
    Ok(comparison.is_clean())
}

/// Sends every workload file to every compared program. Data and logs are not deleted if a run lost
/// a transaction.
pub(crate) async fn measure(
    args: &PeerArgs,
    files: &[PathBuf],
    format: Format,
) -> anyhow::Result<Comparison> {
    let binary = blockraft_binary(args.bin.as_deref())?;
    ensure!(args.runs > 0 && !args.nodes.is_empty(), "--runs and --nodes must be at least 1");
    let dir = scratch_dir("compare")?;
    let mut comparison = Comparison { files: Vec::new() };
    let default_mode =
        [Sending { connections: args.options.connections, batch: args.options.batch }];
    let sending_modes = if args.sending.is_empty() { &default_mode[..] } else { &args.sending };
    for file in files {
        let workload = Workload::read(file)?;
        for &Sending { connections, batch } in sending_modes {
            let options = SendOptions { connections, batch, ..args.options.clone() };
            let args = PeerArgs { options, ..args.clone() };
            comparison.files.push(compare(&args, &binary, file, &workload, &dir, format).await?);
        }
    }
    if comparison.is_clean() {
        std::fs::remove_dir_all(&dir)?;
    }
    Ok(comparison)
}

async fn compare(
    args: &PeerArgs,
    binary: &Path,
    file: &Path,
    workload: &Workload,
    dir: &Path,
    format: Format,
) -> anyhow::Result<Workloads> {
    let [mut anvil, mut hardhat] = [const { Vec::new() }; 2];
    let mut blockraft_runs: Vec<Vec<Report>> = vec![Vec::new(); args.nodes.len()];
    for run in 1..=args.runs {
        for (nodes, runs) in args.nodes.iter().zip(&mut blockraft_runs) {
            let datadir = dir.join("data");
            let command = blockraft_command(binary, args, *nodes, &datadir);
            let report =
                run_one(command, args, *nodes, workload, &dir.join("blockraft.log")).await?;
            std::fs::remove_dir_all(&datadir)?;
            format.note(format_args!("{} run {run}, {nodes} nodes: {report}", file.display()));
            runs.push(report);
        }
        let other_programs = [
            (Some(anvil_command(args)), &mut anvil, "anvil.log"),
            (hardhat_command(args, dir)?, &mut hardhat, "hardhat.log"),
        ];
        for (command, runs, log) in other_programs {
            let Some(command) = command else { continue };
            let report = run_one(command, args, 1, workload, &dir.join(log)).await?;
            format.note(format_args!("{} run {run}: {report}", file.display()));
            runs.push(report);
        }
    }
    let floors = floors::measure(workload, FLOORS_BLOCK)?;
    let anvil_rate = median(anvil.iter().map(rate));
    let anvil_cpu = median(anvil.iter().map(cpu));
    let blockraft = args.nodes.iter().zip(blockraft_runs).map(|(nodes, runs)| ClusterRuns {
        nodes: *nodes,
        included_ratio: median(runs.iter().map(rate)) / anvil_rate,
        cpu_ratio: median(runs.iter().map(cpu)) / anvil_cpu,
        floors_ratio: median(runs.iter().map(cpu)) * 1e3 / floors.sum(),
        runs,
    });
    let sending = Sending { connections: args.options.connections, batch: args.options.batch };
    Ok(Workloads {
        file: file.to_owned(),
        sending,
        blockraft: blockraft.collect(),
        anvil,
        hardhat,
        floors,
    })
}

fn blockraft_command(binary: &Path, args: &PeerArgs, nodes: u16, datadir: &Path) -> Command {
    let mut command = Command::new(binary);
    match nodes {
        1 => command.arg("dev"),
        _ => command.args(["devnet", "--nodes", &nodes.to_string()]),
    };
    command
        .args(["--port", &args.port.to_string()])
        .args(["--block-time", &args.block_time.to_string()])
        .args(["--gas-limit", &GAS_LIMIT.to_string()])
        .arg("--datadir")
        .arg(datadir)
        .args(&args.blockraft_arg);
    command
}

fn anvil_command(args: &PeerArgs) -> Command {
    let mut command = Command::new(&args.anvil);
    // With any `RUST_LOG`, anvil logs every call.
    command
        .env_remove("RUST_LOG")
        .arg("--silent")
        .args(["--mnemonic", DEV_MNEMONIC])
        .args(["--port", &args.port.to_string()])
        .args(["--block-time", &args.block_time.to_string()])
        .args(["--gas-limit", &GAS_LIMIT.to_string()])
        .args(["--accounts", &DEV_ACCOUNT_COUNT.to_string()])
        .args(["--chain-id", &CHAIN_ID.to_string()]);
    command
}

/// Returns the command that starts Hardhat's node with the same chain settings. Hardhat reads them
/// from a file, and runs only in its project's folder.
fn hardhat_command(args: &PeerArgs, dir: &Path) -> anyhow::Result<Option<Command>> {
    let Some(program) = &args.hardhat else { return Ok(None) };
    let program = program.canonicalize().with_context(|| program.display().to_string())?;
    let packages = program.ancestors().find(|folder| folder.ends_with("node_modules"));
    let project = packages.and_then(Path::parent);
    let project = project.with_context(|| {
        format!("{} is not inside the node_modules directory of a project", program.display())
    })?;
    let config = dir.join("hardhat.config.cjs");
    let settings = json!({ "networks": { "hardhat": {
        "chainId": CHAIN_ID,
        "blockGasLimit": GAS_LIMIT,
        "mining": { "auto": false, "interval": (args.block_time * 1000.0) as u64 },
        "accounts": { "mnemonic": DEV_MNEMONIC, "count": DEV_ACCOUNT_COUNT },
        "loggingEnabled": false,
    } } });
    std::fs::write(&config, format!("module.exports = {settings};\n"))?;
    let mut command = Command::new("node");
    command
        .arg(&program)
        .arg("--config")
        .arg(config)
        .args(["node", "--hostname", "127.0.0.1", "--port", &args.port.to_string()])
        .env("HARDHAT_DISABLE_TELEMETRY", "true")
        .current_dir(project);
    Ok(Some(command))
}

async fn run_one(
    command: Command,
    args: &PeerArgs,
    nodes: u16,
    workload: &Workload,
    log: &Path,
) -> anyhow::Result<Report> {
    let name = command.get_program().to_string_lossy().into_owned();
    let launcher = NodeLauncher::new(command, args.port).with_node_count(nodes);
    let node = launcher.launch(log).await.with_context(|| name.clone())?;
    if nodes > 1 {
        // The election is not part of the measurement.
        node.wait_for_leader().await?;
    }
    let pids = node.server_pids()?;
    let options = SendOptions { sample: Some(RECEIPT_SAMPLE), ..args.options.clone() };
    let report = drive(workload.clone(), &node.endpoints, &options, &pids).await.context(name)?;
    node.stop()?;
    Ok(report)
}

pub(crate) fn rate(report: &Report) -> f64 {
    report.included_per_s
}

pub(crate) fn cpu(report: &Report) -> f64 {
    report.cpu.iter().map(|cpu| cpu.ms_per_tx).sum()
}

impl Comparison {
    /// Returns true if no run lost a transaction.
    pub(crate) fn is_clean(&self) -> bool {
        self.files.iter().all(|file| {
            let blockraft_runs = file.blockraft.iter().flat_map(|cluster| &cluster.runs);
            blockraft_runs.chain(&file.anvil).chain(&file.hardhat).all(Report::is_clean)
        })
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", TABLE.header())?;
        for Workloads { file, sending, anvil, hardhat, blockraft, floors } in &self.files {
            let file = file.file_stem().unwrap_or_default().to_string_lossy();
            let sending = sending.to_string();
            for ClusterRuns { nodes, runs, included_ratio, cpu_ratio, floors_ratio } in blockraft {
                let name = if *nodes == 1 { "dev".to_owned() } else { format!("{nodes} nodes") };
                let line = TABLE.row(&[
                    &file,
                    &sending,
                    &name,
                    &spread(runs, rate, 1.0),
                    &format!("{included_ratio:.2}x"),
                    &spread(runs, cpu, 1e3),
                    &format!("{cpu_ratio:.2}x"),
                    &format!("{floors_ratio:.2}x"),
                ]);
                write!(f, "\n{line}")?;
            }
            for (name, runs) in [("anvil", anvil), ("hardhat", hardhat)] {
                if !runs.is_empty() {
                    let rates = spread(runs, rate, 1.0);
                    let cpus = spread(runs, cpu, 1e3);
                    write!(f, "\n{}", TABLE.row(&[&file, &sending, name, &rates, "", &cpus]))?;
                }
            }
            write!(f, "\n{floors}")?;
        }
        Ok(())
    }
}

fn spread(reports: &[Report], select_value: fn(&Report) -> f64, scale: f64) -> String {
    let Spread { min, value, max } =
        Spread::of(reports.iter().map(|report| select_value(report) * scale));
    format!("{value:.0} ({min:.0}-{max:.0})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_send_option_parses_as_connection_count_and_batch_size() {
        assert_eq!("20x1".parse(), Ok(Sending { connections: 20, batch: 1 }));
        for wrong in ["20", "0x1", "1x", "1x2x3"] {
            assert!(wrong.parse::<Sending>().is_err(), "{wrong}");
        }
    }
}
