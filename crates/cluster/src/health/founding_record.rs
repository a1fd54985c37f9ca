//! A member's stored copy of its cluster's [`ClusterFounding`].
//!
//! A restore or a recovery writes it, and members that join later learn it from health probes. It
//! decides no replicated outcome, so it is not in the log.

use blockraft_membership::ClusterFounding;
use blockraft_pipeline::clock::BlockTimestampClock;
use blockraft_primitives::NodeId;
use blockraft_storage::{MarkerFile, StorageError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The restore or recovery that has founded this member's cluster, if there was one.
#[derive(Debug)]
pub struct FoundingRecord {
    datadir: PathBuf,
    node_id: NodeId,
    founding: Mutex<Option<ClusterFounding>>,
}

/// The content of [`MarkerFile::ClusterFounding`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct FoundingMarker {
    /// The member's Raft id. With a new log, the member may join another cluster.
    node_id: NodeId,
    founding: ClusterFounding,
}

impl FoundingRecord {
    /// Records that a command is making the stopped member `node_id` the founder of a cluster.
    pub fn create(datadir: &Path, node_id: NodeId) -> Result<(), StorageError> {
        let at_ms = BlockTimestampClock::wall_clock_ms();
        let founding = ClusterFounding { at_ms, has_served: false, restored_at_ms: at_ms };
        MarkerFile::ClusterFounding.write(datadir, &FoundingMarker { node_id, founding })
    }

    /// Reads the record of the member with this Raft id.
    pub fn load(datadir: &Path, node_id: NodeId) -> Self {
        let marker = MarkerFile::ClusterFounding.read::<FoundingMarker>(datadir);
        let founding = marker.filter(|marker| marker.node_id == node_id).map(|it| it.founding);
        Self { datadir: datadir.to_owned(), node_id, founding: Mutex::new(founding) }
    }

    /// Returns the founding, or `None` for a cluster that was bootstrapped.
    pub fn get(&self) -> Option<ClusterFounding> {
        *self.founding.lock()
    }

    /// Records that the cluster begins to serve clients now, unless it has served before.
    pub(crate) async fn mark_serving(&self) {
        if let Some(founding) = self.get().filter(|founding| !founding.has_served) {
            let at_ms = founding.at_ms.max(BlockTimestampClock::wall_clock_ms());
            self.store(ClusterFounding { at_ms, has_served: true, ..founding }).await;
        }
    }

    /// Takes over the founding that another member has reported, unless this one has a record.
    pub(super) async fn adopt(&self, reported: ClusterFounding) {
        if self.get().is_none() {
            self.store(reported).await;
        }
    }

    /// Moves a founding that a fast clock has dated into the future back to the present. The
    /// cluster would otherwise go before a later restore.
    pub(super) async fn correct_future_time(&self) {
        let now_ms = BlockTimestampClock::wall_clock_ms();
        if let Some(founding) = self.get().filter(|founding| founding.at_ms > now_ms) {
            let restored_at_ms = founding.restored_at_ms.min(now_ms);
            self.store(ClusterFounding { at_ms: now_ms, restored_at_ms, ..founding }).await;
        }
    }

    /// Returns the milliseconds since the restore or the recovery.
    pub(super) fn since_restore_ms(&self) -> Option<u64> {
        Some(BlockTimestampClock::wall_clock_ms().saturating_sub(self.get()?.restored_at_ms))
    }

    async fn store(&self, founding: ClusterFounding) {
        *self.founding.lock() = Some(founding);

        let datadir = self.datadir.clone();
        let marker = FoundingMarker { node_id: self.node_id, founding };
        let write = move || MarkerFile::ClusterFounding.write(&datadir, &marker);
        // After a restart, the member records its start or learns the founding again.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(%error, "cannot record when this cluster was restored or recovered");
        }
    }
}
