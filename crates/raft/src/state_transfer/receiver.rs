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

/// The timeout of a request that asks a member to retain its log.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two checks that pulled state is still of use.
const DELIVERY_PAUSE: Duration = Duration::from_millis(100);

/// Sends a request to another member's [`Application::serve_transfer`]. It needs no running Raft on
/// this side.
pub async fn pull(
    transport: &Transport,
    donor: NodeId,
    request: Bytes,
    deadline: Duration,
) -> Result<Bytes, TransportError> {
    transport.request(donor, Plane::Snapshot, PULL, request, deadline).await
}

/// Another member's state, verified and on disk but not yet installed.
pub struct PulledState {
    /// The applied position of the pulled state.
    pub applied: AppliedPosition,
    /// Replaces the application's state by it, durably. It runs on the thread that applies entries.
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
    /// An offer that is not repeated for this long is void.
    offer_lifetime: Duration,
    /// The last offer, unless it was answered with success.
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
        let need = watch::Sender::new(None);
        let ready = Mutex::default();
        Self(Arc::new(Shared { transport, transfers, offer_lifetime, need, ready }))
    }

    /// Completes when [`Self::is_needed`] holds.
    pub async fn needed(&self) {
        let mut need = self.0.need.subscribe();
        while !self.is_needed() {
            need.changed().await.expect("the sender is part of self");
        }
    }

    /// Whether a leader waits for this member to pull the state.
    pub fn is_needed(&self) -> bool {
        let is_recent = |need: &Need| need.offered_at.elapsed() < self.0.offer_lifetime;
        self.0.need.borrow().as_ref().is_some_and(is_recent)
    }

    /// Whether state at this position is needed, and the leader's log still continues it.
    pub fn is_of_use(&self, position: LogPosition) -> bool {
        let cut = self.0.need.borrow().as_ref().and_then(|need| need.cut);
        self.is_needed() && cut <= Some(position.index)
    }

    /// The other members, the leader last.
    pub fn donors(&self) -> Vec<NodeId> {
        self.0.need.borrow().as_ref().map(|need| need.donors.clone()).unwrap_or_default()
    }

    /// Asks all members to keep the log behind `position`, since any of them may lead next. The
    /// hold lapses after
    /// [`crate::RaftConfig::hold_ms`]: call this about once a second.
    pub async fn hold(&self, position: LogPosition) {
        let payload = Bytes::from(encode(&position));
        let send = |member| {
            self.0.transport.request(member, Plane::Snapshot, HOLD, payload.clone(), HOLD_TIMEOUT)
        };
        // A member that is down gets the next one.
        join_all(self.donors().into_iter().map(send)).await;
    }

    /// Publishes the progress, here and on the leader; `None` at the end.
    pub fn report(&self, status: Option<TransferStatus>) {
        self.0.transfers.set(self.0.transport.identity().node_id, status);
    }

    /// Has the state installed with the next offer that it satisfies. Returns `false` if it was
    /// dropped instead: the leader's log does not continue it any more, or it is not needed.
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
                // An installation that has begun is waited for.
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
        // openraft takes no state from a term after the sender's.
        let fits = |state: &mut PulledState| {
            reaches(&state.applied) && state.applied.position.is_some_and(|at| at.term <= term)
        };
        let snapshot = if reaches(&application.applied()) {
            // openraft does not install a snapshot that is already committed here; it only
            // processes the vote.
            Snapshot { meta: offer.meta, snapshot: SnapshotData::Position { members: Vec::new() } }
        } else {
            self.note(&offer);
            let ready = self.0.ready.lock().take_if(fits);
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
        let own = node_number(self.0.transport.identity().node_id);
        let mut donors = Vec::new();
        for (id, address) in offer.members.iter().filter(|(id, _)| node_number(*id) != own) {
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
