//! Repairs the shards of a stopped data directory with the state of a running member.

use super::{
    Maintenance, Progress, RepairReport, ScrubReport, Source,
    rebuild::{repair_with, roll_forward},
};
use crate::{
    compat::unsupported,
    error::NodeError,
    peers::pull::{self, PeerSource},
};
use blockraft_primitives::node_number;
use blockraft_raft::{Security, Spawner, Transport, TransportConfig};
use blockraft_storage::transfer::{self, Request};
use tokio::runtime::Handle;

/// A running member from which a repair fetches state or blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPeer {
    /// The peer's node number.
    pub id: u64,
    /// The peer's Raft address, as host:port.
    pub address: String,
}

/// Replaces damaged shards like [`super::repair`], with the state of a running member. It blocks
/// the calling thread, and sends its requests on `runtime`.
///
/// # Errors
/// The peer cannot be reached, is of another cluster, or its history begins after this member's
/// last block.
pub fn repair_from_peer(
    maintenance: &mut Maintenance,
    report: &ScrubReport,
    peer: &SnapshotPeer,
    security: Security,
    runtime: &Handle,
    on_fetch_progress: &mut (dyn FnMut(transfer::Progress) + Send),
    on_scrub_progress: impl Fn(Progress) + Sync,
) -> Result<RepairReport, NodeError> {
    let _context = runtime.enter();
    let spawner = Spawner::default();
    let _stop = spawner.stop.clone().drop_guard();
    let config = TransportConfig { security, ..TransportConfig::default() };
    let transport = Transport::new(*maintenance.identity(), config, spawner.clone());
    let failed = |problem: String| NodeError::PeerSnapshot { peer: peer.id, problem };
    repair_with(maintenance, report, on_scrub_progress, |maintenance, shards| {
        let id = runtime.block_on(transport.identify(&peer.address));
        let id = id.map_err(|error| failed(error.to_string()))?;
        if node_number(id) != peer.id {
            return Err(failed(format!(
                "found node {} at {} instead: check the peer's id and address",
                node_number(id),
                peer.address
            )));
        }
        transport.set_address(id, &peer.address);
        let probe = runtime.block_on(pull::fetch(&transport, id, Request::Summary));
        if probe.is_err_and(|error| unsupported::serves_no_parts(&error)) {
            return Err(failed(
                "the peer's release is too old to serve the state: upgrade it".to_owned(),
            ));
        }
        let mut source = PeerSource::new(transport.clone(), id, spawner.stop.clone());
        let pulled = maintenance.rebuild_from(shards, &mut source, on_fetch_progress);
        pulled.map_err(|error| failed(error.to_string()))?;
        roll_forward(maintenance, 0)?;
        Ok(Source::Peer(peer.id))
    })
}
