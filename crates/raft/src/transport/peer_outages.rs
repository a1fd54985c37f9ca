//! Rate-limited logging of unreachable members: at most one line per minute for each, however often
//! it is dialled.

use super::{HandshakeRejection, PeerTransportError};
use crate::runtime_abstraction::Instant;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// Grace period before an unreachable member is logged, because members start and stop at different
/// times.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The interval between two log messages about the same unreachable member.
const OUTAGE_REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The members that could not be reached at the last attempt.
#[derive(Debug, Default)]
pub(super) struct PeerOutageTracker(Mutex<BTreeMap<NodeId, PeerOutage>>);

#[derive(Clone, Copy, Debug)]
struct PeerOutage {
    started_at: Instant,
    logged_at: Option<Instant>,
}

impl PeerOutageTracker {
    /// Records a failed connection attempt.
    pub(super) fn record_failure(&self, peer: NodeId, address: &str, error: &PeerTransportError) {
        // A machine that has lost its log finds itself at the address of its former id.
        if let PeerTransportError::HandshakeRejected {
            rejection: HandshakeRejection::SameNodeId(local_id),
            ..
        } = error
            && node_number_from_raft_id(*local_id) == node_number_from_raft_id(peer)
        {
            return;
        }
        let now = Instant::now();
        let mut outages = self.0.lock();
        let outage = outages.entry(peer).or_insert(PeerOutage { started_at: now, logged_at: None });
        // A rejected handshake is logged at once, because waiting will not fix it.
        let is_due = match outage.logged_at {
            Some(logged_at) => now - logged_at >= OUTAGE_REMINDER_INTERVAL,
            None => {
                matches!(error, PeerTransportError::HandshakeRejected { .. })
                    || now - outage.started_at >= OUTAGE_GRACE_PERIOD
            }
        };
        if is_due {
            outage.logged_at = Some(now);
            tracing::warn!(
                peer = node_number_from_raft_id(peer), address, seconds = (now - outage.started_at).as_secs(), %error,
                "a member is unreachable; check that it is running and that its Raft address is accessible"
            );
        }
    }

    /// Records a successful connection.
    pub(super) fn record_success(&self, peer: NodeId) {
        let outage = self.0.lock().remove(&peer);
        if let Some(PeerOutage { started_at, logged_at: Some(_) }) = outage {
            tracing::info!(
                peer = node_number_from_raft_id(peer),
                seconds = started_at.elapsed().as_secs(),
                "a member is reachable again"
            );
        }
    }
}
