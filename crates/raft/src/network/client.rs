//! The sending side of Raft's network, called by openraft's core and replication tasks.

use super::{
    commit::{CommitAnnouncer, CommitFilter},
    message::{APPEND, PRE_VOTE, TRANSFER, VOTE, encode_append},
    wire::{AppendOutcome, VoteMessage, Wire},
};
use crate::{
    Member, Plane, Transport, TransportError,
    config::APPEND_PIPELINE_LEN,
    quarantine::{Quarantine, refusal},
    state_machine::SnapshotData,
    state_transfer::{
        Transfers,
        offer::{self, Offer, OfferError},
        retention::Holds,
    },
    types::{Snapshot, TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use openraft::{
    OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use std::{
    future::{Future, ready},
    io,
    sync::Arc,
    time::Duration,
};
use tokio_util::task::TaskTracker;

type Error = RPCError<TypeConfig>;

/// Creates openraft's network client for each peer.
#[derive(Clone, Debug)]
pub(crate) struct NetworkFactory {
    pub(crate) transport: Transport,
    /// The timeout of requests on the replication plane.
    pub(crate) append_timeout: Duration,
    /// The timeout of heartbeats, which go over the control plane.
    pub(crate) heartbeat_timeout: Duration,
    pub(crate) holds: Arc<Holds>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) quarantine: Arc<Quarantine>,
    /// Tracks the read barriers in progress. While there is one, no commit notification is
    /// deferred.
    pub(crate) barriers: TaskTracker,
    pub(crate) commits: Arc<CommitAnnouncer>,
}

impl NetworkFactory {
    fn client(&self, target: NodeId, member: &Member, plane: Plane) -> Network {
        self.transport.set_address(target, &member.raft_addr);
        Network { factory: self.clone(), target, plane }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node, Plane::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node, Plane::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node, Plane::Snapshot)
    }
}

/// The Raft client for one peer.
#[derive(Debug)]
pub(crate) struct Network {
    factory: NetworkFactory,
    target: NodeId,
    /// The plane for append requests. Votes and leadership transfers always use the control plane.
    plane: Plane,
}

impl Network {
    fn transport(&self) -> &Transport {
        &self.factory.transport
    }

    async fn ask<T: Wire>(
        &self,
        action: RPCTypes,
        plane: Plane,
        kind: u8,
        payload: Bytes,
        request_timeout: Duration,
    ) -> Result<T, Error> {
        ask(self.transport(), self.target, action, plane, kind, payload, request_timeout).await
    }

    async fn ask_for_vote(
        &self,
        kind: u8,
        request: VoteRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        if self.factory.quarantine.is_active() {
            return Err(RPCError::Unreachable(Unreachable::new(&refusal())));
        }
        let payload = VoteMessage::new(&request).into_bytes();
        self.ask(RPCTypes::Vote, Plane::Control, kind, payload, option.hard_ttl()).await
    }

    async fn append(
        transport: Transport,
        target: NodeId,
        plane: Plane,
        request: AppendEntriesRequest<TypeConfig>,
        request_timeout: Duration,
    ) -> Result<AppendResult<TypeConfig>, Error> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let payload = encode_append(&request);
        let action = RPCTypes::AppendEntries;
        let outcome: AppendOutcome =
            ask(&transport, target, action, plane, APPEND, payload, request_timeout).await?;
        outcome.into_result(prev, last).ok_or_else(|| {
            let error = io::Error::other("the member reported a conflict before the first entry");
            RPCError::Network(NetworkError::new(&error))
        })
    }

    /// Returns the timeout of an append or a heartbeat. openraft suggests one heartbeat interval,
    /// which neither a flush nor a distant member can meet, and accepts later responses.
    fn append_deadline(&self) -> Duration {
        if self.plane == Plane::Replication {
            self.factory.append_timeout
        } else {
            self.factory.heartbeat_timeout
        }
    }
}

async fn ask<T: Wire>(
    transport: &Transport,
    target: NodeId,
    action: RPCTypes,
    plane: Plane,
    kind: u8,
    payload: Bytes,
    request_timeout: Duration,
) -> Result<T, Error> {
    let response = transport
        .request(target, plane, kind, payload, request_timeout)
        .await
        .map_err(|error| rpc_error(transport, target, action, error))?;
    T::from_bytes(&response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
}

/// Converts a transport error for openraft, which backs off from an unreachable peer and retries
/// other errors at once.
fn rpc_error(
    transport: &Transport,
    target: NodeId,
    action: RPCTypes,
    error: TransportError,
) -> Error {
    match error {
        TransportError::Timeout { after, .. } => RPCError::Timeout(Timeout {
            action,
            id: transport.identity().node_id,
            target,
            timeout: after,
        }),
        TransportError::Disconnected { .. } | TransportError::TooLong { .. } => {
            RPCError::Network(NetworkError::new(&error))
        }
        TransportError::UnknownPeer(_)
        | TransportError::Unreachable { .. }
        | TransportError::Rejected { .. }
        | TransportError::Refused { .. }
        | TransportError::Stopped => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, Error> {
        let request_timeout = self.append_deadline();
        Self::append(self.transport().clone(), self.target, self.plane, rpc, request_timeout).await
    }

    /// Pipelines append requests; responses are returned in request order. A deferred request that
    /// is superseded has no response.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, Error>>, Error>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // Heartbeats use this method too, on the control plane.
        let mut commits = (self.plane == Plane::Replication)
            .then(|| self.factory.commits.open_stream(self.target));
        let responses = input
            .map(Some)
            .chain(stream::iter([None]))
            .filter_map(move |request| {
                let Some(request) = request else {
                    // A deferred request would keep the stream from ending.
                    commits.iter_mut().for_each(CommitFilter::supersede);
                    return ready(None);
                };
                let may_defer = self.factory.barriers.is_empty();
                let deferral = commits.as_mut().and_then(|it| it.defer(&request, may_defer));
                let request_timeout = self.append_deadline();
                let transport = self.transport().clone();
                let target = self.target;
                let plane = self.plane;
                ready(Some(async move {
                    if let Some(deferral) = deferral
                        && !deferral.wait().await
                    {
                        return None;
                    }
                    Some(Self::append(transport, target, plane, request, request_timeout).await)
                }))
            })
            .buffered(APPEND_PIPELINE_LEN)
            .filter_map(ready)
            .boxed();
        async move { Ok(responses) }.boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.ask_for_vote(VOTE, rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.ask_for_vote(PRE_VOTE, rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let NetworkFactory { transport, holds, transfers, .. } = &self.factory;
        let SnapshotData::Position { members } = snapshot.snapshot else {
            unreachable!("the state machine's snapshots are positions");
        };
        let offer = Offer { vote, meta: snapshot.meta, cut: None, members };
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = offer::repeat(transport, holds, transfers, self.target, offer) => match sent {
                Ok(response) => Ok(response),
                Err(OfferError::Transport(error)) => {
                    let action = RPCTypes::InstallSnapshot;
                    Err(rpc_error(transport, self.target, action, error).into())
                }
                Err(error) => Err(StreamingError::Network(NetworkError::new(&error))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Error> {
        let payload = req.into_bytes();
        self.ask(RPCTypes::TransferLeader, Plane::Control, TRANSFER, payload, option.hard_ttl())
            .await
    }
}
