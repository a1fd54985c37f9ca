//! `blockraft-bench soak`: runs a cluster under a light load with subscribers, filters and readers,
//! and tracks its resource usage over time.

mod clients;
mod report;

use crate::{
    agreement,
    cluster::{Cluster, ClusterPlan},
    generate::{GenArgs, HEAVY_HASHES, Kind, generate},
    http::Endpoint,
    output::Format,
    process::{blockraft_binary, scratch_dir},
    scenario::metrics,
    send::{SendOptions, drive},
};
use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use report::{Sample, Soak};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

/// How long a cluster may take to have a leader.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// Additional seconds after the planned duration within which the last transactions must be
/// included.
const PATIENCE_S: u64 = 60;
/// Number of resource usage samples, evenly spaced over the run.
const SAMPLE_COUNT: u32 = 120;
/// Number of resource usage samples between two progress lines.
const SAMPLES_PER_LINE: u32 = 10;

/// Runs a cluster under a light load for long, and looks whether its processes grow.
#[derive(Args, Clone, Debug)]
pub(crate) struct SoakArgs {
    /// How long. Caches fill during the first 500,000 transactions, so a run of fewer than a
    /// million reports growth.
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Transactions a second.
    #[arg(long, default_value_t = 100.0)]
    tps: f64,
    /// Transactions in one request.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=1_000))]
    batch: u16,
    /// Hashes that each transaction computes. A low weight permits a high rate.
    #[arg(long, default_value_t = HEAVY_HASHES, value_parser = value_parser!(u64).range(1..=HEAVY_HASHES))]
    weight: u64,
    /// Members.
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// WebSocket connections to each member; each subscribes to blocks, logs and pending
    /// transactions.
    #[arg(long, default_value_t = 5)]
    subscribers: usize,
    /// Clients of each member that poll filters every second; as many read blocks, balances and
    /// receipts.
    #[arg(long, default_value_t = 5)]
    pollers: usize,
    /// The `blockraft` program; the one beside this program when absent.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// RPC port of the first member; Raft ports begin 100 above.
    #[arg(long, default_value_t = 21845)]
    port: u16,
    /// Also writes the report as JSON to this file.
    #[arg(long)]
    report: Option<PathBuf>,
}

/// Runs the command. Fails or returns `false` if a transaction or a notification was lost, or a
/// member's resource usage keeps growing.
pub(crate) async fn run(args: &SoakArgs, format: Format) -> anyhow::Result<bool> {
    ensure!(args.minutes > 0.0 && args.tps > 0.0, "--minutes and --tps must be above 0");
    let dir = scratch_dir("soak")?;
    format.note(format_args!("data and logs: {}", dir.display()));
    let report = tokio::select! {
        report = measure(args, &dir, format) => report?,
        _ = tokio::signal::ctrl_c() => {
            std::fs::remove_dir_all(&dir)?;
            anyhow::bail!("interrupted")
        }
    };
    std::fs::remove_dir_all(&dir)?;
    if let Some(path) = &args.report {
        std::fs::write(path, serde_json::to_string_pretty(&report)?)?;
    }
    format.result(&report);
    Ok(report.holds())
}

async fn measure(args: &SoakArgs, dir: &Path, format: Format) -> anyhow::Result<Soak> {
    let seconds = args.minutes * 60.0;
    // The transactions only change existing slots, so any growth is not due to the state.
    let mut calls = GenArgs {
        count: (args.tps * seconds).ceil() as u64,
        accounts: 200,
        ..GenArgs::of(Kind::Heavy)
    };
    calls.conflicts.weight = Some(args.weight);
    format.note(format_args!("signing {} transactions", calls.count));
    let workload = generate(&calls)?;
    let genesis = dir.join("genesis.json");
    std::fs::write(&genesis, include_str!("../../genesis/stress-10k.json"))?;
    let mut cluster = Cluster::start(&ClusterPlan {
        binary: &blockraft_binary(args.bin.as_deref())?,
        genesis: &genesis,
        dir,
        count: args.nodes,
        port: args.port,
        raft_proxy: None,
        env: Vec::new(),
        settings: "block-time = 0.25\n",
        join: Vec::new(),
    })
    .await?;
    cluster.wait_for_leader(SETTLED_WITHIN).await?;
    let endpoints = cluster.endpoints();
    let pids = cluster.pids();

    let mut clients = JoinSet::new();
    for endpoint in &endpoints {
        (0..args.subscribers)
            .for_each(|_| drop(clients.spawn(clients::subscribe(endpoint.clone()))));
        (0..args.pollers)
            .for_each(|_| drop(clients.spawn(clients::poll_filters(endpoint.clone()))));
        (0..args.pollers).for_each(|_| drop(clients.spawn(clients::read(endpoint.clone()))));
    }
    let options = SendOptions {
        connections: 8 * endpoints.len(),
        batch: args.batch.into(),
        tps: Some(args.tps),
        timeout: seconds as u64 + PATIENCE_S,
        sample: Some(2_000),
        poll_ms: 250,
    };
    let sending = drive(workload, &endpoints, &options, &[]);
    let sampling = sample(&pids, &endpoints, dir, Duration::from_secs_f64(seconds), format);
    let (sent, samples) = tokio::select! {
        both = async { tokio::try_join!(sending, sampling) } => both?,
        Some(ended) = clients.join_next() => {
            let Err(error) = ended?;
            return Err(error);
        }
    };
    clients.shutdown().await;
    check_chain(&mut cluster, &endpoints).await?;
    cluster.terminate()?;
    Ok(Soak::of(args.minutes, &sent, samples))
}

async fn check_chain(cluster: &mut Cluster, endpoints: &[Endpoint]) -> anyhow::Result<()> {
    let head = cluster.highest_head().await;
    for id in cluster.running() {
        cluster.wait_for_member(id, head, SETTLED_WITHIN).await?;
    }
    agreement::ensure_same_chain(endpoints, head).await
}

/// Samples the members' resource usage at regular intervals for `duration`.
async fn sample(
    pids: &[u32],
    endpoints: &[Endpoint],
    dir: &Path,
    duration: Duration,
    format: Format,
) -> anyhow::Result<Vec<Sample>> {
    let start = Instant::now();
    let mut samples = Vec::new();
    for number in 1..=SAMPLE_COUNT {
        tokio::time::sleep_until((start + duration * number / SAMPLE_COUNT).into()).await;
        let mut members = Vec::new();
        for (pid, endpoint) in pids.iter().zip(endpoints) {
            members.push((*pid, metrics::read(endpoint).await?.sum("blockraft_cache_bytes")));
        }
        let sample = Sample::take(start.elapsed(), &members, dir)
            .context("cannot read the members' resource usage")?;
        if number % SAMPLES_PER_LINE == 0 {
            format.note(&sample);
        }
        samples.push(sample);
    }
    Ok(samples)
}
