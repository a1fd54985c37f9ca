//! `blockraft dev`: runs a single development node in this process, with instant blocks.

use crate::{
    datadir::DevDatadirGuard,
    fork::PersistentForkSetup,
    open_chain::{self, OpenedDevChain},
    seeding::{ChainSeed, SeededMember},
    standalone_node::StandaloneNode,
    startup_banner::{
        self, BannerAccess, BannerAccount, BannerNodeEntry, BannerTestAccess, EngineApiEndpoint,
        StartupBanner,
    },
    team_key, tx_block_printer,
};
use blockraft_host::{
    ports::{self, locally_reachable_address},
    runtimes::{create_runtime, create_standalone_runtime, install_budget},
    signals,
};
use blockraft_member::{
    artifact_store::ArtifactDirectories, engine_api, init, node::serve_until_stopped,
};
use blockraft_options::{BlockTimeMs, DevNodeArgs, NodeArgs};
use blockraft_rpc::DevChainRpcOptions;
use blockraft_terminal::{
    logging::{start_logging, start_quiet_logging},
    terminal_output::{self, OutputFormat},
};
use std::{
    io::{self, IsTerminal},
    net::SocketAddr,
    process::ExitCode,
    sync::Arc,
};

/// Runs `blockraft dev`.
pub fn run(mut args: DevNodeArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let is_terminal = io::stdout().is_terminal();
    if is_terminal && io::stderr().is_terminal() {
        // The startup log would push the banner off the screen.
        start_quiet_logging();
    } else {
        start_logging();
    }
    args.shared.key.open_test_methods |= args.chain.datadir.is_none();
    args.shared.authrpc = engine_api::authrpc_args_for_node(&args.shared.authrpc, 0)?;
    let mut node_args = NodeArgs::for_development(&args.shared, &args.chain, args.host)?;
    install_budget(args.chain.resources.budget())?;
    let rpc_addr = SocketAddr::new(args.host, args.port);
    let mut listeners = vec![(rpc_addr, "--port")];
    listeners.extend(engine_api::engine_api_listener(&args.shared.authrpc));
    ports::check_ports_are_free(&listeners)?;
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
        args.shared.client_name.is_some(),
    );
    let seed = ChainSeed::for_single_node(&mut args, &datadir)?;
    let OpenedDevChain { genesis, given_file, mut accounts, mnemonic, mut last_run } =
        open_chain::open_or_create_chain(
            &datadir,
            &datadir,
            &args.chain,
            &args.shared.key,
            |file, accounts| {
                init::development_genesis(&args.chain, file, accounts, Some(block_time_ms))
            },
        )?;
    node_args.shared.key.had_test_key = last_run.had_test_key;
    let genesis = init::check_unless_initialised(&datadir, genesis)?;
    let chain = PersistentForkSetup::for_development_chain(
        &args.fork,
        &args.chain,
        genesis,
        &accounts,
        &datadir,
        rpc_addr,
        &mut last_run,
    );
    let chain = runtime.block_on(chain)?;
    let fork_summary = chain.summary();
    let PersistentForkSetup { genesis, options: fork_options } = chain;
    last_run.genesis_balances.fill_in(&genesis, &mut accounts);
    last_run.set_artifact_dirs(args.shared.artifacts.as_deref());
    if let Some(seed) = seed {
        // A standalone node has another Raft port in every run.
        let raft_addr = ports::find_free_loopback_address(&[rpc_addr.port()])?;
        let member = SeededMember { id: 1, datadir: datadir.clone(), raft_addr, rpc_addr };
        seed.install(&genesis, &fork_options, &[member], &last_run)?;
    }

    let is_silent = args.silent || format == OutputFormat::Json;
    // A chain without test methods takes no uploads, and warns only of artifacts that were named.
    let has_test_methods = !args.shared.authrpc.is_enabled() && !genesis.options.engine;
    let mut rpc_options = DevChainRpcOptions {
        faucet_balance: args.shared.faucet_balance(),
        has_load_state_flag: true,
        ..Default::default()
    };
    if has_test_methods || args.shared.artifacts.is_some() {
        let roots = args.shared.artifacts.take().unwrap_or_default();
        rpc_options.artifacts = Some(Arc::new(ArtifactDirectories::open(roots, Some(&datadir))));
    }
    args.shared.key.check()?;
    let mut node = StandaloneNode {
        args: NodeArgs { block_time: Some(BlockTimeMs(block_time_ms)), ..node_args },
        datadir,
        rpc_addr,
        genesis,
        accounts,
        rpc_options,
        is_temporary: false,
        activity_sender: if is_silent {
            None
        } else if is_terminal {
            tx_block_printer::spawn_terminal_printer()
        } else {
            tx_block_printer::spawn_unthrottled_printer(true)
        },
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
        node.genesis = node.genesis.without_accounts();
        if let Some(file) = given_file {
            file.record_in(&node.datadir);
        }
        if checks_block_time {
            let effective_ms = running.services().block_time_ms();
            open_chain::warn_if_block_time_ignored(block_time_ms, effective_ms);
        }
        let key = &node.args.shared.key;
        if has_test_methods {
            team_key::add_if_needed(key, &node.datadir, &node.datadir, running.rpc_addr()).await;
        }
        running.start_serving();
        let banner = StartupBanner {
            chain_id: node.genesis.spec.chain_id,
            hardfork: startup_banner::genesis_hardfork_name(&node.genesis),
            accounts: BannerAccount::list(&node.accounts, args.chain.print_keys),
            mnemonic,
            block_time_ms,
            empty_block_time_ms: args.shared.empty_block_time.map(|time| time.0),
            nodes: vec![BannerNodeEntry {
                id: 1,
                rpc: format!("http://{}", locally_reachable_address(running.rpc_addr())),
                raft: raft_addr.to_string(),
                engine_api: EngineApiEndpoint::from_args(&args.shared.authrpc, &node.datadir),
                datadir: node.datadir,
                pid: Some(std::process::id()),
            }],
            leader: Some(1),
            read_only: running.services().is_read_only(),
            fork: fork_summary,
            access: BannerAccess::new(
                running.rpc_addr(),
                BannerTestAccess::of(key),
                node.rpc_options.faucet_balance.filter(|_| has_test_methods),
            ),
        };
        match format {
            OutputFormat::Text if is_terminal => {
                terminal_output::print_banner(&startup_banner::format_compact_banner(&banner))
            }
            OutputFormat::Text => {
                terminal_output::print_banner(&startup_banner::format_banner(&banner))
            }
            OutputFormat::Json => terminal_output::print_json_banner(&banner),
        }
        serve_until_stopped(running, stop).await
    })
}
