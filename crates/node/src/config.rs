//! A member's configuration, grouped by the part that reads it.

use crate::Member;
use alloy_primitives::Address;
use blockraft_primitives::{BaseValue, limits};
use blockraft_raft::Security;
use blockraft_scheduler::{Distribution, RecoveryPolicy};
use blockraft_txpool::SubmissionRules;
use blockraft_upstream::{EndpointUrl, ForkError, Upstream, UpstreamOptions};
use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

/// Milliseconds between Raft heartbeats unless configured.
pub const RAFT_HEARTBEAT_MS: u64 = 50;
/// Shortest Raft election timeout unless configured, milliseconds; the longest is twice that.
pub const RAFT_ELECTION_MS: u64 = 300;

/// The configuration of a member's services.
#[derive(Clone, Debug)]
pub struct ServicesConfig {
    /// The machine's number. Must be the data directory's own when given.
    pub node_id: Option<u64>,
    /// An initialised data directory.
    pub datadir: PathBuf,
    /// Connections to other members, and Raft.
    pub raft: RaftOptions,
    /// The properties of the RPC server that the services depend on.
    pub rpc: RpcServerInfo,
    /// History and memory.
    pub storage: StorageOptions,
    /// Admission, and the blocks that this node builds.
    pub blocks: BlocksOptions,
    /// Makes this a development node.
    pub development: Option<DevelopmentOptions>,
    /// Used if the genesis is that of a fork.
    pub fork: ForkOptions,
    /// The chain to follow, if any.
    pub follow: FollowOptions,
}

/// The properties of a member's RPC server that its services depend on.
#[derive(Clone, Debug)]
pub struct RpcServerInfo {
    /// The port for clients.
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
    /// The client that transactions are passed to, instead of the upstreams.
    pub forwarder: Option<Arc<Upstream>>,
    /// The time by which the head may be behind the upstream's while this member is ready.
    pub lag_max: Duration,
    /// The transitions that the given genesis file adds to the directory's.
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
    /// Creates the clients. The headers go only to `urls`. Errors on a malformed header.
    pub fn connect(
        urls: Vec<EndpointUrl>,
        headers: &[String],
        forwarder: Option<EndpointUrl>,
    ) -> Result<Self, ForkError> {
        let connect = |url, headers: &[String]| {
            let options = UpstreamOptions {
                headers: headers.to_vec(),
                timeout: Duration::from_secs(10),
                // The follower decides when to ask again, and at which URL.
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
    /// Values that were fetched for the genesis.
    pub known: Vec<BaseValue>,
    /// Keys that are fetched at the start, so that transfers between local accounts never need the
    /// upstream.
    pub preload: Vec<blockraft_upstream::Key>,
    /// Opens the chains at the upstream's other blocks, for a reset.
    pub opener: Option<Arc<dyn blockraft_api::ForkOpener>>,
}

/// Options for the connections to other members, and for Raft.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The port for other members.
    pub listen: SocketAddr,
    /// How connections to other members are secured.
    pub security: Security,
    /// The members that the cluster starts with, by their numbers.
    pub members: Vec<(u64, Member)>,
    /// Further nodes, which must all report that they have no log before a cluster is founded.
    pub peers: Vec<(u64, Member)>,
    /// Founds the cluster of `members` if none of them has a log.
    pub bootstrap: bool,
    /// No earlier cluster can know this node, so a sole member founds its own without listening for
    /// one.
    pub is_standalone: bool,
    /// See [`blockraft_raft::RaftConfig::flushes_in_place`].
    pub flushes_in_place: bool,
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest election timeout, milliseconds.
    pub election_ms: u64,
    /// Applied log entries between compactions of the Raft log.
    pub snapshot_entry_interval: u64,
    /// Log entries that a compaction keeps for slightly lagging members.
    pub log_entries_kept: u64,
}

impl RaftOptions {
    /// Returns whether the node with this number would found a cluster on an empty data directory
    /// without asking any other node.
    pub(crate) fn founds_unasked(&self, number: u64) -> bool {
        let mut known = self.members.iter().chain(&self.peers);
        self.bootstrap
            && !self.is_standalone
            && !self.members.is_empty()
            && known.all(|(other, _)| *other == number)
    }

    /// The defaults for a member that listens at `listen`.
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

/// Options for history and memory.
#[derive(Clone, Debug, Default)]
pub struct StorageOptions {
    /// Blocks whose state can be read back.
    pub history_blocks: Option<u64>,
    /// Last blocks that are kept with their receipts; all when absent. A block whose state is kept
    /// stays.
    pub blocks_kept: Option<u64>,
    /// Memory that the state trie may hold, bytes. The least recently used branches are evicted and
    /// read from disk on demand.
    pub trie_memory_bytes: Option<usize>,
    /// `--trie-checkpoint` was given. It has no effect, and the node says so.
    pub trie_checkpoint: bool,
    /// The chain ends with the process, so nothing of it is flushed to disk.
    pub is_temporary: bool,
}

/// Options for admission, and for the blocks that this node builds.
#[derive(Clone, Debug)]
pub struct BlocksOptions {
    /// Milliseconds between blocks, unless a setting says otherwise; the genesis file's when
    /// absent.
    pub block_time_ms: Option<u64>,
    /// Receives priority fees, unless a setting says otherwise; the genesis file's when absent.
    pub fee_recipient: Option<Address>,
    /// Threads that execute blocks and compute their roots; as many as there are cores when absent.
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
    /// The node does all work itself.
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
    /// Opens the chains that a reset can change to; only for a temporary chain.
    pub fork_opener: Option<Arc<dyn blockraft_api::ForkOpener>>,
}
