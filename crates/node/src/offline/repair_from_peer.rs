//! Repairs the shards of a stopped data directory with the state of a running member.

use super::{
    MaintenanceStore, OfflineError, ShardRebuildSource, StateRepairReport, StateScrubProgress,
    StateScrubReport,
    shard_rebuild::{repair_state_with, roll_forward_from_log},
};
use blockraft_pipeline::peers::PeerStateSource;
use blockraft_primitives::node_number_from_raft_id;
use blockraft_raft::{PeerTransport, PeerTransportConfig, TaskSpawner, TransportSecurity};
use blockraft_storage::state_transfer;
use tokio::runtime::Handle;

/// A running member from which a repair fetches state or blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairSourcePeer {
    /// The peer's node number.
    pub id: u64,
    /// The peer's Raft address, as host:port.
    pub address: String,
}

/// Replaces damaged shards like [`super::repair_state`], with the state of a running member. It
/// blocks the calling thread, and sends its requests on `runtime`.
///
/// # Errors
/// The peer cannot be reached, is of another cluster, or its history begins after this member's
/// last block.
pub fn repair_state_from_peer(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
    peer: &RepairSourcePeer,
    security: TransportSecurity,
    runtime: &Handle,
    on_fetch_progress: &mut (dyn FnMut(state_transfer::StateTransferProgress) + Send),
    on_scrub_progress: &(dyn Fn(StateScrubProgress) + Sync),
) -> Result<StateRepairReport, OfflineError> {
    let _context = runtime.enter();
    let spawner = TaskSpawner::default();
    let _stop = spawner.shutdown.clone().drop_guard();
    let config = PeerTransportConfig { security, ..PeerTransportConfig::default() };
    let transport = PeerTransport::new(*maintenance.identity(), config, spawner.clone());
    let failed = |problem: String| OfflineError::SnapshotDownloadFailed { peer: peer.id, problem };
    repair_state_with(maintenance, report, on_scrub_progress, |maintenance, shards| {
        let id = runtime.block_on(transport.identify_node_at(&peer.address));
        let id = id.map_err(|error| failed(error.to_string()))?;
        if node_number_from_raft_id(id) != peer.id {
            return Err(failed(format!(
                "found node {} at {} instead: check the peer's id and address",
                node_number_from_raft_id(id),
                peer.address
            )));
        }
        transport.set_address(id, &peer.address);
        let mut source = PeerStateSource::new(transport.clone(), id, spawner.shutdown.clone());
        let pulled = maintenance.rebuild_from_peer(shards, &mut source, on_fetch_progress);
        pulled.map_err(|error| failed(error.to_string()))?;
        roll_forward_from_log(maintenance, 0)?;
        Ok(ShardRebuildSource::Peer(peer.id))
    })
}
