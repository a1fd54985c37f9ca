//! `blockraft-bench wallets`: the throughput that independent wallets get. Each prepares a
//! transaction as its library does, sends it alone, polls for the receipt, and reads its nonce.

mod library;
mod payment_plan;
mod report;
mod wallet;

use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::{
        CLUSTER_SETTLE_TIMEOUT, CpuQuotaArgs, ScenarioCluster, ScenarioCpuQuotas, ScenarioRunner,
        verify_chain_agreement,
    },
    cpu_time::process_cpu_ms,
    http_client::HttpEndpoint,
    node_launcher::NodeLauncher,
    stdout::BenchOutputFormat,
    workload_generator::FUNDED_ACCOUNT_COUNT,
    workload_sender::report::LatencyPercentiles,
};
use clap::{Args, value_parser};
use library::WalletLibrary;
use payment_plan::{PaymentPlan, WalletWorkload};
use rayon::prelude::*;
use report::{WalletRun, WalletTrafficReport};
use std::{
    fmt, fs,
    str::FromStr,
    time::{Duration, Instant},
};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use wallet::{Wallet, WalletAccount, WalletLog};

/// The time over which the wallets' first payments are spread.
const RAMP_UP_TIME: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Options of `blockraft-bench wallets`.
#[derive(Args, Clone, Debug)]
// The wallets sign as they go, and need more than a sender of prepared batches.
#[command(mut_arg("loader_quota", |arg| arg.default_value("100")))]
pub(crate) struct WalletTrafficArgs {
    /// Clusters to start, as MEMBERS-ROUTE. The route `address` uses the cluster address, and
    /// `direct` divides the wallets among the members. The others are compared with the first.
    #[arg(long, value_delimiter = ',', default_value = "1-direct,3-address,3-direct")]
    systems: Vec<MeasuredSystem>,
    /// Use this running node instead. Its chain must fund the first development account, which
    /// funds the wallets. Repeat the option to divide the wallets among several nodes.
    #[arg(
        long,
        conflicts_with_all = ["systems", "quota", "loader_quota", "block_time", "setting", "bin", "port", "dir"]
    )]
    rpc_url: Vec<HttpEndpoint>,
    /// Libraries whose requests the wallets send. Each has its own runs.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "viem,ethers,alloy")]
    clients: Vec<WalletLibrary>,
    /// The kind of transactions.
    #[arg(long, value_enum, default_value = "erc20")]
    workload: WalletWorkload,
    /// Sign `--count` transactions before each run, with fixed gas limits and fees, and ignore the
    /// node's suggestions. Use it if signing would limit the throughput.
    #[arg(long)]
    prepared: bool,
    /// Number of concurrent wallets, each with its own account and connection.
    #[arg(long, default_value_t = 400, value_parser = value_parser!(u32).range(1..=FUNDED_ACCOUNT_COUNT as i64))]
    wallets: u32,
    /// Number of different calls. The wallets repeat them, except those of `mix`.
    #[arg(long, default_value_t = 40_000, value_parser = value_parser!(u64).range(1..=10_000_000))]
    count: u64,
    /// Measured duration of each run, in seconds.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Seconds of traffic before each measurement.
    #[arg(long, default_value_t = 4)]
    warm_up: u32,
    /// Number of runs of each system. The median is reported.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    repeats: u32,
    /// CPU quota of each member, in percent of a core; the forwarder has none. Quotas need root;
    /// 0 disables them.
    #[arg(long, default_value_t = 20)]
    quota: u64,
    #[command(flatten)]
    cluster: CpuQuotaArgs,
}

/// A cluster's size, and the route by which the wallets reach it.
#[derive(Clone, Copy, Debug)]
struct MeasuredSystem {
    member_count: u16,
    uses_address: bool,
}

impl FromStr for MeasuredSystem {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('-').map(|(count, route)| (count.parse(), route)) {
            Some((Ok(member_count @ 1..100), route @ ("address" | "direct"))) => {
                Ok(Self { member_count, uses_address: route == "address" })
            }
            _ => Err("expected 1 to 99 members and a route, as in `3-address` or `3-direct`"),
        }
    }
}

impl fmt::Display for MeasuredSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = if self.uses_address { "address" } else { "direct" };
        write!(f, "{}-{route}", self.member_count)
    }
}

/// Runs the benchmark. Returns `false` after a stale read, an error, too many failed transactions,
/// or a run without payments.
pub(crate) async fn run(
    args: &WalletTrafficArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    ensure!(
        args.rpc_url.is_empty() || args.workload != WalletWorkload::Mix,
        "the contracts of `mix` must be in the genesis: choose another --workload, or remove --rpc-url"
    );
    blockraft_storage::raise_open_file_limit();
    let plan = PaymentPlan::new(args.workload, args.wallets as usize, args.count, format)?;
    let has_quotas = args.quota > 0 && args.rpc_url.is_empty();
    let quotas = has_quotas.then(|| ScenarioCpuQuotas::new(&args.cluster)).transpose()?;

    let scenario = ScenarioRunner::new("wallets", &args.cluster, format)?;
    scenario.run(WalletBenchmark { args, scenario: &scenario, plan, quotas }.measure_all()).await
}

struct WalletBenchmark<'a> {
    args: &'a WalletTrafficArgs,
    scenario: &'a ScenarioRunner,
    plan: PaymentPlan,
    quotas: Option<ScenarioCpuQuotas>,
}

impl WalletBenchmark<'_> {
    async fn measure_all(mut self) -> anyhow::Result<WalletTrafficReport> {
        let args = self.args;
        let mut report = WalletTrafficReport::default();
        for &library in &args.clients {
            if args.rpc_url.is_empty() {
                report.add_comparison(library, self.compare_systems(library).await?);
                continue;
            }

            let mut runs = Vec::new();
            for _ in 0..args.repeats {
                let accounts = self.prepare_accounts(&args.rpc_url).await?;
                runs.push(self.run_wallets(library, accounts, &args.rpc_url, &[], None).await?);
            }
            report.add_comparison(library, vec![("--rpc-url".to_owned(), runs)]);
        }
        Ok(report)
    }

    /// Returns each system's name and runs. Every second repetition has the reverse order, so that
    /// a drift of the machine's speed favours no system.
    async fn compare_systems(
        &mut self,
        library: WalletLibrary,
    ) -> anyhow::Result<Vec<(String, Vec<WalletRun>)>> {
        let args = self.args;
        let mut runs = vec![Vec::new(); args.systems.len()];
        let mut order: Vec<_> = args.systems.iter().enumerate().collect();
        for repetition in 1..=args.repeats {
            for &(index, system) in &order {
                let name = format!("{library}-{system}-run{repetition}");
                self.scenario.format.print_progress(format_args!("starting {name}"));
                let run = self.measure_system(library, *system, &name).await;
                runs[index].push(run.with_context(|| format!("cannot measure {name}"))?);
            }
            order.reverse();
        }
        Ok(args.systems.iter().map(ToString::to_string).zip(runs).collect())
    }

    /// Runs the wallets against a new cluster, and verifies the resulting chain.
    async fn measure_system(
        &mut self,
        library: WalletLibrary,
        system: MeasuredSystem,
        name: &str,
    ) -> anyhow::Result<WalletRun> {
        let args = self.args;
        let dir = self.scenario.dir.join(name);
        fs::create_dir(&dir)?;
        let mut nodes = ScenarioCluster::start_with_contracts(
            &args.cluster,
            self.quotas.as_mut(),
            dir.clone(),
            system.member_count,
            args.quota.div_ceil(100).max(1),
            &self.plan.genesis_contracts,
        )
        .await?;
        nodes.cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
        let members = nodes.cluster.endpoints();
        let accounts = self.prepare_accounts(&members).await?;

        let forwarder = if system.uses_address {
            let (_, first_port) = members[0].host_and_port();
            let ports = first_port..first_port + system.member_count;
            let launcher = NodeLauncher::forwarder(&args.cluster.binary()?, ports);
            Some(launcher.launch(&dir.join("forwarder.log")).await?)
        } else {
            None
        };
        let endpoints = forwarder.as_ref().map_or(&members, |forwarder| &forwarder.endpoints);

        nodes.set_cpu_quota(Some(args.quota))?;
        if let Some(quotas) = &self.quotas {
            quotas.enter_load_generator_cgroup()?;
        }
        let forwarder_pid = forwarder.as_ref().map(|forwarder| forwarder.process.pid());
        let run = self
            .run_wallets(library, accounts, endpoints, &nodes.cluster.pids(), forwarder_pid)
            .await;
        if let Some(quotas) = &self.quotas {
            quotas.leave_load_generator_cgroup()?;
        }
        nodes.set_cpu_quota(None)?;
        drop(forwarder);
        let run = run?;

        let head = nodes.cluster.highest_head_number().await;
        verify_chain_agreement(&mut nodes.cluster, head).await?;
        nodes.stop_and_reexecute_chain(system.member_count.into(), self.quotas.as_mut())?;
        if run.is_passed() {
            fs::remove_dir_all(&dir)?;
        }
        Ok(run)
    }

    async fn prepare_accounts(
        &self,
        endpoints: &[HttpEndpoint],
    ) -> anyhow::Result<Vec<WalletAccount>> {
        let mut accounts = self.plan.prepare_accounts(endpoints).await?;
        if self.args.prepared {
            accounts.par_iter_mut().for_each(WalletAccount::prepare_txs);
        }
        Ok(accounts)
    }

    /// Measures the payments that end after the warm-up. Faults count from the first request on.
    async fn run_wallets(
        &self,
        library: WalletLibrary,
        accounts: Vec<WalletAccount>,
        endpoints: &[HttpEndpoint],
        member_pids: &[u32],
        forwarder_pid: Option<u32>,
    ) -> anyhow::Result<WalletRun> {
        let warm_up = Duration::from_secs(self.args.warm_up.into());
        let duration = Duration::from_secs(self.args.seconds.into());
        let start = Instant::now() + warm_up;
        let end = start + duration;
        let log = watch::Sender::new(WalletLog::default());
        let mut wallets = JoinSet::new();
        for (index, account) in accounts.into_iter().enumerate() {
            let endpoint = endpoints[index % endpoints.len()].clone();
            let wallet = Wallet::new(library, endpoint, start..end, log.clone());
            wallets.spawn(wallet.run(account, RAMP_UP_TIME * index as u32 / self.args.wallets));
        }

        sleep(warm_up).await;
        let pids: Vec<u32> = member_pids.iter().copied().chain(forwarder_pid).collect();
        let cpu_ms = || pids.iter().map(|pid| process_cpu_ms(*pid));
        let cpu_ms_before = cpu_ms().collect::<anyhow::Result<Vec<_>>>()?;
        while let Some(remaining) = end.checked_duration_since(Instant::now()) {
            sleep(remaining.min(PROGRESS_INTERVAL)).await;
            let seconds = start.elapsed().as_secs();
            let progress = format!("{library}, {seconds} s: {}", *log.borrow());
            self.scenario.format.print_progress(progress);
        }
        let mut cores = Vec::new();
        for (now, before) in cpu_ms().zip(cpu_ms_before) {
            cores.push((now? - before) as f64 / 1e3 / duration.as_secs_f64());
        }
        let (member_cores, forwarder_cores) = cores.split_at(member_pids.len());

        wallets.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        let WalletLog { latencies_us, mined_txs, failed_txs, stale_reads, errors } =
            log.send_replace(WalletLog::default());
        Ok(WalletRun {
            payments_per_s: latencies_us.len() as f64 / duration.as_secs_f64(),
            latency: LatencyPercentiles::from_micros(latencies_us),
            busiest_member_cores: member_cores.iter().copied().reduce(f64::max),
            forwarder_cores: forwarder_cores.first().copied(),
            total_cores: (!cores.is_empty()).then(|| cores.iter().sum()),
            is_prepared: self.args.prepared,
            mined_txs,
            failed_txs,
            stale_reads,
            errors,
        })
    }
}
