//! Arguments of `blockraft dev` and `blockraft devnet`.

use crate::{
    BlockRetention, BlockTimeMs, FollowArgs, ForkArgs, RestoreTargetArgs, SharedNodeArgs,
    hardfork_parser,
    list_items::ListItem,
    parse_block_time, parse_ether_as_wei, parse_retention,
    shared_node_args::{DistributedExecutionModeArg, parse_drain_time},
    transactions::tps_parser,
};
use alloy_primitives::U256;
use blockraft_host::datadir::DEVNET_NODE_COUNT_MAX;
use blockraft_primitives::{Hardfork, IpNetwork, NodeId, limits::TIMESTAMP_SECONDS_MAX};
use clap::{Args, Subcommand, builder::BoolishValueParser};
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// The chain that `dev` and `devnet` start when their data directory is new.
#[derive(Clone, Debug, Default, Args)]
pub struct DevChainArgs {
    /// Genesis file. Defaults to the built-in development genesis.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub genesis: Option<PathBuf>,
    /// Hard fork to activate at genesis, with all earlier ones. Defaults to the genesis file's
    /// schedule.
    #[arg(long, env = "BLOCKRAFT_HARDFORK", value_parser = hardfork_parser(), ignore_case = true)]
    pub hardfork: Option<Hardfork>,
    /// Chain id. Defaults to the one in the genesis file.
    #[arg(long, env = "BLOCKRAFT_CHAIN_ID")]
    pub chain_id: Option<u64>,
    /// Initial balance of each development account, in ether. Defaults to 10000; cannot be combined
    /// with `--genesis`.
    #[arg(long, env = "BLOCKRAFT_BALANCE", conflicts_with = "genesis", value_parser = parse_ether_as_wei)]
    pub balance: Option<U256>,
    /// Number of funded accounts to generate and print. Defaults to 20, or to the accounts of an
    /// existing data directory.
    #[arg(short, long, env = "BLOCKRAFT_ACCOUNTS", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub accounts: Option<u32>,
    /// BIP-39 mnemonic that the funded accounts are derived from; a new chain funds no other
    /// accounts. Defaults to the public test mnemonic, or to the accounts of an existing data
    /// directory.
    #[arg(short, long, env = "BLOCKRAFT_MNEMONIC")]
    pub mnemonic: Option<String>,
    /// Print the private keys of `--mnemonic` in the banner, and with `--output json` also the
    /// phrase. The keys of the public test mnemonic are always printed.
    #[arg(long)]
    pub print_keys: bool,
    /// Seconds between blocks, fractions allowed; 0 mines a block as soon as a transaction arrives.
    #[arg(short, long, env = "BLOCKRAFT_BLOCK_TIME", value_parser = parse_block_time)]
    pub block_time: Option<BlockTimeMs>,
    /// Block gas limit. Defaults to the one in the genesis file.
    #[arg(long, env = "BLOCKRAFT_GAS_LIMIT", value_parser = clap::value_parser!(u64).range(21_000..))]
    pub gas_limit: Option<u64>,
    /// Timestamp of the built-in genesis block of a new chain: Unix seconds, or `now`. Defaults to
    /// `now` if `--client-name` is given, and otherwise to 0.
    #[arg(long, env = "BLOCKRAFT_TIMESTAMP", value_name = "SECONDS|now")]
    #[arg(value_parser = parse_genesis_time)]
    pub timestamp: Option<GenesisTime>,
    /// State file of anvil from which a new chain takes its accounts, blocks, receipts and logs. An
    /// existing chain ignores it.
    #[arg(long, env = "BLOCKRAFT_LOAD_STATE", value_name = "FILE")]
    pub load_state: Option<PathBuf>,
    /// Data directory, which keeps the chain across restarts. By default, a temporary directory is
    /// created and its path is printed.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub datadir: Option<PathBuf>,
    /// Number of recent blocks whose state can be queried, or `full` for all. Defaults to `full`.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_retention)]
    pub history: Option<BlockRetention>,
    /// Number of recent blocks to keep with their receipts and logs, or `full` for all. Defaults to
    /// `full`; `--history` cannot exceed it.
    #[arg(long, env = "BLOCKRAFT_BLOCKS", value_parser = parse_retention)]
    pub blocks: Option<BlockRetention>,
    /// The limits of cores and memory.
    #[command(flatten)]
    pub resources: crate::ResourceArgs,
}

/// The value of `--timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GenesisTime {
    /// The time at which the chain is created.
    Now,
    /// Seconds since 1970.
    Seconds(u64),
}

fn parse_genesis_time(text: &str) -> Result<GenesisTime, String> {
    if text.eq_ignore_ascii_case("now") {
        return Ok(GenesisTime::Now);
    }
    match text.parse() {
        Ok(seconds @ ..=TIMESTAMP_SECONDS_MAX) => Ok(GenesisTime::Seconds(seconds)),
        Ok(_) => Err("the timestamp looks like milliseconds: give seconds since 1970".to_owned()),
        Err(_) => Err("expected seconds since 1970, or `now`".to_owned()),
    }
}

/// `blockraft dev`
#[derive(Debug, Args)]
pub struct DevNodeArgs {
    /// IP address that the RPC server listens on. With 0.0.0.0, other machines and containers can
    /// use the chain and its unlocked accounts.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub host: IpAddr,
    /// RPC port (HTTP and WebSocket).
    #[arg(short, long, env = "BLOCKRAFT_PORT", default_value_t = 8545)]
    pub port: u16,
    /// Do not print transactions and blocks as they are mined.
    #[arg(long, env = "BLOCKRAFT_SILENT", value_parser = BoolishValueParser::new())]
    pub silent: bool,
    /// The chain and its accounts.
    #[command(flatten)]
    pub chain: DevChainArgs,
    /// The options that `dev`, `devnet` and `node` share.
    #[command(flatten)]
    pub shared: SharedNodeArgs,
    /// The chain and block to fork.
    #[command(flatten)]
    pub fork: ForkArgs,
}

/// `blockraft devnet`
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
#[command(mut_arg("to_block", |flag| flag.requires("restore")))]
#[command(mut_arg("to_time", |flag| flag.requires("restore")))]
pub struct DevnetArgs {
    /// A command for a running devnet; without one, a devnet starts.
    #[command(subcommand)]
    pub command: Option<DevnetCommand>,
    /// Number of nodes to run. Defaults to 3, or to the number in an existing data directory.
    #[arg(long, env = "BLOCKRAFT_NODES", value_parser = clap::value_parser!(u16).range(1..=i64::from(DEVNET_NODE_COUNT_MAX)))]
    pub nodes: Option<u16>,
    /// IP address that the RPC servers listen on. With 0.0.0.0, other machines and containers can
    /// use the chain.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub host: IpAddr,
    /// Port of the cluster address, which keeps working when any node fails. Defaults to 8544 if
    /// that is free and `--port` is not given; otherwise a free port is chosen and reused at later
    /// starts.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_PORT")]
    pub cluster_port: Option<u16>,
    /// Send all requests at the cluster address to one member. By default, reads and signed
    /// transactions are divided among the members under load.
    #[arg(long, env = "BLOCKRAFT_NO_BALANCE", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_balance: bool,
    /// While no member is ready, serve reads at the cluster address from a member that lacks data
    /// which the address has already shown. By default, such reads fail.
    #[arg(long, env = "BLOCKRAFT_ALLOW_STALE_READS", value_parser = clap::builder::FalseyValueParser::new())]
    pub allow_stale_reads: bool,
    /// RPC port of node 1; each further node uses the next port. Defaults to 8545; 0 selects free
    /// ports.
    #[arg(short, long, env = "BLOCKRAFT_PORT")]
    pub port: Option<u16>,
    /// Port on which node 1 accepts Raft connections from other nodes. Defaults to its RPC port +
    /// 100.
    #[arg(long, env = "BLOCKRAFT_RAFT_PORT")]
    pub raft_port: Option<u16>,
    /// When the leader lets other nodes execute some of a block's transactions. Defaults to
    /// `always`, or to `auto` with `--block-time 0`.
    #[arg(long, env = "BLOCKRAFT_DISTRIBUTION", ignore_case = true)]
    pub distribution: Option<DistributedExecutionModeArg>,
    /// Generate this many transactions per second, as `blockraft load` does, from separate
    /// accounts.
    #[arg(long, env = "BLOCKRAFT_LOAD", value_name = "TPS", value_parser = tps_parser())]
    pub load: Option<u32>,
    /// Backup from which a new devnet takes its chain, its number of nodes and its contracts'
    /// names: a file, a folder, an `s3://` or `https://` URL, or `-` for standard input. An
    /// existing devnet ignores it.
    #[arg(long, env = "BLOCKRAFT_RESTORE", value_name = "BACKUP")]
    pub restore: Option<PathBuf>,
    /// The last block that `--restore` takes.
    #[command(flatten)]
    pub restore_target: RestoreTargetArgs,
    /// Restart a node that crashes or is killed, after a delay that grows from 1 to 30 seconds. A
    /// node that was stopped cleanly or removed from the cluster is not restarted.
    #[arg(long, env = "BLOCKRAFT_RESTART_MEMBERS", value_parser = BoolishValueParser::new())]
    pub restart_members: bool,
    /// Minimum Raft election timeout of the nodes, in milliseconds. Raise it on a busy machine.
    /// Defaults to 300.
    #[arg(long, env = "BLOCKRAFT_RAFT_ELECTION_MS")]
    pub raft_election_ms: Option<u64>,
    /// Do not print `console.log` output and revert reasons to the terminal.
    #[arg(long, env = "BLOCKRAFT_SILENT", value_parser = BoolishValueParser::new())]
    pub silent: bool,
    /// The chain and its accounts.
    #[command(flatten)]
    pub chain: DevChainArgs,
    /// The options that `dev`, `devnet` and `node` share.
    #[command(flatten)]
    pub shared: SharedNodeArgs,
    /// Exit when standard input is closed, so that this process does not outlive its parent.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// The chain to follow.
    #[command(flatten)]
    pub follow: FollowArgs,
    /// The chain and block to fork.
    #[command(flatten)]
    pub fork: ForkArgs,
}

impl DevnetArgs {
    /// The number of nodes of a new devnet without `--nodes`.
    pub const NODE_COUNT_DEFAULT: u16 = 3;

    /// Returns the RPC port of node 1.
    pub fn first_rpc_port(&self) -> u16 {
        self.port.unwrap_or(8545)
    }
}

/// The subcommands of `blockraft devnet`.
#[derive(Debug, Subcommand)]
pub enum DevnetCommand {
    /// Start a stopped node of a running devnet again, with the same settings and keys.
    Restart(DevnetRestartArgs),
}

/// `blockraft devnet restart`
#[derive(Debug, Args)]
pub struct DevnetRestartArgs {
    /// Id of the node to start. If its data directory was emptied, it downloads the chain from the
    /// other nodes.
    pub id: NodeId,
    /// The devnet's data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub datadir: PathBuf,
}

/// The default port of the cluster address, the RPC endpoint that forwards requests to the members.
pub const CLUSTER_PORT_DEFAULT: u16 = 8544;

/// `blockraft forward`
#[derive(Debug, Args)]
pub struct RpcForwarderArgs {
    /// RPC addresses of all the cluster's nodes. They must not serve HTTPS.
    #[arg(
        env = "BLOCKRAFT_FORWARD_MEMBERS",
        value_name = "HOST:PORT",
        required = true,
        value_delimiter = ','
    )]
    #[arg(value_parser = ListItem(parse_member_address))]
    pub members: Vec<String>,
    /// Address to listen on; 0.0.0.0 lets other machines and containers use the chain.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub host: IpAddr,
    /// Port on which the forwarder serves HTTP, WebSocket and the live page (a web dashboard).
    #[arg(short = 'p', long, visible_alias = "port", env = "BLOCKRAFT_CLUSTER_PORT", default_value_t = CLUSTER_PORT_DEFAULT)]
    pub cluster_port: u16,
    /// Send all requests at the cluster address to one member. By default, reads and signed
    /// transactions are divided among the members under load.
    #[arg(long, env = "BLOCKRAFT_NO_BALANCE", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_balance: bool,
    /// Also use the cluster's other members and replicas, including those that are added later, if
    /// they have the same keys and access rules as the given ones.
    #[arg(long, env = "BLOCKRAFT_DISCOVER", value_parser = clap::builder::FalseyValueParser::new())]
    pub discover: bool,
    /// While no member is ready, serve reads at the cluster address from a member that lacks data
    /// which the address has already shown. By default, such reads fail.
    #[arg(long, env = "BLOCKRAFT_ALLOW_STALE_READS", value_parser = clap::builder::FalseyValueParser::new())]
    pub allow_stale_reads: bool,
    /// PEM file with the certificate chain for serving HTTPS. The file is reloaded when it changes,
    /// without a restart.
    #[arg(long = "http.tls-cert", env = "BLOCKRAFT_HTTP_TLS_CERT", value_name = "FILE")]
    pub http_tls_cert: Option<PathBuf>,
    /// PEM file with the private key for `--http.tls-cert`.
    #[arg(long = "http.tls-key", env = "BLOCKRAFT_HTTP_TLS_KEY", value_name = "FILE")]
    pub http_tls_key: Option<PathBuf>,
    /// Mutual TLS with the members.
    #[command(flatten)]
    pub member_tls: crate::MemberTlsArgs,
    /// Networks of the operators and of Prometheus, comma separated. With this option or with
    /// `--member-tls-cert`, only they and this machine get the forwarder's status and metrics.
    #[arg(
        long,
        env = "BLOCKRAFT_OPERATOR_NETWORKS",
        value_name = "NETWORK",
        value_delimiter = ','
    )]
    #[arg(value_parser = crate::list_items::list_of::<IpNetwork>())]
    pub operator_networks: Vec<IpNetwork>,
    /// Addresses of the proxies before this forwarder, comma separated. Their clients never count
    /// as operators, even if the proxy does not add `X-Forwarded-For`.
    #[arg(long, env = "BLOCKRAFT_BALANCERS", value_name = "NETWORK", value_delimiter = ',')]
    #[arg(value_parser = crate::list_items::list_of::<IpNetwork>())]
    pub balancers: Vec<IpNetwork>,
    /// Seconds to keep serving at shutdown while `/readyz` returns 503, so that load balancers can
    /// move clients away. Defaults to twice the interval at which `/readyz` is being polled, or to
    /// 0 if nothing polls it.
    #[arg(long, env = "BLOCKRAFT_DRAIN", value_name = "SECONDS", value_parser = parse_drain_time)]
    pub drain: Option<Duration>,
}

fn parse_member_address(text: &str) -> Result<String, &'static str> {
    let address = text.trim_start_matches("http://").trim_end_matches('/');
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains(['/', '@', ' ']) && port.parse::<u16>().is_ok()
    });
    is_valid.then(|| address.to_owned()).ok_or(
        "expected a host and a port without TLS, such as node1:8545; separate several by commas",
    )
}
