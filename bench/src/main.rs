//! `blockraft-bench`: generates workloads, sends them to Ethereum nodes, and measures the results.

#![expect(
    clippy::disallowed_methods,
    reason = "a load generator reads clocks and starts processes"
)]

mod anvil_comparison;
mod block_execution;
mod chain_growth;
mod cluster_scaling;
mod failover;
mod features;
mod page_cache;
mod paper_experiments;
mod performance_targets;
mod proxy_latency;
mod rpc_reads;
mod sender_recovery;
mod soak;
mod speed_comparison;
mod straggler;
mod wallet_traffic;

use blockraft_harness::{
    child_process, genesis, stdout::BenchOutputFormat, workload_generator, workload_sender,
};
use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// The same allocator as the node's, so that measurements are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Generate workloads, send them to Ethereum nodes, and measure the results.
#[derive(Debug, Parser)]
#[command(name = "blockraft-bench", version)]
struct BenchCli {
    /// Output format of the results.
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
    Gen(workload_generator::GenerateWorkloadArgs),
    /// Send a workload, wait for every receipt, and report throughput and latency.
    Send(workload_sender::SendWorkloadArgs),
    /// Kill the leader of a cluster under load repeatedly, measure the failover time, and check
    /// that no transaction is lost.
    Failover(failover::FailoverBenchArgs),
    /// Measure the latency that the cluster address adds, and how long requests wait when a
    /// member dies or hangs.
    Address(proxy_latency::ClusterAddressBenchArgs),
    /// Inject crashes, partitions, disk faults and clock jumps under load, and check the cluster's
    /// guarantees.
    Chaos(blockraft_chaos::ChaosArgs),
    /// Compare the throughput of cluster sizes, with the same CPU quota for every node.
    Scale(cluster_scaling::ClusterScalingBenchArgs),
    /// Measure the payments a second, latency and stale reads of many independent wallets.
    Wallets(wallet_traffic::WalletTrafficArgs),
    /// Measure the non-parallel processing time per transaction, and compare CPU time, latency and
    /// cold reads with another `blockraft` program.
    Speed(speed_comparison::SpeedBenchArgs),
    /// Measure the server's CPU time for reads at several block sizes, and compare it with another
    /// `blockraft` program and with anvil.
    Reads(rpc_reads::RpcReadBenchArgs),
    /// Time every feature at two sizes, over each transport, and compare it with anvil and with
    /// another `blockraft` program.
    Features(features::FeatureBenchArgs),
    /// Overload a slow leader with each read method, and check that this causes no election.
    Isolation(rpc_reads::election_isolation::ReadOverloadBenchArgs),
    /// Measure block times while one member is slow, and while it is stopped.
    Straggler(straggler::StragglerBenchArgs),
    /// Run a cluster under a light load for a long time, and check for leaks of memory, files and
    /// threads.
    Soak(soak::SoakArgs),
    /// Measure how performance changes when a chain has ten times as much history or state.
    Age(chain_growth::ChainAgeBenchArgs),
    /// Measure the disk operations, bytes and CPU time of calls on an aged state that is larger
    /// than the node's memory, and compare them with another `blockraft` program.
    LargeState(chain_growth::large_state::LargeStateBenchArgs),
    /// Compare the block execution engine with a serial loop over revm.
    Engine(block_execution::ExecutionBenchArgs),
    /// Compare batched sender recovery with libsecp256k1.
    Recovery(sender_recovery::SenderRecoveryBenchArgs),
    /// Send the same workload to BlockRaFT and to anvil in alternating runs, and compare them.
    CompareAnvil(anvil_comparison::AnvilComparisonArgs),
    /// Run the experiments of the BlockRaFT paper, and write an HTML report and CSV files.
    Paper(paper_experiments::PaperExperimentsArgs),
}

impl BenchCommand {
    /// Returns whether the command times code that is compiled into this program.
    fn measures_own_process(&self) -> bool {
        matches!(self, Self::Engine(_) | Self::Recovery(_) | Self::Paper(_))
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
        child_process::require_optimised_self()?;
    }
    match &cli.command {
        BenchCommand::Genesis(args) => genesis::run(args, cli.output).map(|()| true),
        BenchCommand::Gen(args) => workload_generator::run(args, cli.output).map(|()| true),
        BenchCommand::Send(args) => block_on(workload_sender::run(args, cli.output)),
        BenchCommand::Failover(args) => block_on(failover::run(args, cli.output)),
        BenchCommand::Address(args) => block_on(proxy_latency::run(args, cli.output)),
        BenchCommand::Chaos(args) => block_on(blockraft_chaos::run(args, cli.output)),
        BenchCommand::Scale(args) => block_on(cluster_scaling::run(args, cli.output)),
        BenchCommand::Wallets(args) => block_on(wallet_traffic::run(args, cli.output)),
        BenchCommand::Speed(args) => block_on(speed_comparison::run(args, cli.output)),
        BenchCommand::Reads(args) => block_on(rpc_reads::run(args, cli.output)),
        BenchCommand::Features(args) => features::run(args, cli.output),
        BenchCommand::Isolation(args) => {
            block_on(rpc_reads::election_isolation::run(args, cli.output))
        }
        BenchCommand::Straggler(args) => block_on(straggler::run(args, cli.output)),
        BenchCommand::Soak(args) => block_on(soak::run(args, cli.output)),
        BenchCommand::Age(args) => block_on(chain_growth::run(args, cli.output)),
        BenchCommand::LargeState(args) => {
            block_on(chain_growth::large_state::run(args, cli.output)).map(|()| true)
        }
        BenchCommand::Engine(args) => block_execution::run(args, cli.output),
        BenchCommand::Recovery(args) => sender_recovery::run(args, cli.output),
        BenchCommand::CompareAnvil(args) => block_on(anvil_comparison::run(args, cli.output)),
        BenchCommand::Paper(args) => {
            block_on(paper_experiments::run(args, cli.output)).map(|()| true)
        }
    }
}

/// Runs a future on one thread, so that the load generator leaves the cores to the measured nodes.
fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}
