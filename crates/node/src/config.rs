//! A member's configuration, grouped by the part that reads it.

use crate::Member;
use alloy_primitives::Address;
use blockraft_primitives::{BaseValue, limits};
use blockraft_raft::Security;
use blockraft_scheduler::{Distribution, RecoveryPolicy};
use blockraft_txpool::SubmissionRules;
use blockraft_upstream::{EndpointUrl, ForkError, Upstream, UpstreamOptions};
use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

/// Default interval between Raft heartbeats, in milliseconds.
pub const RAFT_HEARTBEAT_MS: u64 = 50;
/// Default minimum Raft election timeout, in milliseconds; the maximum is twice that.
pub const RAFT_ELECTION_MS: u64 = 300;

/// The configuration of a member's services.
#[derive(Clone, Debug)]
pub struct ServicesConfig {
    /// The node id that the operator assigned. If given, it must match the data directory's.
    pub node_id: Option<u64>,
    /// An initialised data directory.
    pub datadir: PathBuf,
    /// Options for Raft and for the connections to other members.
    pub raft: RaftOptions,
    /// The properties of the RPC server that the services depend on.
    pub rpc: RpcServerInfo,
    /// Options for history retention and memory limits.
    pub storage: StorageOptions,
    /// Options for transaction admission and block building.
    pub blocks: BlocksOptions,
    /// Options of a development node; `None` for any other node.
    pub development: Option<DevelopmentOptions>,
    /// Options that apply if the genesis is that of a fork of another chain.
    pub fork: ForkOptions,
    /// The chain to follow, if any.
    pub follow: FollowOptions,
}

/// The properties of a member's RPC server that its services depend on.
#[derive(Clone, Debug)]
pub struct RpcServerInfo {
    /// The address at which the RPC server listens for clients.
    pub listen: SocketAddr,
    /// The result of `web3_clientVersion`.
    pub client_version: String,
    /// Whether a key protects the test methods.
    pub has_test_key: bool,
    /// Whether the Engine API is served. The chain's blocks then come from a consensus client.
    pub has_engine_api: bool,
}

/// Options for following another chain.
#[derive(Clone, Debug)]
pub struct FollowOptions {
    /// One client for each URL that blocks are taken from.
    pub upstreams: Vec<Arc<Upstream>>,
    /// The endpoint to which transactions are forwarded, instead of the upstreams.
    pub forwarder: Option<Arc<Upstream>>,
    /// The maximum lag behind the upstream's head at which this member is still ready.
    pub lag_max: Duration,
    /// The `config.transitions` entries that the given genesis file adds to those in the data
    /// directory.
    pub transitions: Vec<blockraft_primitives::Transition>,
}

impl Default for FollowOptions {
    fn default() -> Self {
        Self {
            upstreams: Vec::new(),
            forwarder: None,
            transitions: Vec::new(),
            lag_max: Duration::from_secs(30),
        }
    }
}

impl FollowOptions {
    /// Creates the upstream clients. The headers go only to `urls`. Errors on a malformed header.
    pub fn connect(
        urls: Vec<EndpointUrl>,
        headers: &[String],
        forwarder: Option<EndpointUrl>,
    ) -> Result<Self, ForkError> {
        let connect = |url, headers: &[String]| {
            let options = UpstreamOptions {
                headers: headers.to_vec(),
                timeout: Duration::from_secs(10),
                // The follower decides when to retry, and at which URL.
                retries: 0,
                backoff: Duration::from_millis(20),
                units_per_second: None,
                ..UpstreamOptions::default()
            };
            Upstream::new(vec![url], options).map(Arc::new)
        };
        Ok(Self {
            upstreams: urls
                .into_iter()
                .map(|url| connect(url, headers))
                .collect::<Result<_, _>>()?,
            forwarder: forwarder.map(|url| connect(url, &[])).transpose()?,
            ..Self::default()
        })
    }
}

/// Options of a fork whose base values are kept in the log.
#[derive(Clone, Debug, Default)]
pub struct ForkOptions {
    /// The upstream client. Without one, this member relays its calls through the others.
    pub upstream: Option<Arc<Upstream>>,
    /// Base values that were already fetched to create the genesis.
    pub known: Vec<BaseValue>,
    /// Keys that are fetched at the start, so that value transfers between local accounts never
    /// need the upstream.
    pub preload: Vec<blockraft_upstream::Key>,
    /// Opens the upstream at another block when the fork is reset.
    pub opener: Option<Arc<dyn blockraft_api::ForkOpener>>,
}

/// Options for the connections to other members, and for Raft.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The address at which this node listens for other members.
    pub listen: SocketAddr,
    /// How connections to other members are secured.
    pub security: Security,
    /// The members that the cluster starts with, by their numbers.
    pub members: Vec<(u64, Member)>,
    /// Further nodes, which must all report that they have no log before a cluster is bootstrapped.
    pub peers: Vec<(u64, Member)>,
    /// Whether to bootstrap a cluster of `members` if none of them has a log.
    pub bootstrap: bool,
    /// Whether no earlier cluster can know this node. A single member then bootstraps its cluster
    /// without listening for one.
    pub is_standalone: bool,
    /// See [`blockraft_raft::RaftConfig::flushes_in_place`].
    pub flushes_in_place: bool,
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds.
    pub election_ms: u64,
    /// Number of applied log entries between compactions of the Raft log.
    pub snapshot_entry_interval: u64,
    /// Number of log entries that a compaction retains for slightly lagging members.
    pub log_entries_kept: u64,
}

impl RaftOptions {
    /// Returns whether the node with this number would bootstrap a cluster on an empty data
    /// directory without querying any other node.
    pub(crate) fn founds_unasked(&self, number: u64) -> bool {
        let mut known = self.members.iter().chain(&self.peers);
        self.bootstrap
            && !self.is_standalone
            && !self.members.is_empty()
            && known.all(|(other, _)| *other == number)
    }

    /// Returns the default options for a member that listens at `listen`.
    pub fn new(listen: SocketAddr, members: Vec<(u64, Member)>) -> Self {
        Self {
            listen,
            security: Security::default(),
            members,
            peers: Vec::new(),
            bootstrap: true,
            is_standalone: false,
            flushes_in_place: false,
            heartbeat_ms: RAFT_HEARTBEAT_MS,
            election_ms: RAFT_ELECTION_MS,
            snapshot_entry_interval: limits::SNAPSHOT_ENTRY_INTERVAL,
            log_entries_kept: limits::LOG_ENTRIES_KEPT,
        }
    }
}

/// Storage options: history retention and memory limits.
#[derive(Clone, Debug, Default)]
pub struct StorageOptions {
    /// Number of recent blocks whose state remains readable.
    pub history_blocks: Option<u64>,
    /// Number of recent blocks that are retained with their receipts; all if `None`. A block whose
    /// state is retained is never pruned.
    pub blocks_kept: Option<u64>,
    /// Memory limit of the state trie, in bytes. The least recently used branches are evicted and
    /// read from disk on demand.
    pub trie_memory_bytes: Option<usize>,
    /// Whether `--trie-checkpoint` was given. It has no effect, and the node logs a warning.
    pub trie_checkpoint: bool,
    /// Whether the chain is discarded when the process exits. Nothing is then flushed to disk.
    pub is_temporary: bool,
}

/// Options for admission, and for the blocks that this node builds.
#[derive(Clone, Debug)]
pub struct BlocksOptions {
    /// Milliseconds between blocks, unless a setting says otherwise; the genesis file's when
    /// absent.
    pub block_time_ms: Option<u64>,
    /// The account that receives priority fees, unless a setting says otherwise; the genesis file's
    /// when absent.
    pub fee_recipient: Option<Address>,
    /// Number of threads that execute blocks and compute their roots; as many as there are cores
    /// when absent.
    pub threads: Option<usize>,
    /// Whether other members execute parts of a block.
    pub distribution: Distribution,
    /// Whether `--root-sharing` was given. It has no effect, and the node logs a warning.
    pub root_sharing: bool,
    /// Which member recovers the senders of transactions that arrive here.
    pub recover_at: RecoveryPolicy,
    /// This node's requirements for transactions beyond the chain's rules.
    pub submission: SubmissionRules,
}

impl Default for BlocksOptions {
    /// Returns options with which the node shares no work with other members.
    fn default() -> Self {
        Self {
            block_time_ms: None,
            fee_recipient: None,
            threads: None,
            distribution: Distribution::Off,
            root_sharing: false,
            recover_at: RecoveryPolicy::Gateway,
            submission: SubmissionRules::default(),
        }
    }
}

/// Options of a development node. It serves test methods, and holds its clients until it is set up.
#[derive(Clone, Debug, Default)]
pub struct DevelopmentOptions {
    /// The state of the chain that a temporary fork continues; its values stay out of the log.
    pub base: Option<blockraft_upstream::Base>,
    /// Opens the upstream chain that a reset switches to; only for a temporary chain.
    pub fork_opener: Option<Arc<dyn blockraft_api::ForkOpener>>,
}
