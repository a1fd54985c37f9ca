//! The receiving side of a state transfer: it handles the leader's offers and installs the state
//! that the application has pulled.

use super::{
    TransferStatus, Transfers,
    offer::{Offer, OfferResponse},
};
use crate::{
    Application, ApplicationError, HandlerError, Plane, Transport, TransportError,
    codec::encode,
    network::{HOLD, PULL},
    runtime::{Instant, timeout},
    state_machine::{SnapshotData, StateMachine, snapshot_meta},
    types::{Snapshot, TypeConfig},
};
use blockraft_primitives::{AppliedPosition, LogPosition, NodeId, node_number};
use bytes::Bytes;
use futures::future::join_all;
use openraft::{Raft, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::{oneshot, watch};

/// The timeout of a log hold request.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks that delivered state is still usable.
const DELIVERY_PAUSE: Duration = Duration::from_millis(100);

/// Sends a state transfer request to the donor's [`Application::serve_transfer`]. It needs no
/// running Raft on this side.
pub async fn pull(
    transport: &Transport,
    donor: NodeId,
    request: Bytes,
    request_timeout: Duration,
) -> Result<Bytes, TransportError> {
    transport.request(donor, Plane::Snapshot, PULL, request, request_timeout).await
}

/// Another member's state, verified and on disk but not yet installed.
pub struct PulledState {
    /// The applied position of the pulled state.
    pub applied: AppliedPosition,
    /// Durably replaces the application's state with the pulled state. It runs on the thread that
    /// applies entries.
    pub install: Box<dyn FnOnce() -> Result<(), ApplicationError> + Send>,
}

impl fmt::Debug for PulledState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PulledState").field("applied", &self.applied).finish_non_exhaustive()
    }
}

/// The application's handle for pulling state; cheap to clone.
#[derive(Clone, Debug)]
pub struct StateTransfer(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    transport: Transport,
    transfers: Arc<Transfers>,
    /// The time after which an offer expires unless it is repeated.
    offer_lifetime: Duration,
    /// The leader's last offer, until this member has responded to it with success.
    need: watch::Sender<Option<Need>>,
    ready: Mutex<Option<PulledState>>,
}

#[derive(Debug)]
struct Need {
    offered_at: Instant,
    cut: Option<u64>,
    donors: Vec<NodeId>,
}

impl StateTransfer {
    pub(crate) fn new(
        transport: Transport,
        transfers: Arc<Transfers>,
        offer_lifetime: Duration,
    ) -> Self {
        let pending_offer = watch::Sender::new(None);
        let ready = Mutex::default();
        Self(Arc::new(Shared { transport, transfers, offer_lifetime, need: pending_offer, ready }))
    }

    /// Waits until a leader needs this member to pull the state.
    pub async fn needed(&self) {
        let mut pending_offer = self.0.need.subscribe();
        while !self.is_needed() {
            pending_offer.changed().await.expect("the sender is part of self");
        }
    }

    /// Whether a leader waits for this member to pull the state.
    pub fn is_needed(&self) -> bool {
        let is_recent =
            |pending_offer: &Need| pending_offer.offered_at.elapsed() < self.0.offer_lifetime;
        self.0.need.borrow().as_ref().is_some_and(is_recent)
    }

    /// Returns whether state at this position is needed, and the leader's log still has the entries
    /// after it.
    pub fn is_of_use(&self, position: LogPosition) -> bool {
        let cut = self.0.need.borrow().as_ref().and_then(|pending_offer| pending_offer.cut);
        self.is_needed() && cut <= Some(position.index)
    }

    /// Returns the members from which the state can be pulled, with the leader last.
    pub fn donors(&self) -> Vec<NodeId> {
        self.0
            .need
            .borrow()
            .as_ref()
            .map(|pending_offer| pending_offer.donors.clone())
            .unwrap_or_default()
    }

    /// Requests that all members retain the log after `position`, since any of them may lead next.
    /// The hold expires after
    /// [`crate::RaftConfig::hold_ms`]: call this about once a second.
    pub async fn hold(&self, position: LogPosition) {
        let payload = Bytes::from(encode(&position));
        let send = |member| {
            self.0.transport.request(member, Plane::Snapshot, HOLD, payload.clone(), HOLD_TIMEOUT)
        };
        // Failures are ignored: a member that is down receives the next renewal.
        join_all(self.donors().into_iter().map(send)).await;
    }

    /// Publishes the state transfer's progress, locally and on the leader. `None` marks its end.
    pub fn report(&self, status: Option<TransferStatus>) {
        self.0.transfers.set(self.0.transport.identity().node_id, status);
    }

    /// Stages the state for installation with the next offer that it satisfies, and waits for that.
    /// Returns `false` if it was dropped instead: the leader's log does not continue it any more,
    /// or it is not needed.
    pub async fn deliver(&self, state: PulledState) -> bool {
        let Some(position) = state.applied.position else { return false };
        let (done, mut installed) = oneshot::channel();
        let install = Box::new(move || {
            (state.install)()?;
            // The caller may have stopped.
            let _ = done.send(());
            Ok(())
        });
        *self.0.ready.lock() = Some(PulledState { applied: state.applied, install });
        loop {
            match timeout(DELIVERY_PAUSE, &mut installed).await {
                Ok(Ok(())) => {
                    // The response to the offer comes later, or never if its connection has ended.
                    self.0.need.send_replace(None);
                    return true;
                }
                Ok(Err(_)) => return false,
                Err(_) if self.is_of_use(position) => {}
                // If the installation has already started, the loop waits for it.
                Err(_) => *self.0.ready.lock() = None,
            }
        }
    }

    /// Responds to a leader's offer, in the form of [`OfferResponse::with_flag`].
    pub(crate) async fn respond(
        &self,
        raft: &Raft<TypeConfig, StateMachine>,
        application: &dyn Application,
        offer: Offer,
    ) -> Result<(OfferResponse, bool), HandlerError> {
        let term = offer.vote.leader_id.term;
        if term < raft.metrics().borrow_watched().current_term {
            return Err(HandlerError(format!("term {term} has ended")));
        }
        let offered = offer.meta.last_log_id.map(|id| id.index);
        let reaches = |applied: &AppliedPosition| applied.position.map(|at| at.index) >= offered;
        // openraft accepts no snapshot from a term after the sender's.
        let is_installable = |state: &mut PulledState| {
            reaches(&state.applied) && state.applied.position.is_some_and(|at| at.term <= term)
        };
        let snapshot = if reaches(&application.applied()) {
            // openraft does not install a snapshot that is already committed here; it only
            // processes the vote.
            Snapshot { meta: offer.meta, snapshot: SnapshotData::Position { members: Vec::new() } }
        } else {
            self.note(&offer);
            let ready = self.0.ready.lock().take_if(is_installable);
            let Some(state) = ready else {
                return Ok(OfferResponse::Busy(self.status()).with_flag());
            };
            let meta = snapshot_meta(&state.applied).map_err(|e| HandlerError(e.to_string()))?;
            Snapshot { meta, snapshot: SnapshotData::Pulled(state) }
        };
        let response = raft.install_full_snapshot(offer.vote, snapshot).await;
        let response = response.map_err(|error| HandlerError(error.to_string()))?;
        if response.vote == offer.vote {
            self.0.need.send_replace(None);
        }
        Ok(OfferResponse::Done(response).with_flag())
    }

    fn note(&self, offer: &Offer) {
        let local_number = node_number(self.0.transport.identity().node_id);
        let mut donors = Vec::new();
        for (id, address) in offer.members.iter().filter(|(id, _)| node_number(*id) != local_number)
        {
            self.0.transport.set_address(*id, address);
            donors.push(*id);
        }
        donors.sort_by_key(|id| *id == offer.vote.leader_id.voted_for);
        self.0.need.send_replace(Some(Need { offered_at: Instant::now(), cut: offer.cut, donors }));
    }

    fn status(&self) -> TransferStatus {
        let reported = self.0.transfers.all().remove(&self.0.transport.identity().node_id);
        reported.unwrap_or(TransferStatus::Running { percent: 0, seconds_left: None })
    }
}
