//! The answering side: other members' messages to this node's Raft.

use super::{
    Contact, Probes,
    message::{
        APPEND, PRE_VOTE, PROBE, SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END, SNAPSHOT_PING,
        TRANSFER, VOTE, decode_append, decode_chunk,
    },
    snapshot::Receiver,
    wire::Wire,
};
use crate::{
    Handler, HandlerError, Plane,
    codec::{decode, encode},
    state_machine::StateMachine,
    types::TypeConfig,
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{Raft, raft::AppendEntriesResponse};
use serde::Serialize;
use std::{fmt::Display, future::ready, sync::Arc};

/// Answers Raft's planes and passes the node's own on.
pub(crate) struct RaftHandler {
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) receiver: Arc<Receiver>,
    pub(crate) contact: Arc<Contact>,
    pub(crate) probes: Arc<Probes>,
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
            Plane::Control if kind == PROBE => ready(Ok(self.probes.respond())).boxed(),
            Plane::Control | Plane::Replication => {
                raft_request(self.raft.clone(), Arc::clone(&self.contact), kind, payload).boxed()
            }
            Plane::Snapshot => {
                snapshot_request(self.raft.clone(), Arc::clone(&self.receiver), kind, payload)
                    .boxed()
            }
        }
    }
}

async fn raft_request(
    raft: Raft<TypeConfig, StateMachine>,
    contact: Arc<Contact>,
    kind: u8,
    payload: Bytes,
) -> Result<Bytes, HandlerError> {
    match kind {
        APPEND => {
            let request = decode_append(payload).map_err(refused)?;
            let leader = request.vote.leader_id().voted_for;
            let answered = raft.append_entries(request).await;
            if !matches!(answered, Err(_) | Ok(AppendEntriesResponse::HigherVote(_))) {
                contact.hear(leader);
            }
            respond(answered)
        }
        VOTE => respond(raft.vote(Wire::from_bytes(&payload).map_err(refused)?).await),
        PRE_VOTE => respond(raft.pre_vote(Wire::from_bytes(&payload).map_err(refused)?).await),
        TRANSFER => {
            respond(raft.handle_transfer_leader(Wire::from_bytes(&payload).map_err(refused)?).await)
        }
        unknown => Err(HandlerError(format!("unknown raft message {unknown}"))),
    }
}

async fn snapshot_request(
    raft: Raft<TypeConfig, StateMachine>,
    receiver: Arc<Receiver>,
    kind: u8,
    payload: Bytes,
) -> Result<Bytes, HandlerError> {
    match kind {
        SNAPSHOT_BEGIN => answer(receiver.begin(decode(&payload).map_err(refused)?).await),
        SNAPSHOT_CHUNK => answer(receiver.chunk(decode_chunk(payload).map_err(refused)?).await),
        SNAPSHOT_PING if payload.is_empty() => Ok(Bytes::new()),
        SNAPSHOT_END => {
            let (vote, snapshot) = receiver.end().await.map_err(refused)?;
            answer(raft.install_full_snapshot(vote, snapshot).await)
        }
        unknown => Err(HandlerError(format!("unknown snapshot message {unknown}"))),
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
