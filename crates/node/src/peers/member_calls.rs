//! What members ask of one another for their clients: how far the log is committed, and calls that only one of them can
//! answer.

use blockraft_primitives::{
    NodeId,
    limits::{PEER_ANSWER_WAIT_MS, RPC_READ_TIMEOUT_MS},
    node_number,
};
use blockraft_raft::{BarrierError, HandlerError, Plane, RaftNode, Transport};
use blockraft_rpc::MemberCalls;
use bytes::Bytes;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::watch;

/// The kind of questions for the committed index on the data plane.
pub(crate) const COMMITTED_KIND: u8 = 52;
/// The kind of calls that another member has for this one.
pub(crate) const CALL_KIND: u8 = 53;

/// Asks the other members, and answers them.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    pub(crate) raft: RaftNode,
    pub(crate) transport: Transport,
    /// The index of the last entry that was applied here.
    pub(crate) progress: watch::Receiver<u64>,
    /// Set once clients are served.
    pub(crate) calls: Arc<OnceLock<MemberCalls>>,
}

impl Members {
    /// Completes when this member has applied all that was committed before the call.
    pub(crate) async fn barrier(self) -> Result<(), String> {
        let leader = match self.raft.barrier().await {
            Ok(_) => return Ok(()),
            Err(BarrierError::NotLeader { leader: Some(leader) }) => leader,
            Err(error) => return Err(error.to_string()),
        };
        let wait = Duration::from_millis(PEER_ANSWER_WAIT_MS);
        let asked = self.transport.request(leader, Plane::Data, COMMITTED_KIND, Bytes::new(), wait);
        let answer = asked.await.map_err(|error| error.to_string())?;
        let index = answer[..].try_into().map(u64::from_be_bytes);
        let index = index.map_err(|_| "malformed answer of the leader".to_owned())?;
        let mut progress = self.progress;
        let reached = progress.wait_for(|applied| *applied >= index).await;
        reached.map(drop).map_err(|_| "the node is shutting down".to_owned())
    }

    /// Answers what [`Self::barrier`] asks.
    pub(crate) async fn answer_committed(self) -> Result<Bytes, HandlerError> {
        let index = self.raft.barrier().await.map_err(|error| HandlerError(error.to_string()))?;
        Ok(index.to_be_bytes().to_vec().into())
    }

    /// The answer of the member with this number to a JSON-RPC request; `None` if there is none.
    pub(crate) async fn call(self, number: u64, request: String) -> Option<String> {
        let member = self.member(number)?;
        let wait = Duration::from_millis(RPC_READ_TIMEOUT_MS);
        let asked = self.transport.request(member, Plane::Data, CALL_KIND, request.into(), wait);
        let answer = asked.await.inspect_err(|error| {
            tracing::debug!(%error, member = number, "another member did not answer a client's call");
        });
        String::from_utf8(answer.ok()?.to_vec()).ok()
    }

    fn member(&self, number: u64) -> Option<NodeId> {
        let status = self.raft.status();
        let status = status.borrow();
        status.members.iter().map(|member| member.id).find(|id| node_number(*id) == number)
    }

    /// Answers what [`Self::call`] asks.
    pub(crate) async fn answer_call(self, request: Bytes) -> Result<Bytes, HandlerError> {
        let refuse = || HandlerError("no call for another member".to_owned());
        let request = std::str::from_utf8(&request).map_err(|_| refuse())?;
        let calls = self.calls.get().ok_or_else(refuse)?;
        calls.answer(request).await.map(Bytes::from).ok_or_else(refuse)
    }
}
