//! The answering side: other members' messages to this node's Raft.

use super::{
    Contact, Probes,
    message::{
        APPEND, HOLD, OFFER, PRE_VOTE, PROBE, PULL, SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END,
        SNAPSHOT_PING, TRANSFER, VOTE, decode_append, decode_chunk,
    },
    snapshot::Receiver,
    wire::Wire,
};
use crate::{
    Application, Handler, HandlerError, Plane, Spawner, StateTransfer,
    codec::{decode, encode},
    runtime,
    state_machine::StateMachine,
    state_transfer::retention::Holds,
    types::{LogId, TypeConfig},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{
    Raft,
    async_runtime::watch::WatchReceiver,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use serde::Serialize;
use std::{fmt::Display, future::ready, sync::Arc};

/// Answers Raft's planes and passes the node's own on.
pub(crate) struct RaftHandler {
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) snapshots: Arc<SnapshotHandler>,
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
                let (raft, handler) = (self.raft.clone(), Arc::clone(&self.snapshots));
                async move { handler.respond(&raft, peer, kind, payload).await }.boxed()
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
            let mut request = decode_append(payload).map_err(refused)?;
            if let Some(committed) = raft.metrics().borrow_watched().local_committed {
                keep_committed(&mut request, committed);
            }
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

/// Takes out of a request what contradicts the entries that this member has committed.
///
/// Only a leader that was elected from disks that forgot sends an id of a later term at a committed index. openraft orders ids
/// by their term first, so it would move the committed index back and cut off applied entries. Which of the two chains stays is
/// decided above Raft, by members that must be running for it.
fn keep_committed(request: &mut AppendEntriesRequest<TypeConfig>, committed: LogId) {
    let contradicts = |id: &LogId| id.index <= committed.index && *id > committed;
    request.leader_commit.take_if(|id| contradicts(id));
    let entries = request.entries.iter().map(|entry| &entry.log_id);
    if request.prev_log_id.iter().chain(entries).any(contradicts) {
        request.prev_log_id = Some(committed);
        request.entries.retain(|entry| entry.log_id.index > committed.index);
    }
}

/// Responds on the snapshot plane.
pub(crate) struct SnapshotHandler {
    pub(crate) application: Arc<dyn Application>,
    pub(crate) transfer: StateTransfer,
    pub(crate) holds: Arc<Holds>,
    pub(crate) files: Receiver,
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
                let offer = decode(&payload).map_err(refused)?;
                answer(self.transfer.respond(raft, &*self.application, offer).await)
            }
            HOLD => {
                self.holds.renew(peer, decode(&payload).map_err(refused)?);
                Ok(Bytes::new())
            }
            PULL => {
                let application = Arc::clone(&self.application);
                let serve = move || application.serve_transfer(peer, &payload);
                runtime::run_blocking(&self.spawner.tasks, serve).await.map_err(refused)?
            }
            SNAPSHOT_BEGIN => answer(self.files.begin(decode(&payload).map_err(refused)?).await),
            SNAPSHOT_CHUNK => {
                answer(self.files.chunk(decode_chunk(payload).map_err(refused)?).await)
            }
            SNAPSHOT_PING if payload.is_empty() => Ok(Bytes::new()),
            SNAPSHOT_END => {
                let (vote, snapshot) = self.files.end().await.map_err(refused)?;
                answer(raft.install_full_snapshot(vote, snapshot).await)
            }
            unknown => Err(HandlerError(format!("unknown snapshot message {unknown}"))),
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
