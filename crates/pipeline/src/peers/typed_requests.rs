//! Typed requests for the messages of [`blockraft_replica`], and for calls that are relayed for
//! clients.

use super::{
    LeaderRequest, MalformedMessageError, PeerClient, PeerMessageKind, PeerRequestError,
    TypedPeerRequest,
};
use alloy_primitives::{Address, B256};
use blockraft_api::RequestDeadline;
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{
    NodeId, SubmittedPayload, TxAdmissionBatch,
    limits::{
        NO_LEADER_TIMEOUT_MS, RPC_READ_TIMEOUT_MS, SENDER_RECOVERY_TIMEOUT_MS, WORK_UNIT_TIMEOUT_MS,
    },
    node_number_from_raft_id,
};
use blockraft_raft::{PeerTrafficClass, ProposeError, RaftNode};
use blockraft_replica::{AppliedEntryResult, PeerRequest, PeerResponse};
use blockraft_txpool::{PoolError, TxBatchRefusal};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use std::time::Duration;

/// How long a member may take to respond to a simple lookup, in milliseconds.
const PEER_LOOKUP_TIMEOUT_MS: u64 = 1000;

/// A future of the leader's admission result for each transaction of a batch, or of its reason for
/// refusing the batch.
pub(crate) type TxAdmissionResultsFuture =
    BoxFuture<'static, Result<Vec<Result<(), PoolError>>, TxBatchRefusal>>;

/// The conditions under which a leader may propose a batch of transactions.
#[derive(Debug, Default)]
pub struct TxAdmissionConditions {
    /// The time after which the batch is refused as on a follower.
    pub deadline: Option<RequestDeadline>,
    /// Whether the batch is refused if a pooled or submitted transaction has one of its nonces.
    pub needs_unused_nonce: bool,
}

/// A submission with [`TxAdmissionConditions::needs_unused_nonce`].
struct UnusedNonceSubmission<'a>(&'a TxAdmissionBatch);

impl TypedPeerRequest for UnusedNonceSubmission<'_> {
    const KIND: PeerMessageKind = PeerMessageKind::UnusedNonce;
    type Response = PeerResponse;

    fn timeout(&self) -> Duration {
        Duration::from_millis(NO_LEADER_TIMEOUT_MS)
    }

    fn encode(&self) -> Bytes {
        self.0.encode().into()
    }

    fn decode_response(bytes: Bytes) -> Result<PeerResponse, MalformedMessageError> {
        PeerRequest::decode_response(bytes)
    }
}

impl TypedPeerRequest for PeerRequest {
    const KIND: PeerMessageKind = PeerMessageKind::Protocol;
    type Response = PeerResponse;

    fn timeout(&self) -> Duration {
        Duration::from_millis(match self {
            Self::SubmitTransactions(_) | Self::ProposeEntry(_) => NO_LEADER_TIMEOUT_MS,
            Self::ExecuteWorkUnit(_) => WORK_UNIT_TIMEOUT_MS,
            Self::RecoverSenders(_) => SENDER_RECOVERY_TIMEOUT_MS,
            Self::ReadIndex | Self::FetchPayload(_) => PEER_LOOKUP_TIMEOUT_MS,
        })
    }

    fn plane(&self) -> PeerTrafficClass {
        if matches!(self, Self::ExecuteWorkUnit(_)) {
            PeerTrafficClass::Execution
        } else {
            PeerTrafficClass::Data
        }
    }

    fn encode(&self) -> Bytes {
        Self::encode(self).into()
    }

    fn decode_response(bytes: Bytes) -> Result<PeerResponse, MalformedMessageError> {
        PeerResponse::decode(&bytes.into()).map_err(MalformedMessageError::new)
    }
}

/// Scheduler requests to the leader are idempotent: the pool identifies a transaction by its hash,
/// and a consensus client's entry applies only on the head that it names.
impl LeaderRequest for PeerRequest {
    const IS_IDEMPOTENT: bool = true;

    fn should_retry(response: &PeerResponse) -> bool {
        matches!(response, PeerResponse::Refused(_))
    }
}

/// The text of a client's JSON-RPC request that is forwarded to another member. The response is the
/// text of the JSON-RPC response.
#[derive(Debug)]
struct ForwardedRpcCall(String);

impl TypedPeerRequest for ForwardedRpcCall {
    const KIND: PeerMessageKind = PeerMessageKind::Call;
    type Response = String;

    fn timeout(&self) -> Duration {
        Duration::from_millis(RPC_READ_TIMEOUT_MS)
    }

    fn encode(&self) -> Bytes {
        self.0.clone().into()
    }

    fn decode_response(bytes: Bytes) -> Result<String, MalformedMessageError> {
        String::from_utf8(bytes.into()).map_err(MalformedMessageError::new)
    }
}

impl PeerClient {
    /// Sends a batch of transactions to the leader. Unless the leader's clock must be read first,
    /// it is queued, in order, once the future has been polled.
    pub(crate) fn submit_transactions(
        &self,
        leader: NodeId,
        batch: TxAdmissionBatch,
        conditions: TxAdmissionConditions,
    ) -> TxAdmissionResultsFuture {
        let peers = self.clone();
        async move {
            let refusal = match peers.request_admission(leader, batch, &conditions).await {
                Ok(PeerResponse::AdmissionVerdicts(verdicts)) => return Ok(verdicts),
                Ok(PeerResponse::Refused(refusal)) => refusal,
                Err(PeerRequestError::NotSent(_)) => TxBatchRefusal::NotLeader { leader: None },
                Ok(_) | Err(_) => TxBatchRefusal::OutcomeUnknown,
            };
            if matches!(refusal, TxBatchRefusal::NotLeader { .. } | TxBatchRefusal::OutcomeUnknown)
            {
                peers.leader_clock.clear();
            }
            Err(refusal)
        }
        .boxed()
    }

    async fn request_admission(
        &self,
        leader: NodeId,
        batch: TxAdmissionBatch,
        conditions: &TxAdmissionConditions,
    ) -> Result<PeerResponse, PeerRequestError> {
        let deadline = conditions.deadline.as_ref();
        if conditions.needs_unused_nonce {
            let request = UnusedNonceSubmission(&batch);
            return self.request_with_deadline(leader, &request, deadline).await;
        }
        self.request_with_cached_clock(leader, &PeerRequest::SubmitTransactions(batch), deadline)
            .await
    }

    /// Requests sender recovery from a member. Returns `None` if it does not respond in time.
    pub(crate) async fn recover_senders(
        &self,
        peer: NodeId,
        signed: Vec<SignedHash>,
    ) -> Option<Vec<Option<Address>>> {
        let count = signed.len();
        match self.request(peer, &PeerRequest::RecoverSenders(signed)).await.ok()? {
            PeerResponse::RecoveredSenders(senders) if senders.len() == count => Some(senders),
            _ => None,
        }
    }

    /// Fetches a consensus client's payload from `peer`, if that member has it.
    pub async fn fetch_payload(&self, peer: NodeId, hash: B256) -> Option<SubmittedPayload> {
        match self.request(peer, &PeerRequest::FetchPayload(hash)).await.ok()? {
            PeerResponse::Payload(payload) => payload.filter(|payload| payload.hash == hash),
            _ => None,
        }
    }

    /// Forwards a JSON-RPC request to the member with this node number. Returns its response, or
    /// `None` on failure.
    pub async fn forward_rpc_call(&self, number: u64, request: String) -> Option<String> {
        let member = {
            let status = self.raft.status();
            let status = status.borrow();
            status
                .members
                .iter()
                .map(|member| member.id)
                .find(|id| node_number_from_raft_id(*id) == number)?
        };
        let response = self.request(member, &ForwardedRpcCall(request)).await;
        response
            .inspect_err(
                |error| tracing::debug!(%error, "failed to relay an RPC call to another member"),
            )
            .ok()
    }
}

/// Serves [`PeerRequest::ProposeEntry`] on this node: proposes another member's entry to Raft.
pub async fn serve_proposal(raft: &RaftNode, entry: Bytes) -> PeerResponse {
    match raft.propose(entry).await {
        Ok(applied) => PeerResponse::Proposed {
            accepted: applied
                .downcast()
                .is_some_and(|result: AppliedEntryResult| result.is_accepted()),
        },
        Err(ProposeError::NotLeader { leader }) => {
            PeerResponse::Refused(TxBatchRefusal::NotLeader { leader })
        }
        Err(_) => PeerResponse::Refused(TxBatchRefusal::OutcomeUnknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_test_support::assert_golden_bytes;

    #[test]
    fn peer_protocol_wire_format_is_stable() {
        assert_golden_bytes(
            PeerMessageKind::Protocol,
            "request",
            &TypedPeerRequest::encode(&PeerRequest::ReadIndex),
        );
        assert_golden_bytes(
            PeerMessageKind::UnusedNonce,
            "request",
            &UnusedNonceSubmission(&TxAdmissionBatch { transactions: Vec::new() }).encode(),
        );
        let call = r#"{"jsonrpc":"2.0","id":1,"method":"eth_uninstallFilter","params":["0x1"]}"#;
        assert_golden_bytes(
            PeerMessageKind::Call,
            "request",
            &ForwardedRpcCall(call.to_owned()).encode(),
        );
    }
}
