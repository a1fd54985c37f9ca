//! `blockraft-bench chaos`: injects faults into real processes under load: crashes, pauses,
//! partitions, delays, bad disks, clock jumps, restarts and a rolling upgrade, several at once,
//! combined with pruning, replicas and backups (`feature_selection.rs`). Clients at the cluster
//! address also meet outages and faults of the forwarder (`address_clients.rs`). Afterwards the
//! chain is compared with the responses that clients received, and every member with the others.
//! Finally it runs the scenarios that Raft's guarantees do not cover (`data_loss_scenarios.rs`),
//! and interrupts loads of saved states. A payment must be mined after each (`block_liveness.rs`).
//!
//! **Public API**: [`run`] performs the run that [`ChaosArgs`] describe.
//!
//! **Invariants**: a seed determines the features of the cluster and the plan of faults. A fault
//! that the machine cannot inject is reported as left out. Data and logs remain after a failure.
//!
//! **Terms**: a *step* is a set of overlapping faults. An *exemption* is a deviation from a
//! guarantee that has a cause which the manual names; the report counts each.

#![expect(clippy::disallowed_methods, reason = "the checker reads clocks and starts processes")]

mod address_clients;
mod address_connection;
mod address_history;
mod address_listeners;
mod address_readers;
mod address_report;
mod backup_checker;
mod block_liveness;
mod cluster_address;
mod cluster_samplers;
mod cluster_samples;
mod data_directories;
mod data_loss_scenarios;
mod disk_faults;
mod execution_audit;
mod fake_clocks;
mod fault_injector;
mod fault_plan;
mod feature_selection;
mod flush_delays;
mod latest_block_reads;
mod member_comparison;
mod network_proxies;
mod nonce_check;
mod report;
mod saved_transactions;
mod slot_writes;
mod timeline;
mod upstream_node;

use address_clients::AddressClients;
use alloy_primitives::{B256, Bytes, U64};
use anyhow::{Context, ensure};
use backup_checker::{BackupChecker, BackupReport};
use blockraft_harness::{
    child_process::blockraft_binary,
    cluster_harness::{CLUSTER_SETTLE_TIMEOUT, ScenarioRunner, background_load::BackgroundTxLoad},
    funded_accounts::stress_accounts,
    genesis::CHAIN_ID,
    http_client::HttpEndpoint,
    local_cluster::{EnvVariables, LocalCluster, LocalClusterConfig, RPC_PROXY_PORT_OFFSET},
    node_launcher::RAFT_PORT_OFFSET,
    rpc::JsonRpcClient,
    stdout::BenchOutputFormat,
    workload_generator,
};
use clap::Args;
use cluster_address::ClusterAddress;
use disk_faults::MemberFileSystems;
use execution_audit::{count_audit_findings, wait_for_audits};
use fake_clocks::FakeWallClocks;
use fault_injector::FaultInjector;
use fault_plan::{AddressFault, FaultPlan};
use feature_selection::{ChaosClusterFeatures, LOGGER_CALL_GAS_LIMIT, LOGGER_CONTRACT};
use flush_delays::FlushDelayInjector;
use latest_block_reads::LatestBlockPollers;
use member_comparison::{ComparedNode, MemberComparisonReport, last_transfer_block};
use network_proxies::{NetworkConditions, NetworkFaultProxies, ProxiedPort};
use report::{
    BlockLivenessReport, CHAIN_ABANDONED_LOG_TEXT, ChaosReport, FinalClusterReport,
    InjectedFaultReport, PANIC_LOG_TEXT,
};
use serde_json::{Value, json};
use slot_writes::SlotWriteLoad;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};
use timeline::{PROBE_DELAY, RunCondition};
use upstream_node::UpstreamDevNode;

/// Distance from the members' Raft ports to the ports of their proxies.
const PROXY_PORT_OFFSET: u16 = 100;
/// An upper estimate of the average time that a fault takes, used to size the pre-signed load.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(12);
/// How long a fault injection step waits for the acknowledgement of a call of [`LOGGER_CONTRACT`].
const LOGGER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of steps after which the cluster recovers fully, and must serve every read.
const STEPS_PER_RECOVERY: usize = 25;
/// The round trip between members during the last reads at the cluster address. Followers are then
/// behind the leader half of the time.
const FINAL_READS_DELAY: Duration = Duration::from_millis(100);

/// Options of `blockraft-bench chaos`.
#[derive(Args, Clone, Debug)]
pub struct ChaosArgs {
    /// Duration of the fault injection, in minutes.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Continue after `--minutes` until this many faults have been injected.
    #[arg(long, default_value_t = 0)]
    faults: usize,
    /// Run the members on ext4 images, and make about half of the faults power cuts, which drop
    /// unflushed writes. Needs root.
    #[arg(long)]
    power_cuts: bool,
    /// Number of voters. The cluster also has one or two read replicas, depending on the seed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=9))]
    nodes: u16,
    /// Random seed that selects the cluster's features and the faults. Use it to repeat a run. By
    /// default, a new seed is chosen.
    #[arg(long)]
    seed: Option<u64>,
    /// Transfers per second, in total over all nodes.
    #[arg(long, default_value_t = 100.0)]
    tps: f64,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// Start the cluster with this older `blockraft` program, and upgrade one member at a time
    /// during the first faults.
    #[arg(long, value_name = "BIN")]
    upgrade_from: Option<PathBuf>,
    /// Keep one voter on the program of `--upgrade-from` for the whole run, and skip the rounds of
    /// `--mistakes`.
    #[arg(long, requires = "upgrade_from", conflicts_with = "mistakes")]
    stay_mixed: bool,
    /// Number of rounds of operator mistakes after the load. Each round reverts the chain
    /// (depending on the seed), restores an outdated data directory and flips a bit on disk. With
    /// `--upgrade-from`, it also downgrades a member.
    #[arg(long, default_value_t = 1)]
    mistakes: u64,
    /// Use a block time of 0 instead of 100 ms. The cluster then never follows another chain.
    #[arg(long)]
    instant_blocks: bool,
    /// Add contracts with 300,000 slots, update them throughout, and give the members so little
    /// memory that they buffer and sweep their rows. Needs at least five minutes.
    #[arg(long)]
    large_state: bool,
    /// Hide the forwarder's log positions from the members. This tests the check that reads at the
    /// cluster address never go back, which must then fail.
    #[arg(long, conflicts_with = "stay_mixed")]
    mask_positions: bool,
    /// Add this line to every member's `node.toml`. May be repeated.
    #[arg(long)]
    setting: Vec<String>,
    /// RPC port of the first node. Raft ports start at this port plus 100, the proxies that inject
    /// network faults at plus 200, and the ports of the cluster address at plus 300.
    #[arg(long, default_value_t = 22045)]
    port: u16,
}

/// Runs the chaos test. Returns `false` if the cluster violated a guarantee.
pub async fn run(args: &ChaosArgs, format: BenchOutputFormat) -> anyhow::Result<bool> {
    let scenario = ScenarioRunner::in_scratch_dir("chaos", format)?;
    scenario.run(measure(args, &scenario)).await
}

async fn measure(args: &ChaosArgs, scenario: &ScenarioRunner) -> anyhow::Result<ChaosReport> {
    let seed = args.seed.unwrap_or_else(rand::random);
    scenario.format.print_progress(format_args!("--seed {seed}"));
    let features = ChaosClusterFeatures {
        has_instant_blocks: args.instant_blocks,
        ..ChaosClusterFeatures::from_seed(seed, args.nodes)
    };
    // A rolling upgrade is tested on a chain that builds its own blocks.
    let may_follow = args.upgrade_from.is_none() && !args.instant_blocks && !args.large_state;
    let features = if may_follow { features.with_following(seed) } else { features };
    scenario.format.print_progress(format_args!("{features}"));
    let (mut injector, upstream) = start_cluster(args, scenario, features.clone()).await?;
    let can_lose_power = injector.disks.as_ref().is_some_and(MemberFileSystems::can_lose_power);
    let omissions = [
        (!features.has_reverts, "loads of saved states: they need a seed with reverts"),
        (
            !can_lose_power,
            "power cuts: they need --power-cuts, root, python3, mkfs.ext4 and a loop device for each member",
        ),
        (injector.disks.is_none(), "full disks: they need permission to mount a tmpfs"),
        (
            injector.clocks.is_none(),
            "clock jumps: they need libfaketime and a dynamically linked program",
        ),
        (
            injector.flush_delays.is_none(),
            "slow and hanging disks: they need `cc` and a dynamically linked program",
        ),
        (args.upgrade_from.is_none(), "upgrades and downgrades: they need --upgrade-from"),
        (
            !features.divides_requests(),
            "requests divided among all voters: with this seed, they retain different data",
        ),
    ];
    let left_out: Vec<_> =
        omissions.iter().filter_map(|(is_omitted, text)| is_omitted.then_some(*text)).collect();
    left_out
        .iter()
        .for_each(|text| scenario.format.print_progress(format_args!("LEFT OUT: {text}")));

    let duration = Duration::try_from_secs_f64(args.minutes * 60.0)
        .context("--minutes must be a finite number that is not negative")?;
    let longest = duration.max(FAULT_DURATION_MAX.saturating_mul(args.faults.try_into()?));
    let seconds = (longest + CLUSTER_SETTLE_TIMEOUT).as_secs_f64();
    let mut load = BackgroundTxLoad::start(&injector.cluster, args.tps, seconds)?;
    let slot_writes = args.large_state.then(|| SlotWriteLoad::start(injector.cluster.endpoints()));
    let readers = LatestBlockPollers::start(&injector.cluster.endpoints());
    let replica_count = features.replicas.len() as u64;
    let plan = FaultPlan::new(seed, args.nodes.into(), replica_count, args.upgrade_from.is_some());
    let plan = if can_lose_power { plan.with_power_cuts() } else { plan };
    let plan = if args.stay_mixed { plan.with_mixed_releases() } else { plan };
    let members = injector.cluster.endpoints();
    let clients = AddressClients::start(&injector.address, &members, &features).await?;
    let (faults, last_fault) = run_fault_plan(
        &mut injector,
        plan,
        duration,
        args.faults,
        &readers,
        &clients,
        scenario.format,
    )
    .await?;
    let majority_ready = last_fault.elapsed()
        + data_loss_scenarios::wait_until_cluster_settles(&mut injector).await?;

    if let Some(slot_writes) = slot_writes {
        slot_writes.stop().await?;
    }
    // A discovered archive would be the primary, and share its requests with no voter.
    let must_divide = features.divides_requests();
    if must_divide && injector.address.discovers {
        injector.address.inject_fault(AddressFault::ForwarderRestart).await?;
    }
    begin_healthy_period(&mut injector).await?;
    let delayed = NetworkConditions { round_trip_delay: FINAL_READS_DELAY, ..Default::default() };
    injector.proxies.set_conditions(delayed);
    clients.wait_for_healthy_reads(must_divide).await?;
    injector.proxies.set_conditions(NetworkConditions::default());
    if let Some(upstream) = upstream {
        scenario
            .format
            .print_progress(format_args!("taking over the followed chain and killing the leader"));
        injector.address.end(&[RunCondition::Healthy]);
        upstream.take_over_with_leader_crash(&mut injector, seed).await?;
    }
    let mut liveness = BlockLivenessReport::default();
    liveness.check_payment(&injector, 1, "the last fault").await;

    let nodes = compared_nodes(&injector)?;
    let endpoints: Vec<_> = nodes.iter().map(|node| node.endpoint.clone()).collect();
    load.ensure_running()?;
    let history = readers.stop();
    injector
        .cluster
        .wait_for_member_height(
            features.archive_replica_id(),
            history.highest_seen_height(),
            CLUSTER_SETTLE_TIMEOUT,
        )
        .await?;
    let load = load.stop_and_collect_receipts(&endpoints[..1]).await?;
    let reads = history.compare_with_final_chain(&endpoints[0]).await?;
    let height = wait_for_common_height(&mut injector.cluster).await?;
    let audit = wait_for_audits(&injector.cluster).await?;

    let mut comparison = MemberComparisonReport::default();
    let is_restored = injector.backups.save_and_restore(features.archive_replica_id()).await?;
    ensure!(
        is_restored,
        "cannot save and restore a backup of the archive replica; see backups.log"
    );
    let restored = injector.backups.start_restored_node().await?;
    let mut nodes = compared_nodes(&injector)?;
    nodes.push(ComparedNode { endpoint: restored.client.endpoint().clone(), ..nodes[0].clone() });
    comparison.compare_nodes(&nodes, height).await?;
    drop(restored);

    injector.address.end(&[RunCondition::Healthy]);
    let rounds = if args.stay_mixed { 0 } else { args.mistakes };
    let mistakes = data_loss_scenarios::run(&mut injector, seed, rounds, scenario.format).await?;
    if rounds > 0 {
        begin_healthy_period(&mut injector).await?;
        liveness.check_payment(&injector, 1, "the last operator mistake").await;
        let height = wait_for_common_height(&mut injector.cluster).await?;
        comparison.compare_nodes(&compared_nodes(&injector)?, height).await?;
    }
    let address = clients.finish(&endpoints[0]).await?;

    let height = wait_for_common_height(&mut injector.cluster).await?;
    let nonces = nonce_check::check_nonce_sequences(&endpoints, height).await?;
    let archive_has_block_one = has_block_one(endpoints[0].clone()).await;
    // Loads come last, because subscriptions do not report their blocks.
    if features.has_reverts {
        liveness.check_loads(&mut injector, scenario.format).await?;
    }

    let cluster = &mut injector.cluster;
    wait_for_audits(cluster).await?;
    for id in cluster.running_member_ids() {
        cluster.stop_member(id).await?;
    }
    let end = FinalClusterReport {
        majority_ready_ms: majority_ready.as_secs_f64() * 1e3,
        archive_has_block_one,
        panics: cluster.count_in_logs(PANIC_LOG_TEXT)? - mistakes.excused_panics,
        healthy_abandoned: cluster.count_in_logs(CHAIN_ABANDONED_LOG_TEXT)?
            - mistakes.rightly_abandoned,
        audit_findings: count_audit_findings(cluster)? - mistakes.excused_audit_findings,
        transfers: cluster.count_in_logs("snapshot installed")?,
    };
    let backups = injector.backups.report;
    Ok(ChaosReport {
        seed,
        features,
        left_out,
        faults,
        load,
        reads,
        nonces,
        address,
        audit,
        mistakes,
        liveness,
        comparison,
        backups,
        end,
    })
}

/// Waits until all members are ready, and records that no read may fail from then on.
async fn begin_healthy_period(injector: &mut FaultInjector) -> anyhow::Result<()> {
    data_loss_scenarios::wait_until_cluster_settles(injector).await?;
    tokio::time::sleep(PROBE_DELAY).await;
    injector.address.begin(&[RunCondition::Healthy]);
    Ok(())
}

async fn has_block_one(endpoint: HttpEndpoint) -> bool {
    let mut client = JsonRpcClient::new(endpoint);
    let block = client.call::<Value>("eth_getBlockByNumber", json!(["0x1", false])).await;
    block.is_ok_and(|block| !block.is_null())
}

/// Returns all members. The archive comes first, because the final chain is read from it.
fn compared_nodes(injector: &FaultInjector) -> anyhow::Result<Vec<ComparedNode>> {
    let archive_id = injector.features.archive_replica_id();
    let members =
        injector.cluster.endpoints().into_iter().zip(injector.features.member_retentions());
    let mut nodes = Vec::new();
    for ((endpoint, retention), id) in members.zip(1_u64..) {
        let log = injector.cluster.read_log(id)?;
        // The archive keeps its disk, so it loses states only by retiring its database.
        let may_lose_states = id != archive_id || log.contains("no divergence");
        let transfer_block = if may_lose_states { last_transfer_block(&log) } else { 0 };
        nodes.push(ComparedNode { endpoint, retention, transfer_block });
    }
    nodes.swap(0, archive_id as usize - 1);
    Ok(nodes)
}

/// Waits until all members have the highest block that any has now, and returns its number.
async fn wait_for_common_height(cluster: &mut LocalCluster) -> anyhow::Result<u64> {
    let mut height = 0;
    for endpoint in cluster.endpoints() {
        height = height.max(JsonRpcClient::new(endpoint).head_number().await?);
    }
    for id in cluster.running_member_ids() {
        cluster.wait_for_member_height(id, height, CLUSTER_SETTLE_TIMEOUT).await?;
    }
    Ok(height)
}

/// Sends a call of [`LOGGER_CONTRACT`], so that the chain has logs and a slot with a history.
async fn emit_log(endpoint: HttpEndpoint) -> anyhow::Result<B256> {
    let mut client = JsonRpcClient::new(endpoint);
    let caller = &stress_accounts(1)[0];
    let account = json!([caller.address(), "pending"]);
    let nonce: U64 = client.call("eth_getTransactionCount", account).await?;
    let tx = workload_generator::sign_contract_call(
        caller,
        CHAIN_ID,
        nonce.to(),
        LOGGER_CONTRACT,
        Bytes::new(),
        LOGGER_CALL_GAS_LIMIT,
    );
    client.call("eth_sendRawTransaction", json!([tx.raw])).await
}

/// Starts the cluster behind its proxies, with a separate file system and wall clock for each
/// member where this machine supports them.
async fn start_cluster(
    args: &ChaosArgs,
    scenario: &ScenarioRunner,
    features: ChaosClusterFeatures,
) -> anyhow::Result<(FaultInjector, Option<UpstreamDevNode>)> {
    let binary = blockraft_binary(args.bin.as_deref())?;
    let first_binary = args.upgrade_from.as_ref().unwrap_or(&binary);
    ensure!(
        first_binary.is_file(),
        "the program {} does not exist: check --bin and --upgrade-from",
        first_binary.display()
    );
    let retentions = features.member_retentions();
    let count = retentions.len() as u16;
    let ids = || 1..=u64::from(count);
    let datadirs: Vec<_> = ids().map(|id| scenario.dir.join(format!("node{id}"))).collect();
    let images =
        if args.power_cuts { MemberFileSystems::mount_ext4_images(&datadirs)? } else { None };
    let disks = images
        .map_or_else(|| MemberFileSystems::mount_tmpfs(&datadirs), |images| Ok(Some(images)))?;
    let clocks = FakeWallClocks::new(&scenario.dir, ids(), &binary)?;
    let flush_delays = FlushDelayInjector::new(&scenario.dir, &binary)?;
    let env = |id| {
        let mut env = clocks.as_ref().map(|clocks| clocks.member_env(id)).unwrap_or_default();
        flush_delays.iter().for_each(|flush_delays| flush_delays.add_to_env(&mut env, id));
        env
    };
    let genesis = scenario.dir.join("genesis.json");
    if args.large_state {
        slot_writes::COUNTERS.write_genesis(features.genesis()?, &genesis)?;
    } else {
        std::fs::write(&genesis, features.genesis()?.to_string())?;
    }
    // The preceding port belongs to the node that is restored from a backup.
    let upstream_port = args.port + count + 1;
    let (upstream, follow) = if features.follows {
        (
            Some(UpstreamDevNode::start(&binary, &scenario.dir, upstream_port).await?),
            format!("follow = \"ws://127.0.0.1:{upstream_port}\"\n"),
        )
    } else {
        (None, String::new())
    };
    let raft = args.port + RAFT_PORT_OFFSET;
    let proxies =
        NetworkFaultProxies::open(ProxiedPort::Raft, count, raft + PROXY_PORT_OFFSET, raft).await?;
    let mut shared_env = short_raft_log_env(args);
    shared_env.push(("BLOCKRAFT_AUDIT", "all".into()));
    if args.large_state {
        shared_env.push(("BLOCKRAFT_MEMORY", slot_writes::MEMBER_MEMORY_MIB.to_string().into()));
    }
    let env =
        |id: u64| [env(id), shared_env.clone(), retentions[id as usize - 1].to_env()].concat();
    let block_time = if features.has_instant_blocks { "0" } else { "0.1" };
    let config = LocalClusterConfig {
        binary: first_binary,
        genesis: &genesis,
        dir: &scenario.dir,
        voter_count: args.nodes,
        first_rpc_port: args.port,
        first_raft_proxy_port: Some(raft + PROXY_PORT_OFFSET),
        member_envs: ids().map(env).collect(),
        extra_settings: &format!(
            "block-time = {block_time}\n{follow}{}\n",
            args.setting.join("\n")
        ),
        cgroup_files: Vec::new(),
    };
    let mut cluster = LocalCluster::start(&config).await?;
    for id in ids().skip(args.nodes.into()) {
        cluster.add_replica(&config, &binary, env(id)).await?;
    }
    cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
    let first_link_port = raft + PROXY_PORT_OFFSET + RPC_PROXY_PORT_OFFSET;
    let address = ClusterAddress::start(
        &binary,
        &scenario.dir,
        args.nodes.into(),
        first_link_port..first_link_port + count,
        args.port,
        args.mask_positions,
    )
    .await?;
    let backups = BackupChecker {
        binary: binary.clone(),
        dir: scenario.dir.clone(),
        restored_rpc_port: args.port + count,
        report: BackupReport::default(),
    };
    let old_binary = args.upgrade_from.clone();
    let dir = scenario.dir.clone();
    let injector = FaultInjector {
        cluster,
        features,
        backups,
        proxies,
        address,
        disks,
        clocks,
        flush_delays,
        binary,
        old_binary,
        dir,
        wiped_members: Vec::new(),
    };
    Ok((injector, upstream))
}

/// Returns environment variables that limit the Raft log to a few seconds of entries, so that a
/// member with an empty disk needs a state transfer. Returns none if `--setting` already limits the
/// log.
fn short_raft_log_env(args: &ChaosArgs) -> EnvVariables {
    let is_set = args.setting.iter().any(|line| line.contains("-entries"));
    let short =
        [("BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES", "200"), ("BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT", "100")];
    short.into_iter().filter(|_| !is_set).map(|(name, value)| (name, value.into())).collect()
}

/// Runs the steps of a fault plan for `duration`, for at least `fault_count_min` faults, and at
/// least one after the upgrade. A new block has to follow every step: otherwise a later restart
/// could hide a cluster that was stuck. Also returns the time at which the last fault ended.
async fn run_fault_plan(
    injector: &mut FaultInjector,
    mut plan: FaultPlan,
    duration: Duration,
    fault_count_min: usize,
    readers: &LatestBlockPollers,
    clients: &AddressClients,
    format: BenchOutputFormat,
) -> anyhow::Result<(InjectedFaultReport, Instant)> {
    let mut report = InjectedFaultReport::default();
    let started_at = Instant::now();
    injector.address.history.send_modify(|history| history.timeline.origin = Some(started_at));
    let mut fault_count = 0;
    let mut step_count = 0_usize;
    loop {
        let is_upgraded = !plan.is_upgrading();
        let mut step = plan.next_step();
        step.faults.retain(|fault| injector.supports(fault));
        if step.faults.is_empty() {
            continue;
        }
        // The member may not have recovered from the last step yet.
        let _ = tokio::time::timeout(
            LOGGER_CALL_TIMEOUT,
            emit_log(injector.cluster.endpoints().remove(0)),
        )
        .await;
        format
            .print_progress(format_args!("{:>7.1} s  {step}", started_at.elapsed().as_secs_f64()));
        injector
            .run_step(&step)
            .await
            .with_context(|| format!("cannot inject this fault: {step}"))?;
        let cluster = &mut injector.cluster;
        let step_ended_at = Instant::now();
        let height = cluster.highest_head_number().await.max(readers.highest_seen_height());
        let block = cluster.wait_for_block_above(height, CLUSTER_SETTLE_TIMEOUT).await;
        cluster
            .ensure_running()
            .and(block)
            .with_context(|| format!("the cluster did not recover from this fault: {step}"))?;

        report.record_step(&step, step_ended_at.elapsed());
        fault_count += step.faults.len() + usize::from(step.address_fault.is_some());
        if is_upgraded
            && fault_count >= fault_count_min
            && started_at.elapsed() + step.quiet_period >= duration
        {
            format
                .print_progress(format_args!("{fault_count} faults: {}", clients.describe_reads()));
            return Ok((report, step_ended_at));
        }
        tokio::time::sleep_until((step_ended_at + step.quiet_period).into()).await;

        step_count += 1;
        if step_count.is_multiple_of(STEPS_PER_RECOVERY) {
            begin_healthy_period(injector).await?;
            clients.wait_for_healthy_reads(false).await?;
            injector.address.end(&[RunCondition::Healthy]);
            format
                .print_progress(format_args!("{fault_count} faults: {}", clients.describe_reads()));
        }
    }
}
