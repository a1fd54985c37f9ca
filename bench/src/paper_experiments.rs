//! `blockraft-bench paper`: the experiments of the BlockRaFT paper on real processes, as a page
//! with seven figures.
//!
//! `parameter_sweeps`, `crash_experiment` and `merkle_experiment` run the experiments.
//! `experiment_session` holds the systems that are compared, `system_under_test` times one block,
//! and `serial_reference` verifies it. `summary_table`, `figure`, `svg_plot` and `results_page`
//! hold and write the results. A *point* is one x value of a plot, measured in several repetitions.

mod cluster_members;
mod crash_experiment;
mod duration_estimates;
mod experiment_session;
mod external_cluster;
mod figure_data;
mod merkle_experiment;
mod parameter_sweeps;
mod remaining_time;
mod results_page;
mod serial_reference;
mod summary_table;
mod svg_plot;
mod system_under_test;

use alloy_primitives::Address;
use anyhow::{Context, anyhow, ensure};
use blockraft_harness::{
    child_process::{blockraft_binary, program_version},
    cluster_harness::cgroup::{CPU_QUOTA_PERIOD_US, CgroupTree},
    http_client::HttpEndpoint,
    stdout::BenchOutputFormat,
    workload_generator::{
        DEFAULT_CONFLICT_PERCENT, HASHES_PER_HEAVY_CALL,
        wallet_voting_calls::{
            ConflictWorkloadContract, HASHES_PER_CALL_MAX, WorkloadContractVariant,
        },
    },
};
use clap::{Args, ValueEnum, value_parser};
use duration_estimates::estimate_point_seconds;
use experiment_session::{BenchmarkBlockParams, ExperimentContext};
use external_cluster::ExternalCluster;
use figure_data::{FigureName, PaperFigure};
use remaining_time::ExperimentProgress;
use results_page::{PaperDocTemplate, PaperResults};
use serde::Serialize;
use std::{collections::BTreeSet, fmt, fs, path::PathBuf, time::Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Transactions per block in the default run.
const DEFAULT_BLOCK_TX_COUNT: u32 = 800;
/// Transactions per block in the BlockRaFT paper's experiments.
const PAPER_BLOCK_TX_COUNT: u32 = 4_000;
/// The paper's conflict levels, as the percentage of transaction pairs that conflict.
const THOROUGH_CONFLICT_PERCENTS: &[u8] = &[0, 1, 2, 3, 4, 5, 20, 40, 60, 80, 100];
/// The conflict levels of the default run, as the percentage of transaction pairs that conflict.
const DEFAULT_CONFLICT_PERCENTS: &[u8] = &[0, 3, 20, 100];
/// Maximum number of sending accounts (holders), which the lowest conflict level needs.
const HOLDER_COUNT_MAX: usize = 4_000;
/// Number of cluster members in the experiments that do not vary the cluster size.
const DEFAULT_MEMBER_COUNT: u16 = 3;
/// Minimum number of CPU quota periods that the serial execution of a block must span. A process
/// runs at full speed within a period, so a quota hardly slows a short block.
const QUOTA_PERIODS_PER_BLOCK_MIN: u64 = 20;
/// Low estimates of a single-threaded node's CPU time for a contract call, and for each hash that
/// it computes, in nanoseconds. They only determine the block sizes.
const ESTIMATED_CALL_CPU_NS: u64 = 5_000;
const ESTIMATED_HASH_CPU_NS: u64 = 350;
/// Maximum number of transactions to which a block is enlarged so that it spans
/// [`QUOTA_PERIODS_PER_BLOCK_MIN`] periods.
const GROWN_BLOCK_TX_COUNT_MAX: usize = 16_000;

/// Runs the experiments of the BlockRaFT paper and writes a page.
#[derive(Args, Clone, Debug)]
pub(crate) struct PaperExperimentsArgs {
    /// Measure only these figures. By default, all are measured.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<FigureName>,
    /// Measure both workloads in every figure, at eleven conflict rates, with more repetitions and
    /// cluster sizes. This takes several times as long.
    #[arg(long)]
    thorough: bool,
    /// Like `--thorough`, with the paper's sizes: blocks of 4,000 transactions, and each workload
    /// at each `--weight`.
    #[arg(long)]
    full: bool,
    /// Folder for `index.html`, `data.json` and the CSV files. It is created if it does not exist.
    #[arg(long, default_value = "paper-report")]
    out: PathBuf,
    /// Also write this run into `paper.md` and `paper/` of this documentation folder.
    #[arg(long, value_name = "FOLDER")]
    docs: Option<PathBuf>,
    /// Use a running development cluster instead of a local one. List all its voters as
    /// `host:port`. The run adds accounts and blocks to its chain, and pauses its mining until the
    /// end.
    #[arg(long, value_delimiter = ',', value_parser = external_cluster::parse_host, conflicts_with_all = ["quota", "members"])]
    hosts: Vec<HttpEndpoint>,
    /// Number of transactions per block. The default is 4,000 with `--full`, and otherwise 800, or
    /// as many as fit into a block of `--hosts`. Under CPU quotas, blocks of light calls then grow
    /// until they take twenty quota periods.
    #[arg(long, value_parser = value_parser!(u32).range(20..=40_000))]
    transactions: Option<u32>,
    /// Number of measured blocks per data point. The default is 3, or 5 with `--thorough`.
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000))]
    repeats: Option<u32>,
    /// Contracts to call. The default is wallet, or both with `--thorough`.
    #[arg(long, value_enum, value_delimiter = ',')]
    workloads: Vec<ConflictWorkloadContract>,
    /// Numbers of hashes that each call computes. The default is 0 and 450. Without `--full`, only
    /// the first workload runs at all weights, and the others run at the first. Unless this option,
    /// `--workloads` or `--thorough` is given, weight 0 is measured only in the figures `conflicts`
    /// and `stages`.
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u64).range(..=HASHES_PER_CALL_MAX))]
    weight: Vec<u64>,
    /// Cluster sizes for the figures `members` and `crashes`. The default is 1, 3 and 7;
    /// `--thorough` adds 5.
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u16).range(1..=13))]
    members: Vec<u16>,
    /// Largest number of operations on the Merkle tree, which is also its number of accounts. The
    /// default is 20,000, or 100,000 with `--thorough`.
    #[arg(long, value_parser = value_parser!(u32).range(100..=10_000_000))]
    operations: Option<u32>,
    /// CPU quota of each process, in percent of a core; 0 disables quotas. By default, each gets an
    /// equal share of the machine if cgroups are available.
    #[arg(long, value_parser = value_parser!(u64).range(..=100_000))]
    quota: Option<u64>,
    /// Random seed for the transfers and the operations on the Merkle tree.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// RPC port of the first node. Raft ports start at this port plus 100.
    #[arg(long, default_value_t = 21845, value_parser = value_parser!(u16).range(1..=65_000))]
    port: u16,
}

/// The validated arguments of the `paper` command, with defaults filled in.
#[derive(Debug)]
struct ExperimentPlan {
    figures: BTreeSet<FigureName>,
    /// The workload variants (contract and hashes per call). Each gets its own plot in a figure.
    variants: Vec<WorkloadContractVariant>,
    /// Whether the experiments on block size, thread count and cluster size use only the workload
    /// with the most hashes per call.
    is_abridged: bool,
    /// The conflict levels to measure, as the percentage of transaction pairs that conflict.
    conflict_percents: &'static [u8],
    block_tx_count: usize,
    /// Whether the user has chosen the number of transactions per block.
    is_block_size_fixed: bool,
    repeats: usize,
    /// The cluster sizes to measure, in ascending order.
    cluster_sizes: Vec<u16>,
    merkle_operations: usize,
    /// Percent of a core that each process has in every figure but `threads`; absent without
    /// control groups.
    cpu_quota_percent: Option<u64>,
    cores: usize,
    seed: u64,
    binary: PathBuf,
    port: u16,
}

/// The result of the `paper` command: its duration and the files that it wrote.
#[derive(Debug, Serialize)]
struct PaperOutputFiles {
    seconds: u64,
    files: Vec<PathBuf>,
}

/// Runs the experiments of the BlockRaFT paper. Fails if any measured block differs from the serial
/// executor's result.
pub(crate) async fn run(
    args: &PaperExperimentsArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut plan = ExperimentPlan::new(args)?;
    let version = program_version(&plan.binary)?;
    let docs = args.docs.as_deref().map(PaperDocTemplate::open).transpose()?;
    let hosts = match &args.hosts[..] {
        [] => None,
        endpoints => Some(ExternalCluster::inspect(endpoints).await?),
    };
    if let Some(hosts) = &hosts {
        plan.fit_to_gas_limit(hosts.gas_limit, !plan.is_block_size_fixed)?;
    }
    fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot write to --out {}", args.out.display()))?;
    let figures = measure_until_signal(args, &mut plan, hosts.as_ref(), format).await;
    if let Some(hosts) = &hosts
        && let Err(error) = hosts.resume_mining().await
    {
        format.print_progress(format_args!(
            "cannot resume mining on --hosts ({error:#}): call evm_setIntervalMining there to resume it"
        ));
    }
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let data = PaperResults {
        machine: results_page::describe_machine(),
        version,
        hosts_version: hosts.map(|hosts| hosts.client_version),
        command: format!("blockraft-bench {}", arguments.join(" ")),
        repeats: plan.repeats,
        seconds: started_at.elapsed().as_secs(),
        figures: figures?,
    };
    let mut files = data.write(&args.out)?;
    files.extend(docs.map(|docs| docs.write(&data)).transpose()?);
    format.print_result(&PaperOutputFiles { seconds: data.seconds, files });
    Ok(())
}

/// Measures the figures until they are complete, or SIGINT or SIGTERM arrives. In every case, all
/// processes, control groups and data directories are removed.
async fn measure_until_signal(
    args: &PaperExperimentsArgs,
    plan: &mut ExperimentPlan,
    hosts: Option<&ExternalCluster>,
    format: BenchOutputFormat,
) -> anyhow::Result<Vec<PaperFigure>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let dir = tempfile::Builder::new().prefix("blockraft-paper-").tempdir()?;
    let cgroups = match args.quota {
        Some(0) => None,
        Some(_) => Some(CgroupTree::new()?),
        None if hosts.is_some() => None,
        None => CgroupTree::new()
            .inspect_err(|_| {
                format.print_progress("running without CPU quotas, which need cgroups and root: the members share the cores")
            })
            .ok(),
    };
    plan.cpu_quota_percent =
        cgroups.as_ref().map(|_| args.quota.unwrap_or_else(|| plan.equal_cpu_share_percent()));
    let logs = args.out.join("logs");
    let progress = &ExperimentProgress::start(estimate_point_seconds(plan));
    let mut context = ExperimentContext {
        plan,
        progress,
        format,
        cgroups,
        hosts,
        dir: dir.path(),
        failure_log_dir: &logs,
        started_process_count: 0,
    };
    // Dropping the measurement kills its processes.
    tokio::select! {
        biased;
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("interrupted")),
        figures = measure_figures(&mut context) => figures,
    }
}

async fn measure_figures(context: &mut ExperimentContext<'_>) -> anyhow::Result<Vec<PaperFigure>> {
    let mut figures: Vec<PaperFigure> = Vec::new();
    let selected = &context.plan.figures;
    for (index, name) in selected.iter().enumerate() {
        if figures.iter().any(|figure| figure.name == *name) {
            continue;
        }
        let time_left = context.progress.describe_time_left();
        context.format.print_progress(format_args!(
            "figure {} of {}: {name}; {time_left}",
            index + 1,
            selected.len()
        ));
        match name {
            FigureName::Conflicts | FigureName::Stages => {
                figures.extend(parameter_sweeps::sweep_conflict_levels(context).await?)
            }
            FigureName::BlockSize => {
                figures.push(parameter_sweeps::sweep_block_sizes(context).await?)
            }
            FigureName::Threads => {
                figures.push(parameter_sweeps::sweep_thread_counts(context).await?)
            }
            FigureName::Members => {
                figures.push(parameter_sweeps::sweep_cluster_sizes(context).await?)
            }
            FigureName::Crashes => figures.push(crash_experiment::measure_crashes(context).await?),
            FigureName::Merkle => figures.push(
                merkle_experiment::measure_merkle_roots(
                    context.plan,
                    context.progress,
                    context.format,
                )
                .await?,
            ),
        }
    }
    figures.retain(|figure| selected.contains(&figure.name));
    figures.sort_by_key(|figure| figure.name);
    Ok(figures)
}

impl ExperimentPlan {
    fn new(args: &PaperExperimentsArgs) -> anyhow::Result<Self> {
        let is_possible = |name: &FigureName| {
            args.hosts.is_empty() || !matches!(name, FigureName::Members | FigureName::Crashes)
        };
        ensure!(
            args.only.iter().all(is_possible),
            "the `members` and `crashes` figures start and kill members, so they cannot be used with --hosts: remove them from --only"
        );
        let figures: BTreeSet<_> = match &args.only[..] {
            [] => FigureName::value_variants().iter().copied().filter(is_possible).collect(),
            only => only.iter().copied().collect(),
        };
        let is_thorough = args.thorough || args.full;
        let cluster_sizes =
            list_or_default(&args.members, if is_thorough { &[1, 3, 5, 7] } else { &[1, 3, 7] });
        let cluster_sizes = Vec::from_iter(BTreeSet::from_iter(cluster_sizes.iter().copied()));
        ensure!(
            !figures.contains(&FigureName::Crashes) || cluster_sizes.iter().any(|size| *size >= 3),
            "the `crashes` benchmark requires a cluster of at least 3 members: add a size of 3 or more to --members"
        );
        let mut variants = Vec::new();
        let workloads = list_or_default(
            &args.workloads,
            if is_thorough {
                &[ConflictWorkloadContract::Wallet, ConflictWorkloadContract::Voting]
            } else {
                &[ConflictWorkloadContract::Wallet]
            },
        );
        for (index, &hashes_per_call) in
            list_or_default(&args.weight, &[0, HASHES_PER_HEAVY_CALL]).iter().enumerate()
        {
            let count = if args.full || index == 0 { workloads.len() } else { 1 };
            for &contract in &workloads[..count] {
                let variant = WorkloadContractVariant { contract, hashes_per_call };
                ensure!(
                    !variants.contains(&variant),
                    "`{variant}` is selected more than once: remove the duplicate from --workloads or --weight"
                );
                variants.push(variant);
            }
        }
        let transactions = if args.full { PAPER_BLOCK_TX_COUNT } else { DEFAULT_BLOCK_TX_COUNT };
        Ok(Self {
            figures,
            variants,
            is_abridged: !is_thorough && args.workloads.is_empty() && args.weight.is_empty(),
            conflict_percents: if is_thorough {
                THOROUGH_CONFLICT_PERCENTS
            } else {
                DEFAULT_CONFLICT_PERCENTS
            },
            block_tx_count: args.transactions.unwrap_or(transactions) as usize,
            is_block_size_fixed: args.transactions.is_some() || args.full,
            repeats: args.repeats.unwrap_or(if is_thorough { 5 } else { 3 }) as usize,
            cluster_sizes,
            merkle_operations: args.operations.unwrap_or(if is_thorough { 100_000 } else { 20_000 })
                as usize,
            cpu_quota_percent: None,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            seed: args.seed,
            binary: blockraft_binary(args.bin.as_deref())?,
            port: args.port,
        })
    }

    /// Checks that all blocks fit into a gas limit. If `may_shrink`, the blocks first become
    /// smaller where they need to.
    fn fit_to_gas_limit(&mut self, gas_limit: u64, may_shrink: bool) -> anyhow::Result<()> {
        const SHRINK_STEP_TX_COUNT: usize = 100;
        while may_shrink
            && self.block_tx_count > SHRINK_STEP_TX_COUNT
            && self.largest_block_gas() > gas_limit
        {
            self.block_tx_count -= SHRINK_STEP_TX_COUNT;
        }
        let needed = self.largest_block_gas();
        ensure!(
            needed <= gas_limit,
            "the cluster given with --hosts has a block gas limit of {gas_limit}, but this run needs {needed}: start \
             the chain with a higher gas limit, or lower --transactions"
        );
        Ok(())
    }

    /// Returns the percent of a core that the members of the largest cluster and this process can
    /// all use at once. A member has one execution thread, so the share is at most one core.
    fn equal_cpu_share_percent(&self) -> u64 {
        let members = self.cluster_sizes.iter().copied().fold(DEFAULT_MEMBER_COUNT, u16::max);
        (100 * self.cores as u64 / u64::from(members + 1)).min(100)
    }

    /// Returns the minimum number of transactions for a workload's block to span enough CPU quota
    /// periods for a fair measurement; 0 if block sizes do not depend on a quota.
    fn block_size_min(&self, variant: WorkloadContractVariant) -> usize {
        let Some(percent) = self.cpu_quota_percent.filter(|_| !self.is_block_size_fixed) else {
            return 0;
        };
        let cpu_ns = QUOTA_PERIODS_PER_BLOCK_MIN * CPU_QUOTA_PERIOD_US * 1_000 * percent / 100;
        let count = cpu_ns
            .div_ceil(ESTIMATED_CALL_CPU_NS + ESTIMATED_HASH_CPU_NS * variant.hashes_per_call)
            as usize;
        count.next_multiple_of(100).min(GROWN_BLOCK_TX_COUNT_MAX)
    }

    /// Returns the workload variant of each panel of a figure.
    fn figure_variants(&self, name: FigureName) -> Vec<WorkloadContractVariant> {
        if self.is_abridged && !matches!(name, FigureName::Conflicts | FigureName::Stages) {
            vec![self.heaviest_variant()]
        } else {
            self.variants.clone()
        }
    }

    /// Returns the default block size and conflict level for a workload variant.
    fn default_block_shape(&self, variant: WorkloadContractVariant) -> BenchmarkBlockParams {
        let tx_count = self.block_tx_count.max(self.block_size_min(variant));
        BenchmarkBlockParams { variant, tx_count, conflict_percent: DEFAULT_CONFLICT_PERCENT }
    }

    /// Returns the transaction counts that the `block-size` figure measures: 1,000 to 5,000 if the
    /// default block has 4,000 transactions.
    fn block_sizes(&self, variant: WorkloadContractVariant) -> [usize; 5] {
        let step = self.default_block_shape(variant).tx_count / 4;
        [0, 1, 2, 3, 4].map(|steps| step.max(self.block_size_min(variant)) + steps * step)
    }

    /// Returns the first workload variant with the most hashes per call.
    fn heaviest_variant(&self) -> WorkloadContractVariant {
        *self
            .variants
            .iter()
            .rev()
            .max_by_key(|variant| variant.hashes_per_call)
            .expect("a run has a variant")
    }

    /// Returns the thread counts to measure: the powers of two below the number of cores, and that
    /// number.
    fn thread_counts(&self) -> Vec<usize> {
        let powers = (0..usize::BITS).map(|exponent| 1 << exponent);
        powers.take_while(|count| *count < self.cores).chain([self.cores]).collect()
    }

    /// Returns the number of sending accounts (holders). Tiny runs have fewer, which shortens their
    /// setup.
    fn holder_count(&self) -> usize {
        (4 * self.block_tx_count).clamp(HOLDER_COUNT_MAX / 10, HOLDER_COUNT_MAX)
    }

    /// Returns the sum of the gas limits in the largest block, including the blocks of the setup.
    fn largest_block_gas(&self) -> u64 {
        let holders = vec![Address::ZERO; self.holder_count()];
        let gas = |variant: &WorkloadContractVariant| {
            let [.., largest] = self.block_sizes(*variant);
            let setup = variant.setup_calls(Address::ZERO, &holders);
            let setup: u64 = setup.iter().map(|call| call.gas_limit).sum();
            setup.max(variant.call_gas_limit() * largest as u64)
        };
        self.variants.iter().map(gas).max().unwrap_or(0)
    }
}

/// Returns the values of a list option, or its default if it is absent.
fn list_or_default<'a, T>(values: &'a [T], default: &'a [T]) -> &'a [T] {
    if values.is_empty() { default } else { values }
}

impl fmt::Display for PaperOutputFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.iter().try_for_each(|file| writeln!(f, "wrote {}", file.display()))?;
        let page = self.files[0].display();
        write!(f, "every point passed its check, in {} s; open {page} in a browser", self.seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct PaperTestCli {
        #[command(flatten)]
        args: PaperExperimentsArgs,
    }

    fn plan(arguments: &str) -> anyhow::Result<ExperimentPlan> {
        let args = PaperTestCli::parse_from(format!("paper {arguments}").split_whitespace()).args;
        ExperimentPlan::new(&PaperExperimentsArgs { bin: Some(std::env::current_exe()?), ..args })
    }

    #[test]
    fn full_benchmark_plan_covers_all_paper_sizes_and_variants() {
        let small = plan("--thorough").unwrap();
        let full = plan("--full").unwrap();
        assert_eq!([small.figures.len(), small.variants.len(), full.variants.len()], [7, 3, 4]);
        assert_eq!(full.block_sizes(full.heaviest_variant()), [1_000, 2_000, 3_000, 4_000, 5_000]);
        assert_eq!(ExperimentPlan { cores: 6, ..full }.thread_counts(), [1, 2, 4, 6]);
    }

    #[test]
    fn default_plan_has_fewer_points_and_options_apply_to_every_figure() {
        let rows = [
            ("", (4, 3, 2, 1)),
            ("--weight 0,450 --repeats 2", (4, 2, 2, 2)),
            ("--thorough", (11, 5, 3, 3)),
        ];
        for (arguments, expected) in rows {
            let plan = plan(arguments).unwrap();
            let [conflicts, members] = [FigureName::Conflicts, FigureName::Members]
                .map(|name| plan.figure_variants(name).len());
            assert_eq!(
                (plan.conflict_percents.len(), plan.repeats, conflicts, members),
                expected,
                "{arguments}"
            );
        }
    }

    #[test]
    fn cpu_limited_benchmark_defaults_to_larger_blocks_for_cheap_transactions() {
        for (arguments, expected) in
            [("--thorough", [10_000, 10_000, 800]), ("--thorough --transactions 50", [50; 3])]
        {
            let mut plan = ExperimentPlan { cores: 2, ..plan(arguments).unwrap() };
            plan.cpu_quota_percent = Some(plan.equal_cpu_share_percent());
            let counts: Vec<_> =
                plan.variants.iter().map(|v| plan.default_block_shape(*v).tx_count).collect();
            assert_eq!((plan.cpu_quota_percent, counts), (Some(25), expected.to_vec()));
        }
    }

    #[test]
    fn benchmark_plan_is_limited_to_what_remote_hosts_can_run() {
        let mut hosts = plan("--thorough --hosts 127.0.0.1:1").unwrap();
        assert_eq!(hosts.figures.len(), 5);
        assert!(hosts.fit_to_gas_limit(100_000_000, false).is_err());
        hosts.fit_to_gas_limit(100_000_000, true).unwrap();
        assert_eq!(hosts.block_tx_count, 700);
        assert!(plan("--hosts 127.0.0.1:1 --only crashes").is_err());
    }
}
