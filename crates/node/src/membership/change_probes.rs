//! The probes with which the leader checks a membership command. Raft counts a member as responsive
//! for three seconds after its last message, which is too long ago to stake the majority on.

use crate::health::{peer_monitor::PeerMonitor, probe::HealthProbe};
use blockraft_primitives::NodeId;
use futures::future::join_all;
use std::collections::BTreeSet;

/// Probes members, and returns those that respond.
pub(super) async fn probe_members(monitor: &PeerMonitor, ids: Vec<NodeId>) -> BTreeSet<NodeId> {
    let probe = HealthProbe { is_for_readiness: true, ..HealthProbe::default() };
    let probes = ids.into_iter().map(|id| async move {
        monitor.probe(id, probe).await.ok()?;
        Some(id)
    });
    join_all(probes).await.into_iter().flatten().collect()
}
