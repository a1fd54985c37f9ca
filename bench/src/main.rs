//! `blockraft-bench`: generates workloads, sends them to Ethereum nodes, and measures the results.

#![expect(
    clippy::disallowed_methods,
    reason = "a load generator reads clocks and starts processes"
)]

mod address;
mod age;
mod catch_up;
mod chain_agreement;
mod chaos;
mod compare;
mod cpu_time;
mod engine;
mod failover;
mod floors;
mod funded_accounts;
mod generate;
mod genesis;
mod http_client;
mod import;
mod load;
mod local_cluster;
mod measurement_bounds;
mod node_launcher;
mod output;
mod paper;
mod predeploys;
mod process;
mod reads;
mod recovery;
mod report;
mod rpc;
mod scale;
mod scenario;
mod send;
mod soak;
mod speed;
mod state;
mod stats;
mod straggler;
mod table;
mod workload;

use clap::{Parser, Subcommand};
use output::BenchOutputFormat;
use std::process::ExitCode;

/// The same allocator as the node's, so that measurements are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Makes workloads for Ethereum nodes, sends them, and measures what comes back.
#[derive(Debug, Parser)]
#[command(name = "blockraft-bench", version)]
struct BenchCli {
    /// How results are printed.
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: BenchOutputFormat,
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Write the genesis files of this repository.
    Genesis(genesis::GenesisArgs),
    /// Sign a workload and write it to a file.
    Gen(generate::GenerateArgs),
    /// Send a workload, wait for every receipt, and print what it took.
    Send(send::SendArgs),
    /// Send transfers at a steady rate until it is stopped.
    Load(load::LoadArgs),
    /// Kill the leader of a cluster under load, round after round, and check everything.
    Failover(failover::FailoverArgs),
    /// Measure the latency that the cluster address adds, and the wait of a request when its member
    /// dies or hangs.
    Address(address::AddressArgs),
    /// Disturb a cluster under load in every way at hand, and check that it kept its promises.
    Chaos(chaos::ChaosArgs),
    /// Measure how much an archive replica receives after it has missed blocks.
    CatchUp(catch_up::CatchUpArgs),
    /// Measure the least that each stage of a transaction's way costs.
    Floors(floors::FloorsArgs),
    /// Measure clusters of several sizes, each node with the same small share of a core.
    Scale(scale::ScaleArgs),
    /// Measure the serial time of a transaction, and CPU, latency and cold reads against a baseline
    /// and anvil.
    Speed(speed::SpeedArgs),
    /// Measure the server CPU time of reads, by the size of their blocks, beside a baseline and
    /// anvil.
    Reads(reads::ReadsArgs),
    /// Overload a slow leader with each read method, and check that no election follows.
    Isolation(reads::isolation::IsolationArgs),
    /// Measure how long blocks take while one member is slow, and while it is stopped.
    Straggler(straggler::StragglerArgs),
    /// Run a cluster under a light load for long, and see whether its processes grow.
    Soak(soak::SoakArgs),
    /// Measure one load on a chain and on one that is ten times as old, and ten times as large.
    Age(age::AgeArgs),
    /// Measure what keeping the state costs: the trie, as ratios taken in one run.
    State(state::StateArgs),
    /// Measure the block engine against a plain loop over revm, as ratios taken in one run.
    Engine(engine::EngineArgs),
    /// Measure recovering senders in batches against libsecp256k1, as ratios taken in one run.
    Recovery(recovery::RecoveryArgs),
    /// Measure imports of chain files beside a plain serial loop over the same blocks.
    Import(import::ImportArgs),
    /// Send one file to `blockraft dev` and to anvil alternately, and print the ratios.
    CompareAnvil(compare::CompareArgs),
    /// Compare `blockraft` with anvil, Hardhat's node and a plain loop over revm, and write a page
    /// with plots and all figures.
    Report(report::ReportArgs),
    /// Run the experiments of the BlockRaFT paper, and write a page with their plots and CSV files.
    Paper(paper::PaperArgs),
}

impl BenchCommand {
    /// Returns whether the command times code that is compiled into this program.
    fn measures_own_process(&self) -> bool {
        matches!(
            self,
            Self::Floors(_)
                | Self::State(_)
                | Self::Engine(_)
                | Self::Recovery(_)
                | Self::Import(_)
                | Self::CompareAnvil(_)
                | Self::Report(_)
                | Self::Paper(_)
        )
    }
}

fn main() -> ExitCode {
    let cli = BenchCli::parse();
    match run(&cli) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            cli.output.print_progress(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs the command, and returns whether its checks passed.
fn run(cli: &BenchCli) -> anyhow::Result<bool> {
    if cli.command.measures_own_process() {
        process::require_optimised_self()?;
    }
    match &cli.command {
        BenchCommand::Genesis(args) => genesis::run(args, cli.output).map(|()| true),
        BenchCommand::Gen(args) => generate::run(args, cli.output).map(|()| true),
        BenchCommand::Send(args) => block_on(send::run(args, cli.output)),
        BenchCommand::Load(args) => block_on(load::run(args, cli.output)),
        BenchCommand::Failover(args) => block_on(failover::run(args, cli.output)),
        BenchCommand::Address(args) => block_on(address::run(args, cli.output)),
        BenchCommand::Chaos(args) => block_on(chaos::run(args, cli.output)),
        BenchCommand::CatchUp(args) => block_on(catch_up::run(args, cli.output)),
        BenchCommand::Floors(args) => floors::run(args, cli.output).map(|()| true),
        BenchCommand::Scale(args) => block_on(scale::run(args, cli.output)),
        BenchCommand::Speed(args) => block_on(speed::run(args, cli.output)),
        BenchCommand::Reads(args) => block_on(reads::run(args, cli.output)),
        BenchCommand::Isolation(args) => block_on(reads::isolation::run(args, cli.output)),
        BenchCommand::Straggler(args) => block_on(straggler::run(args, cli.output)),
        BenchCommand::Soak(args) => block_on(soak::run(args, cli.output)),
        BenchCommand::Age(args) => block_on(age::run(args, cli.output)),
        BenchCommand::State(args) => state::run(args, cli.output),
        BenchCommand::Engine(args) => engine::run(args, cli.output),
        BenchCommand::Recovery(args) => recovery::run(args, cli.output),
        BenchCommand::Import(args) => import::run(args, cli.output),
        BenchCommand::CompareAnvil(args) => block_on(compare::run(args, cli.output)),
        BenchCommand::Report(args) => block_on(report::run(args, cli.output)),
        BenchCommand::Paper(args) => block_on(paper::run(args, cli.output)).map(|()| true),
    }
}

/// Runs a future on one thread, so that the load generator leaves the cores to the measured nodes.
fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}
