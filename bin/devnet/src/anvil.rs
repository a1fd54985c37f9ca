//! `blockraft anvil`: a development node that accepts anvil's flags and discards its chain on exit.

mod extra_rpc_listeners;
mod fork_reset;
mod genesis;
mod saved_genesis;

use crate::{
    datadir::create_temp_datadir,
    fork::{self, ForkedChain},
    standalone_node::StandaloneNode,
    startup_banner,
    state_file::{self, AnvilStateFile, StateOutput},
    tx_block_printer,
};
use alloy_signer_local::coins_bip39::{English, Mnemonic};
use anyhow::Context;
use blockraft_genesis::ClusterGenesis;
use blockraft_host::{
    output_file,
    ports::{self, locally_reachable_address},
    runtimes::{create_runtime, create_standalone_runtime, install_budget},
    signals, version,
};
use blockraft_launch::LaunchedNode;
use blockraft_member::{artifact_store::ArtifactDirectories, genesis_balances::GenesisBalances};
use blockraft_options::{
    AnvilArgs, BlockTimeMs, NodeArgs, SharedNodeArgs, TestKeyArg, TransactionOrder,
    accounts::{self, DevAccount},
};
use blockraft_primitives::{AccountEdit, DevelopmentCommand, DevelopmentControlChange};
use blockraft_rpc::DevChainRpcOptions;
use blockraft_storage::UnflushedDirectory;
use blockraft_terminal::{
    logging::start_quiet_logging,
    startup_notes::StartupNoteLabels,
    terminal_output::{self, OutputFormat},
};
use extra_rpc_listeners::ExtraRpcListenerFuture;
use fork_reset::AnvilForkOpener;
use futures::{StreamExt, stream::FuturesUnordered};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{
    fs::{self, File, TryLockError},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

/// The label in the names of this command's temporary data directories; see
/// [`create_temp_datadir`].
const TEMP_DATADIR_LABEL: &str = "anvil";

/// Runs `blockraft anvil`.
pub fn run(mut args: AnvilArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let note_labels = StartupNoteLabels::enable();
    start_quiet_logging();
    for note in args.other.check_supported()? {
        terminal_output::print_progress(&note);
    }
    install_budget(args.resources.budget())?;
    let local_addr = SocketAddr::new(
        *args.host.first().context("--host does not specify an address")?,
        args.port,
    );
    ports::check_port_is_free(local_addr, "--port")?;
    args.mnemonic = resolve_mnemonic(&args)?;
    let mut output = state_file::writable_output(&args)?;
    let mut state = AnvilStateFile::read(&args)?;
    if let Some(number) = state.as_ref().and_then(AnvilStateFile::forked_block_number) {
        args.fork.default_to_saved_block(number)?;
    }
    let datadir = TemporaryDatadir::new(&std::env::temp_dir())?;
    let mut accounts =
        accounts::derive_accounts(&args.mnemonic, &args.derivation_path, args.accounts)?;
    let rpc_runtime = create_runtime()?;
    let runtime = create_standalone_runtime()?;
    let fork = runtime.block_on(ForkedChain::from_flags(&args.fork, local_addr))?;
    let saved = state.as_ref().map(AnvilStateFile::state);
    let mut genesis =
        runtime.block_on(genesis::build_anvil_genesis(&args, &accounts, saved, fork.as_ref()))?;

    let mut continued = None;
    if let Some(file) = state.as_mut().filter(|file| file.is_replaced_by(output.as_ref())) {
        file.check_no_later_runs()?;
        if let Some(saved) = saved_genesis::read_saved_genesis(file, &genesis)? {
            if saved_genesis::default_to_saved_flags(&mut args, &genesis, &saved) {
                let dump = Some(file.state());
                let build = genesis::build_anvil_genesis(&args, &accounts, dump, fork.as_ref());
                genesis = runtime.block_on(build)?;
            }
            continued = Some((saved, &*file));
        }
    }

    let (backend, prefix) = fork.map(|fork| (fork.backend, fork.partial_block)).unzip();
    let prefix = prefix
        .flatten()
        .zip(backend.as_ref())
        .map(|(prefix, backend)| prefix.execute(&genesis, backend))
        .transpose()?;
    let args = Arc::new(args);
    let derived_accounts = accounts.clone();
    accounts.extend(genesis::read_init_file_signers(&args, &accounts)?);
    GenesisBalances::default().fill_in(&genesis, &mut accounts);
    let flags_genesis_hash = genesis.hash();
    let new_accounts = match continued {
        Some((saved, file)) => saved_genesis::adopt_saved_genesis(&mut genesis, &saved, file)?,
        None => Vec::new(),
    };
    let opener = Arc::new(AnvilForkOpener {
        args: args.clone(),
        accounts: derived_accounts,
        local_addr,
        saved_genesis_hash: Some(genesis.hash()).filter(|hash| *hash != flags_genesis_hash),
        last_genesis: Default::default(),
    });
    let activity_lines = if args.silent || format == OutputFormat::Json {
        None
    } else {
        tx_block_printer::spawn_unthrottled_printer(!args.disable_console_log)
    };
    let node = StandaloneNode {
        args: node_args(&args, BlockTimeMs(genesis.options.block_time_ms))?,
        datadir: datadir.path.clone(),
        rpc_addr: local_addr,
        genesis,
        accounts,
        rpc_options: DevChainRpcOptions {
            artifacts: Some(Arc::new(ArtifactDirectories::open(
                args.artifacts.clone(),
                Some(&datadir.path),
            ))),
            faucet_balance: None,
            prints_traces: args.print_traces,
            has_load_state_flag: true,
            warning_sender: None,
        },
        is_temporary: true,
        activity_sender: activity_lines,
        fork_options: Default::default(),
        fork_backend: backend,
        fork_opener: Some(opener.clone()),
        rpc_runtime: rpc_runtime.handle().clone(),
    };
    let result = runtime.block_on(async {
        let (mut running, _) = node.start().await?;
        let services = running.services();
        for command in initial_commands(&args, &node, state.is_some()) {
            services.execute_development_command(command).await?;
        }
        if let Some(block) = prefix {
            let time = block.header.timestamp;
            services.execute_development_command(DevelopmentCommand::Restore(vec![block])).await?;
            let set_time = DevelopmentCommand::Set(DevelopmentControlChange::Time(time));
            services.execute_development_command(set_time).await?;
        }
        if let Some(state) = state {
            state.load(&running.state_dump_handle(), &mut output).await?;
            for command in commands_after_load(&node.genesis, new_accounts) {
                services.execute_development_command(command).await?;
            }
        }
        let relays = start_extra_listeners(&args, locally_reachable_address(running.rpc_addr()))?;
        // A script may stop the node as soon as it has a response or the banner.
        let stop = signals::wait_for_stop_or_hangup();
        running.start_serving();
        if let Some(file) = &args.config_out {
            let config = serde_json::to_vec_pretty(&config_json(&args, &node))?;
            output_file::write_output_file(file, config)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        match format {
            _ if args.silent => {}
            OutputFormat::Text => {
                terminal_output::print_banner(&banner_text(&args, &node, running.rpc_addr()))
            }
            OutputFormat::Json => terminal_output::print_json_banner(&config_json(&args, &node)),
        }
        drop(note_labels);
        let result =
            serve_until_stopped(&mut running, relays, stop, opener, &node.genesis, output).await;
        if let Some(socket) = &args.ipc {
            // Another process may have removed it.
            let _ = fs::remove_file(socket);
        }
        // Skip the graceful shutdown, because the chain is discarded. It would persist the chain
        // and send WebSocket close frames, to which some launchers never respond.
        std::mem::forget(running);
        result
    });
    std::mem::forget((runtime, rpc_runtime));
    // Tasks still run while the chain's folder is removed. Holding the lock keeps their error
    // messages off standard error.
    std::mem::forget(std::io::stderr().lock());
    result.map(|()| ExitCode::SUCCESS)
}

/// Returns the node options that correspond to anvil's flags.
fn node_args(args: &AnvilArgs, block_time: BlockTimeMs) -> anyhow::Result<NodeArgs> {
    let shared = SharedNodeArgs {
        audit: args.audit,
        // Containers address each other by arbitrary host names.
        http_vhosts: Some(vec!["*".to_owned()]),
        // Hardhat's helpers recognise the node by this prefix.
        client_name: Some("anvil".to_owned()),
        key: TestKeyArg { open_test_methods: true, ..TestKeyArg::default() },
        ..SharedNodeArgs::default()
    };
    let http_corsdomain = Some(if args.no_cors { Vec::new() } else { args.allow_origin.clone() });
    NodeArgs { shared, http_corsdomain, block_time: Some(block_time), ..NodeArgs::default() }
        .with_development_defaults()
}

/// Returns the mnemonic that the accounts are derived from, generating one if the flags request it.
fn resolve_mnemonic(args: &AnvilArgs) -> anyhow::Result<String> {
    let mnemonic = match (args.mnemonic_random, args.mnemonic_seed) {
        (Some(words), _) => {
            let count =
                words.try_into().context("a mnemonic must have 12, 15, 18, 21 or 24 words")?;
            Mnemonic::<English>::random(count, &mut rand::rng())
        }
        (None, Some(seed)) => {
            // anvil draws one word of the generator for each byte, and the phrase must be the same.
            let entropy: [u8; 16] = StdRng::seed_from_u64(seed).random();
            Mnemonic::new_from_entropy(entropy.into())
        }
        (None, None) => return Ok(args.mnemonic.clone()),
    };
    Ok(mnemonic.to_phrase().to_string())
}

/// Returns the development commands that apply anvil's flags at startup, and mark the resulting
/// state as the one that a chain reset restores. If a state will be loaded, timed blocks stay off
/// until [`commands_after_load`].
fn initial_commands(
    args: &AnvilArgs,
    node: &StandaloneNode,
    loads_state: bool,
) -> Vec<DevelopmentCommand> {
    let has_custom_time =
        args.timestamp.is_some() || args.init.is_some() || node.fork_backend.is_some();
    let start_time = args.timestamp.unwrap_or(node.genesis.header.timestamp);
    let controls = [
        args.no_mining.then_some(DevelopmentControlChange::Automine(false)),
        args.auto_impersonate.then_some(DevelopmentControlChange::ImpersonateAll(true)),
        Some(DevelopmentControlChange::OrderByTip(args.order == TransactionOrder::Fees)),
        has_custom_time.then_some(DevelopmentControlChange::Time(start_time)),
    ];
    let mut commands: Vec<_> =
        controls.into_iter().flatten().map(DevelopmentCommand::Set).collect();
    commands.push(DevelopmentCommand::MarkStart);
    if loads_state && node.genesis.options.block_time_ms > 0 {
        commands.push(DevelopmentCommand::Set(DevelopmentControlChange::BlockTimeMs(0)));
    }
    if args.block_time.is_some() {
        // Discard blocks that the timer may have produced already. They would have the system time,
        // or take the place of saved blocks.
        commands.push(DevelopmentCommand::ResetChain);
    }
    commands
}

/// Returns the commands that create the accounts which the flags add to a loaded chain, and resume
/// timed blocks.
fn commands_after_load(
    genesis: &ClusterGenesis,
    new_accounts: Vec<AccountEdit>,
) -> Vec<DevelopmentCommand> {
    let mut commands = Vec::new();
    if !new_accounts.is_empty() {
        commands.push(DevelopmentCommand::Edit(new_accounts));
    }
    let block_time_ms = genesis.options.block_time_ms;
    if block_time_ms > 0 {
        commands
            .push(DevelopmentCommand::Set(DevelopmentControlChange::BlockTimeMs(block_time_ms)));
    }
    commands
}

fn start_extra_listeners(
    args: &AnvilArgs,
    rpc_addr: SocketAddr,
) -> anyhow::Result<Vec<ExtraRpcListenerFuture>> {
    let mut started = Vec::new();
    for host in args.host.iter().skip(1) {
        started.push(extra_rpc_listeners::listen_tcp(*host, rpc_addr)?);
    }
    started.extend(
        args.ipc
            .as_deref()
            .map(|path| extra_rpc_listeners::listen_ipc(path, rpc_addr))
            .transpose()?,
    );
    Ok(started)
}

/// Runs until the node receives a stop signal or fails. Saves its state to `output` periodically
/// and at shutdown.
async fn serve_until_stopped(
    node: &mut LaunchedNode,
    relays: Vec<ExtraRpcListenerFuture>,
    stop: impl Future<Output = std::io::Result<()>>,
    opener: Arc<AnvilForkOpener>,
    genesis: &ClusterGenesis,
    output: Option<StateOutput>,
) -> anyhow::Result<()> {
    let mut relays: FuturesUnordered<ExtraRpcListenerFuture> = relays.into_iter().collect();
    let (stop_sender, stop_receiver) = std::sync::mpsc::channel();
    let states = node.state_dump_handle();
    let interval = Duration::from_secs(opener.args.state_interval);
    let saver = output.map(|output| {
        let genesis = genesis.clone();
        let candidates =
            move || [genesis.clone()].into_iter().chain(opener.last_genesis()).collect();
        tokio::task::spawn_blocking(move || {
            state_file::save_state_periodically(
                &states,
                candidates,
                output,
                interval,
                &stop_receiver,
            )
        })
    });
    tokio::select! {
        stop = stop => stop?,
        error = node.wait_for_failure() => return Err(error.into()),
        Some(never) = relays.next() => match never {},
    }
    let Some(saver) = saver else { return Ok(()) };
    // If the saver has ended, its handle has the reason.
    let _ = stop_sender.send(());
    tokio::select! {
        saved = saver => saved?,
        again = signals::wait_for_second_interrupt() => { again?; anyhow::bail!("a second interrupt stopped the node before its state was saved") }
    }
}

/// A temporary data directory that is not flushed, and is removed on drop.
struct TemporaryDatadir {
    path: PathBuf,
    _unflushed: UnflushedDirectory,
    /// A lock on the directory itself, which also covers the times at which no store is open.
    _lock: File,
}

impl TemporaryDatadir {
    /// Creates a temporary data directory in `folder`, and removes those that killed processes left
    /// behind.
    fn new(folder: &Path) -> anyhow::Result<Self> {
        let prefix = format!("blockraft-{TEMP_DATADIR_LABEL}-");
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let pid = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.split('-').next());
            let pid = pid.and_then(|pid| pid.parse::<i32>().ok());
            // Another container may share the folder: its processes are not visible here, but its
            // locks are. Process ids are reused, so they count only until the lock file exists.
            let lock_file = entry.path().join("LOCK");
            if pid.is_some_and(|pid| lock_file.exists() || !is_process_running(pid))
                && !is_locked(&entry.path())
                && !is_locked(&lock_file)
            {
                // It may belong to another user.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let path = create_temp_datadir(folder, TEMP_DATADIR_LABEL)?;
        let lock = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        // Some network file systems cannot lock a directory.
        let _ = lock.lock();
        Ok(Self { _unflushed: UnflushedDirectory::new(&path), _lock: lock, path })
    }
}

impl Drop for TemporaryDatadir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            terminal_output::print_progress(&format!(
                "cannot remove {}: {error}",
                self.path.display()
            ));
        }
    }
}

/// Returns whether a running node holds the lock of a file or a directory.
fn is_locked(path: &Path) -> bool {
    let lock = File::open(path);
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

fn is_process_running(pid: i32) -> bool {
    let probe = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), None);
    probe != Err(nix::errno::Errno::ESRCH)
}

/// Returns the node's configuration as JSON, for `--config-out` and `-o json`.
fn config_json(args: &AnvilArgs, node: &StandaloneNode) -> Value {
    let header = &node.genesis.header;
    let keys = |show: fn(&DevAccount) -> String| -> Vec<String> {
        node.accounts.iter().map(show).collect()
    };
    let mut config = json!({
        "available_accounts": keys(|account| format!("{:#x}", account.address)),
        "private_keys": keys(|account| account.private_key.to_string()),
        "wallet": { "derivation_path": args.derivation_path, "mnemonic": args.mnemonic },
        "chain_id": node.genesis.spec.chain_id,
        "base_fee": header.base_fee_per_gas.unwrap_or(0).to_string(),
        "gas_price": args.gas_price.to_string(),
        "gas_limit": header.gas_limit.to_string(),
        "genesis_timestamp": header.timestamp.to_string(),
    });
    for (key, value) in node.fork_backend.iter().flat_map(fork::fork_json_fields) {
        config[key] = value;
    }
    config
}

/// Returns the node's configuration as human-readable text, in anvil's layout.
fn banner_text(args: &AnvilArgs, node: &StandaloneNode, address: SocketAddr) -> String {
    let list = |show: fn(&DevAccount) -> String| {
        let accounts = node.accounts.iter().enumerate();
        accounts
            .map(|(index, account)| format!("({index}) {}", show(account)))
            .collect::<Vec<_>>()
            .join("\n")
    };
    let balance = |account: &DevAccount| {
        format!(
            "{} ({} ETH)",
            account.address,
            alloy_primitives::utils::format_ether(account.balance)
        )
    };
    let header = &node.genesis.header;
    let wallet = format!(
        "Mnemonic:          {}\nDerivation path:   {}",
        args.mnemonic, args.derivation_path
    );
    let sections = [
        ("Available Accounts", list(balance)),
        ("Private Keys", list(|account| account.private_key.to_string())),
        ("Wallet", wallet),
        ("Chain ID", node.genesis.spec.chain_id.to_string()),
        ("Hardfork", startup_banner::genesis_hardfork_name(&node.genesis)),
        ("Base Fee", header.base_fee_per_gas.unwrap_or(0).to_string()),
        ("Gas Limit", header.gas_limit.to_string()),
        ("Genesis Timestamp", header.timestamp.to_string()),
    ];
    let mut text = format!("\nBlockRaFT {}, with anvil's flags\n", version::full_version());
    let fork = node
        .fork_backend
        .as_ref()
        .map(|base| ("Fork", fork::format_fork_summary(base.origin(), Some(&base.upstream()))));
    for (title, content) in sections.into_iter().chain(fork) {
        text += &format!("\n{title}\n==================\n\n{content}\n");
    }
    if let Some(socket) = &args.ipc {
        text += &format!("\nIPC path: {}", socket.display());
    }
    let addresses = args.host.iter().map(|host| SocketAddr::new(*host, address.port()).to_string());
    text + &format!("\nListening on {}", addresses.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_temporary_directories_are_removed_unless_in_use() {
        let folder = tempfile::tempdir().unwrap();
        // No process has the first id, and a restarted container has its predecessor's.
        let pids = [i32::MAX as u32, std::process::id()];
        let stale = [0, 1, 2, 3].map(|n| {
            folder.path().join(format!("blockraft-{TEMP_DATADIR_LABEL}-{}-{n}", pids[n / 2]))
        });
        let locks = stale.each_ref().map(|datadir| {
            fs::create_dir(datadir).unwrap();
            File::create(datadir.join("LOCK")).unwrap()
        });
        locks[1].lock().unwrap();
        locks[3].lock().unwrap();
        let chain = TemporaryDatadir::new(folder.path()).unwrap();
        assert_eq!(stale.each_ref().map(|datadir| datadir.exists()), [false, true, false, true]);
        let created = chain.path.clone();
        File::create(created.join("LOCK")).unwrap();
        TemporaryDatadir::new(folder.path()).unwrap();
        assert!(created.exists());
        drop(chain);
        assert!(!created.exists());
    }
}
