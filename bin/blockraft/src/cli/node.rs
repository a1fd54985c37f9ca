//! Arguments of `blockraft node`.

use super::{
    AuthRpcArgs, BlockRetention, BlockTimeMs, ClusterMemberArg, FollowArgs, RaftTlsArgs, TeamArgs,
    TestKeyArg, UpstreamArgs, parse_block_time, parse_member, parse_retention,
};
use crate::system::ports;
use alloy_primitives::{Address, utils::parse_ether};
use alloy_signer_local::PrivateKeySigner;
use anyhow::Context;
use blockraft_node::{
    ExecutionAuditMode, ExecutionDistributionPolicy, LocalTxSubmissionRules, SenderRecoveryPolicy,
};
use blockraft_primitives::NodeId;
use clap::{Args, ValueEnum, builder::BoolishValueParser};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroU64,
    path::PathBuf,
    time::Duration,
};

/// `blockraft node`: flag before environment before file.
#[derive(Debug, Default, Args)]
pub(crate) struct NodeArgs {
    /// TOML file with any of these flags: `rpc-addr = "127.0.0.1:8545"`. docs/reference/config.md
    /// has a whole one.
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
    #[arg(long, env = "BLOCKRAFT_RAFT_ADDR", value_parser = ports::parse_listen_address)]
    pub(crate) raft_addr: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) raft_tls: RaftTlsArgs,
    /// Address for clients (HTTP and WebSocket), host:port.
    #[arg(long, env = "BLOCKRAFT_RPC_ADDR", value_parser = ports::parse_listen_address)]
    pub(crate) rpc_addr: Option<SocketAddr>,
    /// IP address for clients when `--rpc-addr` is absent, with port 8545; 127.0.0.1 when absent.
    /// The container image sets 0.0.0.0.
    #[arg(long, env = "BLOCKRAFT_HOST")]
    pub(crate) host: Option<IpAddr>,
    /// Serve a development chain as a member of `devnet` does: test methods, the well-known
    /// accounts unlocked, any browser origin, presigned deployments and no fee cap. It applies to a
    /// new data directory; an existing chain keeps its rules.
    #[arg(
        long,
        env = "BLOCKRAFT_DEVELOPMENT",
        num_args = 0..=1,
        default_missing_value = "true",
        value_parser = BoolishValueParser::new()
    )]
    pub(crate) development: Option<bool>,
    /// The members that found the cluster together, the same list on each:
    /// `id=raft-host:port/rpc-host:port`, comma separated. It founds a cluster and nothing else:
    /// where there is one, its own log names the members.
    #[arg(long, env = "BLOCKRAFT_MEMBERS", value_delimiter = ',', value_parser = parse_member)]
    pub(crate) members: Option<Vec<ClusterMemberArg>>,
    /// Further nodes that may already belong to the cluster, in the format of `members`. A founder
    /// asks them first: it joins their cluster if they have one, and waits while one of them does
    /// not respond.
    #[arg(long, env = "BLOCKRAFT_PEERS", value_delimiter = ',', value_parser = parse_member)]
    pub(crate) peers: Option<Vec<ClusterMemberArg>>,
    /// Found the cluster of `members` if none of them has a log; `false` waits until a cluster
    /// takes this node in.
    #[arg(long, env = "BLOCKRAFT_BOOTSTRAP", value_parser = BoolishValueParser::new())]
    pub(crate) bootstrap: Option<bool>,
    /// Seconds between blocks, unless they are set for the cluster (`blockraft settings`); the
    /// chain's when absent.
    #[arg(long, env = "BLOCKRAFT_BLOCK_TIME", value_parser = parse_block_time)]
    pub(crate) block_time: Option<BlockTimeMs>,
    /// Receives priority fees of the blocks that this node builds, unless a recipient is set for
    /// the cluster; the chain's when absent.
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
    /// Host names that requests may name, comma separated; `*.DOMAIN` allows all below a domain,
    /// and `*` all. Addresses, names without a dot and names under `.localhost`, `.internal` or
    /// `.local` are always allowed.
    #[arg(long, alias = "http.vhosts", env = "BLOCKRAFT_HTTP_VHOSTS", value_delimiter = ',')]
    pub(crate) http_vhosts: Option<Vec<String>>,
    /// Namespaces of the methods that clients may call, comma separated, as `eth,net,web3`; all
    /// when absent.
    #[arg(long = "http.api", env = "BLOCKRAFT_HTTP_API", value_delimiter = ',')]
    pub(crate) http_api: Option<Vec<String>>,
    /// PEM file with the RPC port's certificate and its chain: clients then use HTTPS. A renewed
    /// file is taken up without a restart.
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
    /// Time limit of a `debug_trace*` request, whatever its `timeout`; 30 when absent, or 300 on a
    /// development chain.
    #[arg(long = "rpc.trace-timeout", env = "BLOCKRAFT_RPC_TRACE_TIMEOUT", value_name = "SECONDS")]
    pub(crate) rpc_trace_timeout: Option<NonZeroU64>,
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
    /// Seconds for which `/readyz` says 503 before the node stops, so that balancers send clients
    /// elsewhere. When absent: two probes of what asks there regularly, and no time where nothing
    /// does.
    #[arg(long, env = "BLOCKRAFT_DRAIN", value_name = "SECONDS", value_parser = parse_drain_time)]
    pub(crate) drain: Option<Duration>,
    /// Milliseconds between Raft heartbeats.
    #[arg(long, env = "BLOCKRAFT_RAFT_HEARTBEAT_MS")]
    pub(crate) raft_heartbeat_ms: Option<u64>,
    /// Shortest Raft election timeout, milliseconds; the longest is twice that.
    #[arg(long, env = "BLOCKRAFT_RAFT_ELECTION_MS")]
    pub(crate) raft_election_ms: Option<u64>,
    /// Applied log entries between two cuts of the Raft log.
    #[arg(long, env = "BLOCKRAFT_RAFT_SNAPSHOT_ENTRIES")]
    pub(crate) raft_snapshot_entries: Option<NonZeroU64>,
    /// Log entries that a cut leaves, for members that lag a little.
    #[arg(long, env = "BLOCKRAFT_RAFT_LOG_ENTRIES_KEPT")]
    pub(crate) raft_log_entries_kept: Option<u64>,
    /// Blocks below the head whose state can be read back, or `full` for all; 100,000 when absent.
    #[arg(long, env = "BLOCKRAFT_HISTORY", value_parser = parse_retention)]
    pub(crate) history: Option<BlockRetention>,
    /// Last blocks that are kept with their receipts and logs, or `full` for all, which is the
    /// default. It also bounds `--history`.
    #[arg(long, env = "BLOCKRAFT_BLOCKS", value_parser = parse_retention)]
    pub(crate) blocks: Option<BlockRetention>,
    /// Memory that the state trie may hold, MiB; a quarter of the machine's, or the container's,
    /// when absent.
    #[arg(long, env = "BLOCKRAFT_TRIE_MEMORY", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) trie_memory: Option<u32>,
    /// Has no effect: the state trie's upper levels are always on disk.
    #[arg(long, env = "BLOCKRAFT_TRIE_CHECKPOINT", value_parser = BoolishValueParser::new())]
    pub(crate) trie_checkpoint: Option<bool>,
    /// Threads that execute blocks and compute their roots, at most one for each core; that many
    /// when absent.
    #[arg(long, env = "BLOCKRAFT_THREADS", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) threads: Option<u16>,
    /// Whether other members execute parts of the blocks that this node builds.
    #[arg(long, env = "BLOCKRAFT_DISTRIBUTION", ignore_case = true)]
    pub(crate) distribution: Option<DistributedExecutionModeArg>,
    /// Has no effect: the leader always computes the state root.
    #[arg(long, env = "BLOCKRAFT_ROOT_SHARING", ignore_case = true)]
    pub(crate) root_sharing: Option<DistributedExecutionModeArg>,
    /// The member that recovers the senders of transactions sent to this node.
    #[arg(long, env = "BLOCKRAFT_RECOVER_AT", ignore_case = true)]
    pub(crate) recover_at: Option<SenderRecoveryPolicyArg>,
    /// Which blocks are executed again serially, to report those that differ; `sample` when absent.
    #[arg(long, env = "BLOCKRAFT_AUDIT", ignore_case = true)]
    pub(crate) audit: Option<ExecutionAuditModeArg>,
    /// Stop when standard input ends, so that a parent process leaves no children behind.
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
    /// The keys of a devnet's accounts, which the node signs with for its clients.
    #[arg(long, env = "BLOCKRAFT_DEVNET_KEYS", value_delimiter = ',', hide = true)]
    pub(crate) devnet_keys: Option<Vec<PrivateKeySigner>>,
    /// Log lines as JSON.
    #[arg(long, env = "BLOCKRAFT_LOG_JSON", value_parser = BoolishValueParser::new())]
    pub(crate) log_json: Option<bool>,
    #[command(flatten)]
    pub(crate) team: TeamArgs,
    #[command(flatten)]
    pub(crate) key: TestKeyArg,
    #[command(flatten)]
    pub(crate) upstream: UpstreamArgs,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

/// When work is shared with other members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum DistributedExecutionModeArg {
    /// Never: the leader does all of this work.
    Off,
    /// If it is predicted to save time.
    #[default]
    Auto,
    /// Every block. Conflicting transactions are grouped, and each group is executed by the owner
    /// of one of its accounts' partitions.
    Always,
}

impl From<DistributedExecutionModeArg> for ExecutionDistributionPolicy {
    fn from(arg: DistributedExecutionModeArg) -> Self {
        match arg {
            DistributedExecutionModeArg::Off => Self::Off,
            DistributedExecutionModeArg::Auto => Self::Auto,
            DistributedExecutionModeArg::Always => Self::Always,
        }
    }
}

/// The member that recovers senders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum SenderRecoveryPolicyArg {
    /// The member that received the transactions; a leader has the others recover them, as far as
    /// they keep up.
    #[default]
    Auto,
    /// The member that received the transactions.
    Gateway,
    /// The leader.
    Leader,
}

impl From<SenderRecoveryPolicyArg> for SenderRecoveryPolicy {
    fn from(arg: SenderRecoveryPolicyArg) -> Self {
        match arg {
            SenderRecoveryPolicyArg::Auto => Self::Auto,
            SenderRecoveryPolicyArg::Gateway => Self::Gateway,
            SenderRecoveryPolicyArg::Leader => Self::Leader,
        }
    }
}

/// The blocks that the execution audit checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExecutionAuditModeArg {
    /// None.
    Off,
    /// As many as 1 % of the node's CPU time allows.
    #[default]
    Sample,
    /// Every block with transactions, at the cost of up to one core.
    All,
}

impl From<ExecutionAuditModeArg> for ExecutionAuditMode {
    fn from(arg: ExecutionAuditModeArg) -> Self {
        match arg {
            ExecutionAuditModeArg::Off => Self::Off,
            ExecutionAuditModeArg::Sample => Self::Sample,
            ExecutionAuditModeArg::All => Self::All,
        }
    }
}

impl NodeArgs {
    /// Returns the address that the RPC port listens on.
    pub(crate) fn rpc_addr(&self) -> SocketAddr {
        let host = self.host.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
        ports::with_ipv4_fallback(self.rpc_addr.unwrap_or_else(|| (host, 8545).into()))
    }

    /// Returns the rules that this node applies to submitted transactions, in addition to the
    /// chain's rules.
    pub(crate) fn submission_rules(&self) -> anyhow::Result<LocalTxSubmissionRules> {
        let mut rules = LocalTxSubmissionRules::default();
        if let Some(ether) = &self.rpc_txfeecap {
            let cap =
                parse_ether(ether).with_context(|| format!("invalid --rpc.txfeecap {ether}"))?;
            rules.fee_cap = (!cap.is_zero()).then_some(cap);
        }
        rules.allows_unprotected = self.rpc_allow_unprotected_txs.unwrap_or(false);
        Ok(rules)
    }

    /// Merges these settings with those of a configuration file. These take precedence.
    pub(crate) fn merge_with_file(self, file: Self) -> Self {
        Self {
            config: self.config,
            datadir: self.datadir.or(file.datadir),
            genesis: self.genesis.or(file.genesis),
            node_id: self.node_id.or(file.node_id),
            cluster_name: self.cluster_name.or(file.cluster_name),
            raft_addr: self.raft_addr.or(file.raft_addr),
            raft_tls: self.raft_tls.merge_with_file(file.raft_tls),
            rpc_addr: self.rpc_addr.or(file.rpc_addr),
            host: self.host.or(file.host),
            development: self.development.or(file.development),
            members: self.members.or(file.members),
            peers: self.peers.or(file.peers),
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
            rpc_trace_timeout: self.rpc_trace_timeout.or(file.rpc_trace_timeout),
            rpc_allow_unprotected_txs: self
                .rpc_allow_unprotected_txs
                .or(file.rpc_allow_unprotected_txs),
            authrpc: self.authrpc.merge_with_file(file.authrpc),
            drain: self.drain.or(file.drain),
            raft_heartbeat_ms: self.raft_heartbeat_ms.or(file.raft_heartbeat_ms),
            raft_election_ms: self.raft_election_ms.or(file.raft_election_ms),
            raft_snapshot_entries: self.raft_snapshot_entries.or(file.raft_snapshot_entries),
            raft_log_entries_kept: self.raft_log_entries_kept.or(file.raft_log_entries_kept),
            history: self.history.or(file.history),
            blocks: self.blocks.or(file.blocks),
            trie_memory: self.trie_memory.or(file.trie_memory),
            trie_checkpoint: self.trie_checkpoint.or(file.trie_checkpoint),
            threads: self.threads.or(file.threads),
            distribution: self.distribution.or(file.distribution),
            root_sharing: self.root_sharing.or(file.root_sharing),
            recover_at: self.recover_at.or(file.recover_at),
            audit: self.audit.or(file.audit),
            exit_with_parent: self.exit_with_parent || file.exit_with_parent,
            devnet_keys: self.devnet_keys.or(file.devnet_keys),
            log_json: self.log_json.or(file.log_json),
            team: self.team.merge_with_file(file.team),
            key: TestKeyArg {
                test_key: self.key.test_key.or(file.key.test_key),
                admin_key: self.key.admin_key.or(file.key.admin_key),
            },
            upstream: self.upstream.merge_with_file(file.upstream),
            follow: self.follow.merge_with_file(file.follow),
        }
    }
}

fn parse_drain_time(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=600.0).contains(seconds));
    let seconds = seconds.ok_or("the drain time must be between 0 and 600 seconds")?;
    Ok(Duration::from_secs_f64(seconds))
}
