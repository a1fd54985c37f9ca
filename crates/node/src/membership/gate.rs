//! Refuses the requests of members whose release cannot share this cluster.
//!
//! Such a release cannot be trusted to exclude itself: it may predate the upgrade window, or start
//! on a directory whose settings it cannot read. The other members therefore send it no Raft
//! messages and refuse those that it sends, as if it were down.

use crate::{
    compat::unsupported,
    health::{monitor::PeerMonitor, probe::Probe},
    peers::Kind,
};
use blockraft_primitives::NodeId;
use blockraft_raft::{Handler, HandlerError, Plane};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a vote or a heartbeat on a new connection waits for a probe of its sender. Over a
/// longer round trip only the periodic probes are used, so that elections stay quick.
const CHECK_WAIT: Duration = Duration::from_millis(50);
/// How long the startup request of an unsupported release waits for a probe of its sender. Its
/// sender waits one second for the response.
const STARTUP_CHECK_WAIT: Duration = Duration::from_millis(500);

/// A transport handler that refuses the requests of incompatible releases, and passes all others to
/// `inner`.
pub(crate) struct ProgramGate {
    pub(crate) monitor: Arc<PeerMonitor>,
    pub(crate) inner: Arc<dyn Handler>,
}

impl Handler for ProgramGate {
    fn handle(
        &self,
        peer: NodeId,
        plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        if unsupported::is_retired_request(plane, kind, &payload) {
            self.monitor.mark_unsupported(peer, Instant::now());
            return ready(Err(HandlerError(unsupported::refusal(peer)))).boxed();
        }
        if unsupported::is_startup_request(plane, kind, &payload)
            && needs_check(&self.monitor, peer)
        {
            let monitor = self.monitor.clone();
            let inner = self.inner.clone();
            return async move {
                check(&monitor, peer, STARTUP_CHECK_WAIT).await;
                // After a refusal, the peer would assume that no member has a log, and bootstrap a
                // cluster.
                inner.handle(peer, plane, kind, payload).await
            }
            .boxed();
        }
        if plane == Plane::Control && needs_check(&self.monitor, peer) {
            let monitor = self.monitor.clone();
            let inner = self.inner.clone();
            return async move {
                check(&monitor, peer, CHECK_WAIT).await;
                admit(&monitor, peer, plane, kind)?;
                inner.handle(peer, plane, kind, payload).await
            }
            .boxed();
        }
        match admit(&self.monitor, peer, plane, kind) {
            Ok(()) => self.inner.handle(peer, plane, kind, payload),
            Err(refusal) => ready(Err(refusal)).boxed(),
        }
    }
}

/// Returns whether the peer has dialled since its last probe. A restarted process must dial again,
/// so a peer that has not still runs the release that was probed.
fn needs_check(monitor: &PeerMonitor, peer: NodeId) -> bool {
    let dialled = monitor.peers.transport.silence_of_callers(|id| id == peer);
    let probed_at = monitor.table().rows.get(&peer).and_then(|row| row.probed_at);
    probed_at.is_none_or(|at| dialled.is_some_and(|dialled| dialled < at.elapsed()))
}

/// Probes a peer for at most `probe_timeout`. The result is recorded in the peer table.
async fn check(monitor: &PeerMonitor, peer: NodeId, probe_timeout: Duration) {
    let sent_at = Instant::now();
    let _ = timeout(probe_timeout, monitor.probe(peer, Probe::default())).await;
    // Later messages on this connection do not wait again, even if the peer was silent.
    monitor.table().row(peer).probed_at = Some(sent_at);
}

fn admit(monitor: &PeerMonitor, peer: NodeId, plane: Plane, kind: u8) -> Result<(), HandlerError> {
    let table = monitor.table();
    let Some(reason) = table.excluded.get(&peer) else { return Ok(()) };
    // A peer that was just upgraded would mistake a refused probe for an unsupported release here.
    // Introductions keep a restored node from serving a second chain.
    let is_always_served = [Kind::Fitness as u8, Kind::Introduction as u8].contains(&kind);
    let is_served = matches!(plane, Plane::Data | Plane::Execution)
        && (is_always_served || !table.is_unsupported(peer));
    if is_served { Ok(()) } else { Err(HandlerError(reason.clone())) }
}
