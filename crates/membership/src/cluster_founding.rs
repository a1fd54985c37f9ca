//! The founding of a cluster by a restore or a recovery.
//!
//! Such a cluster has new Raft ids, so no member of the old one can lead it. But it may have the
//! old name and addresses, and the time of its founding decides which of the two is current.

use serde::{Deserialize, Serialize};

/// The record that a restore or a recovery has founded a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterFounding {
    /// The time at which the cluster first served, or until then that of the command, in Unix
    /// milliseconds. Of several nodes that were restored together, the first to serve is thus the
    /// latest.
    pub at_ms: u64,
    /// Whether the cluster has begun to serve clients.
    pub has_served: bool,
    /// The time of the command, in Unix milliseconds.
    pub restored_at_ms: u64,
}
