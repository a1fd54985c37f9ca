//! Disaster recovery from a surviving member of a cluster that has permanently lost its majority.

use super::Maintenance;
use crate::NodeError;
use alloy_primitives::B256;
use blockraft_primitives::{LogPosition, NodeId, node_number};
use blockraft_raft::{Member, MembershipChangeError, go_alone, has_lost_entries};
use blockraft_storage::MarkerFile;
use serde::{Deserialize, Serialize};
use std::path::Path;

pub use blockraft_raft::Survivor;

/// Reads the last entry and the membership from the log of a stopped member.
pub fn survey(maintenance: &Maintenance) -> Result<Survivor, NodeError> {
    Ok(blockraft_raft::survey(maintenance.raft_log(), maintenance.applied())?)
}

/// A command that makes a stopped member the only one of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Recovery {
    /// Bootstraps a new cluster with this id, which continues the old chain.
    NewCluster(B256),
    /// Lets the only voter continue from its database, without the entries that its log has lost.
    /// Replicas leave the membership, because they may have those entries.
    AcceptLogLoss,
}

/// The marker file of a cluster recovery that has started.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RecoveryIntent {
    recovery: Recovery,
    node_id: NodeId,
    /// The last entry before the recovery appended its own.
    last: LogPosition,
}

/// The marker file of a cluster recovery that has finished. It replaces the [`RecoveryIntent`], and
/// permits no change.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CompletedRecovery {
    completed: Recovery,
    node_id: NodeId,
    /// The entry that the recovery has appended.
    appended: LogPosition,
}

/// The last step that an interrupted cluster recovery has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Recorded,
    MembershipAppended,
}

impl Recovery {
    /// Returns whether this recovery was interrupted, and the log has gained no other entry since.
    /// The checks that preceded its first change then still hold.
    pub fn is_interrupted(
        self,
        datadir: &Path,
        maintenance: &Maintenance,
        survivor: &Survivor,
    ) -> bool {
        self.stage(datadir, maintenance, survivor).is_some()
    }

    /// Returns whether this cluster recovery has finished, and the log has not changed since.
    pub fn is_complete(
        self,
        datadir: &Path,
        maintenance: &Maintenance,
        survivor: &Survivor,
    ) -> bool {
        MarkerFile::Intent.read(datadir) == Some(self.completion(maintenance, survivor))
    }

    /// Records that the cluster recovery has finished.
    pub fn complete(self, datadir: &Path, maintenance: &Maintenance) -> Result<(), NodeError> {
        let completion = self.completion(maintenance, &survey(maintenance)?);
        Ok(MarkerFile::Intent.write(datadir, &completion)?)
    }

    fn completion(self, maintenance: &Maintenance, survivor: &Survivor) -> CompletedRecovery {
        let node_id = maintenance.identity().node_id;
        CompletedRecovery { completed: self, node_id, appended: survivor.last }
    }

    /// Starts or resumes the cluster recovery. The caller calls [`Self::complete`] after its own
    /// last step. A new cluster id is written first, which isolates the member from the old
    /// cluster.
    pub fn run(
        self,
        datadir: &Path,
        maintenance: &mut Maintenance,
        survivor: &Survivor,
    ) -> Result<(), NodeError> {
        if self.stage(datadir, maintenance, survivor) == Some(Stage::MembershipAppended)
            && !has_lost_log(maintenance, survivor)?
        {
            // This is the last step of `go_alone`.
            return Ok(maintenance.raft_log().save_needed(0)?);
        }
        let node_id = maintenance.identity().node_id;
        let member = own_member(maintenance, survivor)?;
        let intent = RecoveryIntent { recovery: self, node_id, last: survivor.last };
        MarkerFile::Intent.write(datadir, &intent)?;
        if let Self::NewCluster(cluster_id) = self {
            maintenance.set_cluster(cluster_id)?;
        }
        Ok(go_alone(maintenance.raft_log(), maintenance.applied(), node_id, member)?)
    }

    fn stage(
        self,
        datadir: &Path,
        maintenance: &Maintenance,
        survivor: &Survivor,
    ) -> Option<Stage> {
        let intent: RecoveryIntent = MarkerFile::Intent.read(datadir)?;
        let identity = maintenance.identity();
        if intent.recovery != self || intent.node_id != identity.node_id {
            return None;
        }
        // Skipping a log's lost entries can move its end back.
        if survivor.last <= intent.last {
            return Some(Stage::Recorded);
        }
        let is_appended = survivor.last.index <= intent.last.index + 1
            && survivor.members.keys().eq([&identity.node_id])
            && (self == Self::AcceptLogLoss || self == Self::NewCluster(identity.cluster_id));
        is_appended.then_some(Stage::MembershipAppended)
    }
}

/// Returns whether the member's log has lost entries, or the member has taken a new id for that
/// reason and does not vote yet.
pub fn has_lost_log(maintenance: &Maintenance, survivor: &Survivor) -> Result<bool, NodeError> {
    let id = maintenance.identity().node_id;
    let is_former_id = |voter: &u64| *voter != id && node_number(*voter) == node_number(id);
    Ok(survivor.voters.iter().any(is_former_id)
        || has_lost_entries(maintenance.raft_log(), maintenance.applied())?)
}

/// Returns this machine's addresses in the membership, which may list it under an earlier id.
fn own_member(maintenance: &Maintenance, survivor: &Survivor) -> Result<Member, NodeError> {
    let id = maintenance.identity().node_id;
    let earlier =
        survivor.members.iter().find(|(other, _)| node_number(**other) == node_number(id));
    let member = survivor.members.get(&id).or_else(|| earlier.map(|(_, member)| member));
    Ok(member.cloned().ok_or(MembershipChangeError::UnknownMember(id))?)
}
