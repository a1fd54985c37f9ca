//! A member's options for Raft, and for its connections to the other members.

use blockraft_primitives::limits;
use blockraft_raft::{MemberAddresses, TransportSecurity};
use std::net::SocketAddr;

/// Default interval between Raft heartbeats, in milliseconds.
pub const DEFAULT_RAFT_HEARTBEAT_MS: u64 = 50;
/// Default minimum Raft election timeout, in milliseconds; the maximum is twice that.
pub const DEFAULT_RAFT_ELECTION_TIMEOUT_MS: u64 = 300;

/// Options for the connections to other members, and for Raft.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The address at which this node listens for other members.
    pub listen_addr: SocketAddr,
    /// How connections to other members are secured.
    pub security: TransportSecurity,
    /// The members that the cluster starts with, by their numbers.
    pub members: Vec<(u64, MemberAddresses)>,
    /// Further nodes, which must all report that they have no log before a cluster is bootstrapped.
    pub peers: Vec<(u64, MemberAddresses)>,
    /// Whether to bootstrap a cluster of `members` if none of them has a log.
    pub bootstrap: bool,
    /// Whether no earlier cluster can know this node. A single member then bootstraps its cluster
    /// without listening for one.
    pub is_standalone: bool,
    /// Whether Raft's core flushes short appends itself; see
    /// [`blockraft_raft::RaftConfig::flushes_log_inline`].
    pub flushes_log_inline: bool,
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds.
    pub election_timeout_ms: u64,
    /// Number of applied log entries between compactions of the Raft log.
    pub snapshot_entry_interval: u64,
    /// Number of log entries that a compaction retains for slightly lagging members.
    pub retained_log_entries: u64,
}

impl RaftOptions {
    /// Returns whether the node with this number would bootstrap a cluster on an empty data
    /// directory without querying any other node.
    pub fn bootstraps_without_peers(&self, number: u64) -> bool {
        let mut known = self.members.iter().chain(&self.peers);
        self.bootstrap
            && !self.is_standalone
            && !self.members.is_empty()
            && known.all(|(other, _)| *other == number)
    }

    /// Returns the default options for a member that listens at `listen`.
    pub fn new(listen_addr: SocketAddr, members: Vec<(u64, MemberAddresses)>) -> Self {
        Self {
            listen_addr,
            security: TransportSecurity::default(),
            members,
            peers: Vec::new(),
            bootstrap: true,
            is_standalone: false,
            flushes_log_inline: false,
            heartbeat_ms: DEFAULT_RAFT_HEARTBEAT_MS,
            election_timeout_ms: DEFAULT_RAFT_ELECTION_TIMEOUT_MS,
            snapshot_entry_interval: limits::SNAPSHOT_ENTRY_INTERVAL,
            retained_log_entries: limits::RAFT_LOG_RETAINED_ENTRY_COUNT,
        }
    }
}
