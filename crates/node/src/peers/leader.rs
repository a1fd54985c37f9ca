//! Requests to whichever member leads, and the read barrier.

use super::{PeerError, PeerRequest, Peers, barrier_here};
use blockraft_api::Deadline;
use blockraft_scheduler::{Request, Response};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Pause before a request is repeated, unless another leader is known earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How long a request that cannot be repeated still waits for a leader that was replaced. The
/// request itself may have caused the change.
const DEPOSED_WAIT: Duration = Duration::from_secs(2);

/// How long a follower waits for the next append to commit its last entry, before it asks the
/// leader.
const COMMIT_WAIT: Duration = Duration::from_millis(1);

/// A request that only the leader can serve.
pub(crate) trait LeaderRequest: PeerRequest {
    /// Whether the request may be sent again when its outcome is unknown.
    const IS_IDEMPOTENT: bool;

    /// Whether a response asks for another attempt, because its sender does not lead.
    fn should_retry(response: &Self::Response) -> bool;
}

/// Why no leader has served a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaderError {
    /// No leader was found in time. A request that is not idempotent had no effect.
    #[error("no leader is known")]
    NoLeader,
    /// The leader was replaced before it responded; it may have carried the request out.
    #[error("the leader changed before it responded, and the outcome is unknown")]
    Deposed,
    /// The leader refused the request, or its response was lost.
    #[error(transparent)]
    Peer(PeerError),
    /// This member did not apply the committed entries in time.
    #[error("this node has not applied all that is committed")]
    Behind,
}

impl Peers {
    /// Sends a request to the leader, or calls `here` if this node leads. Retries until `deadline`
    /// while no leader accepts it, and also after an unknown outcome if the request is idempotent.
    /// Any other request carries its client's [`Deadline`].
    pub(crate) async fn at_leader<R: LeaderRequest, F: Future<Output = R::Response> + Send>(
        &self,
        request: &R,
        here: impl Fn() -> F + Send + Sync,
        deadline: Instant,
    ) -> Result<R::Response, LeaderError> {
        let mut status = self.raft.status();
        let client_deadline = Deadline::current().filter(|_| !R::IS_IDEMPOTENT);
        loop {
            let leader = status.borrow().leader;
            if let Some(leader) = leader {
                let attempt = async {
                    if leader == self.own_id() {
                        Ok(here().await)
                    } else {
                        self.ask_before(leader, request, client_deadline.as_ref())
                            .await
                            .map_err(LeaderError::Peer)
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
                        sleep(DEPOSED_WAIT).await;
                    }
                };
                let outcome = tokio::select! {
                    biased;
                    outcome = attempt => outcome,
                    () = deposed => Err(LeaderError::Deposed),
                };
                if !should_retry::<R>(&outcome) {
                    return outcome;
                }
            }
            if Instant::now() >= deadline
                || client_deadline.as_ref().is_some_and(Deadline::is_expired)
            {
                return Err(LeaderError::NoLeader);
            }
            tokio::select! {
                () = sleep(RETRY_PAUSE) => {}
                true = async { status.wait_for(|s| s.leader != leader).await.is_ok() } => {}
            }
        }
    }

    /// Completes when this member has applied every entry that was committed before the call.
    pub(crate) async fn read_barrier(&self, deadline: Instant) -> Result<(), LeaderError> {
        let here = || barrier_here(&self.raft);
        match self.at_leader(&Request::Barrier, here, deadline).await? {
            Response::Reached { index } => self.wait_for_index(index, deadline).await,
            _ => Err(LeaderError::NoLeader),
        }
    }

    /// Returns whether this member follows a leader, and has entries in its log that it has not
    /// applied.
    pub(crate) fn has_unapplied_entries(&self) -> bool {
        let applied = *self.progress.borrow();
        self.raft.last_log_index() > Some(applied) && !self.raft.status().borrow().is_leader()
    }

    /// Completes when this member has applied the committed entries that are in its log, or at the
    /// deadline. Under load this needs no request to the leader, unlike [`Self::read_barrier`].
    pub(crate) async fn apply_logged_entries(&self, deadline: Instant) {
        let ask_leader = async {
            sleep(COMMIT_WAIT).await;
            self.read_barrier(deadline).await
        };
        tokio::select! {
            biased;
            _ = self.wait_for_index(self.raft.last_log_index().unwrap_or(0), deadline) => {}
            _ = ask_leader => {}
        }
    }

    /// Completes when this member has applied the entry at `index`.
    pub(crate) async fn wait_for_index(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), LeaderError> {
        let mut progress = self.progress.clone();
        let reached = async { progress.wait_for(|applied| *applied >= index).await.is_ok() };
        match timeout_at(deadline, reached).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(LeaderError::Behind),
        }
    }
}

fn should_retry<R: LeaderRequest>(outcome: &Result<R::Response, LeaderError>) -> bool {
    match outcome {
        Ok(response) => R::should_retry(response),
        Err(LeaderError::Peer(PeerError::NotSent(_))) => true,
        Err(LeaderError::Peer(PeerError::Refused(_))) => false,
        Err(_) => R::IS_IDEMPOTENT,
    }
}
