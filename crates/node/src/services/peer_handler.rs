//! Dispatches the requests of other members to the services that respond to them.

use crate::{
    admin::reporter::Reporter,
    blocks::{executor::ExecutorHandle, producer::ProducerHandle},
    chain::{BlockBuilder, Chain},
    compat::previous,
    development::{DevelopmentService, fork, replay},
    follow::FollowService,
    health::fitness::Fitness,
    maintenance::blocks,
    membership::{changes, introduction::Introducer},
    observe::shared_work::SharedWorkTotals,
    peers::{
        Kind, Malformed, barrier_here,
        deadline::{DeadlineMessage, clock_response},
        propose_here,
    },
    settings::SettingsService,
    sharing::senders::recover_all,
};
use blockraft_api::{ClusterStatus, Deadline};
use blockraft_primitives::{AdmitBatch, NodeId, node_number};
use blockraft_raft::{Handler, HandlerError, Plane, RaftNode};
use blockraft_scheduler::{Request, Response};
use blockraft_txpool::Refusal;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use std::{
    fmt,
    sync::{Arc, OnceLock},
};
use tokio::{sync::watch, task::spawn_blocking};

/// Responds to a JSON-RPC request that another member has forwarded for its client. Returns `None`
/// if the request may not be forwarded.
pub type ForwardedCallHandler =
    Box<dyn for<'a> Fn(&'a str) -> BoxFuture<'a, Option<String>> + Send + Sync>;

/// The transport's handler for all non-Raft requests.
pub(super) struct PeerHandler(pub(super) Arc<PeerServices>);

impl fmt::Debug for PeerHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerHandler").finish_non_exhaustive()
    }
}

/// The services that respond to other members.
pub(super) struct PeerServices {
    pub(super) chain: Arc<Chain>,
    pub(super) builder: Arc<BlockBuilder>,
    pub(super) cluster: watch::Receiver<ClusterStatus>,
    pub(super) raft: RaftNode,
    pub(super) producer: ProducerHandle,
    pub(super) executor: ExecutorHandle,
    pub(super) settings: SettingsService,
    pub(super) development: DevelopmentService,
    pub(super) follow: Arc<FollowService>,
    pub(super) introducer: Arc<Introducer>,
    pub(super) fitness: Arc<Fitness>,
    pub(super) reporter: Arc<Reporter>,
    /// The handler of forwarded JSON-RPC calls; set once the RPC server runs.
    pub(super) calls: Arc<OnceLock<ForwardedCallHandler>>,
}

impl Handler for PeerHandler {
    fn handle(
        &self,
        peer: NodeId,
        _plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        match Kind::try_from(kind) {
            Ok(kind) => self.0.clone().dispatch(peer, kind, payload),
            Err(unknown) => futures::future::ready(Err(unknown.into())).boxed(),
        }
    }
}

impl PeerServices {
    /// Routes a request to its service. Each arm is boxed separately, so that a frequent request
    /// does not allocate the largest future.
    fn dispatch(
        self: Arc<Self>,
        peer: NodeId,
        kind: Kind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        match kind {
            Kind::Protocol => async move { self.protocol(peer, payload).await }.boxed(),
            Kind::Blocks => async move {
                let read = move || blocks::respond(&self.chain.store, &payload);
                spawn_blocking(read).await.map_err(refused)?
            }
            .boxed(),
            Kind::Membership => {
                async move { changes::respond(&self.raft, &self.chain.store, &payload).await }
                    .boxed()
            }
            Kind::Introduction => async move { self.introducer.respond(&payload) }.boxed(),
            Kind::Settings => async move { self.settings.respond(&payload).await }.boxed(),
            Kind::Fitness => {
                async move { Ok(self.fitness.respond(&payload, &self.cluster())) }.boxed()
            }
            Kind::Report => async move { self.reporter.respond(&payload).await }.boxed(),
            Kind::Call => async move { self.call(&payload).await }.boxed(),
            Kind::Development => async move { self.development.respond(&payload).await }.boxed(),
            Kind::BaseValues => {
                async move { fork::respond_to_values(&self.raft, &payload).await }.boxed()
            }
            Kind::Upstream => {
                async move { fork::respond_to_calls(&self.chain, &payload).await }.boxed()
            }
            Kind::Follow => async move { self.follow.respond(&payload).await }.boxed(),
            Kind::Deadline => match DeadlineMessage::decode(payload) {
                Ok(DeadlineMessage::ReadClock) => async { Ok(clock_response()) }.boxed(),
                Ok(DeadlineMessage::Request { deadline, kind, payload }) => {
                    deadline.scope(self.dispatch(peer, kind, payload)).boxed()
                }
                Err(malformed) => futures::future::ready(Err(malformed.into())).boxed(),
            },
            Kind::Replay => {
                async move { replay::respond(self.builder.clone(), payload).await }.boxed()
            }
        }
    }

    async fn protocol(&self, peer: NodeId, payload: Bytes) -> Result<Bytes, HandlerError> {
        let request = Request::decode(&payload).map_err(|error| {
            tracing::warn!(
                peer = node_number(peer), %error,
                "rejected a malformed request from a peer; check that the members run compatible releases"
            );
            refused(error)
        })?;
        let response = match request {
            Request::Submit(batch) => {
                let response = self.submit(batch).await;
                // The follower responds to its client only after it has applied the admission.
                self.raft.announce_commit(peer);
                response
            }
            Request::Propose(entry) => propose_here(&self.raft, entry.into()).await,
            Request::Work(unit) => self.executor.work(unit).await,
            Request::Recover(signed) => {
                SharedWorkTotals::add(&self.chain.shared_work.senders, signed.len());
                let senders = spawn_blocking(move || recover_all(&signed)).await;
                Response::Recovered(senders.map_err(refused)?)
            }
            Request::Status => previous::respond_to_status(&self.chain.store, &self.cluster()),
            Request::Barrier => self.barrier().await,
            Request::FetchPayload(hash) => {
                let payload = self.chain.named.lock().get(&hash).cloned();
                Response::Payload(payload.map(Arc::unwrap_or_clone))
            }
        };
        Ok(response.encode().into())
    }

    /// Serves a read barrier, whose index includes the writes that were appended in time and are
    /// committed after their deadline.
    async fn barrier(&self) -> Response {
        let had_overdue = self.chain.pending_writes.has_overdue();
        match barrier_here(&self.raft).await {
            Response::Reached { index } if had_overdue => {
                self.chain.pending_writes.settle().await;
                let applied = self.chain.store.applied_index().unwrap_or(0);
                Response::Reached { index: index.max(applied) }
            }
            response => response,
        }
    }

    async fn submit(&self, batch: AdmitBatch) -> Response {
        // The sender has not applied the entry that began following, and no block would include its
        // transactions.
        if self.follow.is_following() {
            return Response::Refused(Refusal::NotLeader { leader: None });
        }
        let submitted = self.producer.submit_before(batch.transactions, Deadline::current());
        let Some(verdicts) = submitted.await else {
            return Response::Refused(Refusal::NotLeader { leader: None });
        };
        match verdicts.await {
            Ok(Ok(verdicts)) => Response::Verdicts(verdicts),
            Ok(Err(refusal)) => Response::Refused(refusal),
            // The producer dropped the batch when this node lost the lead.
            Err(_) => Response::Refused(Refusal::OutcomeUnknown),
        }
    }

    fn cluster(&self) -> ClusterStatus {
        self.cluster.borrow().clone()
    }

    async fn call(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        let not_served = || refused("no call for another member");
        let request = std::str::from_utf8(request).map_err(Malformed::new)?;
        let calls = self.calls.get().ok_or_else(not_served)?;
        calls(request).await.map(Bytes::from).ok_or_else(not_served)
    }
}

fn refused(reason: impl ToString) -> HandlerError {
    HandlerError(reason.to_string())
}
