//! Arguments of `blockraft dev` and `blockraft devnet`.

use super::{
    AuthRpcArgs, BlockTimeMs, FollowArgs, ForkArgs, Hardfork, History, TestKeyArg,
    node::DistributionArg, parse_history, parse_seconds, parse_wei, transactions::rate_parser,
};
use alloy_primitives::U256;
use clap::{Args, builder::BoolishValueParser};
use std::{net::IpAddr, path::PathBuf};

/// The chain that `dev` and `devnet` start when their data directory is new.
#[derive(Clone, Debug, Default, Args)]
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
    /// Blocks below the head whose state can be read back, or `full` for all, which is the default.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_history)]
    pub(crate) history: Option<History>,
    /// Last blocks that are kept with their receipts and logs, or `full` for all, which is the default. It also bounds `--history`.
    #[arg(long, env = "BLOCKRAFT_BLOCKS", value_parser = parse_history)]
    pub(crate) blocks: Option<History>,
}

/// `blockraft dev`
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Address for the RPC port; 0.0.0.0 lets other machines and containers use the chain and its keys.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub(crate) host: IpAddr,
    /// RPC port (HTTP and WebSocket).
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
    #[command(flatten)]
    pub(crate) key: TestKeyArg,
    #[command(flatten)]
    pub(crate) fork: ForkArgs,
}

/// `blockraft devnet`
#[derive(Debug, Args)]
pub(crate) struct DevnetArgs {
    /// Nodes to run.
    #[arg(long, env = "BLOCKRAFT_NODES", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) nodes: u16,
    /// Address for the RPC ports; 0.0.0.0 lets other machines and containers use the chain.
    #[arg(long, env = "BLOCKRAFT_HOST", default_value = "127.0.0.1")]
    pub(crate) host: IpAddr,
    /// RPC port of the first node; node i serves port + i.
    #[arg(long, env = "BLOCKRAFT_PORT", default_value_t = 8545)]
    pub(crate) port: u16,
    /// Port of the first node for other nodes; the RPC port + 100 when absent.
    #[arg(long, env = "BLOCKRAFT_RAFT_PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Whether the leader dispatches transactions to other nodes. When absent, `always` with a block time, which sends each
    /// group of conflicting transactions to the owner of a sender's partition, and `auto` with `--block-time 0`.
    #[arg(long, env = "BLOCKRAFT_DISTRIBUTION", ignore_case = true)]
    pub(crate) distribution: Option<DistributionArg>,
    /// Send this many transactions a second, as `blockraft load` does, from accounts of their own.
    #[arg(long, env = "BLOCKRAFT_LOAD", value_name = "TPS", value_parser = rate_parser())]
    pub(crate) load: Option<u32>,
    /// Name in front of the answer of `web3_clientVersion`; Hardhat's network helpers need `anvil`.
    #[arg(long, env = "BLOCKRAFT_CLIENT_NAME")]
    pub(crate) client_name: Option<String>,
    /// The Engine API.
    #[command(flatten)]
    pub(crate) authrpc: AuthRpcArgs,
    #[command(flatten)]
    pub(crate) chain: ChainArgs,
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
