//! `blockraft anvil`: a development node that takes anvil's flags, and whose chain ends with it.

use crate::{
    accounts::{self, DevAccount},
    cli::{AnvilArgs, ChainArgs, History, TransactionOrder},
    commands::{
        init,
        node::{runtime, start_quiet_logging},
    },
    development::{
        activity, banner,
        dev::{DevNode, fresh_datadir},
    },
    system::{
        memory,
        output::{self, OutputFormat},
        ports, signals,
    },
    version,
};
use alloy_primitives::{B256, address, hex};
use alloy_signer_local::coins_bip39::{English, Mnemonic, Wordlist};
use anyhow::Context;
use blockraft_node::{MemberCalls, Node};
use blockraft_primitives::ClusterGenesis;
use flate2::read::GzDecoder;
use serde_json::{Value, json};
use std::{
    fs::{self, File, TryLockError},
    io::Read,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, SystemTime},
};

/// anvil's defaults where they are not those of `dev`.
const CHAIN_ID: u64 = 31337;
const GAS_LIMIT: u64 = 30_000_000;
/// Gas of a block with `--disable-block-gas-limit`: the largest integer that is exact in JavaScript.
const GAS_LIMIT_DISABLED: u64 = (1 << 53) - 1;
/// How the names of temporary chains begin, see [`fresh_datadir`].
const KIND: &str = "anvil";
/// A pause that no process sees the end of.
const NEVER_SECONDS: u64 = u32::MAX as u64;
/// A saved state's file in a folder.
const STATE_FILE: &str = "state.json";

pub(crate) fn run(mut args: AnvilArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    start_quiet_logging();
    for note in args.other.check()? {
        output::progress(&note);
    }
    memory::use_small_pages();
    let address = SocketAddr::new(args.host, args.port);
    ports::check_free(address, "--port")?;
    if let Some(words) = args.mnemonic_random {
        args.mnemonic = random_phrase(words)?;
    }
    let chain = TemporaryChain::new(&std::env::temp_dir())?;
    let mut accounts = accounts::derive(&args.mnemonic, &args.derivation_path, args.accounts)?;
    let genesis = genesis(&args, &accounts)?;
    accounts::read_balances(&genesis.accounts, &mut accounts);
    let lines = if args.silent || format == OutputFormat::Json {
        None
    } else {
        activity::printer(!args.disable_console_log)
    };
    let node = DevNode {
        datadir: chain.0.clone(),
        rpc_addr: address,
        genesis,
        accounts,
        block_time_ms: args.block_time.map_or(0, |time| time.0),
        history_blocks: History::Full.blocks(),
        cors_domains: if args.no_cors { Vec::new() } else { vec![args.allow_origin.clone()] },
        // Containers call each other by names.
        virtual_hosts: vec!["*".to_owned()],
        engine_api: None,
        // Hardhat's helpers look at how it begins.
        client_version: version::client_version(Some("anvil")),
        activity: lines,
    };
    runtime()?.block_on(async {
        let (running, _) = node.start().await?;
        let calls = running.calls();
        begin(&args, &calls).await?;
        running.admit_clients();
        if let Some(file) = &args.config_out {
            let config = serde_json::to_vec_pretty(&config(&args, &node))?;
            fs::write(file, config).with_context(|| format!("cannot write {}", file.display()))?;
        }
        match format {
            _ if args.silent => {}
            OutputFormat::Text => output::print(&text(&args, &node, running.rpc_addr())),
            OutputFormat::Json => output::print_json(&config(&args, &node)),
        }
        serve(running, &args, &calls).await
    })
}

/// Block 0 with what the flags say.
fn genesis(args: &AnvilArgs, accounts: &[DevAccount]) -> anyhow::Result<ClusterGenesis> {
    let own = |value: u64| Some(value).filter(|_| args.init.is_none());
    let disabled = args.disable_block_gas_limit.then_some(GAS_LIMIT_DISABLED);
    let chain = ChainArgs {
        genesis: args.init.clone(),
        hardfork: args.hardfork.0,
        chain_id: args.chain_id.or_else(|| own(CHAIN_ID)),
        balance: Some(args.balance),
        accounts: args.accounts,
        mnemonic: args.mnemonic.clone(),
        block_time: args.block_time,
        gas_limit: args.gas_limit.or(disabled).or_else(|| own(GAS_LIMIT)),
        datadir: None,
        history: History::Full,
    };
    let block_time_ms = args.block_time.map_or(0, |time| time.0);
    let mut genesis =
        init::development_genesis(&chain, accounts, Some(block_time_ms))?.to_genesis();
    accounts::fund(&mut genesis, accounts, Some(args.balance));
    if args.init.is_none() || args.timestamp.is_some() {
        genesis.timestamp = args.timestamp.unwrap_or_else(unix_seconds);
    }
    let mut options = ClusterGenesis::new(genesis.clone())?.options;
    options.tx_gas_cap = args.enable_tx_gas_limit;
    genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    if let Some(fee) = args.block_base_fee_per_gas {
        genesis.base_fee_per_gas = Some(fee.into());
    }
    if args.disable_default_create2_deployer {
        genesis.alloc.remove(&address!("4e59b44847b379578588920ca78fbf26c0b4956c"));
    }
    Ok(ClusterGenesis::new(genesis)?)
}

#[expect(clippy::disallowed_methods, reason = "a chain for tests begins now")]
fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |now| now.as_secs())
}

/// A new phrase: words by chance, and a last one that fits them.
fn random_phrase(words: usize) -> anyhow::Result<String> {
    let word = || {
        let index = u16::from_be_bytes([B256::random()[0], B256::random()[1]]) % 2048;
        English::get(index.into()).context("the list has 2048 words")
    };
    anyhow::ensure!(
        matches!(words, 12 | 15 | 18 | 21 | 24),
        "a phrase has 12, 15, 18, 21 or 24 words"
    );
    let first = (1..words).map(|_| word()).collect::<anyhow::Result<Vec<_>>>()?.join(" ");
    loop {
        let phrase = format!("{first} {}", word()?);
        if Mnemonic::<English>::new_from_phrase(&phrase).is_ok() {
            return Ok(phrase);
        }
    }
}

/// Brings the chain into the state that the flags ask for.
async fn begin(args: &AnvilArgs, calls: &MemberCalls) -> anyhow::Result<()> {
    if args.no_mining {
        call(calls, "evm_setAutomine", json!([false])).await?;
    }
    if args.auto_impersonate {
        call(calls, "anvil_autoImpersonateAccount", json!([true])).await?;
    }
    if let Some(timestamp) = args.timestamp {
        call(calls, "evm_setTime", json!([timestamp])).await?;
    }
    call(calls, "blockraft_orderByTip", json!([args.order == TransactionOrder::Fees])).await?;
    call(calls, "blockraft_markStart", json!([])).await?;
    if args.timestamp.is_some() && args.block_time.is_some() {
        // Blocks that were made before the clock was set have the time of the machine.
        call(calls, "anvil_reset", json!([])).await?;
    }
    if let Some(state) = args.load_state.as_ref().or(args.state.as_ref()) {
        let file = state_file(state);
        // The file of `--state` comes into being at the end.
        if args.load_state.is_some() || file.exists() {
            let state =
                fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let loaded = call(calls, "anvil_loadState", json!([hex::encode_prefixed(state)]));
            loaded.await.with_context(|| format!("cannot load {}", file.display()))?;
        }
    }
    Ok(())
}

async fn call(calls: &MemberCalls, method: &str, params: Value) -> anyhow::Result<Value> {
    calls.call(method, params).await.map_err(anyhow::Error::msg)
}

/// Runs until a signal asks the node to stop or it fails, and saves its state where that is asked for.
async fn serve(mut node: Node, args: &AnvilArgs, calls: &MemberCalls) -> anyhow::Result<ExitCode> {
    let saved = args.dump_state.as_ref().or(args.state.as_ref()).map(|path| state_file(path));
    let pause = Duration::from_secs(args.state_interval.unwrap_or(NEVER_SECONDS));
    let failed = loop {
        tokio::select! {
            stop = signals::stop_or_hangup() => { stop?; break None }
            error = node.failed() => break Some(error),
            () = tokio::time::sleep(pause) => {
                if let Some(file) = &saved { save(calls, file).await?; }
            }
        }
    };
    if let Some(error) = failed {
        return Err(error.into());
    }
    let saving = match &saved {
        Some(file) => save(calls, file).await,
        None => Ok(()),
    };
    tokio::select! {
        () = node.shutdown() => saving.map(|()| ExitCode::SUCCESS),
        again = signals::interrupted_again() => { again?; Ok(ExitCode::from(130)) }
    }
}

/// A folder stands for a file in it.
fn state_file(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(STATE_FILE) } else { path.to_owned() }
}

/// Writes the state as anvil does.
async fn save(calls: &MemberCalls, file: &Path) -> anyhow::Result<()> {
    let dump = call(calls, "anvil_dumpState", json!([])).await?;
    let state = decompress(&hex::decode(dump.as_str().unwrap_or_default())?)?;
    fs::write(file, state).with_context(|| format!("cannot write {}", file.display()))
}

/// A state as it is in a file: nodes hand it out packed.
fn decompress(dump: &[u8]) -> anyhow::Result<Vec<u8>> {
    if !dump.starts_with(&[0x1f, 0x8b]) {
        return Ok(dump.to_vec());
    }
    let mut state = Vec::new();
    GzDecoder::new(dump).read_to_end(&mut state).context("the state cannot be unpacked")?;
    Ok(state)
}

/// A data directory that is removed in the end.
struct TemporaryChain(PathBuf);

impl TemporaryChain {
    /// Makes one, and removes those whose processes were killed.
    fn new(folder: &Path) -> anyhow::Result<Self> {
        let prefix = format!("blockraft-{KIND}-");
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let process =
                name.to_str().and_then(|name| name.strip_prefix(&prefix)?.split('-').next());
            let process = process.and_then(|process| process.parse::<i32>().ok());
            // Another container may share the folder: its processes cannot be seen here, its locks can.
            if process.is_some_and(|process| !is_running(process)) && !is_locked(&entry.path()) {
                // It may belong to another user.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        Ok(Self(fresh_datadir(folder, KIND)?))
    }
}

impl Drop for TemporaryChain {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            output::progress(&format!("cannot remove {}: {error}", self.0.display()));
        }
    }
}

/// Whether a node has a data directory open.
fn is_locked(datadir: &Path) -> bool {
    let lock = File::open(datadir.join("LOCK"));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

fn is_running(process: i32) -> bool {
    let asked = nix::sys::signal::kill(nix::unistd::Pid::from_raw(process), None);
    asked != Err(nix::errno::Errno::ESRCH)
}

/// What scripts read: `--config-out` and `-o json`.
fn config(args: &AnvilArgs, node: &DevNode) -> Value {
    let header = &node.genesis.header;
    let keys = |show: fn(&DevAccount) -> String| -> Vec<String> {
        node.accounts.iter().map(show).collect()
    };
    json!({
        "available_accounts": keys(|account| account.address.to_string()),
        "private_keys": keys(|account| account.private_key.to_string()),
        "wallet": { "derivation_path": args.derivation_path, "mnemonic": args.mnemonic },
        "chain_id": node.genesis.spec.chain_id,
        "base_fee": header.base_fee_per_gas.unwrap_or(0).to_string(),
        "gas_limit": header.gas_limit.to_string(),
        "genesis_timestamp": header.timestamp.to_string(),
    })
}

/// The same for people, in the places where anvil has it.
fn text(args: &AnvilArgs, node: &DevNode, address: SocketAddr) -> String {
    let list = |show: fn(&DevAccount) -> String| {
        let lines = node.accounts.iter().enumerate();
        lines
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
        ("Hardfork", banner::hardfork(&node.genesis)),
        ("Base Fee", header.base_fee_per_gas.unwrap_or(0).to_string()),
        ("Gas Limit", header.gas_limit.to_string()),
        ("Genesis Timestamp", header.timestamp.to_string()),
    ];
    let mut text = format!("\nBlockRaFT {}, with anvil's flags\n", version::VERSION);
    for (title, content) in sections {
        text += &format!("\n{title}\n==================\n\n{content}\n");
    }
    text + &format!("\nListening on {address}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_killed_processes_left_is_removed_unless_it_is_in_use() {
        let folder = tempfile::tempdir().unwrap();
        // No process has this number.
        let left = [0, 1].map(|n| folder.path().join(format!("blockraft-{KIND}-{}-{n}", i32::MAX)));
        let locks = left.each_ref().map(|datadir| {
            fs::create_dir(datadir).unwrap();
            File::create(datadir.join("LOCK")).unwrap()
        });
        locks[1].lock().unwrap();
        let chain = TemporaryChain::new(folder.path()).unwrap();
        assert_eq!(left.each_ref().map(|datadir| datadir.exists()), [false, true]);
        let own = chain.0.clone();
        assert!(own.exists());
        drop(chain);
        assert!(!own.exists());
    }
}
