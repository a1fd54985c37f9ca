//! The sending side of Raft's network, called by openraft's core and replication tasks.

use super::{
    commit::{CommitAnnouncer, CommitFilter},
    message::{APPEND, PRE_VOTE, TRANSFER, VOTE, encode_append},
    wire::Wire,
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
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    future::{Future, ready},
    sync::Arc,
    time::Duration,
};
use tokio_util::task::TaskTracker;

type Error = RPCError<TypeConfig>;

/// Makes the clients of one node.
#[derive(Clone, Debug)]
pub(crate) struct NetworkFactory {
    pub(crate) transport: Transport,
    /// The timeout of requests on the replication plane.
    pub(crate) append_timeout: Duration,
    pub(crate) holds: Arc<Holds>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) quarantine: Arc<Quarantine>,
    /// The read barriers that are under way.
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
    /// Where appends go. Votes and transfers always go over the control plane.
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
        deadline: Duration,
    ) -> Result<T, Error> {
        ask(self.transport(), self.target, action, plane, kind, payload, deadline).await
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
        let payload = request.into_bytes();
        self.ask(RPCTypes::Vote, Plane::Control, kind, payload, option.hard_ttl()).await
    }

    async fn append(
        transport: Transport,
        target: NodeId,
        plane: Plane,
        request: AppendEntriesRequest<TypeConfig>,
        deadline: Duration,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Error> {
        let payload = encode_append(&request);
        ask(&transport, target, RPCTypes::AppendEntries, plane, APPEND, payload, deadline).await
    }

    /// Returns the deadline of an append. openraft's budget is that of a heartbeat, but entries must reach the disk, which may take
    /// longer, and an empty request queues behind them.
    fn append_deadline(&self, option: &RPCOption) -> Duration {
        if self.plane == Plane::Replication {
            self.factory.append_timeout.max(option.hard_ttl())
        } else {
            option.hard_ttl()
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
    deadline: Duration,
) -> Result<T, Error> {
    let answer = transport
        .request(target, plane, kind, payload, deadline)
        .await
        .map_err(|error| rpc_error(transport, target, action, error))?;
    T::from_bytes(&answer).map_err(|error| RPCError::Network(NetworkError::new(&error)))
}

/// Converts a transport error for openraft, which backs off from an unreachable peer and retries other errors at once.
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
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Error> {
        let deadline = self.append_deadline(&option);
        Self::append(self.transport().clone(), self.target, self.plane, rpc, deadline).await
    }

    /// Pipelines append requests; responses are returned in request order. A deferred request that is superseded has no response.
    ///
    /// openraft treats a success as the response to every request that ends at the same entry, including a later empty one, and as
    /// confirming its leadership at that later time. A read barrier in between could then pass on a deposed leader. While a barrier
    /// is in progress such a success is dropped: the later request's own response carries the same information.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, Error>>, Error>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let barriers = self.factory.barriers.clone();
        // Heartbeats use this method too, on the control plane.
        let mut commits = (self.plane == Plane::Replication)
            .then(|| self.factory.commits.open_stream(self.target));
        // The last entry of each request that has no response yet.
        let ends = Arc::new(Mutex::new(VecDeque::new()));
        let sent_ends = Arc::clone(&ends);
        let answers = input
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
                let (prev, deadline) = (request.prev_log_id, self.append_deadline(&option));
                let last = request.entries.last().map(|entry| entry.log_id).or(prev);
                sent_ends.lock().push_back(last);
                let (transport, target, plane) =
                    (self.transport().clone(), self.target, self.plane);
                ready(Some(async move {
                    if let Some(deferral) = deferral
                        && !deferral.wait().await
                    {
                        return None;
                    }
                    let answer = Self::append(transport, target, plane, request, deadline).await;
                    Some(answer.map(|answer| answer.into_stream_result(prev, last)))
                }))
            })
            .buffered(APPEND_PIPELINE_LEN)
            .filter_map(move |answer| {
                let mut ends = ends.lock();
                ends.pop_front();
                let is_ambiguous =
                    matches!(&answer, Some(Ok(Ok(end))) if ends.front() == Some(end));
                ready(answer.filter(|_| !is_ambiguous || barriers.is_empty()))
            })
            .boxed();
        async move { Ok(answers) }.boxed()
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
            sent = offer::repeat(transport, (holds, transfers), self.target, offer) => match sent {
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
