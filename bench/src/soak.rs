//! `blockraft-bench soak`: runs a cluster under a light load with subscribers, filters and readers,
//! and tracks its resource usage over time.

mod background_clients;
mod report;

use anyhow::{Context, ensure};
use blockraft_harness::{
    child_process::blockraft_binary,
    cluster_harness::{
        CLUSTER_SETTLE_TIMEOUT, ScenarioRunner, metrics_scraper, verify_chain_agreement,
    },
    funded_accounts::workload_senders,
    http_client::HttpEndpoint,
    local_cluster::{LocalCluster, LocalClusterConfig},
    slot_counter::SlotCounters,
    stdout::BenchOutputFormat,
    workload_file::SignedWorkload,
    workload_generator::{
        GenerateWorkloadArgs, HASHES_PER_HEAVY_CALL, WorkloadKind, generate_workload,
    },
    workload_sender::{SendWorkloadOptions, send_workload},
};
use clap::{Args, value_parser};
use report::{ClusterResourceSample, SoakReport};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// Additional seconds after the planned duration within which the last transactions must be
/// included.
const INCLUSION_GRACE_SECONDS: u64 = 60;
/// Number of accounts that send the transactions.
const SENDER_COUNT: usize = 200;
/// Number of resource usage samples, evenly spaced over the run.
const RESOURCE_SAMPLE_COUNT: u32 = 120;
/// Number of resource usage samples between two progress lines.
const SAMPLES_PER_PROGRESS_LINE: u32 = 10;

/// Options of `blockraft-bench soak`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SoakArgs {
    /// Duration of the run, in minutes. Caches fill during the first 500,000 transactions, so a run
    /// with fewer than a million reports memory growth.
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Transactions per second.
    #[arg(long, default_value_t = 100.0)]
    tps: f64,
    /// Number of transactions per request.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=1_000))]
    batch: u16,
    /// Number of hashes that each transaction computes. A lower weight allows a higher rate.
    #[arg(long, default_value_t = HASHES_PER_HEAVY_CALL, value_parser = value_parser!(u64).range(1..=HASHES_PER_HEAVY_CALL))]
    weight: u64,
    /// Send calls that each update two of this many storage slots, instead of computing hashes.
    #[arg(long, conflicts_with = "weight", value_parser = value_parser!(u64).range(1..))]
    slots: Option<u64>,
    /// Memory for which each member sizes its trie, caches and buffers, in MiB.
    #[arg(long)]
    memory: Option<u32>,
    /// Number of cluster members.
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Number of WebSocket connections to each member. Each subscribes to blocks, logs and pending
    /// transactions.
    #[arg(long, default_value_t = 5)]
    subscribers: usize,
    /// Number of clients per member that poll filters every second. As many further clients request
    /// blocks, balances and receipts.
    #[arg(long, default_value_t = 5)]
    pollers: usize,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// RPC port of the first member. Raft ports start at this port plus 100.
    #[arg(long, default_value_t = 21845)]
    port: u16,
}

/// Runs the soak test. Fails or returns `false` if a transaction or a notification was lost, or a
/// member's resource usage keeps growing.
pub(crate) async fn run(args: &SoakArgs, format: BenchOutputFormat) -> anyhow::Result<bool> {
    ensure!(args.minutes > 0.0 && args.tps > 0.0, "--minutes and --tps must be above 0");
    let scenario = ScenarioRunner::in_scratch_dir("soak", format)?;
    scenario.run(run_soak_test(args, &scenario.dir, format)).await
}

async fn run_soak_test(
    args: &SoakArgs,
    dir: &Path,
    format: BenchOutputFormat,
) -> anyhow::Result<SoakReport> {
    let seconds = args.minutes * 60.0;
    let count = (args.tps * seconds).ceil() as u64;
    format.print_progress(format_args!("signing {count} transactions"));
    let genesis = dir.join("genesis.json");
    let workload = prepare_workload(args, count, &genesis)?;
    let memory = args.memory.map(|mib| format!("memory = {mib}\n")).unwrap_or_default();
    let mut cluster = LocalCluster::start(&LocalClusterConfig {
        binary: &blockraft_binary(args.bin.as_deref())?,
        genesis: &genesis,
        dir,
        voter_count: args.nodes,
        first_rpc_port: args.port,
        first_raft_proxy_port: None,
        member_envs: Vec::new(),
        extra_settings: &format!("block-time = 0.25\n{memory}"),
        cgroup_files: Vec::new(),
    })
    .await?;
    cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
    let endpoints = cluster.endpoints();
    let pids = cluster.pids();

    let mut clients = JoinSet::new();
    for endpoint in &endpoints {
        (0..args.subscribers).for_each(|_| {
            drop(clients.spawn(background_clients::run_subscriber(endpoint.clone())))
        });
        (0..args.pollers).for_each(|_| {
            drop(clients.spawn(background_clients::run_filter_poller(endpoint.clone())))
        });
        (0..args.pollers)
            .for_each(|_| drop(clients.spawn(background_clients::run_reader(endpoint.clone()))));
    }
    let options = SendWorkloadOptions {
        connections: 8 * endpoints.len(),
        batch: args.batch.into(),
        tps: Some(args.tps),
        timeout: seconds as u64 + INCLUSION_GRACE_SECONDS,
        sample: Some(2_000),
        poll_ms: 250,
    };
    let sending = send_workload(workload, &endpoints, &options, &[]);
    let sampling =
        sample_resource_usage(&pids, &endpoints, dir, Duration::from_secs_f64(seconds), format);
    let (sent, samples) = tokio::select! {
        both = async { tokio::try_join!(sending, sampling) } => both?,
        Some(ended) = clients.join_next() => {
            let Err(error) = ended?;
            return Err(error);
        }
    };
    clients.shutdown().await;
    let head = cluster.highest_head_number().await;
    verify_chain_agreement(&mut cluster, head).await?;
    cluster.terminate()?;
    Ok(SoakReport::new(args.minutes, &sent, samples))
}

/// Writes the genesis file, and signs `count` transactions. They only change existing slots, so any
/// growth is not due to the state.
fn prepare_workload(args: &SoakArgs, count: u64, genesis: &Path) -> anyhow::Result<SignedWorkload> {
    let text = include_str!("../../genesis/stress-10k.json");
    let Some(slots) = args.slots else {
        std::fs::write(genesis, text)?;
        let mut calls = GenerateWorkloadArgs {
            count,
            accounts: SENDER_COUNT,
            ..GenerateWorkloadArgs::with_defaults(WorkloadKind::Heavy)
        };
        calls.conflicts.weight = Some(args.weight);
        return generate_workload(&calls);
    };

    let counters =
        SlotCounters { contract_count: 1, slots_per_contract: slots, new_slot_percent: 0 };
    counters.write_genesis(serde_json::from_str(text)?, genesis)?;
    let senders = workload_senders(SENDER_COUNT);
    counters.sign_calls(&senders, &[0; SENDER_COUNT], count, 2)
}

/// Samples the members' resource usage at regular intervals for `duration`.
async fn sample_resource_usage(
    pids: &[u32],
    endpoints: &[HttpEndpoint],
    dir: &Path,
    duration: Duration,
    format: BenchOutputFormat,
) -> anyhow::Result<Vec<ClusterResourceSample>> {
    let start = Instant::now();
    let mut samples = Vec::new();
    for number in 1..=RESOURCE_SAMPLE_COUNT {
        tokio::time::sleep_until((start + duration * number / RESOURCE_SAMPLE_COUNT).into()).await;
        let mut members = Vec::new();
        for (pid, endpoint) in pids.iter().zip(endpoints) {
            members.push((
                *pid,
                metrics_scraper::fetch_metrics(endpoint)
                    .await?
                    .sum_over_labels("blockraft_cache_bytes"),
            ));
        }
        let sample = ClusterResourceSample::collect(start.elapsed(), &members, dir)
            .context("cannot read the members' resource usage")?;
        if number % SAMPLES_PER_PROGRESS_LINE == 0 {
            format.print_progress(&sample);
        }
        samples.push(sample);
    }
    Ok(samples)
}
