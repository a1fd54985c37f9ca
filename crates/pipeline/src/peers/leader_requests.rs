//! Requests to whichever member leads, and the read barrier.

use super::{PeerClient, PeerRequestError, TypedPeerRequest};
use blockraft_api::RequestDeadline;
use blockraft_raft::{RaftNode, ReadBarrierError};
use blockraft_replica::{PeerRequest, PeerResponse};
use blockraft_txpool::TxBatchRefusal;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Delay before a request is retried, unless another leader is known earlier.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long a request that cannot be repeated still waits for a leader that was replaced. The
/// request itself may have caused the change.
const DEPOSED_LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// A request that only the leader can serve.
pub trait LeaderRequest: TypedPeerRequest {
    /// Whether the request may be sent again when its outcome is unknown.
    const IS_IDEMPOTENT: bool;

    /// Returns whether the request must be retried because the responding member does not lead.
    fn should_retry(response: &Self::Response) -> bool;
}

/// The reason why a request to the leader failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaderRequestError {
    /// No leader was found in time. A request that is not idempotent had no effect.
    #[error("no leader is known")]
    NoLeader,
    /// The leader was replaced before it responded; it may have executed the request.
    #[error("the leader changed before it responded, and the outcome is unknown")]
    Deposed,
    /// The leader refused the request, or its response was lost.
    #[error(transparent)]
    Peer(PeerRequestError),
    /// This member did not apply the committed entries in time.
    #[error("this node did not catch up with the leader in time: try again, or use another member")]
    ApplyTimeout,
}

impl PeerClient {
    /// Sends a request to the leader, or calls `serve_locally` if this node leads. Retries until
    /// `deadline` while no leader accepts it, and also after an unknown outcome if the request is
    /// idempotent. Any other request carries its client's [`RequestDeadline`].
    pub async fn request_from_leader<R: LeaderRequest, F: Future<Output = R::Response> + Send>(
        &self,
        request: &R,
        serve_locally: impl Fn() -> F + Send + Sync,
        deadline: Instant,
    ) -> Result<R::Response, LeaderRequestError> {
        let mut status = self.raft.status();
        let client_deadline = RequestDeadline::current().filter(|_| !R::IS_IDEMPOTENT);
        loop {
            let leader = status.borrow().leader;
            if let Some(leader) = leader {
                let attempt = async {
                    if leader == self.local_id() {
                        Ok(serve_locally().await)
                    } else {
                        self.request_with_deadline(leader, request, client_deadline.as_ref())
                            .await
                            .map_err(LeaderRequestError::Peer)
                    }
                };
                // A leader that is cut off may never respond.
                let deposed = async {
                    let replaced =
                        async { status.wait_for(|s| s.leader != Some(leader)).await.is_ok() };
                    if R::IS_IDEMPOTENT {
                        let _ = timeout_at(deadline, replaced).await;
                    } else {
                        replaced.await;
                        sleep(DEPOSED_LEADER_TIMEOUT).await;
                    }
                };
                let outcome = tokio::select! {
                    biased;
                    outcome = attempt => outcome,
                    () = deposed => Err(LeaderRequestError::Deposed),
                };
                if !should_retry::<R>(&outcome) {
                    return outcome;
                }
            }
            if Instant::now() >= deadline
                || client_deadline.as_ref().is_some_and(RequestDeadline::is_expired)
            {
                return Err(LeaderRequestError::NoLeader);
            }
            tokio::select! {
                () = sleep(LEADER_RETRY_DELAY) => {}
                true = async { status.wait_for(|s| s.leader != leader).await.is_ok() } => {}
            }
        }
    }

    /// Completes when this member has applied every entry that was committed before the call.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), LeaderRequestError> {
        let serve_locally = || serve_read_barrier(&self.raft);
        match self.request_from_leader(&PeerRequest::ReadIndex, serve_locally, deadline).await? {
            PeerResponse::ReadIndex { index } => self.wait_for_index(index, deadline).await,
            _ => Err(LeaderRequestError::NoLeader),
        }
    }

    /// Returns whether this member follows a leader, and has entries in its log that it has not
    /// applied.
    pub fn has_unapplied_entries(&self) -> bool {
        let applied = *self.applied_index.borrow();
        self.raft.last_log_index() > Some(applied) && !self.raft.status().borrow().is_leader()
    }

    /// Completes when this member has applied the entry at `index`.
    pub async fn wait_for_index(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), LeaderRequestError> {
        let mut progress = self.applied_index.clone();
        let reached = async { progress.wait_for(|applied| *applied >= index).await.is_ok() };
        match timeout_at(deadline, reached).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(LeaderRequestError::ApplyTimeout),
        }
    }
}

/// Serves [`PeerRequest::ReadIndex`] on this node: confirms its leadership and returns the read
/// index.
pub async fn serve_read_barrier(raft: &RaftNode) -> PeerResponse {
    match raft.read_barrier().await {
        Ok(index) => PeerResponse::ReadIndex { index },
        Err(ReadBarrierError::NotLeader { leader }) => {
            PeerResponse::Refused(TxBatchRefusal::NotLeader { leader })
        }
        Err(_) => PeerResponse::Refused(TxBatchRefusal::NotLeader { leader: None }),
    }
}

fn should_retry<R: LeaderRequest>(outcome: &Result<R::Response, LeaderRequestError>) -> bool {
    match outcome {
        Ok(response) => R::should_retry(response),
        Err(LeaderRequestError::Peer(PeerRequestError::NotSent(_))) => true,
        Err(LeaderRequestError::Peer(PeerRequestError::Refused(_))) => false,
        Err(_) => R::IS_IDEMPOTENT,
    }
}
