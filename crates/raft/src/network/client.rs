//! The sending side of Raft's network, called by openraft's core and replication tasks.

use super::{
    commit_index_delay::{CommitAnnouncer, CommitNotificationDeferrer},
    message::encode_append_request,
    wire_format::{RaftWireMessage, WireAppendResponse, WireVoteRequest},
};
use crate::{
    MemberAddresses, PeerTrafficClass, PeerTransport, PeerTransportError,
    config::APPEND_PIPELINE_LEN_MAX,
    diverged_log_quarantine::{SharedMemberQuarantine, quarantine_error},
    log::retention_holds::LogRetentionHolds,
    message_kinds::{
        APPEND_REQUEST_KIND, LEADERSHIP_TRANSFER_KIND, PRE_VOTE_REQUEST_KIND, VOTE_REQUEST_KIND,
    },
    state_transfer::{
        StateTransferRegistry,
        snapshot_offer::{self, SnapshotOffer, SnapshotOfferError},
    },
    transport::FRAME_PAYLOAD_BYTES_MAX,
    types::{Snapshot, SnapshotData, TypeConfig, Vote},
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

type RaftRpcError = RPCError<TypeConfig>;

/// Creates openraft's network client for each peer.
#[derive(Clone, Debug)]
pub(crate) struct RaftClientFactory {
    pub(crate) transport: PeerTransport,
    /// The timeout of append requests that carry log entries.
    pub(crate) append_timeout: Duration,
    /// The timeout of heartbeats, which go over the control plane.
    pub(crate) heartbeat_timeout: Duration,
    pub(crate) log_holds: Arc<LogRetentionHolds>,
    pub(crate) state_transfers: Arc<StateTransferRegistry>,
    pub(crate) quarantine: Arc<SharedMemberQuarantine>,
    /// Tracks the read barriers in progress. While there is one, no commit notification is
    /// deferred.
    pub(crate) read_barriers: TaskTracker,
    pub(crate) commit_announcer: Arc<CommitAnnouncer>,
}

impl RaftClientFactory {
    fn create_client(
        &self,
        target: NodeId,
        member: &MemberAddresses,
        plane: PeerTrafficClass,
    ) -> RaftPeerClient {
        self.transport.set_address(target, &member.raft_addr);
        RaftPeerClient { factory: self.clone(), target, plane }
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftClientFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: NodeId, node: &MemberAddresses) -> RaftPeerClient {
        self.create_client(target, node, PeerTrafficClass::Replication)
    }

    async fn new_heartbeat_client(
        &mut self,
        target: NodeId,
        node: &MemberAddresses,
    ) -> RaftPeerClient {
        self.create_client(target, node, PeerTrafficClass::Control)
    }

    async fn new_snapshot_client(
        &mut self,
        target: NodeId,
        node: &MemberAddresses,
    ) -> RaftPeerClient {
        self.create_client(target, node, PeerTrafficClass::Snapshot)
    }
}

/// The Raft client for one peer.
#[derive(Debug)]
pub(crate) struct RaftPeerClient {
    factory: RaftClientFactory,
    target: NodeId,
    /// The connection class (plane) for append requests. Votes and leadership transfers always use
    /// the control plane.
    plane: PeerTrafficClass,
}

impl RaftPeerClient {
    fn transport(&self) -> &PeerTransport {
        &self.factory.transport
    }

    async fn request<T: RaftWireMessage>(
        &self,
        action: RPCTypes,
        plane: PeerTrafficClass,
        kind: u8,
        payload: Bytes,
        request_timeout: Duration,
    ) -> Result<T, RaftRpcError> {
        send_raft_request(
            self.transport(),
            self.target,
            action,
            plane,
            kind,
            payload,
            request_timeout,
        )
        .await
    }

    async fn request_vote(
        &self,
        kind: u8,
        request: VoteRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RaftRpcError> {
        if self.factory.quarantine.is_active() {
            return Err(RPCError::Unreachable(Unreachable::new(&quarantine_error())));
        }
        let payload = WireVoteRequest::new(&request).into_bytes();
        self.request(RPCTypes::Vote, PeerTrafficClass::Control, kind, payload, option.hard_ttl())
            .await
    }

    /// Encodes an append request. It is sent when the returned future is first polled.
    fn send_append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> impl Future<Output = Result<AppendResult<TypeConfig>, RaftRpcError>> + use<> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let payload = encode_append_request(request);
        if let Some(last) = last
            && payload.len() > FRAME_PAYLOAD_BYTES_MAX
        {
            self.factory.log_holds.record_oversized_entry(last.index);
        }

        let Self { target, plane, .. } = *self;
        let transport = self.transport().clone();
        let request_timeout = self.append_timeout();
        async move {
            let outcome: WireAppendResponse = send_raft_request(
                &transport,
                target,
                RPCTypes::AppendEntries,
                plane,
                APPEND_REQUEST_KIND,
                payload,
                request_timeout,
            )
            .await?;
            outcome.into_result(prev, last).ok_or_else(|| {
                let error = io::Error::other(
                    "the member reported a Raft log conflict before the first log entry, which is \
                     invalid",
                );
                RPCError::Network(NetworkError::new(&error))
            })
        }
    }

    /// Returns the timeout of an append or a heartbeat. openraft suggests one heartbeat interval,
    /// which neither a flush nor a distant member can meet, and accepts later responses.
    fn append_timeout(&self) -> Duration {
        if self.plane == PeerTrafficClass::Replication {
            self.factory.append_timeout
        } else {
            self.factory.heartbeat_timeout
        }
    }
}

async fn send_raft_request<T: RaftWireMessage>(
    transport: &PeerTransport,
    target: NodeId,
    action: RPCTypes,
    plane: PeerTrafficClass,
    kind: u8,
    payload: Bytes,
    request_timeout: Duration,
) -> Result<T, RaftRpcError> {
    let response = transport
        .request(target, plane, kind, payload, request_timeout)
        .await
        .map_err(|error| to_rpc_error(transport, target, action, error))?;
    T::from_bytes(&response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
}

/// Converts a transport error for openraft, which backs off from an unreachable peer and retries
/// other errors at once.
fn to_rpc_error(
    transport: &PeerTransport,
    target: NodeId,
    action: RPCTypes,
    error: PeerTransportError,
) -> RaftRpcError {
    match error {
        PeerTransportError::Timeout { after, .. } => RPCError::Timeout(Timeout {
            action,
            id: transport.identity().node_id,
            target,
            timeout: after,
        }),
        PeerTransportError::Disconnected { .. } => RPCError::Network(NetworkError::new(&error)),
        PeerTransportError::UnknownPeer(_)
        | PeerTransportError::Unreachable { .. }
        | PeerTransportError::HandshakeRejected { .. }
        | PeerTransportError::Refused { .. }
        | PeerTransportError::PayloadTooLarge { .. }
        | PeerTransportError::Stopped => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RaftRpcError> {
        self.send_append(&rpc).await
    }

    /// Pipelines append requests; responses are returned in request order. A deferred request that
    /// is superseded has no response.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RaftRpcError>>, RaftRpcError>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // Heartbeats use this method too, on the control plane.
        let mut commits = (self.plane == PeerTrafficClass::Replication)
            .then(|| self.factory.commit_announcer.register_stream(self.target));
        let responses = input
            .map(Some)
            .chain(stream::iter([None]))
            .filter_map(move |request| {
                let Some(request) = request else {
                    // A deferred request would keep the stream from ending.
                    commits.iter_mut().for_each(CommitNotificationDeferrer::cancel_deferred);
                    return ready(None);
                };
                let may_defer = self.factory.read_barriers.is_empty();
                let deferral = commits.as_mut().and_then(|it| it.try_defer(&request, may_defer));
                let response = self.send_append(&request);
                ready(Some(async move {
                    if let Some(deferral) = deferral
                        && !deferral.wait_for_release().await
                    {
                        return None;
                    }
                    Some(response.await)
                }))
            })
            .buffered(APPEND_PIPELINE_LEN_MAX)
            .filter_map(ready)
            .boxed();
        async move { Ok(responses) }.boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RaftRpcError> {
        self.request_vote(VOTE_REQUEST_KIND, rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RaftRpcError> {
        self.request_vote(PRE_VOTE_REQUEST_KIND, rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let RaftClientFactory { transport, log_holds, state_transfers, .. } = &self.factory;
        let SnapshotData::Position { members } = snapshot.snapshot else {
            unreachable!("the state machine's snapshots are positions");
        };
        let offer = SnapshotOffer { vote, meta: snapshot.meta, cut: None, members };
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = snapshot_offer::offer_snapshot_until_installed(transport, log_holds, state_transfers, self.target, offer) => match sent {
                Ok(response) => Ok(response),
                Err(SnapshotOfferError::Transport(error)) => {
                    let action = RPCTypes::InstallSnapshot;
                    Err(to_rpc_error(transport, self.target, action, error).into())
                }
                Err(error) => Err(StreamingError::Network(NetworkError::new(&error))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RaftRpcError> {
        let payload = req.into_bytes();
        self.request(
            RPCTypes::TransferLeader,
            PeerTrafficClass::Control,
            LEADERSHIP_TRANSFER_KIND,
            payload,
            option.hard_ttl(),
        )
        .await
    }
}
