//! Disaster recovery from a surviving member of a cluster that has permanently lost its majority.

use super::{MaintenanceStore, OfflineError, RunningClusterPolicy};
use alloy_primitives::B256;
use blockraft_cluster::{health::FoundingRecord, membership::random_raft_id};
use blockraft_primitives::{NodeId, RaftLogPosition, node_number_from_raft_id};
use blockraft_raft::{
    MemberAddresses, MembershipChangeError, force_single_member_cluster, log_has_lost_entries,
};
use blockraft_storage::{MarkerFile, NodeIdentity};
use serde::{Deserialize, Serialize};
use std::path::Path;

pub use blockraft_raft::MemberRaftLogSummary;

/// Reads the last entry and the membership from the log of a stopped member.
pub fn read_raft_log_summary(
    maintenance: &MaintenanceStore,
) -> Result<MemberRaftLogSummary, OfflineError> {
    Ok(blockraft_raft::summarize_member_log(
        maintenance.raft_log(),
        maintenance.applied_position(),
    )?)
}

/// A command that makes a stopped member the only one of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ClusterRecovery {
    /// Founds a new cluster, which continues the old chain. It has this cluster id, which may be
    /// the old one, and the member gets a new Raft id.
    NewCluster(B256),
    /// Lets the only voter continue from its database, without the entries that its log has lost.
    /// Replicas leave the membership, because they may have those entries.
    AcceptLogLoss,
}

/// The marker file of a cluster recovery that has started.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClusterRecoveryIntent {
    recovery: ClusterRecovery,
    node_id: NodeId,
    /// The last log entry before the cluster recovery appended its own.
    last: RaftLogPosition,
}

/// The marker file of a cluster recovery that has finished. It replaces the
/// [`ClusterRecoveryIntent`], and permits no change.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CompletedClusterRecovery {
    completed: ClusterRecovery,
    node_id: NodeId,
    /// The log entry that the cluster recovery has appended.
    appended: RaftLogPosition,
}

/// The last step that an interrupted cluster recovery has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClusterRecoveryStage {
    IntentRecorded,
    MembershipAppended,
}

impl ClusterRecovery {
    /// Returns whether this recovery was interrupted, and the log has gained no other entry since.
    /// The checks that preceded its first change then still hold.
    pub fn is_interrupted(
        self,
        datadir: &Path,
        maintenance: &MaintenanceStore,
        survivor: &MemberRaftLogSummary,
    ) -> bool {
        self.interrupted_stage(datadir, maintenance, survivor).is_some()
    }

    /// Returns whether this cluster recovery has finished, and the log has not changed since.
    pub fn is_complete(
        self,
        datadir: &Path,
        maintenance: &MaintenanceStore,
        survivor: &MemberRaftLogSummary,
    ) -> bool {
        MarkerFile::CommandIntent.read(datadir)
            == Some(self.completion_record(maintenance, survivor))
    }

    /// Records that the cluster recovery has finished.
    pub fn mark_complete(
        self,
        datadir: &Path,
        maintenance: &MaintenanceStore,
    ) -> Result<(), OfflineError> {
        let completion = self.completion_record(maintenance, &read_raft_log_summary(maintenance)?);
        Ok(MarkerFile::CommandIntent.write(datadir, &completion)?)
    }

    fn completion_record(
        self,
        maintenance: &MaintenanceStore,
        survivor: &MemberRaftLogSummary,
    ) -> CompletedClusterRecovery {
        let node_id = maintenance.identity().node_id;
        CompletedClusterRecovery { completed: self, node_id, appended: survivor.last_position }
    }

    /// Starts or resumes the cluster recovery. The caller calls [`Self::mark_complete`] after its
    /// own last step. A new identity is written first, which isolates the member from the old
    /// cluster.
    pub fn run(
        self,
        datadir: &Path,
        maintenance: &mut MaintenanceStore,
        survivor: &MemberRaftLogSummary,
    ) -> Result<(), OfflineError> {
        if self.interrupted_stage(datadir, maintenance, survivor)
            == Some(ClusterRecoveryStage::MembershipAppended)
            && !member_has_lost_raft_log(maintenance, survivor)?
        {
            // This is the last step of `force_single_member_cluster`.
            return Ok(maintenance.raft_log().save_catch_up_index(0)?);
        }

        let mut identity = *maintenance.identity();
        let member = local_member(maintenance, survivor)?;
        if let Self::NewCluster(cluster_id) = self {
            let is_renamed = cluster_id != identity.cluster_id
                || self.is_interrupted(datadir, maintenance, survivor);
            let running_cluster =
                if is_renamed { RunningClusterPolicy::Allow } else { RunningClusterPolicy::Refuse };
            running_cluster.check(&member, &survivor.cluster_members)?;
            let node_id = random_raft_id(node_number_from_raft_id(identity.node_id))?;
            FoundingRecord::create(datadir, node_id)?;
            identity = NodeIdentity { cluster_id, node_id };
        }

        let node_id = identity.node_id;
        let intent =
            ClusterRecoveryIntent { recovery: self, node_id, last: survivor.last_position };
        MarkerFile::CommandIntent.write(datadir, &intent)?;
        maintenance.set_identity(identity)?;
        Ok(force_single_member_cluster(
            maintenance.raft_log(),
            maintenance.applied_position(),
            node_id,
            member,
        )?)
    }

    fn interrupted_stage(
        self,
        datadir: &Path,
        maintenance: &MaintenanceStore,
        survivor: &MemberRaftLogSummary,
    ) -> Option<ClusterRecoveryStage> {
        let intent: ClusterRecoveryIntent = MarkerFile::CommandIntent.read(datadir)?;
        let identity = maintenance.identity();
        if intent.recovery != self || intent.node_id != identity.node_id {
            return None;
        }
        // Skipping a log's lost entries can move its end back.
        if survivor.last_position <= intent.last {
            return Some(ClusterRecoveryStage::IntentRecorded);
        }
        let is_appended = survivor.last_position.index <= intent.last.index + 1
            && survivor.cluster_members.keys().eq([&identity.node_id])
            && (self == Self::AcceptLogLoss || self == Self::NewCluster(identity.cluster_id));
        is_appended.then_some(ClusterRecoveryStage::MembershipAppended)
    }
}

/// Returns whether the member's log has lost entries, or the member has taken a new id for that
/// reason and does not vote yet.
pub fn member_has_lost_raft_log(
    maintenance: &MaintenanceStore,
    survivor: &MemberRaftLogSummary,
) -> Result<bool, OfflineError> {
    let id = maintenance.identity().node_id;
    let is_former_id = |voter: &u64| {
        *voter != id && node_number_from_raft_id(*voter) == node_number_from_raft_id(id)
    };
    Ok(survivor.voters.iter().any(is_former_id)
        || log_has_lost_entries(maintenance.raft_log(), maintenance.applied_position())?)
}

/// Returns this machine's addresses in the membership, which may list it under an earlier id.
fn local_member(
    maintenance: &MaintenanceStore,
    survivor: &MemberRaftLogSummary,
) -> Result<MemberAddresses, OfflineError> {
    let id = maintenance.identity().node_id;
    let earlier = survivor
        .cluster_members
        .iter()
        .find(|(other, _)| node_number_from_raft_id(**other) == node_number_from_raft_id(id));
    let member = survivor.cluster_members.get(&id).or_else(|| earlier.map(|(_, member)| member));
    Ok(member.cloned().ok_or(MembershipChangeError::UnknownMember(id))?)
}
