//! The task that persists the quarantine flag, and queries the voters to decide whether the
//! quarantine may end.

use super::Quarantine;
use crate::{
    LogDevice, Plane, RaftStatus, Spawner, Transport, TransportError,
    codec::{decode, encode},
    network::COMPARE,
    runtime::{self, Instant, sleep},
};
use blockraft_membership::LogMatch;
use blockraft_primitives::NodeId;
use bytes::Bytes;
use futures::future::join_all;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::watch;

/// The interval between rounds of log comparisons.
const PAUSE: Duration = Duration::from_millis(250);
/// The delay after a failed write of the quarantine flag. It keeps a full disk from flooding the
/// log with warnings.
const STORE_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The timeout of a log comparison request.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that reviews a member's quarantine. It is idle until a leader contradicts the member.
pub(crate) struct Review {
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) log: Arc<dyn LogDevice>,
    pub(crate) transport: Transport,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) spawner: Spawner,
}

impl Review {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut stored = self.log.is_quarantined();
        let mut retry_at = Instant::now();
        loop {
            let (is_active, needs_review) = {
                let state = self.quarantine.state.lock();
                (state.is_active(), state.needs_review())
            };
            if is_active != stored && Instant::now() >= retry_at {
                if self.store(is_active).await {
                    stored = is_active;
                } else {
                    retry_at = Instant::now() + STORE_RETRY_PAUSE;
                }
            }
            if needs_review || stored {
                self.decide(self.ask_voters().await);
                sleep(PAUSE).await;
            } else {
                self.quarantine.entered.notified().await;
            }
        }
    }

    /// Writes the quarantine flag to disk, and returns whether that succeeded.
    async fn store(&self, is_active: bool) -> bool {
        let log = Arc::clone(&self.log);
        let write = move || log.set_quarantined(is_active);
        let written = runtime::run_blocking(&self.spawner.tasks, write).await;
        if let Ok(Err(error)) = &written {
            tracing::warn!(
                %error,
                "failed to record on disk whether this member is quarantined (barred from voting after a log \
                 conflict), will retry; check the disk"
            );
        }
        matches!(written, Ok(Ok(())))
    }

    /// Returns the responses of the other voters to this member's fingerprint.
    async fn ask_voters(&self) -> BTreeMap<NodeId, LogMatch> {
        let status = self.status.borrow().clone();
        let request = Bytes::from(encode(&self.quarantine.fingerprint()));
        let voters = status.members.iter().filter(|member| member.voter && member.id != status.id);
        let queries: Vec<_> = voters.map(|voter| self.ask(voter.id, request.clone())).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn ask(&self, voter: NodeId, request: Bytes) -> Option<(NodeId, LogMatch)> {
        let sent = self.transport.request(voter, Plane::Control, COMPARE, request, COMPARE_TIMEOUT);
        match sent.await {
            Ok(response) => Some((voter, decode(&response).ok()?)),
            // Release 0.2.0 cannot compare logs, so its state decides.
            Err(TransportError::Refused { .. }) => Some((voter, LogMatch::Purged)),
            Err(_) => None,
        }
    }

    fn decide(&self, responses: BTreeMap<NodeId, LogMatch>) {
        let status = self.status.borrow().clone();
        let mut state = self.quarantine.state.lock();
        let was_active = state.is_active();
        state.review(&status.view(), &responses);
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
