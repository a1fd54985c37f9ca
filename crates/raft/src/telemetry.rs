//! Raft's Prometheus metrics. They use etcd's names with this project's prefix.

use blockraft_primitives::node_number_from_raft_id;
use std::time::Duration;

/// Records a durable write of the log.
pub(crate) fn record_log_append(elapsed: Duration, entries: usize, bytes: usize) {
    metrics::histogram!("blockraft_raft_wal_fsync_duration_seconds").record(elapsed);
    metrics::histogram!("blockraft_raft_wal_append_entries").record(entries as f64);
    metrics::counter!("blockraft_raft_wal_bytes_total").increment(bytes as u64);
}

/// Records the number of queued log writes.
pub(crate) fn record_log_queue_len(length: usize) {
    metrics::gauge!("blockraft_queue_length", "queue" => "log_writes").set(length as f64);
}

/// Records the size of the log entries in memory.
pub(crate) fn record_log_cache_bytes(bytes: usize) {
    metrics::gauge!("blockraft_cache_bytes", "cache" => "raft_log").set(bytes as f64);
}

/// Records a frame sent to another member.
pub(crate) fn record_sent_bytes(bytes: usize) {
    metrics::counter!("blockraft_network_sent_bytes_total").increment(bytes as u64);
}

/// Records the outcome of a proposal.
pub(crate) fn record_proposal_outcome(committed: bool) {
    if committed {
        metrics::counter!("blockraft_raft_proposals_committed_total").increment(1);
    } else {
        metrics::counter!("blockraft_raft_proposals_failed_total").increment(1);
    }
}

/// Records a batch of applied entries.
pub(crate) fn record_applied_batch(elapsed: Duration, entries: usize) {
    metrics::histogram!("blockraft_raft_apply_duration_seconds").record(elapsed);
    metrics::counter!("blockraft_raft_proposals_applied_total").increment(entries as u64);
}

/// Records the index up to which the log was purged.
pub(crate) fn record_purge_index(index: u64) {
    metrics::gauge!("blockraft_raft_cut_index").set(index as f64);
}

/// Records whether the log writer or the state machine is stalled.
pub(crate) fn record_stalled(is_stalled: bool) {
    metrics::gauge!("blockraft_raft_stalled").set(f64::from(is_stalled));
}

/// Records the round-trip time of a request to another member.
pub(crate) fn record_peer_round_trip(peer: u64, elapsed: Duration) {
    metrics::histogram!("blockraft_raft_peer_round_trip_time_seconds", "peer" => node_number_from_raft_id(peer).to_string())
        .record(elapsed);
}

/// Records whether TLS is required on all connections to other members.
pub(crate) fn record_tls_required(is_required: bool) {
    metrics::gauge!("blockraft_network_tls").set(if is_required { 1.0 } else { 0.0 });
}

/// Records the expiry of this member's certificate, as a Unix timestamp, and whether peers accept
/// it now.
pub(crate) fn record_certificate_status(expires: i64, is_valid: bool) {
    metrics::gauge!("blockraft_network_certificate_expiry_timestamp_seconds").set(expires as f64);
    metrics::gauge!("blockraft_network_certificate_valid").set(f64::from(is_valid));
}
