//! Raft's timers and limits.

use crate::RaftError;
use blockraft_primitives::limits;
use std::{sync::Arc, time::Duration};

/// The maximum size of the entries in one replication request, unless a single entry is larger.
pub(crate) const APPEND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum size of a batch of entries for the state machine, unless a single entry is larger.
pub(crate) const APPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of entries in a batch for the state machine.
pub(crate) const APPLY_ENTRY_COUNT_MAX: usize = 256;
/// The maximum number of replication requests in flight to one follower.
pub(crate) const APPEND_PIPELINE_LEN_MAX: usize = 8;
/// The size of unanswered replication requests above which a follower admits no more than one
/// pipeline of them.
pub(crate) const APPEND_BACKLOG_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The size limit of the in-memory log cache. Entries that are not durable yet may exceed it.
pub(crate) const LOG_CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The size of the log cache above which old committed entries are evicted. Only a lagging follower
/// or state machine still needs them, and they would fill the cache between two purges.
pub(crate) const LOG_CACHE_OLD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The number of committed entries that do not count as old, because they may not be applied or
/// sent to every follower yet.
pub(crate) const LOG_CACHE_RECENT_ENTRY_COUNT: u64 = 64;
/// The maximum number of writes queued for the log writer.
pub(crate) const LOG_WRITE_QUEUE_LEN_MAX: usize = 4096;
/// The size at which the log writer stops merging queued appends into one durable write.
pub(crate) const LOG_WRITE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The maximum timeout of a heartbeat. No further heartbeat is sent to a member while one is
/// pending.
const HEARTBEAT_TIMEOUT_MS_MAX: u64 = 2000;

/// The maximum number of proposals and peer messages queued for Raft's core.
const PROPOSAL_QUEUE_LEN_MAX: u64 = 8192;

/// Timers and thresholds of one member. All members should agree on the timers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// The interval between a leader's heartbeats, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// The minimum election timeout, in milliseconds.
    pub election_timeout_min_ms: u64,
    /// The maximum election timeout, in milliseconds. It is also the duration of the leader's
    /// lease.
    pub election_timeout_max_ms: u64,
    /// Number of entries between log compactions.
    pub snapshot_entry_interval: u64,
    /// Number of already persisted entries that a log compaction retains.
    pub log_entries_retained: u64,
    /// The maximum number of entries in one replication request.
    pub append_entry_count_max: u64,
    /// Log size at which it is compacted to half that size, regardless of the number of entries.
    pub log_bytes_max: u64,
    /// The log size in bytes above which entries are purged even if a lagging member still needs
    /// them.
    pub forced_purge_log_bytes: u64,
    /// How long the log is retained for a member that has stopped responding, in milliseconds.
    pub log_retention_lease_ms: u64,
    /// Whether the application has state that did not come from the log. The first entry is then
    /// purged at once, so that new members pull that state.
    pub has_unlogged_state: bool,
    /// Whether Raft's core flushes short appends itself, saving two thread switches each. Meant for
    /// a single-node cluster: while its disk hangs, it sends no heartbeat, reports no stall and may
    /// serve no request.
    pub flushes_log_inline: bool,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_interval_ms: 50,
            election_timeout_min_ms: 300,
            election_timeout_max_ms: 600,
            snapshot_entry_interval: limits::SNAPSHOT_ENTRY_INTERVAL,
            log_entries_retained: limits::RAFT_LOG_RETAINED_ENTRY_COUNT,
            append_entry_count_max: limits::APPEND_ENTRY_COUNT_MAX,
            log_bytes_max: limits::RAFT_LOG_BYTES_MAX,
            forced_purge_log_bytes: u64::MAX,
            log_retention_lease_ms: limits::STATE_TRANSFER_RETENTION_MS,
            has_unlogged_state: false,
            flushes_log_inline: false,
        }
    }
}

impl RaftConfig {
    /// Returns the timeout of a replication request, after which the connection counts as stuck. It
    /// is longer than openraft's own budget, which a single slow fsync would overrun.
    pub(crate) fn append_timeout(&self) -> Duration {
        Duration::from_millis(2 * self.election_timeout_max_ms)
    }

    /// Returns the longest round-trip time for which the election timeout still allows for a flush
    /// and a late packet.
    pub(crate) fn round_trip_max(&self) -> Duration {
        Duration::from_millis(self.election_timeout_min_ms * 3 / 5)
    }

    /// Returns the timeout of a heartbeat request. It is below the election timeout, so that
    /// the next heartbeat can still prevent an election.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        let timeout_ms = (self.election_timeout_min_ms * 9 / 10).min(HEARTBEAT_TIMEOUT_MS_MAX);
        Duration::from_millis(timeout_ms.max(self.heartbeat_interval_ms))
    }

    pub(crate) fn to_openraft(&self) -> Result<Arc<openraft::Config>, RaftError> {
        let config = openraft::Config {
            cluster_name: "blockraft".to_owned(),
            heartbeat_interval: self.heartbeat_interval_ms,
            election_timeout_min: self.election_timeout_min_ms,
            election_timeout_max: self.election_timeout_max_ms,
            max_payload_entries: self.append_entry_count_max,
            replication_lag_threshold: self.snapshot_entry_interval + self.log_entries_retained,
            // Only `log_retention.rs` purges the log.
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
