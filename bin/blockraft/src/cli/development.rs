//! Arguments of `blockraft dev` and `blockraft devnet`.

use super::{
    AuthRpcArgs, BlockRetention, BlockTimeMs, ExecutionAuditModeArg, FollowArgs, ForkArgs,
    TeamArgs, TestKeyArg, hardfork_parser, node::DistributedExecutionModeArg, parse_block_time,
    parse_ether_as_wei, parse_retention, transactions::tps_parser,
};
use crate::system::datadir::DEVNET_NODE_COUNT_MAX;
use alloy_primitives::U256;
use blockraft_primitives::{Hardfork, NodeId, limits::TIMESTAMP_SECONDS_MAX};
use clap::{Args, Subcommand, builder::BoolishValueParser};
use std::{net::IpAddr, path::PathBuf};

/// The chain that `dev` and `devnet` start when their data directory is new.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct DevChainArgs {
    /// Genesis file; the built-in one for development when absent.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub(crate) genesis: Option<PathBuf>,
    /// Newest fork of the chain, from block 0 on; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_HARDFORK", value_parser = hardfork_parser(), ignore_case = true)]
    pub(crate) hardfork: Option<Hardfork>,
    /// Chain id; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_CHAIN_ID")]
    pub(crate) chain_id: Option<u64>,
    /// Ether of each account; 10000 when absent. A genesis file has its own.
    #[arg(long, env = "BLOCKRAFT_BALANCE", conflicts_with = "genesis", value_parser = parse_ether_as_wei)]
    pub(crate) balance: Option<U256>,
    /// Funded accounts to derive and print; when absent, the directory's, or 20.
    #[arg(short, long, env = "BLOCKRAFT_ACCOUNTS", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) accounts: Option<u32>,
    /// BIP-39 phrase that the accounts are derived from; a new chain funds no others. When absent,
    /// the directory's accounts, or those of the public test phrase.
    #[arg(short, long, env = "BLOCKRAFT_MNEMONIC")]
    pub(crate) mnemonic: Option<String>,
    /// Seconds between blocks, fractions allowed; 0 cuts a block as soon as there is a transaction.
    #[arg(short, long, env = "BLOCKRAFT_BLOCK_TIME", value_parser = parse_block_time)]
    pub(crate) block_time: Option<BlockTimeMs>,
    /// Gas of a block; the genesis file's when absent.
    #[arg(long, env = "BLOCKRAFT_GAS_LIMIT", value_parser = clap::value_parser!(u64).range(21_000..))]
    pub(crate) gas_limit: Option<u64>,
    /// Time of block 0 of a new chain with the built-in genesis: seconds since 1970, or `now`. When
    /// absent, `now` with `--client-name`, and otherwise 0.
    #[arg(long, env = "BLOCKRAFT_TIMESTAMP", value_name = "SECONDS|now")]
    #[arg(value_parser = parse_genesis_time)]
    pub(crate) timestamp: Option<GenesisTime>,
    /// Data directory, kept across restarts; when absent, a temporary one is made and printed.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: Option<PathBuf>,
    /// Blocks below the head whose state can be read back, or `full` for all, which is the default.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_retention)]
    pub(crate) history: Option<BlockRetention>,
    /// Last blocks that are kept with their receipts and logs, or `full` for all, which is the
    /// default. It also bounds `--history`.
    #[arg(long, env = "BLOCKRAFT_BLOCKS", value_parser = parse_retention)]
    pub(crate) blocks: Option<BlockRetention>,
}

/// The value of `--timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GenesisTime {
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
        Ok(_) => Err("this looks like milliseconds: give seconds since 1970".to_owned()),
        Err(_) => Err("expected seconds since 1970, or `now`".to_owned()),
    }
}

/// `blockraft dev`
#[derive(Debug, Args)]
pub(crate) struct DevNodeArgs {
    /// Address for the RPC port; 0.0.0.0 lets other machines and containers use the chain and its
    /// keys.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub(crate) host: IpAddr,
    /// RPC port (HTTP and WebSocket).
    #[arg(short, long, env = "BLOCKRAFT_PORT", default_value_t = 8545)]
    pub(crate) port: u16,
    /// Further host names that requests may name, comma separated, as for `node`. When absent, all
    /// names are allowed unless `--host` is a loopback address.
    #[arg(long, alias = "http.vhosts", env = "BLOCKRAFT_HTTP_VHOSTS", value_delimiter = ',')]
    pub(crate) http_vhosts: Option<Vec<String>>,
    /// Print no lines for transactions and blocks.
    #[arg(long, env = "BLOCKRAFT_SILENT", value_parser = BoolishValueParser::new())]
    pub(crate) silent: bool,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// Which blocks are executed again serially, to report those that differ; `sample` when absent.
    #[arg(long, env = "BLOCKRAFT_AUDIT", ignore_case = true)]
    pub(crate) audit: Option<ExecutionAuditModeArg>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    #[command(flatten)]
    pub(crate) chain: DevChainArgs,
    #[command(flatten)]
    pub(crate) team: TeamArgs,
    #[command(flatten)]
    pub(crate) key: TestKeyArg,
    #[command(flatten)]
    pub(crate) fork: ForkArgs,
}

/// `blockraft devnet`
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub(crate) struct DevnetArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DevnetCommand>,
    /// Nodes to run; when absent, as many as the directory has, or 3.
    #[arg(long, env = "BLOCKRAFT_NODES", value_parser = clap::value_parser!(u16).range(1..=i64::from(DEVNET_NODE_COUNT_MAX)))]
    pub(crate) nodes: Option<u16>,
    /// Address for the RPC ports; 0.0.0.0 lets other machines and containers use the chain.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub(crate) host: IpAddr,
    /// Port of the cluster address, which survives the failure of any node. When absent, 8544 if it
    /// is free and `--port` is not given; otherwise a free port, which the directory remembers.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_PORT")]
    pub(crate) cluster_port: Option<u16>,
    /// RPC port of node 1; further nodes use the following ports. 8545 when absent; 0 selects free
    /// ports.
    #[arg(short, long, env = "BLOCKRAFT_PORT")]
    pub(crate) port: Option<u16>,
    /// Port of the first node for other nodes; the RPC port + 100 when absent.
    #[arg(long, env = "BLOCKRAFT_RAFT_PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Whether the leader dispatches transactions to other nodes. When absent, `always` with a
    /// block time, which sends each group of conflicting transactions to the owner of one of its
    /// accounts, and `auto` with `--block-time 0`.
    #[arg(long, env = "BLOCKRAFT_DISTRIBUTION", ignore_case = true)]
    pub(crate) distribution: Option<DistributedExecutionModeArg>,
    /// Send this many transactions a second, as `blockraft load` does, from accounts of their own.
    #[arg(long, env = "BLOCKRAFT_LOAD", value_name = "TPS", value_parser = tps_parser())]
    pub(crate) load: Option<u32>,
    /// Start a member again when it crashes or is killed, after a delay that grows from 1 to 30
    /// seconds. One that was stopped cleanly or removed stays down.
    #[arg(long, env = "BLOCKRAFT_RESTART_MEMBERS", value_parser = BoolishValueParser::new())]
    pub(crate) restart_members: bool,
    /// Print neither `console.log` nor revert reasons on a terminal.
    #[arg(long, env = "BLOCKRAFT_SILENT", value_parser = BoolishValueParser::new())]
    pub(crate) silent: bool,
    /// Further host names that requests may name, comma separated, as for `node`. When absent, all
    /// names are allowed unless `--host` is a loopback address.
    #[arg(long, alias = "http.vhosts", env = "BLOCKRAFT_HTTP_VHOSTS", value_delimiter = ',')]
    pub(crate) http_vhosts: Option<Vec<String>>,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// Which blocks are executed again serially, to report those that differ; `sample` when absent.
    #[arg(long, env = "BLOCKRAFT_AUDIT", ignore_case = true)]
    pub(crate) audit: Option<ExecutionAuditModeArg>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    #[command(flatten)]
    pub(crate) chain: DevChainArgs,
    #[command(flatten)]
    pub(crate) team: TeamArgs,
    /// Stop when standard input ends, so that a parent process leaves no children behind.
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
    #[command(flatten)]
    pub(crate) key: TestKeyArg,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
    #[command(flatten)]
    pub(crate) fork: ForkArgs,
}

impl DevnetArgs {
    /// The number of nodes of a new devnet without `--nodes`.
    pub(crate) const NODE_COUNT_DEFAULT: u16 = 3;

    /// Returns the RPC port of node 1.
    pub(crate) fn first_rpc_port(&self) -> u16 {
        self.port.unwrap_or(8545)
    }
}

/// The subcommands of `blockraft devnet`.
#[derive(Debug, Subcommand)]
pub(crate) enum DevnetCommand {
    /// Run a stopped node of a running devnet again, with all of its settings and keys.
    Restart(DevnetRestartArgs),
}

/// `blockraft devnet restart`
#[derive(Debug, Args)]
pub(crate) struct DevnetRestartArgs {
    /// The id of the node. Its directory may have been emptied.
    pub(crate) id: NodeId,
    /// The devnet's data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
}

/// The default port of the cluster address, the RPC endpoint that forwards requests to the members.
pub(crate) const CLUSTER_PORT_DEFAULT: u16 = 8544;

/// `blockraft forward`
#[derive(Debug, Args)]
pub(crate) struct RpcForwarderArgs {
    /// RPC addresses of all members, which must serve plain HTTP.
    #[arg(value_name = "HOST:PORT", required = true, value_delimiter = ',', value_parser = parse_member_address)]
    pub(crate) members: Vec<String>,
    /// Address to listen on; 0.0.0.0 lets other machines and containers use the chain.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub(crate) host: IpAddr,
    /// Port of the cluster address (HTTP, WebSocket and the live page).
    #[arg(short = 'p', long, visible_alias = "port", env = "BLOCKRAFT_CLUSTER_PORT", default_value_t = CLUSTER_PORT_DEFAULT)]
    pub(crate) cluster_port: u16,
}

fn parse_member_address(text: &str) -> Result<String, &'static str> {
    let address = text.trim().trim_start_matches("http://").trim_end_matches('/');
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains(['/', '@']) && port.parse::<u16>().is_ok()
    });
    is_valid
        .then(|| address.to_owned())
        .ok_or("expected a host and a port without TLS, such as node1:8545")
}
