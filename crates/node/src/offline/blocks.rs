//! Repairs the stored blocks of a stopped data directory.

use super::{Maintenance, SnapshotPeer};
use crate::{
    error::NodeError,
    maintenance::blocks::{FetchBlocks, serve, source_channel},
    peers,
    worker::on_worker,
};
use blockraft_raft::{Security, Spawner, Transport, TransportConfig};

/// Repairs the blocks and the index that a scrub has found damaged. The blocks are fetched from a
/// running member, if one is given. Returns the directory and the number of repaired blocks.
///
/// # Errors
/// The member cannot be reached, or its blocks are of another chain.
pub async fn repair_blocks(
    maintenance: Maintenance,
    peer: Option<(&SnapshotPeer, Security)>,
) -> Result<(Maintenance, u64), NodeError> {
    let spawner = Spawner::default();
    let _stop = spawner.stop.clone().drop_guard();
    let mut member = None;
    if let Some((peer, security)) = peer {
        let config = TransportConfig { security, ..TransportConfig::default() };
        let transport = Transport::new(*maintenance.identity(), config, spawner);
        let id = transport.identify(&peer.address).await.map_err(|error| {
            NodeError::NoSource(format!("node {} at {}: {error}", peer.id, peer.address))
        })?;
        transport.set_address(id, &peer.address);
        member = Some((transport, id));
    }
    let (mut source, requests) = source_channel();
    let repairing = on_worker(move || {
        let repaired = maintenance.repair_blocks(&mut source)?;
        Ok((maintenance, repaired))
    });
    let member = member.as_ref();
    let fetch = |blocks| async move {
        let Some((transport, id)) = member else { return Vec::new() };
        let fetched = peers::ask(transport, *id, &FetchBlocks::First(blocks)).await;
        fetched
            .inspect_err(|error| {
                tracing::warn!(
                    %error,
                    "failed to fetch blocks from a peer; check that it is running"
                )
            })
            .unwrap_or_default()
    };
    tokio::join!(repairing, serve(requests, fetch)).0
}
