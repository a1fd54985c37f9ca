//! The receiving side of Raft's network: handles other members' messages.

use super::{
    Contact, Probes,
    message::{APPEND, COMPARE, HOLD, OFFER, PRE_VOTE, PROBE, PULL, TRANSFER, VOTE, decode_append},
    wire::{AppendOutcome, VoteMessage, Wire},
};
use crate::{
    Application, Handler, HandlerError, Plane, Spawner, StateTransfer,
    codec::{decode, encode},
    quarantine::{Quarantine, refusal},
    runtime,
    state_machine::StateMachine,
    state_transfer::{offer::Offer, retention::Holds},
    types::{SnapshotMeta, TypeConfig, Vote},
};
use blockraft_membership::{Admission, EntryId};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{Raft, async_runtime::watch::WatchReceiver};
use serde::Serialize;
use std::{fmt::Display, future::ready, sync::Arc};

/// Handles requests on Raft's planes and forwards the others to the node's handler.
pub(crate) struct RaftHandler {
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) snapshots: Arc<SnapshotHandler>,
    pub(crate) contact: Arc<Contact>,
    pub(crate) probes: Arc<Probes>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) data: Arc<dyn Handler>,
}

impl Handler for RaftHandler {
    fn handle(
        &self,
        peer: NodeId,
        plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        match plane {
            Plane::Data | Plane::Execution => self.data.handle(peer, plane, kind, payload),
            Plane::Control if kind == PROBE => {
                ready(Ok(self.probes.respond(self.quarantine.is_active()))).boxed()
            }
            Plane::Control if kind == COMPARE => {
                let ids = decode::<Vec<EntryId>>(&payload);
                ready(answer(ids.map(|ids| self.quarantine.compare(&ids)))).boxed()
            }
            Plane::Control | Plane::Replication => {
                let raft = self.raft.clone();
                let contact = Arc::clone(&self.contact);
                let quarantine = Arc::clone(&self.quarantine);
                async move {
                    match kind {
                        APPEND => append(&raft, &contact, &quarantine, payload).await,
                        _ => election_request(&raft, &quarantine, peer, kind, payload).await,
                    }
                }
                .boxed()
            }
            Plane::Snapshot => {
                let raft = self.raft.clone();
                let handler = Arc::clone(&self.snapshots);
                async move { handler.respond(&raft, peer, kind, payload).await }.boxed()
            }
        }
    }
}

async fn append(
    raft: &Raft<TypeConfig, StateMachine>,
    contact: &Contact,
    quarantine: &Quarantine,
    payload: Bytes,
) -> Result<Bytes, HandlerError> {
    let mut request = decode_append(payload).map_err(refused)?;
    let entries = request.entries.iter().map(|entry| entry.log_id);
    let ids = request.prev_log_id.into_iter().chain(entries).chain(request.leader_commit);
    let admission = quarantine.admit(&request.vote, ids);
    match admission {
        Admission::Follow => {}
        Admission::Observe => {
            request.prev_log_id = None;
            request.leader_commit = None;
            request.entries.clear();
        }
        Admission::Ignore => return Err(refusal()),
    }
    let leader = request.vote.leader_id().voted_for;
    let response = raft.append_entries(request).await.map(AppendOutcome::new);
    if !matches!(response, Err(_) | Ok(AppendOutcome::HigherVote(_))) {
        contact.hear(leader);
        if admission == Admission::Observe {
            return Err(refusal());
        }
    }
    respond(response)
}

async fn election_request(
    raft: &Raft<TypeConfig, StateMachine>,
    quarantine: &Quarantine,
    peer: NodeId,
    kind: u8,
    payload: Bytes,
) -> Result<Bytes, HandlerError> {
    match kind {
        VOTE | PRE_VOTE if !quarantine.may_vote_for(peer) => Err(refusal()),
        TRANSFER if quarantine.is_active() => Err(refusal()),
        VOTE | PRE_VOTE => {
            let local_vote = raft.metrics().borrow_watched().vote;
            let request =
                VoteMessage::from_bytes(&payload).map_err(refused)?.into_request(local_vote);
            if kind == VOTE {
                respond(raft.vote(request).await)
            } else {
                respond(raft.pre_vote(request).await)
            }
        }
        TRANSFER => {
            respond(raft.handle_transfer_leader(Wire::from_bytes(&payload).map_err(refused)?).await)
        }
        unknown => Err(HandlerError(format!("unknown raft message {unknown}"))),
    }
}

/// Handles the requests on the snapshot plane: snapshot offers, log holds and state pulls.
pub(crate) struct SnapshotHandler {
    pub(crate) application: Arc<dyn Application>,
    pub(crate) transfer: StateTransfer,
    pub(crate) holds: Arc<Holds>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) spawner: Spawner,
}

impl SnapshotHandler {
    async fn respond(
        &self,
        raft: &Raft<TypeConfig, StateMachine>,
        peer: NodeId,
        kind: u8,
        payload: Bytes,
    ) -> Result<Bytes, HandlerError> {
        match kind {
            OFFER => {
                let offer: Offer = decode(&payload).map_err(refused)?;
                self.admit(&offer.vote, &offer.meta)?;
                answer(self.transfer.respond(raft, &*self.application, offer).await)
            }
            HOLD => {
                self.holds.renew(peer, decode(&payload).map_err(refused)?);
                Ok(Bytes::new())
            }
            PULL if self.quarantine.is_active() => Err(refusal()),
            PULL => {
                let application = Arc::clone(&self.application);
                let serve = move || application.serve_transfer(peer, &payload);
                runtime::run_blocking(&self.spawner.tasks, serve).await.map_err(refused)?
            }
            unknown => Err(HandlerError(format!("unknown snapshot message {unknown}"))),
        }
    }

    /// Refuses a snapshot that contradicts this member's committed entries, and any snapshot during
    /// a quarantine.
    fn admit(&self, vote: &Vote, meta: &SnapshotMeta) -> Result<(), HandlerError> {
        match self.quarantine.admit(vote, meta.last_log_id.into_iter()) {
            Admission::Follow => Ok(()),
            Admission::Observe | Admission::Ignore => Err(refusal()),
        }
    }
}

fn respond<E: Display>(result: Result<impl Wire, E>) -> Result<Bytes, HandlerError> {
    result.map(Wire::into_bytes).map_err(refused)
}

fn answer<T: Serialize, E: Display>(result: Result<T, E>) -> Result<Bytes, HandlerError> {
    result.map(|value| encode(&value).into()).map_err(refused)
}

fn refused(error: impl Display) -> HandlerError {
    HandlerError(error.to_string())
}
