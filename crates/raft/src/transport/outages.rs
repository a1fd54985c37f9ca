//! Rate-limited logging of unreachable members: at most one line per minute for each, however often
//! it is dialled.

use super::{Rejection, TransportError};
use crate::runtime::Instant;
use blockraft_primitives::{NodeId, node_number};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// Grace period before an unreachable member is logged, because members start and stop at different
/// times.
const GRACE: Duration = Duration::from_secs(3);
/// The interval between two log messages about the same unreachable member.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The members that could not be reached at the last attempt.
#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<BTreeMap<NodeId, Outage>>);

#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Instant,
    said: Option<Instant>,
}

impl Outages {
    /// Records a failed connection attempt.
    pub(super) fn failed(&self, peer: NodeId, address: &str, error: &TransportError) {
        // A machine that has lost its log finds itself at the address of its former id.
        if let TransportError::Rejected { rejection: Rejection::SameNode(local_id), .. } = error
            && node_number(*local_id) == node_number(peer)
        {
            return;
        }
        let now = Instant::now();
        let mut outages = self.0.lock();
        let outage = outages.entry(peer).or_insert(Outage { since: now, said: None });
        // A rejected handshake is logged at once, because waiting will not fix it.
        let is_due = match outage.said {
            Some(logged_at) => now - logged_at >= REMINDER_INTERVAL,
            None => matches!(error, TransportError::Rejected { .. }) || now - outage.since >= GRACE,
        };
        if is_due {
            outage.said = Some(now);
            tracing::warn!(
                peer = node_number(peer), address, seconds = (now - outage.since).as_secs(), %error,
                "a member is unreachable; check that it is running and that its Raft address is accessible"
            );
        }
    }

    /// Records a successful connection.
    pub(super) fn reached(&self, peer: NodeId) {
        let outage = self.0.lock().remove(&peer);
        if let Some(Outage { since, said: Some(_) }) = outage {
            tracing::info!(
                peer = node_number(peer),
                seconds = since.elapsed().as_secs(),
                "a member is reachable again"
            );
        }
    }
}
