//! Repairs the stored blocks of a stopped data directory.

use super::{MaintenanceStore, OfflineError, RepairSourcePeer};
use blockraft_cluster::maintenance::{
    FetchBlocksRequest, block_fetch_channel, serve_block_requests,
};
use blockraft_pipeline::{peers, run_blocking_task};
use blockraft_raft::{PeerTransport, PeerTransportConfig, TaskSpawner, TransportSecurity};

/// Repairs the blocks and the index that a scrub has found damaged. The blocks are fetched from a
/// running member, if one is given. Returns the directory and the number of repaired blocks.
///
/// # Errors
/// The member cannot be reached, or its blocks are of another chain.
pub async fn repair_stored_blocks(
    maintenance: MaintenanceStore,
    peer: Option<(&RepairSourcePeer, TransportSecurity)>,
) -> Result<(MaintenanceStore, u64), OfflineError> {
    let spawner = TaskSpawner::default();
    let _stop = spawner.shutdown.clone().drop_guard();
    let mut member = None;
    if let Some((peer, security)) = peer {
        let config = PeerTransportConfig { security, ..PeerTransportConfig::default() };
        let transport = PeerTransport::new(*maintenance.identity(), config, spawner);
        let id = transport.identify_node_at(&peer.address).await.map_err(|error| {
            OfflineError::NoRebuildSource(format!("node {} at {}: {error}", peer.id, peer.address))
        })?;
        transport.set_address(id, &peer.address);
        member = Some((transport, id));
    }
    let (mut source, requests) = block_fetch_channel();
    let repairing = run_blocking_task(move || {
        let repaired = maintenance.repair_blocks(&mut source)?;
        Ok((maintenance, repaired))
    });
    let member = member.as_ref();
    let fetch = |blocks| async move {
        let Some((transport, id)) = member else { return Vec::new() };
        let fetched =
            peers::send_peer_request(transport, *id, &FetchBlocksRequest::First(blocks)).await;
        fetched
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    "failed to fetch blocks from a peer; check that it is running"
                )
            })
            .unwrap_or_default()
    };
    tokio::join!(repairing, serve_block_requests(requests, fetch)).0
}
