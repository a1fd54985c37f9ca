//! The receiving side of Raft's network: handles other members' messages.

use super::{
    HealthProber, LastLeaderContact,
    append_backlog::AppendBacklog,
    message::decode_append_request,
    wire_format::{RaftWireMessage, WireAppendResponse, WireVoteRequest},
};
use crate::{
    PeerHandlerError, PeerRequestHandler, PeerTrafficClass, RaftApplication, StateTransferHandle,
    TaskSpawner,
    codec::{decode_postcard, encode_postcard, estimate_entry_bytes},
    diverged_log_quarantine::{SharedMemberQuarantine, quarantine_error},
    log::retention_holds::LogRetentionHolds,
    message_kinds::{
        APPEND_REQUEST_KIND, HEALTH_PROBE_KIND, LEADERSHIP_TRANSFER_KIND, LOG_COMPARISON_KIND,
        LOG_HOLD_KIND, PRE_VOTE_REQUEST_KIND, SNAPSHOT_OFFER_KIND, STATE_PULL_KIND,
        VOTE_REQUEST_KIND,
    },
    runtime_abstraction,
    state_machine::StateMachineAdapter,
    state_transfer::snapshot_offer::SnapshotOffer,
    types::{SnapshotMeta, TypeConfig, Vote},
};
use blockraft_membership::{LeaderMessageVerdict, RaftEntryId};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{Raft, async_runtime::watch::WatchReceiver};
use serde::Serialize;
use std::{fmt::Display, future::ready, sync::Arc};

/// Handles Raft's own peer requests, and forwards all others to the node's handler.
pub(crate) struct RaftRequestHandler {
    pub(crate) raft: Raft<TypeConfig, StateMachineAdapter>,
    pub(crate) snapshot_handler: Arc<SnapshotRequestHandler>,
    pub(crate) leader_contact: Arc<LastLeaderContact>,
    pub(crate) prober: Arc<HealthProber>,
    pub(crate) quarantine: Arc<SharedMemberQuarantine>,
    pub(crate) append_backlog: Arc<AppendBacklog>,
    pub(crate) application_handler: Arc<dyn PeerRequestHandler>,
}

impl PeerRequestHandler for RaftRequestHandler {
    fn handle(
        &self,
        peer: NodeId,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>> {
        match plane {
            PeerTrafficClass::Data | PeerTrafficClass::Execution => {
                self.application_handler.handle(peer, plane, kind, payload)
            }
            PeerTrafficClass::Control if kind == HEALTH_PROBE_KIND => {
                ready(Ok(self.prober.respond(self.quarantine.is_active()))).boxed()
            }
            PeerTrafficClass::Control if kind == LOG_COMPARISON_KIND => {
                let ids = decode_postcard::<Vec<RaftEntryId>>(&payload);
                ready(encode_postcard_response(
                    ids.map(|ids| self.quarantine.compare_fingerprint(&ids)),
                ))
                .boxed()
            }
            PeerTrafficClass::Control | PeerTrafficClass::Replication => {
                let raft = self.raft.clone();
                let contact = Arc::clone(&self.leader_contact);
                let quarantine = Arc::clone(&self.quarantine);
                let backlog = Arc::clone(&self.append_backlog);
                async move {
                    match kind {
                        APPEND_REQUEST_KIND => {
                            handle_append_request(&raft, &contact, &quarantine, &backlog, payload)
                                .await
                        }
                        _ => handle_election_request(&raft, &quarantine, peer, kind, payload).await,
                    }
                }
                .boxed()
            }
            PeerTrafficClass::Snapshot => {
                let raft = self.raft.clone();
                let handler = Arc::clone(&self.snapshot_handler);
                async move { handler.respond(&raft, peer, kind, payload).await }.boxed()
            }
        }
    }
}

async fn handle_append_request(
    raft: &Raft<TypeConfig, StateMachineAdapter>,
    contact: &LastLeaderContact,
    quarantine: &SharedMemberQuarantine,
    backlog: &AppendBacklog,
    payload: Bytes,
) -> Result<Bytes, PeerHandlerError> {
    let mut request = decode_append_request(payload).map_err(to_handler_error)?;
    let entries = request.entries.iter().map(|entry| entry.log_id);
    let ids = request.prev_log_id.into_iter().chain(entries).chain(request.leader_commit);
    let admission = quarantine.admit_leader_message(&request.vote, ids);
    match admission {
        LeaderMessageVerdict::Accept => {}
        LeaderMessageVerdict::ObserveVoteOnly => {
            request.prev_log_id = None;
            request.leader_commit = None;
            request.entries.clear();
        }
        LeaderMessageVerdict::Ignore => return Err(quarantine_error()),
    }

    let entry_bytes = request.entries.iter().map(estimate_entry_bytes).sum();
    let Some(position) = backlog.try_admit(entry_bytes) else {
        let reason = "this member accepts no more log entries until earlier ones are on its disk";
        return Err(PeerHandlerError(reason.to_owned()));
    };
    let leader = request.vote.leader_id().voted_for;
    let response = raft.append_entries(request).await.map(WireAppendResponse::new);
    backlog.record_response(position);

    if !matches!(response, Err(_) | Ok(WireAppendResponse::HigherVote(_))) {
        contact.record_message_from(leader);
        if admission == LeaderMessageVerdict::ObserveVoteOnly {
            return Err(quarantine_error());
        }
    }
    encode_wire_response(response)
}

async fn handle_election_request(
    raft: &Raft<TypeConfig, StateMachineAdapter>,
    quarantine: &SharedMemberQuarantine,
    peer: NodeId,
    kind: u8,
    payload: Bytes,
) -> Result<Bytes, PeerHandlerError> {
    match kind {
        VOTE_REQUEST_KIND | PRE_VOTE_REQUEST_KIND if !quarantine.may_vote_for(peer) => {
            Err(quarantine_error())
        }
        LEADERSHIP_TRANSFER_KIND if quarantine.is_active() => Err(quarantine_error()),
        VOTE_REQUEST_KIND | PRE_VOTE_REQUEST_KIND => {
            let local_vote = raft.metrics().borrow_watched().vote;
            let request = WireVoteRequest::from_bytes(&payload)
                .map_err(to_handler_error)?
                .into_request(local_vote);
            if kind == VOTE_REQUEST_KIND {
                encode_wire_response(raft.vote(request).await)
            } else {
                encode_wire_response(raft.pre_vote(request).await)
            }
        }
        LEADERSHIP_TRANSFER_KIND => encode_wire_response(
            raft.handle_transfer_leader(
                RaftWireMessage::from_bytes(&payload).map_err(to_handler_error)?,
            )
            .await,
        ),
        unknown => Err(PeerHandlerError(format!("unknown raft message {unknown}"))),
    }
}

/// Handles the state transfer requests of peers: snapshot offers, requests to retain the log, and
/// state downloads.
pub(crate) struct SnapshotRequestHandler {
    pub(crate) application: Arc<dyn RaftApplication>,
    pub(crate) state_transfer: StateTransferHandle,
    pub(crate) log_holds: Arc<LogRetentionHolds>,
    pub(crate) quarantine: Arc<SharedMemberQuarantine>,
    pub(crate) spawner: TaskSpawner,
}

impl SnapshotRequestHandler {
    async fn respond(
        &self,
        raft: &Raft<TypeConfig, StateMachineAdapter>,
        peer: NodeId,
        kind: u8,
        payload: Bytes,
    ) -> Result<Bytes, PeerHandlerError> {
        match kind {
            SNAPSHOT_OFFER_KIND => {
                let offer: SnapshotOffer = decode_postcard(&payload).map_err(to_handler_error)?;
                self.check_offer_against_quarantine(&offer.vote, &offer.meta)?;
                encode_postcard_response(
                    self.state_transfer.respond_to_offer(raft, &*self.application, offer).await,
                )
            }
            LOG_HOLD_KIND => {
                self.log_holds.renew(peer, decode_postcard(&payload).map_err(to_handler_error)?);
                Ok(Bytes::new())
            }
            STATE_PULL_KIND if self.quarantine.is_active() => Err(quarantine_error()),
            STATE_PULL_KIND => {
                let application = Arc::clone(&self.application);
                let serve = move || application.serve_state_transfer(peer, &payload);
                runtime_abstraction::run_blocking(&self.spawner.tasks, serve)
                    .await
                    .map_err(to_handler_error)?
            }
            unknown => Err(PeerHandlerError(format!("unknown snapshot message {unknown}"))),
        }
    }

    /// Refuses a snapshot that contradicts this member's committed entries, and any snapshot while
    /// the member is quarantined for such a contradiction.
    fn check_offer_against_quarantine(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
    ) -> Result<(), PeerHandlerError> {
        match self.quarantine.admit_leader_message(vote, meta.last_log_id.into_iter()) {
            LeaderMessageVerdict::Accept => Ok(()),
            LeaderMessageVerdict::ObserveVoteOnly | LeaderMessageVerdict::Ignore => {
                Err(quarantine_error())
            }
        }
    }
}

fn encode_wire_response<E: Display>(
    result: Result<impl RaftWireMessage, E>,
) -> Result<Bytes, PeerHandlerError> {
    result.map(RaftWireMessage::into_bytes).map_err(to_handler_error)
}

fn encode_postcard_response<T: Serialize, E: Display>(
    result: Result<T, E>,
) -> Result<Bytes, PeerHandlerError> {
    result.map(|value| encode_postcard(&value).into()).map_err(to_handler_error)
}

fn to_handler_error(error: impl Display) -> PeerHandlerError {
    PeerHandlerError(error.to_string())
}
