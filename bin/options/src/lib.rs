//! The definition of the command line. Flags can also be set by `BLOCKRAFT_*` environment
//! variables. `node` also reads a TOML file, which has the lowest precedence.
//!
//! **Public API:** [`parse_command_line`], [`Cli`] and the arguments of each command;
//! [`config_file`]; the [`accounts`] and the [`dev_genesis`] that options select.
//!
//! **Invariants:** this crate runs no command. An option is declared in one field, from which its
//! flag, variable, configuration key, help text and entry in the reference follow.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests write their own files"))]

pub mod accounts;
mod allowlists;
mod anvil;
mod backup_args;
mod backup_defaults;
mod chain_take_over;
mod cluster_admin_args;
mod cluster_folder_args;
mod cluster_settings;
pub mod config_file;
mod container_command_args;
mod db;
pub mod dev_genesis;
mod development;
#[cfg(test)]
mod doc_examples_check;
mod env_vars;
mod follow_upstream_args;
mod fork;
mod forwarder_tls;
mod genesis;
mod help;
mod import_export_args;
mod interactive_command_args;
mod keys;
mod list_items;
mod node;
pub mod production_genesis;
mod published_accounts;
mod resources;
mod restore_target;
mod shared_node_args;
mod snapshot_args;
pub mod transactions;
mod usage_errors;

pub use anvil::{AnvilArgs, HardforkArg, TransactionOrder};
pub use backup_args::{BUCKET_VARIABLES, BackupScheduleArgs, BucketUrl};
pub use chain_take_over::ChainTakeOverArgs;
pub use cluster_admin_args::{
    CertificateAuthorityArgs, ClusterCommand, ClusterRecoveryArgs, ClusterStatusArgs,
    MemberCertificateArgs, MemberCommand, RaftTlsArgs, RunningNodeArgs,
};
pub use cluster_folder_args::{
    ClusterAddArgs, ClusterApplyArgs, ClusterFolderArgs, ClusterInitArgs, ClusterMachineCommand,
    ClusterRemoveArgs, ClusterRenewArgs, ClusterRestoreArgs, ClusterRunArgs,
    MEMBER_CERT_DAYS_DEFAULT, MachineArg, MachineReference, StoredChainCommand,
};
pub use cluster_settings::SettingsCommand;
pub use container_command_args::{CheckUpgradeArgs, HealthCheckArgs};
pub use db::{DbArgs, DbCommand, DbRepairArgs, RetiredGenerationsArgs, RetiredGenerationsCommand};
pub use development::{
    CLUSTER_PORT_DEFAULT, DevChainArgs, DevNodeArgs, DevnetArgs, DevnetCommand, DevnetRestartArgs,
    GenesisTime, RpcForwarderArgs,
};
pub use env_vars::devnet_member_variables;
pub use follow_upstream_args::FollowArgs;
pub use fork::{
    ForkArgs, TestKeyArg, UpstreamArgs, connect_upstream, ensure_no_url_points_to_self,
};
pub use forwarder_tls::{ForwarderTlsArgs, MemberTlsArgs};
pub use genesis::NewGenesisArgs;
pub use import_export_args::{
    BlockReplayArgs, ConformanceTestArgs, ExportChainArgs, ImportChainArgs, ReplayPreStateSource,
};
pub use interactive_command_args::{ManPageArgs, ShellCompletionsArgs, TopDashboardArgs};
pub use keys::{KeyAddArgs, KeyCommand};
pub use node::NodeArgs;
pub use resources::ResourceArgs;
pub use restore_target::RestoreTargetArgs;
pub use shared_node_args::{
    ArtifactUploadArgs, DistributedExecutionModeArg, ExecutionAuditModeArg, SharedNodeArgs,
};
pub use snapshot_args::{BucketCommand, SnapshotCommand, SnapshotRestoreArgs, SnapshotSaveArgs};

use alloy_primitives::{U256, utils::parse_ether};
use blockraft_primitives::{Hardfork, NodeId};
use blockraft_terminal::terminal_output::OutputFormat;
use clap::{
    ArgMatches, Args, CommandFactory, Parser, Subcommand,
    builder::{BoolishValueParser, PossibleValue, PossibleValuesParser, TypedValueParser},
};
use list_items::{ListItem, parse_host_pattern};
use serde::Serialize;
use std::{
    ffi::OsString,
    net::IpAddr,
    path::{Path, PathBuf},
};

/// One logical Ethereum node made of several machines.
#[derive(Debug, Parser)]
#[command(name = "blockraft", version = blockraft_host::version::full_version(), propagate_version = true)]
pub struct Cli {
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text", global = true)]
    pub output: OutputFormat,
    /// Write log lines as JSON.
    // `node` has its own definition, which is also a key of its file.
    #[arg(
        long,
        env = "BLOCKRAFT_LOG_JSON",
        global = true,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        value_parser = BoolishValueParser::new()
    )]
    pub log_json: Option<bool>,
    /// The chosen command.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a single development node with funded accounts that mines each transaction at once.
    Dev(Box<DevNodeArgs>),
    /// Run one node for tests, with anvil's flags and defaults.
    Anvil(Box<AnvilArgs>),
    /// Run a development cluster on this machine, with one process for each node.
    Devnet(Box<DevnetArgs>),
    /// Upload a project's compiled contracts to a running development chain, so that it can decode
    /// their calls, events and errors.
    Artifacts(ArtifactUploadArgs),
    /// Run a forwarder, which serves one address for all members, divides requests among them and
    /// fails over between them.
    Forward(RpcForwarderArgs),
    /// Run one member of a cluster.
    Node(Box<NodeArgs>),
    /// Write the genesis file of a new chain.
    Genesis(Box<NewGenesisArgs>),
    /// Prepare a data directory from a genesis file.
    Init(InitDatadirArgs),
    /// Import blocks from a file into a data directory, validating and executing each one.
    Import(ImportChainArgs),
    /// Export the blocks of a data directory to an RLP file.
    Export(ExportChainArgs),
    /// Run blockchain test fixtures from ethereum/tests or execution-spec-tests.
    Blocktest(ConformanceTestArgs),
    /// Run state test fixtures from ethereum/tests or execution-spec-tests.
    Statetest(ConformanceTestArgs),
    /// Re-execute blocks of mainnet or another chain, both serially and in parallel, and compare
    /// the results and the speed.
    Replay(BlockReplayArgs),
    /// Inspect, check, repair or compact the database of a stopped node.
    #[command(subcommand)]
    Db(DbCommand),
    /// Show the cluster's members, its leader and Raft term, the block height and each member's
    /// lag.
    Status(ClusterStatusArgs),
    /// Show a live dashboard of the members, block processing times, recent blocks and leader
    /// changes.
    Top(TopDashboardArgs),
    /// Show how a transaction was processed: which nodes received and executed it, and when.
    Tx(transactions::TxLookupArgs),
    /// Send transfers, token transfers and swaps to a running development chain at a steady rate.
    Load(transactions::LoadGeneratorArgs),
    /// Show or change the members of a running cluster.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Describe a cluster of machines in one file, and install, change or restore it through `ssh`.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show or change the settings that all members of a running cluster share: gas limit, block
    /// times, fees, forks.
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Add, list or revoke the keys of a running cluster's clients, and set what others may do.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Make the cluster produce the next blocks of a chain that it has so far followed or imported.
    TakeOver(ChainTakeOverArgs),
    /// Back up a running chain, verify a backup, or restore one as a new cluster.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Recover a cluster from a surviving member after a majority of its members is permanently
    /// lost.
    Recover(ClusterRecoveryArgs),
    /// Check that the node in this container is ready; the exit code is 1 if it is not.
    Health(HealthCheckArgs),
    /// Check that a majority of the voting members will stay available during a rolling upgrade.
    CheckUpgrade(CheckUpgradeArgs),
    /// Print completions for a shell: `source <(blockraft completions bash)`.
    Completions(ShellCompletionsArgs),
    /// Print the manual page (`blockraft man | man -l -`), or write one page per command to a
    /// directory.
    Man(ManPageArgs),
    /// Run JavaScript tracers in a child process. The node starts this command itself.
    #[command(hide = true)]
    HostScripts,
}

/// Parses a command line together with this process's environment variables. If the executable is
/// named `anvil`, it acts as `blockraft anvil`, unless a node starts it to host JavaScript tracers.
pub fn parse_command_line(mut arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let is_alias = arguments.first().is_some_and(|program| Path::new(program).ends_with("anvil"));
    if is_alias && arguments.get(1).is_none_or(|first| first != "host-scripts") {
        arguments.splice(..1, ["blockraft", "anvil"].map(OsString::from));
    }

    // `--log-json` takes only these as a separate value, so that a positional argument may follow.
    for value in ["true", "false"] {
        if let Some(at) =
            arguments.windows(2).position(|pair| pair[0] == "--log-json" && pair[1] == value)
        {
            arguments.splice(at..at + 2, [OsString::from(format!("--log-json={value}"))]);
        }
    }
    let command = env_vars::hide_env_values(help::with_help_layout(Cli::command()));
    env_vars::ignore_unrelated_env_vars(command)
        .try_get_matches_from(arguments)
        .map_err(usage_errors::without_secrets)
}

pub(crate) fn parse_ether_as_wei(ether: &str) -> Result<U256, String> {
    parse_ether(ether).map_err(|_| format!("`{ether}` is not a valid amount of ether"))
}

/// Returns the parser of `--hardfork`, which accepts Paris and the later hardforks that change the
/// rules.
fn hardfork_parser() -> impl TypedValueParser<Value = Hardfork> {
    let selectable = Hardfork::all_non_optional().filter(|hardfork| *hardfork >= Hardfork::Paris);
    let values = selectable.map(|hardfork| {
        PossibleValue::new(hardfork.name()).aliases(hardfork.aliases().iter().copied())
    });
    PossibleValuesParser::new(values).map(|name| {
        Hardfork::from_name(&name).expect("the possible values are names of hard forks")
    })
}

/// The number of blocks below the head for which state history, or the blocks themselves, are
/// retained. In TOML it is a number or `"full"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BlockRetention {
    /// Nothing is pruned.
    Full,
    /// This number of recent blocks is retained.
    #[serde(untagged)]
    Blocks(u64),
}

impl BlockRetention {
    /// Returns the number of retained blocks; `u64::MAX` for all.
    pub fn block_count(self) -> u64 {
        match self {
            Self::Full => u64::MAX,
            Self::Blocks(blocks) => blocks,
        }
    }

    /// Returns the retention of state history, given `--history` and `--blocks`. Without
    /// `--history` it is `default`, limited to `--blocks`.
    pub fn resolve_state_history(
        history: Option<Self>,
        blocks: Option<Self>,
        default: Self,
    ) -> anyhow::Result<Self> {
        let block_retention = blocks.unwrap_or(Self::Full);
        let history = history
            .unwrap_or_else(|| std::cmp::min_by_key(default, block_retention, |h| h.block_count()));
        anyhow::ensure!(
            history.block_count() <= block_retention.block_count(),
            "--history is longer than --blocks {}, but blocks must be kept as long as their state: lower or remove --history",
            block_retention.block_count()
        );
        Ok(history)
    }
}

fn parse_retention(text: &str) -> Result<BlockRetention, String> {
    match text {
        "full" => Ok(BlockRetention::Full),
        number => number
            .parse()
            .map(BlockRetention::Blocks)
            .map_err(|_| format!("`{text}` is neither `full` nor a number of blocks")),
    }
}

/// A block interval in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockTimeMs(pub u64);

fn parse_block_time(text: &str) -> Result<BlockTimeMs, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("`{text}` is not a number of seconds"))?;
    if !(0.0..=86_400.0).contains(&seconds) {
        return Err("the block time must be between 0 and 86400 seconds".to_owned());
    }
    Ok(BlockTimeMs((seconds * 1000.0).round() as u64))
}

/// `blockraft init`
#[derive(Debug, Args)]
pub struct InitDatadirArgs {
    /// Genesis file in geth's format, with the cluster's options in `config.blockraft`.
    #[arg(long, env = "BLOCKRAFT_GENESIS")]
    pub genesis: PathBuf,
    /// Start the chain from this state dump instead of the genesis file's accounts. Accepts the
    /// output of `geth dump` or the JSONL input of `reth init-state`; `-` reads standard input.
    #[arg(long, value_name = "FILE", requires = "header")]
    pub state_dump: Option<PathBuf>,
    /// File with the header of the block at which the state was dumped: binary RLP, hex-encoded
    /// RLP, or the JSON result of `eth_getBlockByNumber`.
    #[arg(long, value_name = "FILE", requires = "state_dump")]
    pub header: Option<PathBuf>,
    /// Data directory to prepare.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub datadir: PathBuf,
    /// Id of this node, unique in its cluster and at least 1. Keep the same id if the node's disk
    /// is replaced.
    #[arg(long, env = "BLOCKRAFT_NODE_ID", default_value_t = 1)]
    pub node_id: NodeId,
    /// Name of the cluster. Nodes of clusters with other names are refused, even if the genesis is
    /// the same.
    #[arg(long, env = "BLOCKRAFT_CLUSTER_NAME", default_value = DEFAULT_CLUSTER_NAME)]
    pub cluster_name: String,
}

/// The data directory of the packaged service.
pub const SYSTEM_SERVICE_DATADIR: &str = "/var/lib/blockraft";

/// The default cluster name.
pub const DEFAULT_CLUSTER_NAME: &str = "blockraft";

/// Options of the Engine API, which is off unless one of them is given.
#[derive(Clone, Debug, Default, Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct AuthRpcArgs {
    /// Enable the Engine API on this IP address, so that a consensus client drives block
    /// production. Defaults to 127.0.0.1 if another `--authrpc` option is given.
    #[arg(long = "authrpc.addr", id = "authrpc.addr", env = "BLOCKRAFT_AUTHRPC_ADDR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addr: Option<IpAddr>,
    /// Port of the Engine API. Defaults to 8551; in a devnet, each further node uses the next port.
    #[arg(long = "authrpc.port", id = "authrpc.port", env = "BLOCKRAFT_AUTHRPC_PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// File with the JWT secret (64 hex digits) shared with the consensus client; created if it
    /// does not exist. Defaults to `jwtsecret` in the data directory.
    #[arg(
        long = "authrpc.jwtsecret",
        id = "authrpc.jwtsecret",
        env = "BLOCKRAFT_AUTHRPC_JWTSECRET"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwtsecret: Option<PathBuf>,
    /// Host names that the Engine API accepts in the HTTP Host header, comma separated. The rules
    /// are those of `--http.vhosts`.
    #[arg(
        long = "authrpc.vhosts",
        id = "authrpc.vhosts",
        env = "BLOCKRAFT_AUTHRPC_VHOSTS",
        value_delimiter = ',',
        value_parser = ListItem(parse_host_pattern)
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhosts: Option<Vec<String>>,
}

impl AuthRpcArgs {
    /// Returns whether any flag enables the Engine API.
    pub fn is_enabled(&self) -> bool {
        self.addr.is_some()
            || self.port.is_some()
            || self.jwtsecret.is_some()
            || self.vhosts.is_some()
    }
}

/// A cluster member's node id and addresses, as given by a flag or the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterMemberArg {
    /// The member's node id.
    pub id: NodeId,
    /// Where other members reach it, as host:port.
    pub raft_addr: String,
    /// Where clients reach it, as host:port.
    pub rpc_addr: String,
}

fn parse_member(text: &str) -> Result<ClusterMemberArg, String> {
    let format_error = || format!("`{text}` is not of the form id=raft-host:port/rpc-host:port");
    let (id, addresses) = text.split_once('=').ok_or_else(format_error)?;
    let (raft_addr, rpc_addr) = addresses.split_once('/').ok_or_else(format_error)?;
    let address = |text: &str| {
        let (host, port) = text.rsplit_once(':').ok_or_else(format_error)?;
        let is_host = !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c == '/');
        let is_address = is_host && port.parse::<u16>().is_ok();
        is_address.then(|| text.to_owned()).ok_or_else(format_error)
    };
    Ok(ClusterMemberArg {
        id: id.parse().map_err(|_| format_error())?,
        raft_addr: address(raft_addr)?,
        rpc_addr: address(rpc_addr)?,
    })
}

#[cfg(test)]
mod tests {
    use crate::*;

    #[test]
    fn cli_definition_is_valid() {
        use clap::CommandFactory;
        Cli::command().debug_assert();
    }

    #[test]
    fn member_argument_parses_as_an_id_and_two_addresses() {
        let member = ClusterMemberArg { id: 2, raft_addr: "a:1".into(), rpc_addr: "a:2".into() };
        assert_eq!(parse_member("2=a:1/a:2"), Ok(member));
        for wrong in [
            "a:1/a:2",
            "2=a:1",
            "x=a:1/a:2",
            "2=a/a:2",
            "2=a:1/:2",
            "2=a:1/a:70000",
            "2=a:1/http://a:2",
        ] {
            let expected = format!("`{wrong}` is not of the form id=raft-host:port/rpc-host:port");
            assert_eq!(parse_member(wrong), Err(expected));
        }
    }
}
