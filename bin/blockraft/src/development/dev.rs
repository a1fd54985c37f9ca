//! `blockraft dev`: runs a single development node in this process, with instant blocks.

use crate::{
    accounts::{self, DevAccount},
    cli::{DevArgs, History},
    commands::{
        engine_api, init,
        node::{runtime, serve_started, standalone_runtime, warn_of_replays},
        script_host,
    },
    development::{
        activity,
        banner::{self, Banner, EngineEndpoint, RunningNode},
        directory::RunDirectory,
        fork::LastingFork,
        reopen::{self, OpenedChain},
    },
    system::{
        logging::{start_logging, start_quiet_logging},
        memory,
        output::{self, OutputFormat},
        ports::{self, reachable},
        signals,
    },
    version,
};
use anyhow::Context;
use blockraft_api::{ActivityLine, ForkOpener};
use blockraft_launch::{EngineApiConfig, Node, NodeConfig, RpcOptions};
use blockraft_node::{
    BlocksOptions, DevelopmentOptions, ForkOptions, Member, RAFT_HEARTBEAT_MS, RaftOptions,
    StorageOptions, SubmissionRules,
};
use blockraft_primitives::ClusterGenesis;
use blockraft_rpc::{AdminKey, TestKey};
use blockraft_upstream::Base;
use std::{
    io::{self, IsTerminal},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
};
use tokio::{runtime::Handle, sync::mpsc};

pub(crate) fn run(args: DevArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let is_terminal = io::stdout().is_terminal();
    if is_terminal && io::stderr().is_terminal() {
        // The startup log would push the banner off the screen.
        start_quiet_logging();
    } else {
        start_logging(false);
    }
    let history = History::within(args.chain.history, args.chain.blocks, History::Full)?;
    memory::use_small_pages();
    let rpc_addr = SocketAddr::new(args.host, args.port);
    ports::check_free(rpc_addr, "--port")?;
    let directory = &RunDirectory::new(args.chain.datadir.clone(), "dev")?;
    let datadir = directory.path.clone();
    let checks_block_time =
        args.chain.block_time.is_some() && blockraft_storage::has_chain(&datadir);
    init::check_kind(&datadir, false)?;
    let block_time_ms = args.chain.block_time.map_or(0, |t| t.0);
    let rpc_runtime = runtime()?;
    let runtime = standalone_runtime()?;
    let OpenedChain { genesis, mut accounts, mnemonic, run: last_run } =
        reopen::open(&datadir, &datadir, &args.chain, &args.key, |accounts| {
            init::development_genesis(&args.chain, accounts, Some(block_time_ms))
        })?;
    let chain = LastingFork::of_development(
        &args.fork,
        &args.chain,
        genesis,
        &accounts,
        &datadir,
        rpc_addr,
    );
    let chain = runtime.block_on(chain)?;
    let fork_summary = chain.summary();
    let LastingFork { genesis, options: fork } = chain;
    accounts::read_balances(&genesis.accounts, &mut accounts);
    let is_silent = args.silent || format == OutputFormat::Json;
    let node = DevNode {
        engine_api: engine_api::config(&args.authrpc, &datadir)?,
        datadir,
        rpc_addr,
        genesis,
        accounts,
        block_time_ms,
        history_blocks: history.blocks(),
        blocks_kept: args.chain.blocks.map(History::blocks),
        is_temporary: false,
        cors_domains: vec!["*".to_owned()],
        virtual_hosts: virtual_hosts(args.host, args.http_vhosts.as_deref()),
        client_version: version::client_version(args.client_name.as_deref()),
        activity: if is_silent {
            None
        } else if is_terminal {
            activity::terminal_printer()
        } else {
            activity::printer(true)
        },
        test_key: args.key.parse()?,
        admin_key: args.key.parse_admin_key()?,
        fork,
        base: None,
        fork_opener: None,
        rpc_runtime: rpc_runtime.handle().clone(),
    };
    runtime.block_on(async move {
        let (running, raft_addr) = node.start().await?;
        // A script may stop the node as soon as it has a response or the banner.
        let stop = signals::stop_requested(false);
        directory.keep();
        last_run.write(&node.datadir);
        if checks_block_time {
            reopen::check_block_time(block_time_ms, running.block_time_ms());
        }
        running.admit_clients();
        let banner = Banner {
            chain_id: node.genesis.spec.chain_id,
            hardfork: banner::hardfork(&node.genesis),
            accounts: node.accounts,
            mnemonic,
            block_time_ms,
            nodes: vec![RunningNode {
                id: 1,
                rpc: format!("http://{}", reachable(running.rpc_addr())),
                raft: raft_addr.to_string(),
                engine_api: EngineEndpoint::of(&args.authrpc, &node.datadir),
                datadir: node.datadir,
                pid: std::process::id(),
            }],
            leader: Some(1),
            read_only: running.read_only(),
            fork: fork_summary,
        };
        match format {
            OutputFormat::Text if is_terminal => output::print(&banner::compact_text(&banner)),
            OutputFormat::Text => output::print(&banner::text(&banner)),
            OutputFormat::Json => output::print_json(&banner),
        }
        serve_started(running, stop).await
    })
}

/// The configuration of a standalone development node, as `dev` and `anvil` run it.
#[derive(Debug)]
pub(crate) struct DevNode {
    pub(crate) datadir: PathBuf,
    pub(crate) rpc_addr: SocketAddr,
    pub(crate) genesis: ClusterGenesis,
    /// The unlocked accounts, for which the node signs transactions.
    pub(crate) accounts: Vec<DevAccount>,
    pub(crate) block_time_ms: u64,
    pub(crate) history_blocks: u64,
    pub(crate) blocks_kept: Option<u64>,
    /// Whether the chain is discarded when the process exits.
    pub(crate) is_temporary: bool,
    /// The browser origins that CORS allows.
    pub(crate) cors_domains: Vec<String>,
    pub(crate) virtual_hosts: Vec<String>,
    pub(crate) engine_api: Option<EngineApiConfig>,
    pub(crate) client_version: String,
    pub(crate) activity: Option<mpsc::Sender<ActivityLine>>,
    pub(crate) test_key: Option<TestKey>,
    pub(crate) admin_key: Option<AdminKey>,
    /// The options of a persistent fork. They apply if the genesis is that of a fork and `base` is
    /// `None`.
    pub(crate) fork: ForkOptions,
    /// The upstream state that a temporary fork reads.
    pub(crate) base: Option<Base>,
    pub(crate) fork_opener: Option<Arc<dyn ForkOpener>>,
    /// The runtime that serves RPC reads and additional connections.
    pub(crate) rpc_runtime: Handle,
}

impl DevNode {
    /// Starts the node and waits until it accepts transactions. Also returns its Raft address.
    /// Clients are held until the caller admits them, because scripts start as soon as the port
    /// responds.
    pub(crate) async fn start(&self) -> anyhow::Result<(Node, SocketAddr)> {
        reopen::prepare(&self.datadir, &self.genesis, 1, &init::cluster_name(&self.datadir))?;
        warn_of_replays(&self.genesis, self.rpc_addr);
        let engine_addr = self.engine_api.as_ref().map_or(self.rpc_addr, |engine| engine.listen);
        let raft_addr = ports::any_free(&[self.rpc_addr.port(), engine_addr.port()])?;
        let node = Node::start(self.config(raft_addr)?).await?;
        node.ready().await.context("the node did not become ready")?;
        Ok((node, raft_addr))
    }

    fn config(&self, raft_addr: SocketAddr) -> anyhow::Result<NodeConfig> {
        let rpc_addr = self.rpc_addr;
        let member =
            Member { raft_addr: raft_addr.to_string(), rpc_addr: reachable(rpc_addr).to_string() };
        Ok(NodeConfig {
            node_id: Some(1),
            datadir: self.datadir.clone(),
            raft: RaftOptions {
                is_standalone: true,
                flushes_in_place: true,
                // A temporary chain never has a second member, and each heartbeat wakes an idle
                // process.
                heartbeat_ms: if self.is_temporary {
                    5 * RAFT_HEARTBEAT_MS
                } else {
                    RAFT_HEARTBEAT_MS
                },
                ..RaftOptions::new(raft_addr, vec![(1, member)])
            },
            rpc: RpcOptions {
                commit: version::COMMIT.to_owned(),
                ui: true,
                signers: self.accounts.iter().map(DevAccount::signer).collect::<Result<_, _>>()?,
                test_key: self.test_key,
                admin_key: self.admin_key,
                cors_domains: self.cors_domains.clone(),
                virtual_hosts: self.virtual_hosts.clone(),
                activity: self.activity.clone(),
                script_host: script_host::program(),
                runtime: blockraft_launch::RpcRuntime::Overflow(self.rpc_runtime.clone()),
                ..RpcOptions::new(rpc_addr, self.client_version.clone())
            },
            storage: StorageOptions {
                history_blocks: Some(self.history_blocks),
                blocks_kept: self.blocks_kept,
                is_temporary: self.is_temporary,
                ..StorageOptions::default()
            },
            blocks: BlocksOptions {
                block_time_ms: Some(self.block_time_ms),
                // Test suites expect that presigned deployments are accepted and that fees have no
                // cap.
                submission: SubmissionRules {
                    fee_cap: None,
                    unprotected: true,
                    ..SubmissionRules::default()
                },
                ..BlocksOptions::default()
            },
            engine_api: self.engine_api.clone(),
            follow: Default::default(),
            fork: self.fork.clone(),
            development: Some(DevelopmentOptions {
                base: self.base.clone(),
                fork_opener: self.fork_opener.clone(),
            }),
        })
    }
}

/// Returns the allowed values of the `Host` header: those of `--http-vhosts`, or else all unless
/// the node listens on loopback. Containers address each other by names that the node cannot know.
pub(super) fn virtual_hosts(host: IpAddr, configured: Option<&[String]>) -> Vec<String> {
    match configured {
        Some(hosts) => hosts.to_vec(),
        None if host.is_loopback() => Vec::new(),
        None => vec!["*".to_owned()],
    }
}
