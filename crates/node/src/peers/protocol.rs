//! Typed requests for the messages of [`blockraft_scheduler`], and for calls that are relayed for
//! clients.

use super::{Kind, LeaderRequest, Malformed, PeerError, PeerRequest, Peers};
use alloy_primitives::{Address, B256};
use blockraft_api::Deadline;
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{
    AdmitBatch, NamedPayload, NodeId,
    limits::{LEADER_WAIT_MS, RECOVERY_WAIT_MS, RPC_READ_TIMEOUT_MS, UNIT_ANSWER_WAIT_MS},
    node_number,
};
use blockraft_raft::{Plane, ProposeError, RaftNode};
use blockraft_replica::EntryResult;
use blockraft_scheduler::{Request, Response};
use blockraft_txpool::{PoolError, Refusal};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use std::time::Duration;

/// How long a member may take to respond to a simple lookup, in milliseconds.
const LOOKUP_WAIT_MS: u64 = 1000;

/// A future of the leader's admission result for each transaction of a batch, or of its reason for
/// refusing the batch.
pub(crate) type PendingVerdicts = BoxFuture<'static, Result<Vec<Result<(), PoolError>>, Refusal>>;

impl PeerRequest for Request {
    const KIND: Kind = Kind::Protocol;
    type Response = Response;

    fn timeout(&self) -> Duration {
        Duration::from_millis(match self {
            Self::Submit(_) | Self::Propose(_) => LEADER_WAIT_MS,
            Self::Work(_) => UNIT_ANSWER_WAIT_MS,
            Self::Recover(_) => RECOVERY_WAIT_MS,
            Self::Status | Self::Barrier | Self::FetchPayload(_) => LOOKUP_WAIT_MS,
        })
    }

    fn plane(&self) -> Plane {
        if matches!(self, Self::Work(_)) { Plane::Execution } else { Plane::Data }
    }

    fn encode(&self) -> Bytes {
        Self::encode(self).into()
    }

    fn decode_response(bytes: Bytes) -> Result<Response, Malformed> {
        Response::decode(&bytes).map_err(Malformed::new)
    }
}

/// These requests are idempotent: the pool identifies a transaction by its hash, and a consensus
/// client's entry applies only on the head that it names.
impl LeaderRequest for Request {
    const IS_IDEMPOTENT: bool = true;

    fn should_retry(response: &Response) -> bool {
        matches!(response, Response::Refused(_))
    }
}

/// The text of a client's JSON-RPC request that is forwarded to another member. The response is the
/// text of the JSON-RPC response.
#[derive(Debug)]
struct ClientCall(String);

impl PeerRequest for ClientCall {
    const KIND: Kind = Kind::Call;
    type Response = String;

    fn timeout(&self) -> Duration {
        Duration::from_millis(RPC_READ_TIMEOUT_MS)
    }

    fn encode(&self) -> Bytes {
        self.0.clone().into()
    }

    fn decode_response(bytes: Bytes) -> Result<String, Malformed> {
        String::from_utf8(bytes.into()).map_err(Malformed::new)
    }
}

impl Peers {
    /// Sends a batch to the leader. Without a deadline it is queued, in order, once the future has
    /// been polled.
    pub(crate) fn submit(
        &self,
        leader: NodeId,
        batch: AdmitBatch,
        deadline: Option<Deadline>,
    ) -> PendingVerdicts {
        let peers = self.clone();
        async move {
            match peers.ask_before(leader, &Request::Submit(batch), deadline.as_ref()).await {
                Ok(Response::Verdicts(verdicts)) => Ok(verdicts),
                Ok(Response::Refused(refusal)) => Err(refusal),
                Err(PeerError::NotSent(_)) => Err(Refusal::NotLeader { leader: None }),
                Ok(_) | Err(_) => Err(Refusal::OutcomeUnknown),
            }
        }
        .boxed()
    }

    /// Requests sender recovery from a member. Returns `None` if it does not respond in time.
    pub(crate) async fn recover(
        &self,
        peer: NodeId,
        signed: Vec<SignedHash>,
    ) -> Option<Vec<Option<Address>>> {
        let count = signed.len();
        match self.ask(peer, &Request::Recover(signed)).await.ok()? {
            Response::Recovered(senders) if senders.len() == count => Some(senders),
            _ => None,
        }
    }

    /// Fetches a consensus client's payload from `peer`, if that member has it.
    pub(crate) async fn named_payload(&self, peer: NodeId, hash: B256) -> Option<NamedPayload> {
        match self.ask(peer, &Request::FetchPayload(hash)).await.ok()? {
            Response::Payload(payload) => payload.filter(|payload| payload.hash == hash),
            _ => None,
        }
    }

    /// Forwards a JSON-RPC request to the member with this node number. Returns its response, or
    /// `None` on failure.
    pub(crate) async fn call(&self, number: u64, request: String) -> Option<String> {
        let member = {
            let status = self.raft.status();
            let status = status.borrow();
            status.members.iter().map(|member| member.id).find(|id| node_number(*id) == number)?
        };
        let response = self.ask(member, &ClientCall(request)).await;
        response
            .inspect_err(
                |error| tracing::debug!(%error, "failed to relay an RPC call to another member"),
            )
            .ok()
    }
}

/// Serves [`Request::Propose`] on this node.
pub(crate) async fn propose_here(raft: &RaftNode, entry: Bytes) -> Response {
    match raft.propose(entry).await {
        Ok(applied) => Response::Proposed {
            accepted: applied.downcast().is_some_and(|result: EntryResult| result.is_accepted()),
        },
        Err(ProposeError::NotLeader { leader }) => Response::Refused(Refusal::NotLeader { leader }),
        Err(_) => Response::Refused(Refusal::OutcomeUnknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::wire::golden;

    #[test]
    fn peer_protocol_wire_format_is_stable() {
        golden(Kind::Protocol, "request", &PeerRequest::encode(&Request::Barrier));
        let call = r#"{"jsonrpc":"2.0","id":1,"method":"eth_uninstallFilter","params":["0x1"]}"#;
        golden(Kind::Call, "request", &ClientCall(call.to_owned()).encode());
    }
}
