//! Finds the members that can append to their logs. A disk that hangs or has turned read-only goes
//! unnoticed until something is written to it.

use super::RaftNode;
use crate::runtime_abstraction::timeout;
use blockraft_primitives::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use std::{collections::BTreeSet, time::Duration};

impl RaftNode {
    /// Proposes an entry without effect, and waits up to `wait_max` until it is applied. Returns an
    /// index that no member had stored before the call.
    pub async fn append_trial_entry(&self, wait_max: Duration) -> u64 {
        let index = self.last_log_index().map_or(0, |last| last + 1);
        // After a failure, `members_with_entry` shows which members have stored it.
        let _ = timeout(wait_max, self.raft.write_blank()).await;
        index
    }

    /// Returns the members that have durably stored the entry at `index`, which may include this
    /// one. Only a leader knows any.
    pub fn members_with_entry(&self, index: u64) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let progress = metrics.replication.iter().flatten();
        progress
            .filter(|(_, matched)| matched.as_ref().is_some_and(|last| last.index >= index))
            .map(|(id, _)| *id)
            .collect()
    }
}
