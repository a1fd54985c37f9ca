//! Proposals and linearizable read barriers.

use super::RaftNode;
use crate::{
    ProposeError, ReadBarrierError, StateMachineResponse, telemetry,
    types::{EntryData, TypeConfig},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use openraft::{
    ReadPolicy,
    errors::{ClientWriteError, LinearizableReadError, RaftError as OpenraftError},
    impls::ProgressResponder,
    raft::ClientWriteResult,
};
use std::{
    fmt,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

/// A proposal that Raft has accepted; resolves when the entry is applied here or abandoned.
#[must_use = "a proposal's outcome tells whether it was committed"]
pub struct PendingProposal {
    outcome: BoxFuture<'static, Result<StateMachineResponse, ProposeError>>,
}

impl fmt::Debug for PendingProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingProposal").finish_non_exhaustive()
    }
}

impl Future for PendingProposal {
    type Output = Result<StateMachineResponse, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.outcome.poll_unpin(cx)
    }
}

impl RaftNode {
    /// Proposes an entry and waits until it was committed and applied here. There is no timeout: a
    /// leader that has lost its quorum holds an accepted proposal until the quorum returns or
    /// another member leads. A caller that gives up must count the outcome as unknown.
    pub async fn propose(&self, entry: Bytes) -> Result<StateMachineResponse, ProposeError> {
        self.submit_proposal(entry).await?.await
    }

    /// Submits an entry to Raft and returns once it is queued, so that many can be in flight.
    /// Entries of one caller that awaits each call are logged in the order of the calls.
    pub async fn submit_proposal(&self, entry: Bytes) -> Result<PendingProposal, ProposeError> {
        let (responder, completion_receiver) =
            ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
        self.raft
            .client_write_ff(EntryData(entry), Some(responder))
            .await
            .map_err(|_| ProposeError::Fatal)?;

        let outcome = async move {
            let outcome = match completion_receiver.await {
                Ok(Ok(response)) => Ok(response.data),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader { leader: forward.leader_id })
                }
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(ProposeError::OutcomeUnknown)
                }
                Ok(Err(
                    ClientWriteError::ChangeMembershipError(_)
                    | ClientWriteError::PreconditionFailed(_),
                )) => unreachable!("a proposal changes no membership and has no precondition"),
                // Raft stopped while the proposal was pending.
                Err(_) => Err(ProposeError::OutcomeUnknown),
            };
            telemetry::record_proposal_outcome(outcome.is_ok());
            outcome
        };
        Ok(PendingProposal { outcome: outcome.boxed() })
    }

    /// Sends the commit index to a follower that waits for it, if
    /// [`crate::RaftApplication::may_defer_commit_notification`] has deferred it.
    pub fn announce_commit(&self, follower: NodeId) {
        self.commit_announcer.announce(|member| member == follower);
    }

    /// Confirms with a quorum that this node leads, and waits until it has applied everything that
    /// was committed before the call. Returns the index that was reached. A new leader calls it
    /// before it builds on its state.
    pub async fn read_barrier(&self) -> Result<u64, ReadBarrierError> {
        let _token = self.read_barriers.token();
        // A follower may wait for the barrier's index.
        self.commit_announcer.announce(|_| true);

        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(read.index()),
            Err(OpenraftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadBarrierError::NotLeader { leader: forward.leader_id })
            }
            Err(OpenraftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ReadBarrierError::NoQuorum)
            }
            Err(OpenraftError::Fatal(_)) => Err(ReadBarrierError::Fatal),
        }
    }
}
