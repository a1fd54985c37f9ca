//! Messages between nodes beside Raft: transactions for the leader, log entries for a consensus client, signatures to
//! recover, and units of work. The last have a connection of their own.

use crate::{
    admin::reporter::{REPORT_KIND, Reporter, SharedWorkTotals},
    blocks::{
        executor::ExecutorHandle,
        producer::{ProducerHandle, Verdicts},
    },
    chain::Chain,
    cluster::{
        fitness::{FITNESS_KIND, Fitness},
        introduction::{INTRODUCTION_KIND, Introducer},
        membership::{self, MEMBERSHIP_KIND},
        settings::{SETTINGS_KIND, SettingsService},
    },
    development::{DEVELOPMENT_KIND, DevelopmentService},
    engine::answer_of,
    maintenance::{FETCH_KIND, answer_fetch},
    peers::member_calls::{CALL_KIND, COMMITTED_KIND, Members},
    sharing::senders::recover_all,
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::{
    AdmitBatch, NamedPayload, NodeId,
    limits::{LEADER_WAIT_MS, RECOVERY_WAIT_MS},
    node_number,
};
use blockraft_protocol::{NodeStatus, Refusal, Request, Response};
use blockraft_raft::{
    BarrierError, Handler, HandlerError, Plane, RaftNode, Transport, TransportError,
};
use blockraft_recovery::SignedHash;
use blockraft_rpc::ClusterStatus;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// Messages of `protocol::message`, which tells them apart. The other kinds are a fetch of a snapshot, changes of the
/// membership and of settings, commands for a development chain, introductions, and whether a member is fit to lead.
const KIND_MESSAGE: u8 = 0;

/// How long a member may take to answer with its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends requests to other members.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) transport: Transport,
}

/// The verdicts of a batch that another node proposes, when they come.
pub(crate) type PendingVerdicts = BoxFuture<'static, Verdicts>;

impl Peers {
    /// Sends a batch to the leader. It is on its way, in order, when the future has been polled once.
    pub(crate) fn submit(&self, leader: NodeId, batch: AdmitBatch) -> PendingVerdicts {
        let transport = self.transport.clone();
        let request = Request::Submit(batch).encode();
        let deadline = Duration::from_millis(LEADER_WAIT_MS);
        let ask = async move {
            transport.request(leader, Plane::Data, KIND_MESSAGE, request.into(), deadline).await
        };
        ask.map(|answer| verdicts_of(answer.as_deref())).boxed()
    }

    /// How a member sees itself; `None` if it does not answer in time.
    pub(crate) async fn status(&self, peer: NodeId) -> Option<NodeStatus> {
        match self.ask(peer, Request::Status, STATUS_TIMEOUT).await? {
            Response::Status(status) => Some(status),
            _ => None,
        }
    }

    /// Has a member recover senders; `None` when it does not, or not in time.
    pub(crate) async fn recover(
        &self,
        peer: NodeId,
        signed: Vec<SignedHash>,
    ) -> Option<Vec<Option<Address>>> {
        let count = signed.len();
        let request = Request::Recover(signed).encode();
        let deadline = Duration::from_millis(RECOVERY_WAIT_MS);
        let answer =
            self.transport.request(peer, Plane::Data, KIND_MESSAGE, request.into(), deadline);
        match answer.await.map(|bytes| Response::decode(&bytes)) {
            Ok(Ok(Response::Recovered(senders))) if senders.len() == count => Some(senders),
            Ok(Ok(_) | Err(_)) => {
                tracing::warn!(
                    peer = node_number(peer),
                    "malformed answer to a batch of signatures"
                );
                None
            }
            Err(error) => {
                tracing::debug!(%error, "another member did not recover the senders");
                None
            }
        }
    }

    /// The log index that a member must have applied to know all that is committed now, as the leader says.
    pub(crate) async fn barrier(&self, leader: NodeId) -> Option<u64> {
        match self.ask(leader, Request::Barrier, STATUS_TIMEOUT).await? {
            Response::Reached { index } => Some(index),
            _ => None,
        }
    }

    /// A payload that a consensus client named, if this member has it.
    pub(crate) async fn named_payload(&self, peer: NodeId, hash: B256) -> Option<NamedPayload> {
        match self.ask(peer, Request::FetchPayload(hash), STATUS_TIMEOUT).await? {
            Response::Payload(payload) => payload.filter(|payload| payload.hash == hash),
            _ => None,
        }
    }

    async fn ask(&self, peer: NodeId, request: Request, deadline: Duration) -> Option<Response> {
        let request = request.encode().into();
        let answer = self.transport.request(peer, Plane::Data, KIND_MESSAGE, request, deadline);
        Response::decode(&answer.await.ok()?).ok()
    }

    /// Has the leader propose an entry: whether it fitted the chain, once it is applied there.
    pub(crate) async fn propose(
        &self,
        leader: NodeId,
        entry: alloy_primitives::Bytes,
    ) -> Result<bool, Refusal> {
        let request = Request::Propose(entry).encode();
        let deadline = Duration::from_millis(LEADER_WAIT_MS);
        let answer =
            self.transport.request(leader, Plane::Data, KIND_MESSAGE, request.into(), deadline);
        match answer.await.map(|bytes| Response::decode(&bytes)) {
            Ok(Ok(Response::Proposed { accepted })) => Ok(accepted),
            Ok(Ok(Response::Refused(refusal))) => Err(refusal),
            Ok(Ok(_) | Err(_)) => {
                tracing::warn!("malformed answer of the leader to an entry");
                Err(Refusal::OutcomeUnknown)
            }
            Err(error) => {
                tracing::debug!(%error, "no answer from the leader");
                Err(Refusal::OutcomeUnknown)
            }
        }
    }
}

fn verdicts_of(answer: Result<&[u8], &TransportError>) -> Verdicts {
    match answer.map(Response::decode) {
        Ok(Ok(Response::Verdicts(verdicts))) => Ok(verdicts),
        Ok(Ok(Response::Refused(refusal))) => Err(refusal),
        Ok(Ok(_) | Err(_)) => {
            tracing::warn!("malformed answer of the leader to a batch");
            Err(Refusal::OutcomeUnknown)
        }
        Err(
            TransportError::Unreachable { .. }
            | TransportError::UnknownPeer(_)
            | TransportError::Rejected { .. },
        ) => Err(Refusal::NotLeader { leader: None }),
        Err(error) => {
            tracing::debug!(%error, "no answer from the leader");
            Err(Refusal::OutcomeUnknown)
        }
    }
}

/// Answers the other members.
#[derive(Debug)]
pub(crate) struct DataPlane {
    pub(crate) node_id: NodeId,
    pub(crate) chain: Arc<Chain>,
    pub(crate) cluster: watch::Receiver<ClusterStatus>,
    pub(crate) log: RaftNode,
    pub(crate) producer: ProducerHandle,
    pub(crate) executor: ExecutorHandle,
    pub(crate) settings: SettingsService,
    pub(crate) development: DevelopmentService,
    pub(crate) introducer: Arc<Introducer>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) members: Members,
}

impl Handler for DataPlane {
    fn handle(
        &self,
        peer: NodeId,
        _plane: Plane,
        kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        if kind == FETCH_KIND {
            let store = self.chain.store.clone();
            let answer = tokio::task::spawn_blocking(move || answer_fetch(&store, &payload));
            return async move { answer.await.unwrap_or_else(|e| Err(HandlerError(e.to_string()))) }
                .boxed();
        }
        if kind == MEMBERSHIP_KIND {
            let log = self.log.clone();
            return async move { membership::answer(&log, &payload).await }.boxed();
        }
        if kind == SETTINGS_KIND {
            let settings = self.settings.clone();
            return async move { settings.answer(&payload).await }.boxed();
        }
        if kind == DEVELOPMENT_KIND {
            let development = self.development.clone();
            return async move { development.answer(&payload).await }.boxed();
        }
        if kind == INTRODUCTION_KIND {
            return futures::future::ready(self.introducer.answer(&payload)).boxed();
        }
        if kind == FITNESS_KIND {
            return futures::future::ready(Ok(self.fitness.answer())).boxed();
        }
        if kind == REPORT_KIND {
            let reporter = self.reporter.clone();
            return async move { reporter.answer(&payload).await }.boxed();
        }
        if kind == COMMITTED_KIND {
            return self.members.clone().answer_committed().boxed();
        }
        if kind == CALL_KIND {
            return self.members.clone().answer_call(payload).boxed();
        }
        let request = match Request::decode(&payload) {
            Ok(request) => request,
            Err(error) => {
                tracing::warn!(peer = node_number(peer), %error, "malformed request");
                return futures::future::ready(Err(HandlerError(error.to_string()))).boxed();
            }
        };
        match request {
            Request::Submit(batch) => {
                let producer = self.producer.clone();
                async move { Ok(answer_submit(&producer, batch).await.encode().into()) }.boxed()
            }
            Request::Propose(entry) => {
                let log = self.log.clone();
                async move {
                    let response = match answer_of(log.propose(entry.into()).await) {
                        Ok(accepted) => Response::Proposed { accepted },
                        Err(refusal) => Response::Refused(refusal),
                    };
                    Ok(response.encode().into())
                }
                .boxed()
            }
            Request::Work(unit) => {
                let executor = self.executor.clone();
                async move { Ok(executor.work(unit).await.encode().into()) }.boxed()
            }
            Request::Recover(signed) => {
                SharedWorkTotals::add(&self.chain.help.senders, signed.len());
                let recovering = tokio::task::spawn_blocking(move || recover_all(&signed));
                async move {
                    let senders =
                        recovering.await.map_err(|error| HandlerError(error.to_string()))?;
                    Ok(Response::Recovered(senders).encode().into())
                }
                .boxed()
            }
            Request::Status => {
                let status = Response::Status(self.status()).encode();
                futures::future::ready(Ok(status.into())).boxed()
            }
            Request::Barrier => {
                let log = self.log.clone();
                async move {
                    let response = match log.barrier().await {
                        Ok(index) => Response::Reached { index },
                        Err(BarrierError::NotLeader { leader }) => {
                            Response::Refused(Refusal::NotLeader { leader })
                        }
                        Err(BarrierError::NoQuorum | BarrierError::Fatal) => {
                            Response::Refused(Refusal::NotLeader { leader: None })
                        }
                    };
                    Ok(response.encode().into())
                }
                .boxed()
            }
            Request::FetchPayload(hash) => {
                let payload = self.chain.named.lock().get(&hash).cloned();
                let response = Response::Payload(payload.map(Arc::unwrap_or_clone));
                futures::future::ready(Ok(response.encode().into())).boxed()
            }
        }
    }
}

impl DataPlane {
    fn status(&self) -> NodeStatus {
        let head = self.chain.store.head();
        // The chain first: what is applied later only adds to it.
        let applied = self.chain.store.applied().position;
        let cluster = self.cluster.borrow().at(Instant::now(), head.number);
        NodeStatus {
            node: self.node_id,
            term: cluster.term,
            leader: cluster.leader,
            applied_index: applied.map_or(0, |position| position.index),
            head_number: head.number,
            head_hash: head.hash(),
        }
    }
}

async fn answer_submit(producer: &ProducerHandle, batch: AdmitBatch) -> Response {
    let Some(verdicts) = producer.submit(batch.transactions).await else {
        return Response::Refused(Refusal::NotLeader { leader: None });
    };
    match verdicts.await {
        Ok(Ok(verdicts)) => Response::Verdicts(verdicts),
        Ok(Err(refusal)) => Response::Refused(refusal),
        // The producer is gone with this node's lead.
        Err(_) => Response::Refused(Refusal::OutcomeUnknown),
    }
}
