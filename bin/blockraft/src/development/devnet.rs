//! `blockraft devnet`: a cluster of real processes on loopback, stopped together.

mod addresses;
mod plan;
mod readiness;

use crate::{
    cli::DevnetArgs,
    commands::{
        certificates,
        last_run::LastRun,
        load::{Load, Members},
        node::runtime,
    },
    development::{
        banner::{self, Banner, ClusterBanner, RunningNode},
        directory::RunDirectory,
        reopen,
    },
    system::{
        output::{self, OutputFormat},
        ports::{self, reachable},
        signals,
    },
};
use anyhow::Context;
use blockraft_primitives::NodeId;
use plan::{Plan, PlannedNode, config_path, write_config};
use std::{
    fs,
    path::{Path, PathBuf},
    pin::pin,
    process::{ExitCode, Stdio},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    process::{Child, Command},
    task::JoinSet,
    time::Instant,
};

/// How long the cluster may take to come up.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the devnet outlives its last node, so that a user can start one again.
const RESTART_GRACE: Duration = Duration::from_secs(8);
/// How long a node may take to hand over, flush and exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn run(args: DevnetArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let directory = RunDirectory::new(args.chain.datadir.clone(), "devnet")?;
    let runtime = runtime()?;
    let mut plan = runtime.block_on(Plan::new(&args, directory.path.clone()))?;
    let mut reserved = Vec::new();
    for node in &plan.nodes {
        ports::check_free(node.rpc_addr, "--port")?;
        ports::check_free(node.raft_addr, "--raft-port")?;
        reserved.extend(
            [node.rpc_addr.port(), node.raft_addr.port()].into_iter().chain(node.authrpc.port),
        );
    }
    let listener = addresses::bind_cluster_address(&args, &reserved, &mut plan.run.cluster_port)?;
    listener.set_nonblocking(true)?;
    for node in &plan.nodes {
        reopen::prepare(&node.datadir, &plan.genesis, node.id)?;
    }
    plan.run.write(&plan.root);
    let ids: Vec<NodeId> = plan.nodes.iter().map(|node| node.id).collect();
    let certificates =
        certificates::make_missing(&plan.root.join("certificates"), &ids, certificates::DAYS_LONG)?;
    for (node, files) in plan.nodes.iter().zip(&certificates) {
        write_config(node, files, &plan)?;
    }
    runtime.block_on(async {
        run_cluster(plan, &directory, TcpListener::from_std(listener)?, format).await
    })
}

fn log_path(datadir: &Path) -> PathBuf {
    datadir.join("node.log")
}

fn log_paths(plan: &Plan) -> String {
    let paths = plan.nodes.iter().map(|node| log_path(&node.datadir).display().to_string());
    paths.collect::<Vec<_>>().join(", ")
}

async fn run_cluster(
    plan: Plan,
    directory: &RunDirectory,
    listener: TcpListener,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    output::progress(&format!("starting {} nodes ...", plan.nodes.len()));
    let mut running = Vec::new();
    for node in &plan.nodes {
        match spawn(node, &plan) {
            Ok(child) => running.push(child),
            Err(error) => {
                stop_all(running).await;
                return Err(error);
            }
        }
    }
    let outcome = supervise(&plan, directory, listener, &mut running, format).await;
    output::progress("stopping all nodes ...");
    stop_all(running).await;
    outcome.map(|()| ExitCode::SUCCESS)
}

/// A node as a process of its own: its own process group, so that a terminal's Ctrl-C reaches only
/// this parent; its standard input is a pipe that ends with this parent, however it ends.
fn spawn(node: &PlannedNode, plan: &Plan) -> anyhow::Result<Child> {
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(log_path(&node.datadir))
        .with_context(|| format!("cannot open {}", log_path(&node.datadir).display()))?;
    let mut command = Command::new(std::env::current_exe()?);
    // Each node has its own in its file, which a variable would override. The image sets the first.
    for name in [
        "DATADIR",
        "GENESIS",
        "NODE_ID",
        "MEMBERS",
        "RPC_ADDR",
        "RAFT_ADDR",
        "AUTHRPC_PORT",
        "DISTRIBUTION",
    ] {
        command.env_remove(format!("BLOCKRAFT_{name}"));
    }
    command
        .args(["node", "--exit-with-parent", "--config"])
        .arg(config_path(&node.datadir))
        .envs(plan.variables.iter().cloned())
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start node {}", node.id))
}

/// Waits until the cluster is ready, prints the banner, and serves the cluster address until a signal. Fails if a node does not
/// start, or once all nodes have stopped.
async fn supervise(
    plan: &Plan,
    directory: &RunDirectory,
    listener: TcpListener,
    running: &mut [Child],
    format: OutputFormat,
) -> anyhow::Result<()> {
    // One for all the time: a signal that comes while nothing listens would be lost.
    let mut stop = pin!(signals::stop_requested(plan.exit_with_parent));
    let mut obstacle = String::new();
    let started = tokio::select! {
        leader = readiness::ready(plan, &mut obstacle) => leader,
        exited = first_exit(plan, running) => Err(exited),
        () = tokio::time::sleep(READY_TIMEOUT) => {
            directory.keep();
            Err(anyhow::anyhow!("the cluster did not become ready ({obstacle}); its logs: {}", log_paths(plan)))
        }
        stop = &mut stop => return Ok(stop?),
    };
    let leader = reconcile_node_count(plan, started)?;
    directory.keep();
    let rpc = format!("http://{}", reachable(listener.local_addr()?));
    let members = plan.nodes.iter().map(|node| reachable(node.rpc_addr).to_string());
    // It has its own task, so that `--load` does not delay new connections.
    let mut forwarder = JoinSet::new();
    forwarder.spawn(blockraft_rpc::forward(listener, members.collect()));
    let banner = Banner {
        chain_id: plan.genesis.spec.chain_id,
        hardfork: banner::hardfork(&plan.genesis),
        accounts: plan.accounts.clone(),
        mnemonic: plan.mnemonic.clone(),
        block_time_ms: plan.block_time_ms.unwrap_or(plan.genesis.options.block_time_ms),
        nodes: plan.nodes.iter().zip(&*running).map(|(n, child)| running_node(n, child)).collect(),
        leader: Some(leader),
        read_only: false,
        fork: plan.fork.clone(),
    };
    let banner = ClusterBanner {
        rpc,
        banner,
        distribution: plan.distribution,
        shards: plan.genesis.options.shards,
        follows: plan.follows.clone(),
    };
    match format {
        OutputFormat::Text => output::print(&banner.text()),
        OutputFormat::Json => output::print_json(&banner),
    }
    let load = async {
        if let Err(error) = send_load(plan).await {
            output::error(
                &error.context("the load generator (--load) has stopped; the nodes keep running"),
                format,
            );
        }
        std::future::pending().await
    };
    tokio::select! {
        stop = &mut stop => Ok(stop?),
        error = watch_nodes(plan, running) => Err(error),
        _ = forwarder.join_next() => anyhow::bail!("the proxy that serves the cluster address stopped unexpectedly: restart the devnet"),
        never = load => never,
    }
}

/// Reports or records a `--nodes` that differs from the directory's, given the outcome of the start.
fn reconcile_node_count(plan: &Plan, started: anyhow::Result<NodeId>) -> anyhow::Result<NodeId> {
    let count = plan.nodes.len() as u16;
    let Some(known) = plan.run.node_count.filter(|known| *known != count) else { return started };
    let leader = started.with_context(|| {
        format!(
            "--nodes {count} differs from this devnet's {known} nodes; remove --nodes and change the members with \
             `blockraft member`, or use a new --datadir"
        )
    })?;
    match count < known {
        true => output::warning(&format!(
            "--nodes {count} starts only a part of this devnet's {known} nodes"
        )),
        false => LastRun { node_count: Some(count), ..plan.run.clone() }.write(&plan.root),
    }
    Ok(leader)
}

/// Sends the transactions of `--load`, if it is given.
async fn send_load(plan: &Plan) -> anyhow::Result<()> {
    let Some(tps) = plan.load else { return Ok(()) };
    let key = plan.test_key.as_deref().unwrap_or_default();
    let urls: Vec<_> = plan.nodes.iter().map(|node| format!("{}/{key}", node.url())).collect();
    Load::new(Members::new(&urls, None)?, tps).run().await
}

/// Reports each node that stops. Completes when all have stopped and none was started again by hand.
async fn watch_nodes(plan: &Plan, running: &mut [Child]) -> anyhow::Error {
    let mut gone = vec![false; running.len()];
    let mut alive_at = Instant::now();
    while alive_at.elapsed() < RESTART_GRACE {
        tokio::time::sleep(Duration::from_millis(500)).await;
        for ((node, child), gone) in plan.nodes.iter().zip(running.iter_mut()).zip(&mut gone) {
            if let (false, Ok(Some(status))) = (*gone, child.try_wait()) {
                *gone = true;
                output::progress(&format!(
                    "node {} stopped ({status}); start it again with: blockraft node --config {}{}{}{}",
                    node.id,
                    output::shell_word(config_path(&node.datadir)),
                    if plan.test_key.is_some() { " --test-key KEY" } else { "" },
                    if plan.variables.iter().any(|(name, _)| *name == "BLOCKRAFT_ADMIN_KEY") {
                        " --admin-key KEY"
                    } else {
                        ""
                    },
                    if plan.follows.is_empty() { "" } else { " --follow URL" },
                ));
            }
        }
        if gone.contains(&false) || is_any_listening(plan).await {
            alive_at = Instant::now();
        }
    }
    anyhow::anyhow!(
        "all nodes have stopped; their logs: {}; continue the chain with --datadir {}",
        log_paths(plan),
        output::shell_word(&plan.root)
    )
}

/// Returns whether a process listens on the RPC port of a node.
async fn is_any_listening(plan: &Plan) -> bool {
    for node in &plan.nodes {
        let connecting = TcpStream::connect(reachable(node.rpc_addr));
        // A paused process with a full backlog neither accepts nor refuses.
        if !matches!(tokio::time::timeout(Duration::from_secs(1), connecting).await, Ok(Err(_))) {
            return true;
        }
    }
    false
}

fn running_node(node: &PlannedNode, child: &Child) -> RunningNode {
    RunningNode {
        id: node.id,
        rpc: node.url(),
        raft: node.raft_addr.to_string(),
        engine_api: banner::EngineEndpoint::of(&node.authrpc, &node.datadir),
        datadir: node.datadir.clone(),
        pid: child.id().unwrap_or_default(),
    }
}

/// Completes when a node exits before the cluster was ready: why, from the end of its log.
async fn first_exit(plan: &Plan, running: &mut [Child]) -> anyhow::Error {
    loop {
        for (node, child) in plan.nodes.iter().zip(running.iter_mut()) {
            if let Ok(Some(status)) = child.try_wait() {
                let path = log_path(&node.datadir);
                let log = fs::read_to_string(&path).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(5)..].join("\n  ");
                return anyhow::anyhow!(
                    "node {} exited ({status}) before the cluster was ready; {}:\n  {tail}",
                    node.id,
                    path.display()
                );
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Sends SIGTERM to every node, and kills those that do not exit in time.
async fn stop_all(running: Vec<Child>) {
    for child in &running {
        if let Some(pid) = child.id() {
            let pid = nix::unistd::Pid::from_raw(pid.cast_signed());
            // A node that is gone already needs no signal.
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        }
    }
    for mut child in running {
        if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            output::progress("killing a node that did not shut down in time");
            // It may have exited in the meantime.
            let _ = child.kill().await;
        }
    }
}
