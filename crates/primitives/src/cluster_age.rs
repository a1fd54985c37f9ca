//! The ages by which a restored cluster is told from a copy beside a running one.

use serde::{Deserialize, Serialize};

/// The ages that a member reports of its cluster. Unlike times, they can be compared between
/// machines whose clocks differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterAge {
    /// The milliseconds since the restore or recovery that founded the cluster, if there was one.
    pub since_restore_ms: Option<u64>,
    /// The milliseconds for which the member has had a leader, apart from elections.
    pub led_for_ms: u64,
}

impl ClusterAge {
    /// Returns whether this cluster has kept running since before `other` was restored. The restore
    /// has then made a copy, and replaced nothing.
    pub fn has_run_through_restore_of(&self, other: &Self) -> bool {
        other.since_restore_ms.is_some_and(|since_restore_ms| self.led_for_ms > since_restore_ms)
    }

    /// Returns whether the member has nothing to report.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}
