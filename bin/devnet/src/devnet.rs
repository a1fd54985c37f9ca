//! `blockraft devnet`: a cluster of real processes on loopback, stopped together.

mod added_member;
mod cluster_config;
mod health_watch;
mod listen_addresses;
mod member_failure;
mod member_options;
mod member_restarts;
mod readiness;
mod reference_member;
mod restart;
mod restart_policy;
mod supervisor;

use crate::{
    datadir::DevDatadirGuard,
    open_chain,
    seeding::ChainSeed,
    startup_banner::{
        self, BannerAccess, BannerNodeEntry, BannerTestAccess, DevnetStartupBanner, StartupBanner,
    },
    team_key,
};
use anyhow::{anyhow, ensure};
use blockraft_host::{
    datadir::devnet_node_dirs,
    ports::{self, locally_reachable_address},
    runtimes::{create_runtime, start_compute_threads},
    signals,
};
use blockraft_load::load_generator::{LoadGenerator, RoundRobinClient};
use blockraft_member::{
    artifact_store::ArtifactDirectories, devnet_control_socket::is_devnet_running,
    engine_api::engine_api_listener, last_run_settings::LastRunSettings,
};
use blockraft_node::operator_api::is_node_running;
use blockraft_options::{DevnetArgs, DevnetCommand};
use blockraft_primitives::NodeId;
use blockraft_terminal::{
    logging,
    terminal_output::{self, OutputFormat},
};
use clap::ArgMatches;
use cluster_config::{DevnetLaunchPlan, DevnetNodePlan};
use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
    path::Path,
    pin::pin,
    process::ExitCode,
    time::Duration,
};
use supervisor::DevnetSupervisor;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep},
};

/// How long a start waits for the nodes of the previous run, which may still be shutting down.
const PREVIOUS_RUN_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `blockraft devnet`. `args` were parsed from `given`.
pub fn run(
    mut args: DevnetArgs,
    given: &ArgMatches,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    if let Some(DevnetCommand::Restart(args)) = &args.command {
        return restart::run(args);
    }
    args.shared.key.open_test_methods |= args.chain.datadir.is_none();
    let budget = args.chain.resources.budget();
    budget.install();
    // This process computes only before its nodes start, so it needs no more threads than one.
    start_compute_threads(budget.divided_among(DevnetArgs::NODE_COUNT_DEFAULT.into()))?;
    let directory = DevDatadirGuard::new(args.chain.datadir.clone(), "devnet")?;
    let runtime = create_runtime()?;
    runtime.block_on(ensure_devnet_stopped(&directory.path))?;
    // A follower needs the block 0 of its upstream.
    let defaults_to_now = args.shared.client_name.is_some() && !args.follow.is_enabled();
    open_chain::resolve_genesis_time(
        &mut args.chain,
        args.fork.upstream.has_url(),
        defaults_to_now,
    );
    if let Some(roots) = &args.shared.artifacts {
        // This prints the warning that members write only to their logs.
        ArtifactDirectories::open(roots.clone(), None);
    }
    let seed = ChainSeed::for_devnet(&mut args, &directory.path)?;
    let mut plan = runtime.block_on(DevnetLaunchPlan::new(&args, given, directory.path.clone()))?;
    let mut listeners = Vec::new();
    for node in &plan.nodes {
        listeners.extend([(node.rpc_addr, "--port"), (node.raft_addr, "--raft-port")]);
        listeners.extend(engine_api_listener(&node.authrpc));
    }
    ports::check_ports_are_free(&listeners)?;
    let reserved: Vec<_> = listeners.iter().map(|(address, _)| address.port()).collect();
    let listener =
        listen_addresses::bind_cluster_address(&args, &reserved, &mut plan.last_run.cluster_port)?;
    if let Some(seed) = seed {
        seed.install(&plan.genesis, &plan.fork_options, &plan.seeded_members(), &plan.last_run)?;
    }
    let file_errors = plan.write_files()?;
    plan.retain_small_genesis_only();
    logging::start_forwarder_logging();
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        let prints_activity =
            !args.silent && format == OutputFormat::Text && io::stdout().is_terminal();
        let mut supervisor = DevnetSupervisor::new(&plan, prints_activity);
        let outcome =
            supervise(&plan, &directory, listener, &mut supervisor, file_errors, format).await;
        terminal_output::print_progress("stopping all nodes ...");
        let stopped = supervisor.stop_all().await;
        outcome.and(stopped).map(|()| ExitCode::SUCCESS)
    })
}

/// Fails if a devnet or one of its nodes is running on `root`. It runs before the port check, whose
/// advice to use other ports would not help.
async fn ensure_devnet_stopped(root: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_devnet_running(root),
        "{} is in use by a running devnet: stop that one, or use another --datadir",
        root.display()
    );
    let deadline = Instant::now() + PREVIOUS_RUN_EXIT_TIMEOUT;
    for (id, datadir) in devnet_node_dirs(root) {
        while is_node_running(&datadir) {
            ensure!(
                Instant::now() < deadline,
                "node {id} is still running on {}: stop it, then start the devnet again",
                datadir.display()
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Starts the nodes, prints the banner once they are ready, and serves the cluster address until a
/// signal. Fails if too few nodes start, or once all nodes have stopped.
async fn supervise(
    plan: &DevnetLaunchPlan,
    directory: &DevDatadirGuard,
    listener: TcpListener,
    supervisor: &mut DevnetSupervisor<'_>,
    file_errors: BTreeMap<NodeId, anyhow::Error>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    // One listener serves the whole run, because a signal that arrives between two listeners would
    // be lost.
    let mut stop = pin!(signals::wait_for_stop_signal(plan.exit_with_parent));
    terminal_output::print_progress(&format!("starting {} nodes ...", plan.nodes.len()));
    let mut failures = supervisor.spawn_all(file_errors);
    let started = tokio::select! {
        leader = readiness::wait_for_start(plan, directory, supervisor, &mut failures) => leader,
        stop = &mut stop => return Ok(stop?),
    };
    let leader = reconcile_node_count(plan, started)?;
    directory.retain_on_exit();
    let rpc = format!("http://{}", locally_reachable_address(listener.local_addr()?));
    let key = &plan.member.shared.key;
    let has_test_methods = !plan.member.follow.is_enabled()
        && !plan.member.shared.authrpc.is_enabled()
        && !plan.genesis.options.engine;
    if has_test_methods && let Some(node) = plan.node(leader) {
        team_key::add_if_needed(key, &plan.root_dir, &node.datadir, listener.local_addr()?).await;
    }
    let access = BannerAccess::new(
        listener.local_addr()?,
        BannerTestAccess::of(key),
        plan.member.shared.faucet_balance(),
    );
    let members =
        plan.nodes.iter().map(|node| locally_reachable_address(node.rpc_addr).to_string());
    // The forwarder has its own task, so that `--load` does not delay new connections.
    let mut forwarder = JoinSet::new();
    let config = blockraft_forwarder::RpcForwarderConfig {
        members: members.collect(),
        classify_method: blockraft_rpc_dev::classify_rpc_method,
        balances: plan.balances,
        discovers: true,
        allows_stale_reads: plan.allows_stale_reads,
        certificate: None,
        member_tls: None,
        operators: None,
    };
    // It ends with the members, so it does not drain.
    let never = Box::pin(std::future::pending());
    forwarder.spawn(blockraft_forwarder::run_rpc_forwarder(listener, config, never)?);
    let banner = StartupBanner {
        chain_id: plan.genesis.spec.chain_id,
        hardfork: startup_banner::genesis_hardfork_name(&plan.genesis),
        accounts: startup_banner::BannerAccount::list(&plan.accounts, plan.prints_keys),
        mnemonic: plan.mnemonic.clone(),
        block_time_ms: plan.block_time_ms().unwrap_or(plan.genesis.options.block_time_ms),
        empty_block_time_ms: plan.member.shared.empty_block_time.map(|time| time.0),
        nodes: plan.nodes.iter().map(|node| banner_node_entry(node, supervisor)).collect(),
        leader: Some(leader),
        read_only: false,
        fork: plan.fork_summary.clone(),
        access,
    };
    let banner = DevnetStartupBanner {
        rpc,
        banner,
        distribution: plan.distribution(),
        shards: plan.genesis.options.shards,
        follows: plan.followed_hosts.clone(),
    };
    match format {
        OutputFormat::Text if io::stdout().is_terminal() => {
            terminal_output::print_banner(&banner.compact_text())
        }
        OutputFormat::Text => terminal_output::print_banner(&banner.text()),
        OutputFormat::Json => terminal_output::print_json_banner(&banner),
    }
    for failure in &failures {
        supervisor.report_startup_failure(failure);
    }
    let load = async {
        if let Err(error) = send_load(plan).await {
            terminal_output::print_error(
                &error.context("the load generator (--load) has stopped; the nodes keep running"),
                format,
            );
        }
        std::future::pending().await
    };
    tokio::select! {
        stop = &mut stop => Ok(stop?),
        error = supervisor.watch_until_all_stopped() => Err(error),
        _ = forwarder.join_next() => anyhow::bail!("the forwarder that serves the cluster address stopped unexpectedly: restart the devnet"),
        never = health_watch::report_health_changes(plan) => match never {},
        never = load => never,
    }
}

/// Handles a `--nodes` that differs from the directory's recorded node count. After a failed start
/// it adds advice to the error; otherwise it warns about a lower count and records a higher one.
fn reconcile_node_count(
    plan: &DevnetLaunchPlan,
    started: anyhow::Result<NodeId>,
) -> anyhow::Result<NodeId> {
    let count = plan.nodes.len() as u16;
    let Some(recorded) = plan.last_run.node_count.filter(|recorded| *recorded != count) else {
        return started;
    };
    // The advice comes last, because a node's log may end with advice that does not suit a devnet.
    let leader = started.map_err(|error| {
        anyhow!(
            "{error:#}\n--nodes {count} differs from this devnet's node count, {recorded}. Nothing was \
             deleted: remove --nodes and change the members with `blockraft member`, or use a new --datadir"
        )
    })?;
    if count < recorded {
        terminal_output::print_warning(&format!(
            "--nodes {count} starts only a part of this devnet's {recorded} nodes"
        ))
    } else {
        LastRunSettings { node_count: Some(count), ..plan.last_run.clone() }.write(&plan.root_dir)
    }
    Ok(leader)
}

/// Sends the transactions of `--load`, if it is given.
async fn send_load(plan: &DevnetLaunchPlan) -> anyhow::Result<()> {
    let Some(tps) = plan.load_tps else { return Ok(()) };
    let key = plan.test_key().unwrap_or_default();
    let urls: Vec<_> = plan.nodes.iter().map(|node| format!("{}/{key}", node.rpc_url())).collect();
    LoadGenerator::new(RoundRobinClient::new(&urls, None)?, tps).run().await
}

fn banner_node_entry(node: &DevnetNodePlan, supervisor: &DevnetSupervisor<'_>) -> BannerNodeEntry {
    BannerNodeEntry {
        id: node.id,
        rpc: node.rpc_url(),
        raft: node.raft_addr.to_string(),
        engine_api: startup_banner::EngineApiEndpoint::from_args(&node.authrpc, &node.datadir),
        datadir: node.datadir.clone(),
        pid: supervisor.pid(node.id),
    }
}
