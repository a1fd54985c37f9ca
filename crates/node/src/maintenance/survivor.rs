//! Disaster recovery from a surviving member of a cluster that has permanently lost its majority.

use super::Maintenance;
use crate::NodeError;
use alloy_primitives::B256;
use blockraft_primitives::node_number;
use blockraft_raft::{Member, MembershipChangeError, go_alone, has_lost_entries};

pub use blockraft_raft::Survivor;

/// Reads the last entry and the membership from the log of a stopped member.
pub fn survey(maintenance: &Maintenance) -> Result<Survivor, NodeError> {
    Ok(blockraft_raft::survey(maintenance.raft_log(), maintenance.applied())?)
}

/// Makes a stopped member the sole founder of a new cluster that continues the old chain. The first step isolates it from any
/// returning members of the old cluster, so an interrupted call can safely be repeated.
pub fn found_cluster(
    maintenance: &mut Maintenance,
    survivor: &Survivor,
    cluster_id: B256,
) -> Result<(), NodeError> {
    let member = own_member(maintenance, survivor)?;
    maintenance.set_cluster(cluster_id)?;
    Ok(go_alone(
        maintenance.raft_log(),
        maintenance.applied(),
        maintenance.identity().node_id,
        member,
    )?)
}

/// Whether the member's log has lost entries, or the member has taken a new id for that reason and does not vote yet.
pub fn has_lost_log(maintenance: &Maintenance, survivor: &Survivor) -> Result<bool, NodeError> {
    let id = maintenance.identity().node_id;
    let is_former_id = |voter: &u64| *voter != id && node_number(*voter) == node_number(id);
    Ok(survivor.voters.iter().any(is_former_id)
        || has_lost_entries(maintenance.raft_log(), maintenance.applied())?)
}

/// Lets the only voter of a cluster continue from its database, without the entries that its log has lost. Replicas leave the
/// membership, because they may have those entries.
pub fn accept_log_loss(maintenance: &Maintenance, survivor: &Survivor) -> Result<(), NodeError> {
    let (id, member) = (maintenance.identity().node_id, own_member(maintenance, survivor)?);
    Ok(go_alone(maintenance.raft_log(), maintenance.applied(), id, member)?)
}

/// Returns this machine's addresses in the membership, which may list it under an earlier id.
fn own_member(maintenance: &Maintenance, survivor: &Survivor) -> Result<Member, NodeError> {
    let id = maintenance.identity().node_id;
    let earlier =
        survivor.members.iter().find(|(other, _)| node_number(**other) == node_number(id));
    let member = survivor.members.get(&id).or_else(|| earlier.map(|(_, member)| member));
    Ok(member.cloned().ok_or(MembershipChangeError::UnknownMember(id))?)
}
