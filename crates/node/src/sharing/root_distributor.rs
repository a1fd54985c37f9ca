//! Distributes subtrie hashing to the members that own the partitions, while the block's thread hashes this node's own.

use crate::sharing::{
    job_runner::{JobMetrics, JobRunner},
    watcher::ClusterWatcher,
};
use alloy_primitives::Bytes;
use blockraft_primitives::PartitionSet;
use blockraft_protocol::{Distribution, Hashing, JobId, JobTracker, RootWork};
use blockraft_raft::{Spawner, Transport};
use std::sync::Arc;

const METRICS: JobMetrics = JobMetrics {
    units: "blockraft_root_units_total",
    refusals: "blockraft_root_units_refused_total",
    decisions: "blockraft_root_decisions_total",
    map_epoch: "blockraft_root_partition_map_epoch",
};

/// Distributes the hashing of blocks across members.
#[derive(Clone, Debug)]
pub(crate) struct RootDistributor(Arc<JobRunner<Hashing>>);

/// A block whose hashing is shared out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RootJob {
    id: JobId,
    /// Number of this node's share.
    share: u32,
    /// The partitions that this node hashes.
    pub(crate) own: PartitionSet,
}

impl RootDistributor {
    /// Creates the distributor of a node that hashes on `threads` threads. Call it within the runtime that its messages travel
    /// in.
    pub(crate) fn new(
        transport: Transport,
        spawner: Spawner,
        threads: usize,
        distribution: Distribution,
    ) -> Self {
        let identity = transport.identity();
        let tracker = JobTracker::<Hashing>::new(
            identity.node_id,
            identity.cluster_id,
            threads,
            distribution,
        );
        Self(JobRunner::new(transport, spawner, tracker))
    }

    /// Follows members, leadership and applied blocks, until the node stops.
    pub(crate) async fn follow(self, watcher: ClusterWatcher) {
        self.0.follow(watcher).await;
    }

    /// Whether any block's hashing might be shared out.
    pub(crate) fn may_share(&self) -> bool {
        self.0.with_tracker(|tracker| tracker.local_reason().is_none())
    }

    /// Sends members a block's changes in their partitions, if that is predicted to be faster. `encode` gives the changes in some
    /// partitions.
    pub(crate) fn begin(
        &self,
        work: &RootWork,
        encode: impl Fn(&PartitionSet) -> Bytes,
    ) -> Option<RootJob> {
        let id = self.0.begin(|tracker, now| tracker.begin(now, work, encode)).ok()?;
        let (share, own) = self.0.next_own(id)?;
        Some(RootJob { id, share, own })
    }

    /// Waits until all members have answered, the time is up, or this node no longer leads. Returns the encoded roots by
    /// partitions. This node's own share took `own_ns`.
    pub(crate) fn wait_for_roots(&self, job: &RootJob, own_ns: u64) -> Vec<(PartitionSet, Bytes)> {
        self.0.report_own_share(job.id, job.share, own_ns);
        let has_own = self.0.wait(job.id);
        assert!(!has_own, "this node has one share of the hashing");
        let roots = self.0.take_results(job.id);
        roots.into_iter().map(|(partitions, bytes)| (partitions, bytes.into())).collect()
    }

    /// Records how long this node took to write and hash some keys.
    pub(crate) fn record_hashing(&self, keys: u64, took_ns: u64) {
        self.0.with_tracker(|tracker| {
            tracker.record_hashing(keys, took_ns);
            METRICS.publish(tracker);
        });
    }
}
