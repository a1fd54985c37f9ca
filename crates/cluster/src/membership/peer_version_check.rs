//! Refuses the requests of members whose release cannot share this cluster.
//!
//! Such a release cannot be trusted to exclude itself, because it may start on a directory whose
//! settings it cannot read. The other members therefore send it no Raft messages and refuse those
//! that it sends, as if it were down.

use crate::health::{peer_monitor::PeerMonitor, probe::HealthProbe};
use blockraft_primitives::NodeId;
use blockraft_raft::{PeerHandlerError, PeerRequestHandler, PeerTrafficClass};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use std::{fmt, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a vote or a heartbeat on a new connection waits for a probe of its sender. Over a
/// longer round trip only the periodic probes are used, so that elections stay quick.
const RELEASE_CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// A transport handler that refuses the requests of incompatible releases, and passes all others to
/// `inner`.
pub struct PeerVersionFilter {
    /// The latest responses of the other members.
    pub monitor: Arc<PeerMonitor>,
    /// Serves the requests that pass the check.
    pub inner: Arc<dyn PeerRequestHandler>,
}

impl fmt::Debug for PeerVersionFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerVersionFilter").finish_non_exhaustive()
    }
}

impl PeerRequestHandler for PeerVersionFilter {
    fn handle(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>> {
        if plane == PeerTrafficClass::Control && needs_release_check(&self.monitor, peer) {
            let monitor = self.monitor.clone();
            let inner = self.inner.clone();
            return async move {
                probe_peer_release(&monitor, peer).await;
                check_peer_allowed(&monitor, peer, plane)?;
                inner.handle(peer, plane, kind, payload).await
            }
            .boxed();
        }
        match check_peer_allowed(&self.monitor, peer, plane) {
            Ok(()) => self.inner.handle(peer, plane, kind, payload),
            Err(refusal) => ready(Err(refusal)).boxed(),
        }
    }
}

/// Returns whether the peer has dialled since its last probe. A restarted process must dial again,
/// so a peer that has not still runs the release that was probed.
fn needs_release_check(monitor: &PeerMonitor, peer: NodeId) -> bool {
    let dialled = monitor.peers.transport.time_since_inbound_connection(|id| id == peer);
    let probed_at = monitor.lock_table().rows.get(&peer).and_then(|row| row.probed_at);
    probed_at.is_none_or(|at| dialled.is_some_and(|dialled| dialled < at.elapsed()))
}

/// Probes a peer for at most [`RELEASE_CHECK_TIMEOUT`]. The result is recorded in the peer table.
async fn probe_peer_release(monitor: &PeerMonitor, peer: NodeId) {
    let sent_at = Instant::now();
    let _ = timeout(RELEASE_CHECK_TIMEOUT, monitor.probe(peer, HealthProbe::default())).await;
    // Later messages on this connection do not wait again, even if the peer was silent.
    monitor.lock_table().row_mut(peer).probed_at = Some(sent_at);
}

fn check_peer_allowed(
    monitor: &PeerMonitor,
    peer: NodeId,
    plane: PeerTrafficClass,
) -> Result<(), PeerHandlerError> {
    // Probes notice an upgrade, and introductions keep a restored node from serving a second chain.
    if matches!(plane, PeerTrafficClass::Data | PeerTrafficClass::Execution) {
        return Ok(());
    }
    match monitor.lock_table().excluded.get(&peer) {
        Some(reason) => Err(PeerHandlerError(reason.clone())),
        None => Ok(()),
    }
}
