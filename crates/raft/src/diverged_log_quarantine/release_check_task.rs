//! The task that persists the quarantine flag, and queries the voters to decide whether the
//! quarantine may end.

use super::SharedMemberQuarantine;
use crate::{
    PeerTrafficClass, PeerTransport, RaftLogDevice, RaftStatus, TaskSpawner,
    codec::{decode_postcard, encode_postcard},
    message_kinds::LOG_COMPARISON_KIND,
    runtime_abstraction::{self, Instant, sleep},
};
use blockraft_membership::RaftLogComparison;
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::future::join_all;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::watch;

/// The interval between rounds in which a quarantined member compares its log with the other
/// voters'.
const QUARANTINE_REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed write of the quarantine flag. It keeps a full disk from flooding the
/// log with warnings.
const QUARANTINE_PERSIST_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The timeout of a log comparison request.
const LOG_COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that checks whether a member may leave quarantine, in which it neither votes nor
/// acknowledges entries. It is idle until a leader contradicts the member.
pub(crate) struct MemberQuarantineReviewTask {
    pub(crate) quarantine: Arc<SharedMemberQuarantine>,
    pub(crate) log: Arc<dyn RaftLogDevice>,
    pub(crate) transport: PeerTransport,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) spawner: TaskSpawner,
}

impl MemberQuarantineReviewTask {
    /// Runs the review of the quarantine until the future is dropped.
    pub(crate) async fn run(self) {
        let mut stored = self.log.is_quarantined();
        let mut retry_at = Instant::now();
        loop {
            let (is_active, needs_review) = {
                let state = self.quarantine.state.lock();
                (state.is_active(), state.needs_review())
            };
            if is_active != stored && Instant::now() >= retry_at {
                if self.persist_flag(is_active).await {
                    stored = is_active;
                } else {
                    retry_at = Instant::now() + QUARANTINE_PERSIST_RETRY_DELAY;
                }
            }
            if needs_review || stored {
                self.apply_responses(self.query_voters().await);
                sleep(QUARANTINE_REVIEW_INTERVAL).await;
            } else {
                self.quarantine.entered.notified().await;
            }
        }
    }

    /// Writes to disk whether this member is quarantined (barred from voting and acknowledging
    /// entries), and returns whether that succeeded.
    async fn persist_flag(&self, is_active: bool) -> bool {
        let log = Arc::clone(&self.log);
        let write = move || log.set_quarantined(is_active);
        let written = runtime_abstraction::run_blocking(&self.spawner.tasks, write).await;
        if let Ok(Err(error)) = &written {
            tracing::warn!(
                %error,
                "failed to record on disk whether this member is quarantined (barred from voting after a log \
                 conflict), will retry; check the disk"
            );
        }
        matches!(written, Ok(Ok(())))
    }

    /// Returns the responses of the other voters to this member's log fingerprint, a sample of its
    /// committed entry ids.
    async fn query_voters(&self) -> BTreeMap<NodeId, RaftLogComparison> {
        let status = self.status.borrow().clone();
        let request = Bytes::from(encode_postcard(&self.quarantine.log_fingerprint()));
        let voters =
            status.members.iter().filter(|member| member.is_voter && member.id != status.id);
        let queries: Vec<_> =
            voters.map(|voter| self.query_voter(voter.id, request.clone())).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn query_voter(
        &self,
        voter: NodeId,
        request: Bytes,
    ) -> Option<(NodeId, RaftLogComparison)> {
        let sent = self.transport.request(
            voter,
            PeerTrafficClass::Control,
            LOG_COMPARISON_KIND,
            request,
            LOG_COMPARISON_TIMEOUT,
        );
        Some((voter, decode_postcard(&sent.await.ok()?).ok()?))
    }

    fn apply_responses(&self, responses: BTreeMap<NodeId, RaftLogComparison>) {
        let status = self.status.borrow().clone();
        let mut state = self.quarantine.state.lock();
        let was_active = state.is_active();
        state.review(&status.membership_view(), &responses);
        match (was_active, state.is_active()) {
            (true, false) => tracing::info!(
                "a majority has confirmed this member's log; voting and replication have resumed"
            ),
            (false, true) => tracing::error!(
                "TWO CHAINS: a majority no longer confirms this member's log, which may have diverged from the other \
                 members' logs, so this member has stopped voting and acknowledging entries; compare the members with \
                 `blockraft status`"
            ),
            _ => {}
        }
    }
}
