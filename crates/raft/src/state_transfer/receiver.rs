//! The receiving side of a state transfer: it handles the leader's offers and installs the state
//! that the application has pulled.

use super::{
    StateTransferRegistry,
    snapshot_offer::{SnapshotOffer, SnapshotOfferResponse},
};
use crate::{
    PeerHandlerError, PeerTrafficClass, PeerTransport, PeerTransportError, RaftApplication,
    codec::encode_postcard,
    message_kinds::{LOG_HOLD_KIND, STATE_PULL_KIND},
    runtime_abstraction::{Instant, timeout},
    state_machine::{StateMachineAdapter, to_snapshot_meta},
    state_machine_trait::DownloadedStateSnapshot,
    status::RaftStateTransferStatus,
    types::{Snapshot, SnapshotData, TypeConfig},
};
use blockraft_primitives::{AppliedLogPosition, NodeId, RaftLogPosition, node_number_from_raft_id};
use bytes::Bytes;
use futures::future::join_all;
use openraft::{Raft, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::sync::{oneshot, watch};

/// The timeout of a request that another member retain its log.
const LOG_HOLD_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks that downloaded state that awaits installation is still usable.
const PULLED_STATE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Sends a state transfer request to the donor's [`RaftApplication::serve_state_transfer`]. It
/// needs no running Raft on this side.
pub async fn pull_state_from(
    transport: &PeerTransport,
    donor: NodeId,
    request: Bytes,
    request_timeout: Duration,
) -> Result<Bytes, PeerTransportError> {
    transport
        .request(donor, PeerTrafficClass::Snapshot, STATE_PULL_KIND, request, request_timeout)
        .await
}

/// The application's handle for pulling state; cheap to clone.
#[derive(Clone, Debug)]
pub struct StateTransferHandle(Arc<StateTransferReceiverInner>);

#[derive(Debug)]
struct StateTransferReceiverInner {
    transport: PeerTransport,
    state_transfers: Arc<StateTransferRegistry>,
    /// The time after which a leader's snapshot offer expires unless it is repeated.
    offer_lifetime: Duration,
    /// The leader's last snapshot offer, until this member has responded to it with success.
    pending_offer: watch::Sender<Option<PendingSnapshotOffer>>,
    staged_state: Mutex<Option<DownloadedStateSnapshot>>,
}

#[derive(Debug)]
struct PendingSnapshotOffer {
    offered_at: Instant,
    leader_purge_index: Option<u64>,
    donors: Vec<NodeId>,
}

impl StateTransferHandle {
    pub(crate) fn new(
        transport: PeerTransport,
        state_transfers: Arc<StateTransferRegistry>,
        offer_lifetime: Duration,
    ) -> Self {
        let pending_offer = watch::Sender::new(None);
        let staged_state = Mutex::default();
        Self(Arc::new(StateTransferReceiverInner {
            transport,
            state_transfers,
            offer_lifetime,
            pending_offer,
            staged_state,
        }))
    }

    /// Waits until a leader needs this member to pull the state.
    pub async fn wait_until_needed(&self) {
        let mut pending_offer = self.0.pending_offer.subscribe();
        while !self.is_needed() {
            pending_offer.changed().await.expect("the sender is part of self");
        }
    }

    /// Whether a leader waits for this member to pull the state.
    pub fn is_needed(&self) -> bool {
        let is_recent = |pending_offer: &PendingSnapshotOffer| {
            pending_offer.offered_at.elapsed() < self.0.offer_lifetime
        };
        self.0.pending_offer.borrow().as_ref().is_some_and(is_recent)
    }

    /// Returns whether state at this position is needed, and the leader's log still has the entries
    /// after it.
    pub fn is_position_usable(&self, position: RaftLogPosition) -> bool {
        let cut = self
            .0
            .pending_offer
            .borrow()
            .as_ref()
            .and_then(|pending_offer| pending_offer.leader_purge_index);
        self.is_needed() && cut <= Some(position.index)
    }

    /// Returns the members from which the state can be pulled, with the leader last.
    pub fn donors(&self) -> Vec<NodeId> {
        self.0
            .pending_offer
            .borrow()
            .as_ref()
            .map(|pending_offer| pending_offer.donors.clone())
            .unwrap_or_default()
    }

    /// Requests that all members retain the log after `position`, since any of them may lead next.
    /// The hold expires after
    /// [`crate::RaftConfig::log_retention_lease_ms`]: call this about once a second.
    pub async fn renew_log_retention_lease(&self, position: RaftLogPosition) {
        let payload = Bytes::from(encode_postcard(&position));
        let send = |member| {
            self.0.transport.request(
                member,
                PeerTrafficClass::Snapshot,
                LOG_HOLD_KIND,
                payload.clone(),
                LOG_HOLD_REQUEST_TIMEOUT,
            )
        };
        // Failures are ignored: a member that is down receives the next renewal.
        join_all(self.donors().into_iter().map(send)).await;
    }

    /// Publishes the state transfer's progress, locally and on the leader. `None` marks its end.
    pub fn report_progress(&self, status: Option<RaftStateTransferStatus>) {
        self.0.state_transfers.set_status(self.0.transport.identity().node_id, status);
    }

    /// Stages the downloaded state for installation with the next snapshot offer that it satisfies,
    /// and waits for that. Returns `false` if it was dropped instead: the leader's log does not
    /// continue it any more, or it is not needed.
    pub async fn deliver_pulled_state(&self, state: DownloadedStateSnapshot) -> bool {
        let Some(position) = state.applied_position.position else { return false };
        let (done, mut installed) = oneshot::channel();
        let install = Box::new(move || {
            (state.install)()?;
            // The caller may have stopped.
            let _ = done.send(());
            Ok(())
        });
        *self.0.staged_state.lock() =
            Some(DownloadedStateSnapshot { applied_position: state.applied_position, install });
        loop {
            match timeout(PULLED_STATE_CHECK_INTERVAL, &mut installed).await {
                Ok(Ok(())) => {
                    // The response to the offer comes later, or never if its connection has ended.
                    self.0.pending_offer.send_replace(None);
                    return true;
                }
                Ok(Err(_)) => return false,
                Err(_) if self.is_position_usable(position) => {}
                // If the installation has already started, the loop waits for it.
                Err(_) => *self.0.staged_state.lock() = None,
            }
        }
    }

    /// Responds to a leader's snapshot offer, in the form of
    /// [`SnapshotOfferResponse::into_wire_form`].
    pub(crate) async fn respond_to_offer(
        &self,
        raft: &Raft<TypeConfig, StateMachineAdapter>,
        application: &dyn RaftApplication,
        offer: SnapshotOffer,
    ) -> Result<(SnapshotOfferResponse, bool), PeerHandlerError> {
        let term = offer.vote.leader_id.term;
        if term < raft.metrics().borrow_watched().current_term {
            return Err(PeerHandlerError(format!(
                "the snapshot offer is outdated, because Raft term {term} has ended"
            )));
        }
        let offered = offer.meta.last_log_id.map(|id| id.index);
        let reaches = |applied: &AppliedLogPosition| applied.position.map(|at| at.index) >= offered;
        // openraft accepts no snapshot from a term after the sender's.
        let is_installable = |state: &mut DownloadedStateSnapshot| {
            reaches(&state.applied_position)
                && state.applied_position.position.is_some_and(|at| at.term <= term)
        };
        let snapshot = if reaches(&application.applied_position()) {
            // openraft does not install a snapshot that is already committed here; it only
            // processes the vote.
            Snapshot { meta: offer.meta, snapshot: SnapshotData::Position { members: Vec::new() } }
        } else {
            self.record_offer(&offer);
            let ready = self.0.staged_state.lock().take_if(is_installable);
            let Some(state) = ready else {
                return Ok(SnapshotOfferResponse::Busy(self.local_status()).into_wire_form());
            };
            let meta = to_snapshot_meta(&state.applied_position)
                .map_err(|e| PeerHandlerError(e.to_string()))?;
            Snapshot { meta, snapshot: SnapshotData::Pulled(state) }
        };
        let response = raft.install_full_snapshot(offer.vote, snapshot).await;
        let response = response.map_err(|error| PeerHandlerError(error.to_string()))?;
        if response.vote == offer.vote {
            self.0.pending_offer.send_replace(None);
        }
        Ok(SnapshotOfferResponse::Done(response).into_wire_form())
    }

    fn record_offer(&self, offer: &SnapshotOffer) {
        let local_number = node_number_from_raft_id(self.0.transport.identity().node_id);
        let mut donors = Vec::new();
        for (id, address) in
            offer.members.iter().filter(|(id, _)| node_number_from_raft_id(*id) != local_number)
        {
            self.0.transport.set_address(*id, address);
            donors.push(*id);
        }
        donors.sort_by_key(|id| *id == offer.vote.leader_id.voted_for);
        self.0.pending_offer.send_replace(Some(PendingSnapshotOffer {
            offered_at: Instant::now(),
            leader_purge_index: offer.cut,
            donors,
        }));
    }

    fn local_status(&self) -> RaftStateTransferStatus {
        let reported =
            self.0.state_transfers.statuses().remove(&self.0.transport.identity().node_id);
        reported.unwrap_or(RaftStateTransferStatus::Running { percent: 0, seconds_left: None })
    }
}
