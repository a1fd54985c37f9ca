//! What a member is told when it starts.

use crate::Member;
use alloy_primitives::Address;
use alloy_signer_local::PrivateKeySigner;
use blockraft_protocol::{Distribution, RecoveryPolicy, SubmissionRules};
use blockraft_raft::Security;
use blockraft_rpc::{CertificateSource, Drain, JwtSecret};
use std::{net::SocketAddr, path::PathBuf};
use tokio::sync::mpsc;

/// Milliseconds between Raft heartbeats unless configured.
pub const RAFT_HEARTBEAT_MS: u64 = 50;
/// Shortest Raft election timeout unless configured, milliseconds; the longest is twice that.
pub const RAFT_ELECTION_MS: u64 = 300;

/// Address and secret of the Engine API.
#[derive(Clone, Debug)]
pub struct EngineApiConfig {
    /// The port for the Engine API.
    pub listen: SocketAddr,
    /// What node and consensus client share.
    pub secret: JwtSecret,
    /// Host names that requests may name beside loopback's.
    pub virtual_hosts: Vec<String>,
    /// The commit that the program was built from, as `engine_getClientVersionV1` names it: `0x` and eight digits.
    pub commit: String,
}

/// A member's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The machine's number. Must be the data directory's own when given.
    pub node_id: Option<u64>,
    /// An initialised data directory.
    pub datadir: PathBuf,
    /// Where other members reach this one.
    pub raft_addr: SocketAddr,
    /// How connections to other members are secured.
    pub security: Security,
    /// Where clients reach it.
    pub rpc_addr: SocketAddr,
    /// The members that the cluster starts with, by their numbers.
    pub members: Vec<(u64, Member)>,
    /// Found the cluster of `members` if none of them has a log.
    pub bootstrap: bool,
    /// No cluster can know of this node: where it is the only member, it founds its own at once.
    pub is_unknown: bool,
    /// Milliseconds between the blocks that this node builds, unless they are set for all; the chain's when absent.
    pub block_time_ms: Option<u64>,
    /// Receives the priority fees of the blocks that this node builds, unless a recipient is set for all; the chain's
    /// when absent.
    pub fee_recipient: Option<Address>,
    /// Whether other members run parts of the blocks that this node builds.
    pub distribution: Distribution,
    /// Whether other members hash parts of the state after this one's blocks (decision 0014).
    pub root_sharing: Distribution,
    /// Which member recovers the senders of what comes in here.
    pub recover_at: RecoveryPolicy,
    /// What this node asks of transactions beyond the chain's rules.
    pub submission: SubmissionRules,
    /// What `web3_clientVersion` answers.
    pub client_version: String,
    /// The first eight digits of the commit that the program was built from; empty if they are not known.
    pub commit: String,
    /// Serves the live page of the cluster.
    pub ui: bool,
    /// Browser origins that may call (CORS).
    pub cors_domains: Vec<String>,
    /// Host names that requests may name beside loopback's.
    pub virtual_hosts: Vec<String>,
    /// Namespaces of the methods that clients may call; all when empty.
    pub namespaces: Vec<String>,
    /// The certificate of the RPC port; without one it speaks plain HTTP.
    pub certificate: Option<CertificateSource>,
    /// Keys that the node signs with for its clients: those of a development chain's accounts.
    pub signers: Vec<PrivateKeySigner>,
    /// Serves methods that are for makers of test cases alone.
    pub testing: bool,
    /// The program that this node starts to run tracers in JavaScript; without it there are none.
    pub script_host: Option<PathBuf>,
    /// Takes a line for each transaction and block: the terminal of a development node.
    pub activity: Option<mpsc::Sender<String>>,
    /// Clients wait until [`Node::admit_clients`](crate::Node::admit_clients).
    pub holds_clients: bool,
    /// Serves the Engine API. The chain is then one whose blocks come from a consensus client, as if the
    /// genesis file said so.
    pub engine_api: Option<EngineApiConfig>,
    /// How long `/readyz` says that the node is stopping, before it stops.
    pub drain: Drain,
    /// Milliseconds between Raft heartbeats.
    pub raft_heartbeat_ms: u64,
    /// Shortest Raft election timeout, milliseconds.
    pub raft_election_ms: u64,
    /// Applied log entries between two snapshots.
    pub snapshot_entry_interval: u64,
    /// Log entries that stay behind a snapshot, for members that lag a little.
    pub log_entries_kept: u64,
    /// Blocks whose state can be read back.
    pub history_blocks: Option<u64>,
    /// Memory that the state trie may hold, bytes; all of it is kept in memory when absent. What was left
    /// alone longest is dropped first and read from disk on need.
    pub trie_memory_bytes: Option<usize>,
    /// Leave a checkpoint of the state trie when the node stops, and start from it.
    pub trie_checkpoint: bool,
    /// Threads that execute blocks and compute their roots; as many as there are cores when absent.
    pub threads: Option<usize>,
}
