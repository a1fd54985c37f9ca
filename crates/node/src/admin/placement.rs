//! Where the members of a cluster run. A copy of a cluster has all ids of its original, and differs
//! only in that.

use super::backup::LiveBackupSource;
use blockraft_cluster::health::PeerMonitor;
use blockraft_primitives::NodeId;
use blockraft_raft::applied_cluster_members;
use blockraft_storage::{
    StorageError, Store, datadir_fingerprint, read_datadir_identity,
    state_transfer::{
        StateMachineMetadata, StateTransferError, StateTransferSource, backup::BackupSource,
    },
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Where a member runs. `None` stands for an unknown value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberPlacement {
    /// The address at which the other members reach it.
    pub raft_addr: Option<String>,
    /// The [fingerprint](datadir_fingerprint) of its data directory.
    pub directory: Option<u64>,
}

/// The facts about a cluster that only a running node has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlacementReport {
    /// The chain id of the genesis.
    pub chain_id: Option<u64>,
    /// The fingerprints that the other members have reported, by their Raft ids.
    pub directories: BTreeMap<NodeId, u64>,
    /// The members that the stored membership still has at their addresses from before the cluster
    /// was moved or copied. The leader records the new ones soon after the start.
    pub moving_members: BTreeSet<NodeId>,
}

impl PlacementReport {
    pub(super) fn new(store: &Store, monitor: &PeerMonitor) -> Result<Self, StorageError> {
        // An address stops being a former one only after it has left the membership.
        let former = monitor.former_addresses();
        let mut members = applied_cluster_members(&store.applied_position())?;
        members.retain(|_, addresses| former.contains(&addresses.raft_addr));
        Ok(Self {
            chain_id: Some(store.genesis().spec.chain_id),
            directories: monitor.peer_directories(),
            moving_members: members.into_keys().collect(),
        })
    }
}

/// Returns the members of a running node's cluster, by their Raft ids. A cluster that was restored,
/// recovered or created again shares none of those with its predecessor.
pub fn fetch_member_placements(
    source: &mut LiveBackupSource,
    report: &PlacementReport,
) -> Result<BTreeMap<NodeId, MemberPlacement>, StateTransferError> {
    let own = read_datadir_identity(source.datadir())?.node_id;
    let mut addresses = member_addresses(&source.fetch_position()?)?;
    let raft_addr = addresses.remove(&own);
    if raft_addr.is_none() {
        // A restored member has its predecessor's membership until it has applied its own.
        addresses.clear();
    }
    addresses.retain(|id, _| !report.moving_members.contains(id));

    let directory = datadir_fingerprint(source.datadir());
    let mut members = BTreeMap::from([(own, MemberPlacement { raft_addr, directory })]);
    for (id, address) in addresses {
        let directory = report.directories.get(&id).copied();
        members.insert(id, MemberPlacement { raft_addr: Some(address), directory });
    }
    Ok(members)
}

/// Returns the Raft address of each member at the position of a backup.
pub fn member_addresses(
    position: &StateMachineMetadata,
) -> Result<BTreeMap<NodeId, String>, StorageError> {
    let members = applied_cluster_members(&position.applied)?;
    Ok(members.into_iter().map(|(id, addresses)| (id, addresses.raft_addr)).collect())
}
