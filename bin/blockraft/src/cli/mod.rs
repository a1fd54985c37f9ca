//! The command line. Flags are also `BLOCKRAFT_*` variables; `node` reads a TOML file beneath both.

mod anvil;
mod cluster;
pub(crate) mod config_file;
mod db;
mod settings;
mod terminal;
mod variables;

pub(crate) use anvil::{AnvilArgs, TransactionOrder};
pub(crate) use cluster::{
    CaArgs, CertArgs, ClusterCommand, MemberCommand, RaftTlsArgs, RecoverArgs, RunningNodeArgs,
    SnapshotCommand, SnapshotRestoreArgs, StatusArgs,
};
pub(crate) use db::{DbArgs, DbCommand, DbRepairArgs};
pub(crate) use settings::SettingsCommand;
pub(crate) use terminal::{CompletionsArgs, ManArgs, TopArgs};
pub(crate) use variables::without_stray_variables;

use crate::system::{output::OutputFormat, ports};
use alloy_primitives::{Address, U256, utils::parse_ether};
use anyhow::Context;
use blockraft_node::{Distribution, RecoveryPolicy, SubmissionRules};
use blockraft_primitives::NodeId;
use clap::{Args, Parser, Subcommand, ValueEnum, builder::BoolishValueParser};
use serde::Serialize;
use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroU64,
    path::PathBuf,
    time::Duration,
};

/// One logical Ethereum node made of several machines.
#[derive(Debug, Parser)]
#[command(name = "blockraft", version = crate::version::VERSION, propagate_version = true)]
pub(crate) struct Cli {
    /// How results are printed.
    #[arg(short, long, value_enum, default_value = "text", global = true)]
    pub(crate) output: OutputFormat,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one node for development: instant blocks, funded accounts.
    Dev(DevArgs),
    /// Run one node for tests, with anvil's flags and defaults.
    Anvil(Box<AnvilArgs>),
    /// Run a cluster of real processes on this machine.
    Devnet(DevnetArgs),
    /// Run one member of a cluster.
    Node(Box<NodeArgs>),
    /// Prepare a data directory from a genesis file.
    Init(InitArgs),
    /// Import a chain file into a data directory; every block is checked and executed.
    Import(ImportArgs),
    /// Write a data directory's chain as a chain file.
    Export(ExportArgs),
    /// Run the public suites' blockchain tests.
    Blocktest(FixtureArgs),
    /// Run the public suites' state tests.
    Statetest(FixtureArgs),
    /// Execute mainnet blocks on their pre-states, serially and with the block engine.
    Replay(ReplayArgs),
    /// Check and repair the state on disk while no node runs: sizes, damage, repair.
    #[command(subcommand)]
    Db(DbCommand),
    /// Show members, leader, term, heights and lag.
    Status(StatusArgs),
    /// Watch the cluster at work: members, stages, blocks, changes of the leader.
    Top(TopArgs),
    /// Show or change the members of a running cluster.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Make certificates for the connections between a cluster's members.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show or change the settings that all members of a running cluster share: gas limit, block times, fees, forks.
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Save a snapshot of a running chain, or begin a cluster from one.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Continue with the last members of a cluster that has lost its majority for good.
    Recover(RecoverArgs),
    /// Print completions for a shell: `source <(blockraft completions bash)`.
    Completions(CompletionsArgs),
    /// Print the manual page, or write a page of every command: `blockraft man | man -l -`.
    Man(ManArgs),
    /// Run tracers in JavaScript for a node, which starts this itself.
    #[command(hide = true)]
    HostScripts,
}

/// The chain that `dev` and `devnet` start when their data directory is new.
#[derive(Clone, Debug, Args)]
pub(crate) struct ChainArgs {
    /// Genesis file; the built-in one for development when absent.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: Option<PathBuf>,
    /// Newest fork of the chain, from block 0 on; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_HARDFORK", value_enum, ignore_case = true)]
    pub(crate) hardfork: Option<Hardfork>,
    /// Chain id; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_CHAIN_ID")]
    pub(crate) chain_id: Option<u64>,
    /// Ether of each account; 10000 when absent. A genesis file has its own.
    #[arg(long, env = "BLOCKRAFT_BALANCE", conflicts_with = "genesis", value_parser = parse_wei)]
    pub(crate) balance: Option<U256>,
    /// Funded accounts to derive and print.
    #[arg(long, env = "BLOCKRAFT_ACCOUNTS", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) accounts: u32,
    /// BIP-39 phrase that the accounts are derived from.
    #[arg(long, env = "BLOCKRAFT_MNEMONIC", default_value = crate::accounts::DEV_MNEMONIC)]
    pub(crate) mnemonic: String,
    /// Seconds between blocks, fractions allowed; 0 cuts a block as soon as there is a transaction.
    #[arg(long, env = "BLOCKRAFT_BLOCK_TIME", value_parser = parse_seconds)]
    pub(crate) block_time: Option<BlockTimeMs>,
    /// Gas of a block; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_GAS_LIMIT", value_parser = clap::value_parser!(u64).range(21_000..))]
    pub(crate) gas_limit: Option<u64>,
    /// Data directory, kept across restarts; when absent, a temporary one is made and printed.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: Option<PathBuf>,
    /// Blocks below the head whose state can be read back, or `full` for all.
    #[arg(long, env = "BLOCKRAFT_HISTORY", default_value = "full", value_parser = parse_history)]
    pub(crate) history: History,
}

pub(crate) fn parse_wei(ether: &str) -> Result<U256, String> {
    parse_ether(ether).map_err(|_| format!("`{ether}` is not a number of ether"))
}

/// Forks that a development chain may have for its newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Hardfork {
    #[value(alias = "merge")]
    Paris,
    Shanghai,
    Cancun,
    Prague,
    Osaka,
    Amsterdam,
}

/// How many blocks below the head keep a state that can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "HistoryValue")]
pub(crate) enum History {
    /// All of them.
    Full,
    /// A number of blocks.
    Blocks(u64),
}

impl History {
    pub(crate) fn blocks(self) -> u64 {
        match self {
            Self::Full => u64::MAX,
            Self::Blocks(blocks) => blocks,
        }
    }
}

/// As a TOML file has it: a number, or `"full"`.
#[derive(Serialize)]
#[serde(untagged)]
enum HistoryValue {
    Blocks(u64),
    Word(String),
}

impl From<History> for HistoryValue {
    fn from(history: History) -> Self {
        match history {
            History::Full => Self::Word("full".to_owned()),
            History::Blocks(blocks) => Self::Blocks(blocks),
        }
    }
}

fn parse_history(text: &str) -> Result<History, String> {
    match text {
        "full" => Ok(History::Full),
        number => number
            .parse()
            .map(History::Blocks)
            .map_err(|_| format!("`{text}` is neither `full` nor a number of blocks")),
    }
}

/// A block interval in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockTimeMs(pub(crate) u64);

fn parse_seconds(text: &str) -> Result<BlockTimeMs, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("`{text}` is not a number of seconds"))?;
    if !(0.0..=86_400.0).contains(&seconds) {
        return Err("a block time lies between 0 and 86400 seconds".to_owned());
    }
    Ok(BlockTimeMs((seconds * 1000.0).round() as u64))
}

fn parse_drain(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=600.0).contains(seconds));
    let seconds = seconds.ok_or("a drain takes 0 to 600 seconds")?;
    Ok(Duration::from_secs_f64(seconds))
}

/// `blockraft dev`
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// RPC port (HTTP and WebSocket) on loopback.
    #[arg(long, env = "BLOCKRAFT_PORT", default_value_t = 8545)]
    pub(crate) port: u16,
    /// Print no lines for transactions and blocks.
    #[arg(long, env = "BLOCKRAFT_SILENT", value_parser = BoolishValueParser::new())]
    pub(crate) silent: bool,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
}

/// `blockraft devnet`
#[derive(Debug, Args)]
pub(crate) struct DevnetArgs {
    /// Nodes to run.
    #[arg(long, env = "BLOCKRAFT_NODES", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) nodes: u16,
    /// RPC port of the first node; node i serves port + i.
    #[arg(long, env = "BLOCKRAFT_PORT", default_value_t = 8545)]
    pub(crate) port: u16,
    /// Port of the first node for other nodes; the RPC port + 100 when absent.
    #[arg(long, env = "BLOCKRAFT_RAFT_PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
}

/// `blockraft init`
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Genesis file (geth's format; `config.blockraft` holds the cluster's options).
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: PathBuf,
    /// Data directory to prepare.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// The number of this machine in its cluster: 1 or more. It keeps it when it loses its disk.
    #[arg(long, env = "BLOCKRAFT_NODE_ID", default_value_t = 1)]
    pub(crate) node_id: NodeId,
    /// Name of the cluster. Nodes of clusters with other names are refused, even if the genesis is the same.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub(crate) cluster_name: String,
}

/// The default cluster name.
pub(crate) const DEFAULT_CLUSTER_NAME: &str = "blockraft";

/// Options of the Engine API, which is off unless one of them is given.
#[derive(Clone, Debug, Default, Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct AuthRpcArgs {
    /// Address for the Engine API; 127.0.0.1 when absent. All blocks then come from a consensus client.
    #[arg(long = "authrpc.addr", id = "authrpc.addr", env = "BLOCKRAFT_AUTHRPC_ADDR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) addr: Option<IpAddr>,
    /// Port for the Engine API; 8551 when absent. Node i of a devnet serves port + i.
    #[arg(long = "authrpc.port", id = "authrpc.port", env = "BLOCKRAFT_AUTHRPC_PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    /// File with the JWT secret that node and consensus client share, 64 hex digits; `jwtsecret` in the data
    /// directory when absent. It is created if it does not exist.
    #[arg(
        long = "authrpc.jwtsecret",
        id = "authrpc.jwtsecret",
        env = "BLOCKRAFT_AUTHRPC_JWTSECRET"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) jwtsecret: Option<PathBuf>,
    /// Host names that requests to the Engine API may name, comma separated; addresses, `localhost` and names without a dot are
    /// always allowed, `*` allows all.
    #[arg(
        long = "authrpc.vhosts",
        id = "authrpc.vhosts",
        env = "BLOCKRAFT_AUTHRPC_VHOSTS",
        value_delimiter = ','
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) vhosts: Option<Vec<String>>,
}

impl AuthRpcArgs {
    /// Whether the Engine API is asked for.
    pub(crate) fn is_on(&self) -> bool {
        self.addr.is_some()
            || self.port.is_some()
            || self.jwtsecret.is_some()
            || self.vhosts.is_some()
    }

    fn over(self, file: Self) -> Self {
        Self {
            addr: self.addr.or(file.addr),
            port: self.port.or(file.port),
            jwtsecret: self.jwtsecret.or(file.jwtsecret),
            vhosts: self.vhosts.or(file.vhosts),
        }
    }
}

/// `blockraft node`: flag before environment before file.
#[derive(Debug, Default, Args)]
pub(crate) struct NodeArgs {
    /// TOML file with any of these flags: `rpc-addr = "127.0.0.1:8545"`. docs/reference/config.md has a whole one.
    #[arg(long, env = "BLOCKRAFT_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// Data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: Option<PathBuf>,
    /// Genesis file: prepares the data directory if it is new.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: Option<PathBuf>,
    /// The number of this machine in its cluster.
    #[arg(long, env = "BLOCKRAFT_NODE_ID")]
    pub(crate) node_id: Option<NodeId>,
    /// Name of the cluster; nodes of other clusters are refused.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME")]
    pub(crate) cluster_name: Option<String>,
    /// Address for other nodes, host:port.
    #[arg(long, env = "BLOCKRAFT_RAFT_ADDR", value_parser = ports::parse_listen)]
    pub(crate) raft_addr: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) raft_tls: RaftTlsArgs,
    /// Address for clients (HTTP and WebSocket), host:port.
    #[arg(long, env = "BLOCKRAFT_RPC_ADDR", value_parser = ports::parse_listen)]
    pub(crate) rpc_addr: Option<SocketAddr>,
    /// The members that found the cluster together, the same list on each: `id=raft-host:port/rpc-host:port`, comma
    /// separated. It founds a cluster and nothing else: where there is one, its own log names the members.
    #[arg(long, env = "BLOCKRAFT_MEMBERS", value_delimiter = ',', value_parser = parse_member)]
    pub(crate) members: Option<Vec<MemberArg>>,
    /// Found the cluster of `members` if none of them has a log; `false` waits until a cluster takes this node in.
    #[arg(long, env = "BLOCKRAFT_BOOTSTRAP", value_parser = BoolishValueParser::new())]
    pub(crate) bootstrap: Option<bool>,
    /// Seconds between blocks, unless they are set for the cluster (`blockraft settings`); the chain's when absent.
    #[arg(long, env = "BLOCKRAFT_BLOCK_TIME", value_parser = parse_seconds)]
    pub(crate) block_time: Option<BlockTimeMs>,
    /// Receives priority fees of the blocks that this node builds, unless a recipient is set for the cluster; the chain's when absent.
    #[arg(long, env = "BLOCKRAFT_FEE_RECIPIENT")]
    pub(crate) fee_recipient: Option<Address>,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// Browser origins that may call (CORS), comma separated; none by default.
    #[arg(
        long,
        alias = "http.corsdomain",
        env = "BLOCKRAFT_HTTP_CORSDOMAIN",
        value_delimiter = ','
    )]
    pub(crate) http_corsdomain: Option<Vec<String>>,
    /// Host names that requests may name, comma separated; addresses, `localhost` and names without a dot are always allowed, `*`
    /// allows all.
    #[arg(long, alias = "http.vhosts", env = "BLOCKRAFT_HTTP_VHOSTS", value_delimiter = ',')]
    pub(crate) http_vhosts: Option<Vec<String>>,
    /// Namespaces of the methods that clients may call, comma separated, as `eth,net,web3`; all when absent.
    #[arg(long = "http.api", env = "BLOCKRAFT_HTTP_API", value_delimiter = ',')]
    pub(crate) http_api: Option<Vec<String>>,
    /// PEM file with the RPC port's certificate and its chain: clients then use HTTPS. A renewed file is taken up without a
    /// restart.
    #[arg(long = "http.tls-cert", env = "BLOCKRAFT_HTTP_TLS_CERT", value_name = "FILE")]
    pub(crate) http_tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    #[arg(long = "http.tls-key", env = "BLOCKRAFT_HTTP_TLS_KEY", value_name = "FILE")]
    pub(crate) http_tls_key: Option<PathBuf>,
    /// Serve the live page of the cluster at `/` of the RPC port.
    #[arg(long, env = "BLOCKRAFT_UI", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) ui: Option<bool>,
    /// Maximum transaction fee in ether; 1 when absent, 0 for no limit.
    #[arg(long = "rpc.txfeecap", env = "BLOCKRAFT_RPC_TXFEECAP", value_name = "ETHER")]
    pub(crate) rpc_txfeecap: Option<String>,
    /// Accept legacy transactions without replay protection (EIP-155).
    #[arg(
        long = "rpc.allow-unprotected-txs",
        env = "BLOCKRAFT_RPC_ALLOW_UNPROTECTED_TXS",
        num_args = 0..=1,
        default_missing_value = "true",
        value_parser = BoolishValueParser::new()
    )]
    pub(crate) rpc_allow_unprotected_txs: Option<bool>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    /// Seconds for which `/readyz` says 503 before the node stops, so that balancers send clients elsewhere. When absent:
    /// two probes of what asks there regularly, and no time where nothing does.
    #[arg(long, env = "BLOCKRAFT_DRAIN", value_name = "SECONDS", value_parser = parse_drain)]
    pub(crate) drain: Option<Duration>,
    /// Milliseconds between Raft heartbeats.
    #[arg(long, env = "BLOCKRAFT_RAFT_HEARTBEAT_MS")]
    pub(crate) raft_heartbeat_ms: Option<u64>,
    /// Shortest Raft election timeout, milliseconds; the longest is twice that.
    #[arg(long, env = "BLOCKRAFT_RAFT_ELECTION_MS")]
    pub(crate) raft_election_ms: Option<u64>,
    /// Applied log entries between two snapshots.
    #[arg(long, env = "BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES")]
    pub(crate) raft_snapshot_entries: Option<NonZeroU64>,
    /// Log entries kept behind a snapshot, for members that lag a little.
    #[arg(long, env = "BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT")]
    pub(crate) raft_log_entries_kept: Option<u64>,
    /// Blocks below the head whose state can be read back, or `full` for all; 100,000 when absent.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_history)]
    pub(crate) history: Option<History>,
    /// Memory that the state trie may hold, MiB; a quarter of the machine's, or the container's, when absent.
    #[arg(long, env = "BLOCKRAFT_TRIE_MEMORY", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) trie_memory: Option<u32>,
    /// Write a checkpoint of the state trie when the node stops, and start from it if it is valid.
    #[arg(long, env = "BLOCKRAFT_TRIE_CHECKPOINT", value_parser = BoolishValueParser::new())]
    pub(crate) trie_checkpoint: Option<bool>,
    /// Threads that execute blocks and compute their roots, at most one for each core; that many when absent.
    #[arg(long, env = "BLOCKRAFT_THREADS", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) threads: Option<u16>,
    /// Whether other members execute parts of the blocks that this node builds.
    #[arg(long, env = "BLOCKRAFT_DISTRIBUTION", ignore_case = true)]
    pub(crate) distribution: Option<DistributionArg>,
    /// Whether other members hash parts of the state for the blocks that this node builds.
    #[arg(long, env = "BLOCKRAFT_ROOT_SHARING", ignore_case = true)]
    pub(crate) root_sharing: Option<DistributionArg>,
    /// The member that recovers the senders of transactions sent to this node.
    #[arg(long, env = "BLOCKRAFT_RECOVER_AT", ignore_case = true)]
    pub(crate) recover_at: Option<RecoverAtArg>,
    /// Stop when standard input ends, so that a parent process leaves no children behind.
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
    /// Log lines as JSON.
    #[arg(long, env = "BLOCKRAFT_LOG_JSON", value_parser = BoolishValueParser::new())]
    pub(crate) log_json: Option<bool>,
}

/// A member as configured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct MemberArg {
    pub(crate) id: NodeId,
    pub(crate) raft_addr: String,
    pub(crate) rpc_addr: String,
}

fn parse_member(text: &str) -> Result<MemberArg, String> {
    let wrong = || format!("`{text}` is not of the form id=raft-host:port/rpc-host:port");
    let (id, addresses) = text.split_once('=').ok_or_else(wrong)?;
    let (raft_addr, rpc_addr) = addresses.split_once('/').ok_or_else(wrong)?;
    let address = |text: &str| {
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        let is_address = !host.is_empty() && port.parse::<u16>().is_ok();
        is_address.then(|| text.to_owned()).ok_or_else(wrong)
    };
    Ok(MemberArg {
        id: id.parse().map_err(|_| wrong())?,
        raft_addr: address(raft_addr)?,
        rpc_addr: address(rpc_addr)?,
    })
}

/// `blockraft import`
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Genesis file of the chain: prepares the data directory if it is new.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: PathBuf,
    /// Concatenated block RLP, or era1; `-` is standard input.
    #[arg(long, env = "BLOCKRAFT_CHAIN")]
    pub(crate) chain: PathBuf,
    /// Data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// Number of simulated executors for each block. The result is the same for any number.
    #[arg(long, env = "BLOCKRAFT_EXECUTORS", default_value_t = 1, value_parser = parse_executors)]
    pub(crate) executors: usize,
    /// Threads, at most one for each core; that many when absent.
    #[arg(long, env = "BLOCKRAFT_THREADS", value_parser = parse_threads)]
    pub(crate) threads: Option<usize>,
    /// Blocks whose state can be read back, and that a better branch can replace: `full` or a number.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_history)]
    pub(crate) history: Option<History>,
}

/// `blockraft export`
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Data directory; no node may be running on it.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// First block.
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Last block; the chain's last one when absent.
    #[arg(long)]
    pub(crate) to: Option<u64>,
    /// File to write; `-` is standard output.
    #[arg(long)]
    pub(crate) out: PathBuf,
}

/// `blockraft blocktest` and `blockraft statetest`
#[derive(Debug, Args)]
pub(crate) struct FixtureArgs {
    /// Files of tests, and folders of such files.
    #[arg(required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// Number of simulated executors for each block or transaction. The result is the same for any number.
    #[arg(long, default_value_t = 1, value_parser = parse_executors)]
    pub(crate) executors: usize,
    /// Number of tests run at the same time; one for each core when absent.
    #[arg(long)]
    pub(crate) threads: Option<usize>,
}

fn parse_executors(text: &str) -> Result<usize, String> {
    let executors = text.parse().ok().filter(|executors| (1..=256).contains(executors));
    executors.ok_or_else(|| "a number from 1 to 256 is needed".to_owned())
}

/// `blockraft replay`
#[derive(Debug, Args)]
pub(crate) struct ReplayArgs {
    /// Folders with `block.json` and `pre_state.json`, and folders of such.
    #[arg(required = true)]
    pub(crate) dirs: Vec<PathBuf>,
    /// Executors that run each block's shares; with one, the leader runs blocks alone.
    #[arg(long, default_value_t = 1, value_parser = parse_executors)]
    pub(crate) executors: usize,
    /// Threads of the leader's engine, at most one for each core; that many when absent.
    #[arg(long, value_parser = parse_executors)]
    pub(crate) threads: Option<usize>,
    /// Number of measured rounds; each runs every block both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) repeats: u32,
}

fn parse_threads(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok().filter(|threads| (1..=1024).contains(threads));
    threads.ok_or_else(|| "threads are 1 to 1024".to_owned())
}

/// When work is shared with other members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum DistributionArg {
    /// Never: the leader does all of this work.
    Off,
    /// If it is predicted to save time.
    #[default]
    Auto,
    /// Every block.
    Always,
}

impl From<DistributionArg> for Distribution {
    fn from(arg: DistributionArg) -> Self {
        match arg {
            DistributionArg::Off => Self::Off,
            DistributionArg::Auto => Self::Auto,
            DistributionArg::Always => Self::Always,
        }
    }
}

/// The member that recovers senders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecoverAtArg {
    /// The member that received the transactions; a leader has the others recover them, as far as they keep up.
    #[default]
    Auto,
    /// The member that received the transactions.
    Gateway,
    /// The leader.
    Leader,
}

impl From<RecoverAtArg> for RecoveryPolicy {
    fn from(arg: RecoverAtArg) -> Self {
        match arg {
            RecoverAtArg::Auto => Self::Auto,
            RecoverAtArg::Gateway => Self::Gateway,
            RecoverAtArg::Leader => Self::Leader,
        }
    }
}

impl NodeArgs {
    /// The node's rules for transactions beyond the chain's.
    pub(crate) fn submission(&self) -> anyhow::Result<SubmissionRules> {
        let mut rules = SubmissionRules::default();
        if let Some(ether) = &self.rpc_txfeecap {
            let cap = parse_ether(ether).with_context(|| format!("--rpc.txfeecap {ether}"))?;
            rules.fee_cap = (!cap.is_zero()).then_some(cap);
        }
        rules.unprotected = self.rpc_allow_unprotected_txs.unwrap_or(false);
        Ok(rules)
    }

    /// These settings over those of a file.
    pub(crate) fn over(self, file: Self) -> Self {
        Self {
            config: self.config,
            datadir: self.datadir.or(file.datadir),
            genesis: self.genesis.or(file.genesis),
            node_id: self.node_id.or(file.node_id),
            cluster_name: self.cluster_name.or(file.cluster_name),
            raft_addr: self.raft_addr.or(file.raft_addr),
            raft_tls: self.raft_tls.over(file.raft_tls),
            rpc_addr: self.rpc_addr.or(file.rpc_addr),
            members: self.members.or(file.members),
            bootstrap: self.bootstrap.or(file.bootstrap),
            block_time: self.block_time.or(file.block_time),
            fee_recipient: self.fee_recipient.or(file.fee_recipient),
            client_name: self.client_name.or(file.client_name),
            http_corsdomain: self.http_corsdomain.or(file.http_corsdomain),
            http_vhosts: self.http_vhosts.or(file.http_vhosts),
            http_api: self.http_api.or(file.http_api),
            http_tls_cert: self.http_tls_cert.or(file.http_tls_cert),
            http_tls_key: self.http_tls_key.or(file.http_tls_key),
            ui: self.ui.or(file.ui),
            rpc_txfeecap: self.rpc_txfeecap.or(file.rpc_txfeecap),
            rpc_allow_unprotected_txs: self
                .rpc_allow_unprotected_txs
                .or(file.rpc_allow_unprotected_txs),
            authrpc: self.authrpc.over(file.authrpc),
            drain: self.drain.or(file.drain),
            raft_heartbeat_ms: self.raft_heartbeat_ms.or(file.raft_heartbeat_ms),
            raft_election_ms: self.raft_election_ms.or(file.raft_election_ms),
            raft_snapshot_entries: self.raft_snapshot_entries.or(file.raft_snapshot_entries),
            raft_log_entries_kept: self.raft_log_entries_kept.or(file.raft_log_entries_kept),
            history: self.history.or(file.history),
            trie_memory: self.trie_memory.or(file.trie_memory),
            trie_checkpoint: self.trie_checkpoint.or(file.trie_checkpoint),
            threads: self.threads.or(file.threads),
            distribution: self.distribution.or(file.distribution),
            root_sharing: self.root_sharing.or(file.root_sharing),
            recover_at: self.recover_at.or(file.recover_at),
            exit_with_parent: self.exit_with_parent || file.exit_with_parent,
            log_json: self.log_json.or(file.log_json),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        use clap::CommandFactory;
        Cli::command().debug_assert();
    }

    #[test]
    fn a_member_has_an_id_and_two_addresses() {
        let member = MemberArg { id: 2, raft_addr: "a:1".into(), rpc_addr: "a:2".into() };
        assert_eq!(parse_member("2=a:1/a:2"), Ok(member));
        for wrong in ["a:1/a:2", "2=a:1", "x=a:1/a:2", "2=a/a:2", "2=a:1/:2", "2=a:1/a:70000"] {
            let expected = format!("`{wrong}` is not of the form id=raft-host:port/rpc-host:port");
            assert_eq!(parse_member(wrong), Err(expected));
        }
    }
}
