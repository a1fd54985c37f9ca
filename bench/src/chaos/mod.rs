//! `blockraft-bench chaos`: real processes under load, with crashes, pauses, partitions, delays, bad disks, clock jumps,
//! restarts and a rolling upgrade, several at once. Afterwards the chain is compared with what clients were told. Then come the
//! faults that Raft's guarantees do not cover (`mistakes.rs`).

mod clocks;
mod disks;
mod flushes;
mod history;
mod injector;
mod mistakes;
mod nonces;
mod plan;
mod proxies;
mod report;

use crate::{
    cluster::{Cluster, ClusterPlan, Environment, RAFT_PORT_OFFSET},
    output::Format,
    process::{blockraft_binary, scratch_dir},
    scenario::{SETTLED_WITHIN, Scenario, load::RunningLoad},
};
use anyhow::Context;
use clap::Args;
use clocks::Clocks;
use disks::Disks;
use flushes::Flushes;
use history::Readers;
use injector::Injector;
use plan::Plan;
use proxies::Proxies;
use report::{Chaos, FaultReport};
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

/// Distance from the members' Raft ports to the ports of their proxies.
const PROXY_PORT_OFFSET: u16 = 100;

/// Disturbs a cluster under load in every way at hand, and checks that it kept its promises.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChaosArgs {
    /// How long.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Members of the cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=9))]
    nodes: u16,
    /// Repeats a plan of faults; a new one when absent.
    #[arg(long)]
    seed: Option<u64>,
    /// Transfers a second, over all nodes.
    #[arg(long, default_value_t = 100.0)]
    tps: f64,
    /// The `blockraft` program; the one beside this program when absent.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// An older `blockraft` program. The cluster starts with it and is upgraded member by member, among the first faults.
    #[arg(long, value_name = "BIN")]
    upgrade_from: Option<PathBuf>,
    /// Rounds after the load, each with a data directory that comes back older, a flipped bit and, with `--upgrade-from`, a
    /// member that goes back to that program.
    #[arg(long, default_value_t = 1)]
    mistakes: u64,
    /// Additional line for every member's `node.toml`; may be repeated.
    #[arg(long)]
    setting: Vec<String>,
    /// RPC port of the first node; Raft ports begin 100 above, and their proxies 200.
    #[arg(long, default_value_t = 22045)]
    port: u16,
    /// Also writes the report as JSON to this file.
    #[arg(long)]
    report: Option<PathBuf>,
}

/// Runs the command. Returns false if a promise was broken.
pub(crate) async fn run(args: &ChaosArgs, format: Format) -> anyhow::Result<bool> {
    let dir = scratch_dir("chaos")?;
    let scenario = Scenario { dir, is_temporary: true, report: args.report.clone(), format };
    scenario.run(measure(args, &scenario)).await
}

async fn measure(args: &ChaosArgs, scenario: &Scenario) -> anyhow::Result<Chaos> {
    let seed = args.seed.unwrap_or_else(rand::random);
    scenario.format.note(format_args!("--seed {seed}"));
    let mut injector = start(args, scenario).await?;
    let omissions = [
        (injector.disks.is_none(), "full disks: they need the right to mount a tmpfs"),
        (
            injector.clocks.is_none(),
            "clock jumps: they need libfaketime and a dynamically linked program",
        ),
        (
            injector.flushes.is_none(),
            "slow and hanging disks: they need `cc` and a dynamically linked program",
        ),
        (
            args.upgrade_from.is_none(),
            "the rolling upgrade and the earlier release: they need --upgrade-from",
        ),
    ];
    let left_out: Vec<_> = omissions.iter().filter_map(|(is, text)| is.then_some(*text)).collect();
    left_out.iter().for_each(|text| scenario.format.note(format_args!("LEFT OUT: {text}")));

    let length = Duration::try_from_secs_f64(args.minutes * 60.0).context("--minutes")?;
    let seconds = (length + SETTLED_WITHIN).as_secs_f64();
    let mut load = RunningLoad::start(&injector.cluster, args.tps, seconds)?;
    let readers = Readers::start(&injector.cluster.endpoints());
    let plan = Plan::new(seed, args.nodes.into(), args.upgrade_from.is_some());
    let faults = disturb(&mut injector, plan, length, &readers, scenario.format).await?;

    let cluster = &mut injector.cluster;
    cluster.wait_for_leader(SETTLED_WITHIN).await?;
    load.check()?;
    let history = readers.stop();
    // The first member is the one that the final chain is read from.
    cluster.wait_for_member(1, history.height(), SETTLED_WITHIN).await?;
    let load = load.finish(cluster).await?;
    let endpoints = cluster.endpoints();
    let reads = history.finish(&endpoints[0]).await?;
    let nonces = nonces::check(&endpoints, load.height).await?;
    let mistakes = mistakes::run(&mut injector, seed, args.mistakes, scenario.format).await?;
    for id in injector.cluster.running() {
        injector.cluster.stop_member(id).await?;
    }
    Ok(Chaos { seed, left_out, faults, load, reads, nonces, mistakes })
}

/// Starts the cluster behind its proxies, with disks and clocks of its own where this machine allows.
async fn start(args: &ChaosArgs, scenario: &Scenario) -> anyhow::Result<Injector> {
    let binary = blockraft_binary(args.bin.as_deref())?;
    let first_binary = args.upgrade_from.as_ref().unwrap_or(&binary);
    anyhow::ensure!(first_binary.is_file(), "there is no {}", first_binary.display());
    let ids = || 1..=u64::from(args.nodes);
    let datadirs: Vec<_> = ids().map(|id| scenario.dir.join(format!("node{id}"))).collect();
    let disks = Disks::mount(&datadirs)?;
    let clocks = Clocks::new(&scenario.dir, ids(), &binary)?;
    let flushes = Flushes::new(&scenario.dir, &binary)?;
    let env = |id| {
        let mut env = clocks.as_ref().map(|clocks| clocks.env(id)).unwrap_or_default();
        flushes.iter().for_each(|flushes| flushes.add_to(&mut env, id));
        env
    };
    let genesis = scenario.dir.join("genesis.json");
    std::fs::write(&genesis, include_str!("../../../genesis/devnet-3.json"))?;
    let raft = args.port + RAFT_PORT_OFFSET;
    let proxies = Proxies::open(args.nodes, raft + PROXY_PORT_OFFSET, raft).await?;
    // Members of an older release cannot pull the state, so their log is short only after the upgrade.
    let log = if args.upgrade_from.is_none() { short_log(args) } else { Vec::new() };
    let mut cluster = Cluster::start(&ClusterPlan {
        binary: first_binary,
        genesis: &genesis,
        dir: &scenario.dir,
        count: args.nodes,
        port: args.port,
        raft_proxy: Some(raft + PROXY_PORT_OFFSET),
        env: ids().map(|id| [env(id), log.clone()].concat()).collect(),
        settings: &format!("block-time = 0.1\n{}\n", args.setting.join("\n")),
        join: Vec::new(),
    })
    .await?;
    cluster.wait_for_leader(SETTLED_WITHIN).await?;
    let (earlier_binary, dir) = (args.upgrade_from.clone(), scenario.dir.clone());
    let short_log = short_log(args);
    Ok(Injector {
        cluster,
        proxies,
        disks,
        clocks,
        flushes,
        binary,
        earlier_binary,
        dir,
        short_log,
        wiped: Vec::new(),
    })
}

/// Variables for a log of a few seconds, so that a member with an empty disk needs a transfer; none if `--setting` bounds the log.
fn short_log(args: &ChaosArgs) -> Environment {
    let is_set = args.setting.iter().any(|line| line.contains("-entries"));
    let short =
        [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "200"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "100")];
    short.into_iter().filter(|_| !is_set).map(|(name, value)| (name, value.into())).collect()
}

/// Runs the steps of a plan for `length`, and at least one after the upgrade. A new block has to follow every step:
/// otherwise a later restart could hide a cluster that was stuck.
async fn disturb(
    injector: &mut Injector,
    mut plan: Plan,
    length: Duration,
    readers: &Readers,
    format: Format,
) -> anyhow::Result<FaultReport> {
    let mut report = FaultReport::default();
    let start = Instant::now();
    let mut is_upgraded = false;
    while start.elapsed() < length || !is_upgraded {
        is_upgraded = !plan.is_upgrading();
        if is_upgraded {
            readers.expect_linearizable();
            injector.cluster.add_env(&std::mem::take(&mut injector.short_log));
        }
        let mut step = plan.next_step();
        step.faults.retain(|fault| injector.supports(fault));
        if step.faults.is_empty() {
            continue;
        }
        format.note(format_args!("{:>7.1} s  {step}", start.elapsed().as_secs_f64()));
        injector.run(&step).await.with_context(|| step.to_string())?;
        let (cluster, end) = (&mut injector.cluster, Instant::now());
        let height = cluster.highest_head().await.max(readers.height());
        let block = cluster.wait_for_block_above(height, SETTLED_WITHIN).await;
        cluster.ensure_running().and(block).with_context(|| format!("after {step}"))?;
        report.add(&step, end.elapsed());
        tokio::time::sleep_until((end + step.rest).into()).await;
    }
    Ok(report)
}
