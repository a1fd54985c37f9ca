//! Raft's timers and limits.

use crate::RaftError;
use blockraft_primitives::limits;
use std::{sync::Arc, time::Duration};

/// Bytes of entries that one replication request carries, unless a single entry is longer.
pub(crate) const APPEND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of entries handed to the state machine at a time, unless a single entry is longer.
pub(crate) const APPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Entries handed to the state machine at a time.
pub(crate) const APPLY_ENTRY_COUNT_MAX: usize = 256;
/// Replication requests on their way to one follower.
pub(crate) const APPEND_PIPELINE_LEN: usize = 8;
/// Bytes of recent entries kept in memory beyond those not yet durable.
pub(crate) const LOG_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Writes waiting for the log writer.
pub(crate) const LOG_WRITE_QUEUE_LEN_MAX: usize = 4096;
/// Bytes that one durable write of the log merges, unless a single append is longer.
pub(crate) const LOG_WRITE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The longest wait for the response to a heartbeat. No other is sent to that member meanwhile.
const HEARTBEAT_TIMEOUT_MS_MAX: u64 = 2000;

/// Proposals and messages of other members that wait for Raft's core.
const PROPOSAL_QUEUE_LEN_MAX: u64 = 8192;

/// Timers and thresholds of one member. All members should agree on the timers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// A leader's heartbeat, milliseconds.
    pub heartbeat_ms: u64,
    /// Shortest election timeout, milliseconds.
    pub election_min_ms: u64,
    /// Longest election timeout, and the leader's lease, milliseconds.
    pub election_max_ms: u64,
    /// Number of entries between log compactions.
    pub snapshot_entry_interval: u64,
    /// Number of already persisted entries that a compaction keeps.
    pub log_entries_kept: u64,
    /// Entries that one replication request carries.
    pub append_entry_count_max: u64,
    /// Log size at which it is compacted to half that size, regardless of the number of entries.
    pub log_bytes_max: u64,
    /// Bytes of the log beyond which it is not kept for any member.
    pub log_held_bytes_max: u64,
    /// How long the log is kept for a member that has fallen silent, milliseconds.
    pub hold_ms: u64,
    /// Whether the application has state that did not come from the log. The first entry is then
    /// purged at once, so that new members pull that state.
    pub has_unlogged_state: bool,
    /// Whether Raft's core flushes short appends itself, saving two thread switches each. Meant for
    /// a single-node cluster: while its disk hangs, it sends no heartbeat, reports no stall and may
    /// serve no request.
    pub flushes_in_place: bool,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 50,
            election_min_ms: 300,
            election_max_ms: 600,
            snapshot_entry_interval: limits::SNAPSHOT_ENTRY_INTERVAL,
            log_entries_kept: limits::LOG_ENTRIES_KEPT,
            append_entry_count_max: limits::APPEND_ENTRY_COUNT_MAX,
            log_bytes_max: limits::LOG_BYTES_MAX,
            log_held_bytes_max: u64::MAX,
            hold_ms: limits::TRANSFER_HOLD_MS,
            has_unlogged_state: false,
            flushes_in_place: false,
        }
    }
}

impl RaftConfig {
    /// How long a replication request may take before the connection counts as stuck. Longer than
    /// openraft's own budget, which a single slow fsync would overrun.
    pub(crate) fn append_timeout(&self) -> Duration {
        Duration::from_millis(2 * self.election_max_ms)
    }

    /// The longest round trip that leaves the timers room for a flush and a late packet.
    pub(crate) fn round_trip_max(&self) -> Duration {
        Duration::from_millis(self.election_min_ms * 3 / 5)
    }

    /// How long a heartbeat may wait for its response. It is below the election timeout, so that
    /// the next heartbeat can still prevent an election.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        let timeout_ms = (self.election_min_ms * 9 / 10).min(HEARTBEAT_TIMEOUT_MS_MAX);
        Duration::from_millis(timeout_ms.max(self.heartbeat_ms))
    }

    pub(crate) fn to_openraft(&self) -> Result<Arc<openraft::Config>, RaftError> {
        let config = openraft::Config {
            cluster_name: "blockraft".to_owned(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            max_payload_entries: self.append_entry_count_max,
            replication_lag_threshold: self.snapshot_entry_interval + self.log_entries_kept,
            // Only `retention.rs` purges the log.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            api_channel_size: Some(PROPOSAL_QUEUE_LEN_MAX),
            enable_pre_vote: Some(true),
            // The state machine writes behind, so a restarted leader must be re-elected before it
            // may serve the entries that it had applied.
            enable_leader_restore: Some(false),
            // A member whose disk was restored from an older image keeps its id, and has a shorter
            // log than it acknowledged.
            allow_log_reversion: Some(true),
            backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
            ..openraft::Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}
