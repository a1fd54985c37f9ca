//! `blockraft dev`: runs a single development node in this process, with instant blocks.

use crate::{
    accounts::{self, DevAccount},
    cli::{BlockRetention, DevNodeArgs},
    commands::{
        artifact_store::ArtifactDirectories,
        engine_api, init,
        node::{
            create_runtime, create_standalone_runtime, serve_until_stopped, warn_of_shared_chain_id,
        },
    },
    development::{
        datadir::DevDatadirGuard,
        fork::PersistentForkSetup,
        open_chain::{self, OpenedDevChain},
        startup_banner::{self, BannerAccess, BannerNodeEntry, EngineApiEndpoint, StartupBanner},
        tx_block_printer,
    },
    system::{
        huge_pages,
        logging::{start_logging, start_quiet_logging},
        ports::{self, locally_reachable_address},
        running_program, signals,
        terminal_output::{self, OutputFormat},
    },
    version,
};
use anyhow::Context;
use blockraft_api::{DevConsoleLine, ForkOpener};
use blockraft_launch::{EngineApiConfig, LaunchedNode, NodeConfig, RpcOptions};
use blockraft_node::{
    BlockProductionOptions, DEFAULT_RAFT_HEARTBEAT_MS, DevelopmentNodeOptions, ExecutionAuditMode,
    LocalTxSubmissionRules, MemberAddresses, PersistentForkOptions, RaftOptions, StorageOptions,
};
use blockraft_primitives::ClusterGenesis;
use blockraft_rpc::{AdminKey, DevChainRpcOptions, TestMethodApiKey};
use blockraft_upstream::ForkBackend;
use std::{
    io::{self, IsTerminal},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
};
use tokio::{runtime::Handle, sync::mpsc};

pub(crate) fn run(mut args: DevNodeArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let is_terminal = io::stdout().is_terminal();
    if is_terminal && io::stderr().is_terminal() {
        // The startup log would push the banner off the screen.
        start_quiet_logging();
    } else {
        start_logging(false);
    }
    let history = BlockRetention::resolve_state_history(
        args.chain.history,
        args.chain.blocks,
        BlockRetention::Full,
    )?;
    huge_pages::disable_transparent_huge_pages();
    let rpc_addr = SocketAddr::new(args.host, args.port);
    ports::check_port_is_free(rpc_addr, "--port")?;
    let directory = &DevDatadirGuard::new(args.chain.datadir.clone(), "dev")?;
    let datadir = directory.path.clone();
    let checks_block_time =
        args.chain.block_time.is_some() && blockraft_storage::datadir_has_chain(&datadir);
    init::check_dev_datadir_layout(&datadir, false)?;
    let block_time_ms = args.chain.block_time.map_or(0, |t| t.0);
    let rpc_runtime = create_runtime()?;
    let runtime = create_standalone_runtime()?;
    open_chain::resolve_genesis_time(
        &mut args.chain,
        args.fork.upstream.has_url(),
        args.client_name.is_some(),
    );
    let OpenedDevChain { genesis, mut accounts, mnemonic, last_run } =
        open_chain::open_or_create_chain(&datadir, &datadir, &args.chain, &args.key, |accounts| {
            init::development_genesis(&args.chain, accounts, Some(block_time_ms))
        })?;
    let chain = PersistentForkSetup::for_development_chain(
        &args.fork,
        &args.chain,
        genesis,
        &accounts,
        &datadir,
        rpc_addr,
    );
    let chain = runtime.block_on(chain)?;
    let fork_summary = chain.summary();
    let PersistentForkSetup { genesis, options: fork_options } = chain;
    accounts::read_genesis_balances(&genesis.accounts, &mut accounts);
    let is_silent = args.silent || format == OutputFormat::Json;
    // A chain without test methods takes no uploads, and warns only of artifacts that were named.
    let has_test_methods = !args.authrpc.is_enabled() && !genesis.options.engine;
    let mut rpc_options =
        DevChainRpcOptions { faucet_balance: args.team.faucet_balance(), ..Default::default() };
    if has_test_methods || args.team.artifacts.is_some() {
        let roots = args.team.artifacts.take().unwrap_or_default();
        rpc_options.artifacts = Some(Arc::new(ArtifactDirectories::open(roots, Some(&datadir))));
    }
    let node = DevNodeConfig {
        engine_api: engine_api::load_engine_api_config(&args.authrpc, &datadir)?,
        datadir,
        rpc_addr,
        genesis,
        accounts,
        block_time_ms,
        empty_block_time_ms: args.team.empty_block_time.map(|time| time.0),
        rpc_options,
        history_blocks: history.block_count(),
        retained_blocks: args.chain.blocks.map(BlockRetention::block_count),
        rpc_gas_cap: args.team.rpc_gascap,
        audit: args.audit.unwrap_or_default().into(),
        is_temporary: false,
        cors_domains: vec!["*".to_owned()],
        virtual_hosts: allowed_virtual_hosts(args.host, args.http_vhosts.as_deref()),
        client_version: version::client_version(args.client_name.as_deref()),
        activity_sender: if is_silent {
            None
        } else if is_terminal {
            tx_block_printer::spawn_terminal_printer()
        } else {
            tx_block_printer::spawn_unthrottled_printer(true)
        },
        test_key: args.key.parse_test_key()?,
        admin_key: args.key.parse_admin_key()?,
        fork_options,
        fork_backend: None,
        fork_opener: None,
        rpc_runtime: rpc_runtime.handle().clone(),
    };
    runtime.block_on(async move {
        let (running, raft_addr) = node.start().await?;
        // A script may stop the node as soon as it has a response or the banner.
        let stop = signals::wait_for_stop_signal(false);
        directory.retain_on_exit();
        last_run.write(&node.datadir);
        if checks_block_time {
            open_chain::warn_if_block_time_ignored(block_time_ms, running.block_time_ms());
        }
        running.start_serving();
        let banner = StartupBanner {
            chain_id: node.genesis.spec.chain_id,
            hardfork: startup_banner::genesis_hardfork_name(&node.genesis),
            accounts: node.accounts,
            mnemonic,
            block_time_ms,
            empty_block_time_ms: node.empty_block_time_ms,
            nodes: vec![BannerNodeEntry {
                id: 1,
                rpc: format!("http://{}", locally_reachable_address(running.rpc_addr())),
                raft: raft_addr.to_string(),
                engine_api: EngineApiEndpoint::from_args(&args.authrpc, &node.datadir),
                datadir: node.datadir,
                pid: Some(std::process::id()),
            }],
            leader: Some(1),
            read_only: running.is_read_only(),
            fork: fork_summary,
            access: BannerAccess::new(
                running.rpc_addr(),
                node.test_key.is_some(),
                node.rpc_options.faucet_balance.filter(|_| has_test_methods),
            ),
        };
        match format {
            OutputFormat::Text if is_terminal => {
                terminal_output::print_result(&startup_banner::format_compact_banner(&banner))
            }
            OutputFormat::Text => {
                terminal_output::print_result(&startup_banner::format_banner(&banner))
            }
            OutputFormat::Json => terminal_output::print_json(&banner),
        }
        serve_until_stopped(running, stop).await
    })
}

/// The configuration of a standalone development node, as `dev` and `anvil` run it.
#[derive(Debug)]
pub(crate) struct DevNodeConfig {
    pub(crate) datadir: PathBuf,
    pub(crate) rpc_addr: SocketAddr,
    pub(crate) genesis: ClusterGenesis,
    /// The unlocked accounts, for which the node signs transactions.
    pub(crate) accounts: Vec<DevAccount>,
    pub(crate) block_time_ms: u64,
    pub(crate) empty_block_time_ms: Option<u64>,
    pub(crate) rpc_options: DevChainRpcOptions,
    pub(crate) history_blocks: u64,
    pub(crate) retained_blocks: Option<u64>,
    pub(crate) rpc_gas_cap: Option<u64>,
    pub(crate) audit: ExecutionAuditMode,
    /// Whether the chain is discarded when the process exits.
    pub(crate) is_temporary: bool,
    /// The browser origins that CORS allows.
    pub(crate) cors_domains: Vec<String>,
    pub(crate) virtual_hosts: Vec<String>,
    pub(crate) engine_api: Option<EngineApiConfig>,
    pub(crate) client_version: String,
    pub(crate) activity_sender: Option<mpsc::Sender<DevConsoleLine>>,
    pub(crate) test_key: Option<TestMethodApiKey>,
    pub(crate) admin_key: Option<AdminKey>,
    /// The upstream options of a forked chain that is stored on disk. They apply if the genesis is
    /// that of a fork and `fork_backend` is `None`.
    pub(crate) fork_options: PersistentForkOptions,
    /// The source of upstream state for a forked chain that is discarded on exit.
    pub(crate) fork_backend: Option<ForkBackend>,
    pub(crate) fork_opener: Option<Arc<dyn ForkOpener>>,
    /// The runtime that serves RPC reads and additional connections.
    pub(crate) rpc_runtime: Handle,
}

impl DevNodeConfig {
    /// Starts the node and waits until it accepts transactions. Also returns its Raft address.
    /// Clients are held until the caller admits them, because scripts start as soon as the port
    /// responds.
    pub(crate) async fn start(&self) -> anyhow::Result<(LaunchedNode, SocketAddr)> {
        open_chain::prepare_dev_datadir(
            &self.datadir,
            &self.genesis,
            1,
            &init::read_cluster_name(&self.datadir),
        )?;
        warn_of_shared_chain_id(&self.genesis, self.rpc_addr);
        let engine_addr = self.engine_api.as_ref().map_or(self.rpc_addr, |engine| engine.listen);
        let raft_addr =
            ports::find_free_loopback_address(&[self.rpc_addr.port(), engine_addr.port()])?;
        let node = LaunchedNode::start(self.to_node_config(raft_addr)?).await?;
        node.wait_until_ready()
            .await
            .context("the node did not become ready: see its log output for the cause")?;
        Ok((node, raft_addr))
    }

    fn to_node_config(&self, raft_addr: SocketAddr) -> anyhow::Result<NodeConfig> {
        let rpc_addr = self.rpc_addr;
        let member = MemberAddresses {
            raft_addr: raft_addr.to_string(),
            rpc_addr: locally_reachable_address(rpc_addr).to_string(),
        };
        Ok(NodeConfig {
            node_id: Some(1),
            datadir: self.datadir.clone(),
            raft: RaftOptions {
                is_standalone: true,
                flushes_log_inline: true,
                // A temporary chain never has a second member, and each heartbeat wakes an idle
                // process.
                heartbeat_ms: if self.is_temporary {
                    5 * DEFAULT_RAFT_HEARTBEAT_MS
                } else {
                    DEFAULT_RAFT_HEARTBEAT_MS
                },
                ..RaftOptions::new(raft_addr, vec![(1, member)])
            },
            rpc: RpcOptions {
                git_commit: version::git_commit().to_owned(),
                serves_ui: true,
                gas_cap: self.rpc_gas_cap,
                signers: self.accounts.iter().map(DevAccount::signer).collect::<Result<_, _>>()?,
                test_method_key: self.test_key,
                admin_key: self.admin_key,
                cors_domains: self.cors_domains.clone(),
                virtual_hosts: self.virtual_hosts.clone(),
                activity_log: self.activity_sender.clone(),
                dev_chain: self.rpc_options.clone(),
                js_tracer_program: running_program::running_image_path().ok(),
                runtime: blockraft_launch::RpcRuntime::Overflow(self.rpc_runtime.clone()),
                ..RpcOptions::new(rpc_addr, self.client_version.clone())
            },
            storage: StorageOptions {
                state_history_blocks: Some(self.history_blocks),
                retained_blocks: self.retained_blocks,
                is_temporary: self.is_temporary,
                ..StorageOptions::default()
            },
            block_production: BlockProductionOptions {
                block_time_ms: Some(self.block_time_ms),
                empty_block_time_ms: self.empty_block_time_ms,
                // Test suites expect that presigned deployments are accepted and that fees have no
                // cap.
                submission_rules: LocalTxSubmissionRules {
                    fee_cap: None,
                    allows_unprotected: true,
                    ..LocalTxSubmissionRules::default()
                },
                audit: self.audit,
                ..BlockProductionOptions::default()
            },
            engine_api: self.engine_api.clone(),
            follow_chain: Default::default(),
            fork: self.fork_options.clone(),
            development: Some(DevelopmentNodeOptions {
                fork_base: self.fork_backend.clone(),
                fork_opener: self.fork_opener.clone(),
            }),
        })
    }
}

/// Returns the allowed values of the `Host` header: those of `--http-vhosts`, or else all unless
/// the node listens on loopback. Containers address each other by names that the node cannot know.
pub(super) fn allowed_virtual_hosts(host: IpAddr, configured: Option<&[String]>) -> Vec<String> {
    match configured {
        Some(hosts) => hosts.to_vec(),
        None if host.is_loopback() => Vec::new(),
        None => vec!["*".to_owned()],
    }
}
