//! `blockraft devnet`: a cluster of real processes on loopback, stopped together.

use crate::{
    accounts,
    cli::{AuthRpcArgs, ChainArgs, DEFAULT_CLUSTER_NAME, DevnetArgs, History, MemberArg},
    commands::{
        certificates::{self, MemberFiles},
        engine_api, init,
        load::{self, Load, Members},
        node::{runtime, warn_of_replays},
        status,
    },
    development::{
        banner::{self, Banner, ClusterBanner, RunningNode},
        dev::{datadir_or_fresh, virtual_hosts},
        fork::LastingFork,
    },
    system::{
        client::Endpoint,
        output::{self, OutputFormat},
        ports::{self, reachable},
        signals,
    },
};
use anyhow::Context;
use blockraft_api::{BlockraftApiClient, ClusterStatus};
use blockraft_node::Distribution;
use blockraft_primitives::{ClusterGenesis, ClusterOptions, NodeId};
use serde::Serialize;
use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::pin,
    process::{ExitCode, Stdio},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    process::{Child, Command},
    time::Instant,
};

/// How long the cluster may take to come up.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the banner waits for every node to own partitions.
const OWNERS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the devnet outlives its last node, so that a user can start one again.
const RESTART_GRACE: Duration = Duration::from_secs(8);
/// How long a node may take to hand over, flush and exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Milliseconds between blocks when neither flag nor genesis file says: quick, yet visibly a chain.
const BLOCK_TIME_DEFAULT_MS: u64 = 250;

pub(crate) fn run(args: DevnetArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let runtime = runtime()?;
    let plan = runtime.block_on(Plan::new(&args))?;
    for node in &plan.nodes {
        ports::check_free(node.rpc_addr, "--port")?;
        ports::check_free(node.raft_addr, "--raft-port")?;
    }
    for node in &plan.nodes {
        init::prepare(&node.datadir, &plan.genesis, node.id, DEFAULT_CLUSTER_NAME)?;
    }
    let ids: Vec<NodeId> = plan.nodes.iter().map(|node| node.id).collect();
    let certificates =
        certificates::make_missing(&plan.root.join("certificates"), &ids, certificates::DAYS_LONG)?;
    for (node, files) in plan.nodes.iter().zip(&certificates) {
        write_config(node, files, &plan)?;
    }
    runtime.block_on(run_cluster(plan, format))
}

/// The genesis, accounts and nodes of a devnet.
struct Plan {
    root: PathBuf,
    genesis: ClusterGenesis,
    accounts: Vec<accounts::DevAccount>,
    mnemonic: String,
    nodes: Vec<PlannedNode>,
    /// The nodes' `--block-time`. After a take-over, the followed chain's applies without one.
    block_time_ms: Option<u64>,
    /// The hosts of `--follow`.
    follows: Vec<String>,
    history: History,
    blocks: Option<History>,
    distribution: Distribution,
    client_name: Option<String>,
    /// The banner's line about the forked chain.
    fork: Option<String>,
    /// Settings that hold keys, and so stay out of the nodes' files.
    variables: Vec<(&'static str, String)>,
    test_key: Option<String>,
    /// Transactions a second of `--load`.
    load: Option<u32>,
    exit_with_parent: bool,
}

struct PlannedNode {
    id: NodeId,
    datadir: PathBuf,
    raft_addr: SocketAddr,
    rpc_addr: SocketAddr,
    authrpc: AuthRpcArgs,
}

impl PlannedNode {
    fn url(&self) -> String {
        format!("http://{}", reachable(self.rpc_addr))
    }
}

impl Plan {
    async fn new(args: &DevnetArgs) -> anyhow::Result<Self> {
        let root = datadir_or_fresh(args.chain.datadir.clone(), "devnet")?;
        init::check_kind(&root, true)?;
        let (mnemonic, count) = (&args.chain.mnemonic, args.chain.accounts);
        let mut accounts = accounts::derive(mnemonic, accounts::DERIVATION_PATH, count)?;
        let default = args.chain.genesis.is_none().then_some(BLOCK_TIME_DEFAULT_MS);
        let block_time_ms = args.chain.block_time.map(|t| t.0).or(default);
        let funded: Vec<_> =
            accounts.iter().cloned().chain(args.load.map(|_| load::faucet())).collect();
        let genesis = match args.follow.is_on() {
            true => followed_genesis(args, &funded, block_time_ms)?,
            false => init::development_genesis(&args.chain, &funded, block_time_ms)?,
        };
        let first = root.join("node-1");
        let genesis = init::existing_genesis(&first, &args.chain, genesis, &mut accounts)?;
        let own = SocketAddr::new(args.host, args.port);
        let chain = LastingFork::of_development(
            (&args.fork, &args.chain),
            genesis,
            &accounts,
            (&first, own),
        )
        .await?;
        let (fork, genesis) = (chain.summary(), chain.genesis);
        warn_of_replays(&genesis, own);
        let test_key = args.key.parse()?.and_then(|_| args.key.test_key.clone());
        let mut variables = args.fork.upstream.variables();
        variables.extend(args.key.test_key.clone().map(|key| ("BLOCKRAFT_TEST_KEY", key)));
        args.key.parse_admin_key()?;
        variables.extend(args.key.admin_key.clone().map(|key| ("BLOCKRAFT_ADMIN_KEY", key)));
        let keys: Vec<_> = accounts.iter().map(|account| account.private_key.to_string()).collect();
        // A following node has no pool to take the nonces of its own transactions from.
        variables.extend((!args.follow.is_on()).then(|| ("BLOCKRAFT_DEVNET_KEYS", keys.join(","))));
        variables.extend(args.follow.variables());
        let follows = args.follow.options(own)?.upstreams.iter().map(|it| it.host()).collect();
        accounts::read_balances(&genesis.accounts, &mut accounts);
        let raft_port = match args.raft_port {
            Some(port) => port,
            None => args.port.checked_add(100).context("--port is too high; name a --raft-port")?,
        };
        let authrpc = engine_api::shared(&args.authrpc, &root)?;
        let nodes = (0..args.nodes)
            .map(|offset| {
                let id = NodeId::from(offset) + 1;
                Ok(PlannedNode {
                    id,
                    datadir: root.join(format!("node-{id}")),
                    raft_addr: ports::loopback(raft_port, offset)?,
                    rpc_addr: SocketAddr::new(
                        args.host,
                        ports::loopback(args.port, offset)?.port(),
                    ),
                    authrpc: engine_api::of_node(&authrpc, offset)?,
                })
            })
            .collect::<anyhow::Result<_>>()?;
        // A round trip to the owners is hidden by the wait for the next block.
        let has_block_time =
            genesis.options.block_time_ms > 0 && !args.authrpc.is_on() && !args.follow.is_on();
        let default = if has_block_time { Distribution::Always } else { Distribution::Auto };
        let block_time_ms = match args.follow.is_on() {
            true => args.chain.block_time.map(|time| time.0),
            false => Some(genesis.options.block_time_ms),
        };
        Ok(Self {
            block_time_ms,
            follows,
            root,
            genesis,
            accounts,
            mnemonic: args.chain.mnemonic.clone(),
            nodes,
            history: History::within(args.chain.history, args.chain.blocks, History::Full)?,
            blocks: args.chain.blocks,
            distribution: args.distribution.map_or(default, Distribution::from),
            client_name: args.client_name.clone(),
            fork,
            variables,
            test_key,
            load: args.load,
            exit_with_parent: args.exit_with_parent,
        })
    }
}

/// Returns the genesis of a devnet with `--follow`: the named file as it is, or that of `dev` without the development mode.
fn followed_genesis(
    args: &DevnetArgs,
    funded: &[accounts::DevAccount],
    block_time_ms: Option<u64>,
) -> anyhow::Result<ClusterGenesis> {
    anyhow::ensure!(
        args.load.is_none() && !args.fork.upstream.has_url() && !args.authrpc.is_on(),
        "--follow takes all blocks from the upstream: leave --load, --fork-url and --authrpc.* out"
    );
    let ChainArgs { genesis: file, hardfork, chain_id, gas_limit, .. } = &args.chain;
    if let Some(file) = file {
        anyhow::ensure!(
            hardfork.is_none() && chain_id.is_none() && gas_limit.is_none(),
            "--follow uses the genesis file as it is: leave --hardfork, --chain-id and --gas-limit out"
        );
        return init::read_genesis(file);
    }
    let development = init::development_genesis(&args.chain, funded, block_time_ms)?;
    let mut genesis = development.to_genesis();
    let options = ClusterOptions { development: false, ..development.options };
    genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    Ok(ClusterGenesis::new(genesis)?)
}

/// A node's `node.toml`: what an operator would write by hand.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct ConfigFile<'a> {
    datadir: &'a Path,
    node_id: NodeId,
    raft_addr: SocketAddr,
    raft_tls_ca: &'a Path,
    raft_tls_cert: &'a Path,
    raft_tls_key: &'a Path,
    /// A node that is added by hand needs no certificate.
    raft_tls_optional: bool,
    rpc_addr: SocketAddr,
    /// Seconds. The data directory may have been made with another one.
    block_time: Option<f64>,
    history: History,
    blocks: Option<History>,
    distribution: &'a str,
    members: Vec<MemberArg>,
    client_name: Option<&'a str>,
    /// Any page may ask a development chain.
    http_corsdomain: [&'a str; 1],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    http_vhosts: Vec<String>,
    /// The live page.
    ui: bool,
    /// Presigned deployments are taken.
    rpc_allow_unprotected_txs: bool,
    /// 0, no cap: a transaction may ask for the gas of a whole block.
    rpc_txfeecap: u8,
    /// Nothing is to notice that a node of a devnet stops.
    drain: u8,
    authrpc: &'a AuthRpcArgs,
}

fn write_config(node: &PlannedNode, files: &MemberFiles, plan: &Plan) -> anyhow::Result<()> {
    let member = |n: &PlannedNode| MemberArg {
        id: n.id,
        raft_addr: n.raft_addr.to_string(),
        rpc_addr: reachable(n.rpc_addr).to_string(),
    };
    let config = ConfigFile {
        datadir: &node.datadir,
        node_id: node.id,
        raft_addr: node.raft_addr,
        raft_tls_ca: &files.ca,
        raft_tls_cert: &files.cert,
        raft_tls_key: &files.key,
        raft_tls_optional: true,
        rpc_addr: node.rpc_addr,
        block_time: plan.block_time_ms.map(|ms| ms as f64 / 1000.0),
        history: plan.history,
        blocks: plan.blocks,
        distribution: plan.distribution.name(),
        client_name: plan.client_name.as_deref(),
        members: plan.nodes.iter().map(member).collect(),
        http_corsdomain: ["*"],
        http_vhosts: virtual_hosts(node.rpc_addr.ip()),
        ui: true,
        rpc_allow_unprotected_txs: true,
        rpc_txfeecap: 0,
        drain: 0,
        authrpc: &node.authrpc,
    };
    let path = config_path(&node.datadir);
    let text = toml::to_string(&config).context("a node's configuration")?;
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn config_path(datadir: &Path) -> PathBuf {
    datadir.join("node.toml")
}

fn log_path(datadir: &Path) -> PathBuf {
    datadir.join("node.log")
}

fn log_paths(plan: &Plan) -> String {
    let paths = plan.nodes.iter().map(|node| log_path(&node.datadir).display().to_string());
    paths.collect::<Vec<_>>().join(", ")
}

async fn run_cluster(plan: Plan, format: OutputFormat) -> anyhow::Result<ExitCode> {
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
    let outcome = supervise(&plan, &mut running, format).await;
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

/// Waits until the cluster is ready, prints the banner, and then waits for a signal. Fails if a node does not start, or once all
/// nodes have stopped.
async fn supervise(plan: &Plan, running: &mut [Child], format: OutputFormat) -> anyhow::Result<()> {
    // One for all the time: a signal that comes while nothing listens would be lost.
    let mut stop = pin!(signals::stop_requested(plan.exit_with_parent));
    let leader = tokio::select! {
        leader = ready(plan) => leader?,
        exited = first_exit(plan, running) => return Err(exited),
        stop = &mut stop => return Ok(stop?),
    };
    let banner = Banner {
        chain_id: plan.genesis.spec.chain_id,
        hardfork: banner::hardfork(&plan.genesis),
        accounts: plan.accounts.clone(),
        mnemonic: plan.mnemonic.clone(),
        block_time_ms: plan.genesis.options.block_time_ms,
        nodes: plan.nodes.iter().zip(&*running).map(|(n, child)| running_node(n, child)).collect(),
        leader: Some(leader),
        read_only: false,
        fork: plan.fork.clone(),
    };
    let banner = ClusterBanner {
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
            output::error(&error.context("--load has stopped; the nodes keep running"), format);
        }
        std::future::pending().await
    };
    tokio::select! {
        stop = &mut stop => Ok(stop?),
        error = watch_nodes(plan, running) => Err(error),
        never = load => never,
    }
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
                    "node {} stopped ({status}); start it again with: blockraft node --config {}{}{}",
                    node.id,
                    config_path(&node.datadir).display(),
                    if plan.test_key.is_some() { " --test-key KEY" } else { "" },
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

/// Completes with the leader once every node is ready and names the same one.
async fn ready(plan: &Plan) -> anyhow::Result<NodeId> {
    let poll = async {
        loop {
            let mut leaders = Vec::new();
            for node in &plan.nodes {
                let cluster = status::fetch(&node.url()).await.ok().map(|status| status.cluster);
                // Catching up with a followed chain may take much longer than a start.
                let cluster = cluster.map(|cluster| ClusterStatus { follow: None, ..cluster });
                let ready = cluster.filter(|cluster| cluster.unready_reasons().is_empty());
                leaders.push(ready.and_then(|cluster| cluster.leader));
            }
            if let Some(Some(leader)) = leaders.first()
                && leaders.iter().all(|l| l == &Some(*leader))
            {
                return *leader;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let leader = tokio::time::timeout(READY_TIMEOUT, poll).await.with_context(|| {
        format!("the cluster did not become ready; its logs: {}", log_paths(plan))
    })?;
    // The leader may have probed a node before it was up. The cluster serves either way.
    let _ = tokio::time::timeout(OWNERS_TIMEOUT, all_own_partitions(plan)).await;
    Ok(leader)
}

/// Completes once the leader's partition map, if it dispatches by one, includes every node.
async fn all_own_partitions(plan: &Plan) -> anyhow::Result<()> {
    if plan.distribution != Distribution::Always {
        return Ok(());
    }
    let client = Endpoint::new(&plan.nodes[0].url(), None)?.client(OWNERS_TIMEOUT)?;
    while let Some(map) = client.cluster_report(None).await?.partition_map
        && !plan.nodes.iter().all(|node| map.owners.contains(&node.id))
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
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
            output::progress("a node did not stop in time and is killed");
            // It may have exited in the meantime.
            let _ = child.kill().await;
        }
    }
}
