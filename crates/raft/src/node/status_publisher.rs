//! Derives [`RaftStatus`], the peer addresses and the gauges from openraft's metrics, and logs each
//! new leader.

use crate::{
    LeaderChange, PeerTransport, RaftError, RaftStateTransferStatus, RaftStatus, TaskSpawner,
    diverged_log_quarantine::SharedMemberQuarantine,
    fatal_error::FatalErrorSlot,
    network::{HealthProber, LastLeaderContact},
    runtime_abstraction::{self, Instant, timeout},
    state_machine::StateMachineAdapter,
    state_transfer::StateTransferRegistry,
    types::TypeConfig,
};
use blockraft_primitives::node_number_from_raft_id;
use futures::FutureExt;
use openraft::{Raft, ServerState, async_runtime::watch::WatchReceiver, errors::Fatal};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// Polling interval for detecting lost contact with the cluster, which triggers no openraft metrics
/// update.
const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of metrics changes that are published immediately within one [`STATUS_BURST_WINDOW`].
/// After that, one is published per window until a window passes without a change. Every entry
/// changes the metrics several times, and every publication wakes all watchers.
const STATUS_BURST_LEN_MAX: u32 = 16;
/// The longest time by which the published indexes lag under load. A change of vote, role or
/// members never waits.
const STATUS_BURST_WINDOW: Duration = Duration::from_millis(25);

/// The sources of those status fields that openraft's metrics lack.
pub(super) struct RaftStatusSources {
    pub(super) leader_contact: Arc<LastLeaderContact>,
    pub(super) prober: Arc<HealthProber>,
    pub(super) state_transfers: Arc<StateTransferRegistry>,
    pub(super) quarantine: Arc<SharedMemberQuarantine>,
}

/// Starts the task that publishes the Raft status. It exits when Raft stops.
pub(super) fn spawn_status_publisher(
    raft: &Raft<TypeConfig, StateMachineAdapter>,
    transport: PeerTransport,
    sources: RaftStatusSources,
    failure: FatalErrorSlot,
    election_timeout_min: Duration,
    spawner: &TaskSpawner,
) -> watch::Receiver<RaftStatus> {
    let RaftStatusSources { leader_contact, prober, state_transfers, quarantine } = sources;
    let mut metrics = raft.metrics();
    let mut roles = raft.server_metrics();
    let mut first = RaftStatus::from_metrics(
        &metrics.borrow_watched(),
        leader_contact.time_since_last_message(),
    );
    first.is_quarantined = quarantine.is_active();
    update_peer_addresses(&transport, &first);
    let (sender, status) = watch::channel(first);
    let mut leader_changes = LeaderChangeTracker { last_change: None, election_timeout_min };
    // The last time at which a majority acknowledged this node as leader.
    let mut quorum_acked_at: Option<Instant> = None;
    let guard = spawner.panic_guard("raft status task");
    runtime_abstraction::spawn(&spawner.tasks, async move {
        let _guard = guard;
        let mut burst_started_at = Instant::now();
        let mut burst_len = 0;
        loop {
            if burst_len >= STATUS_BURST_LEN_MAX {
                // However the wait ends, the latest metrics are published next.
                let _ = timeout(STATUS_BURST_WINDOW, roles.changed()).await;
            }
            let mut change = metrics.changed().now_or_never();
            if change.is_none() {
                if burst_started_at.elapsed() >= STATUS_BURST_WINDOW {
                    burst_started_at = Instant::now();
                    burst_len = 0;
                }
                change = timeout(SILENCE_POLL_INTERVAL, metrics.changed()).await.ok();
            }
            burst_len = STATUS_BURST_LEN_MAX.min(burst_len + 1);
            let ended = matches!(change, Some(Err(_)));
            let (mut now, stopped) = {
                let metrics = metrics.borrow_watched();
                if sender.borrow().is_leader() && metrics.state != ServerState::Leader {
                    leader_contact.reset_silence_timer();
                }
                if let Some(at) = metrics.last_quorum_acked.as_deref() {
                    quorum_acked_at = Some(Instant::now() - openraft::Instant::elapsed(at));
                }
                let now =
                    RaftStatus::from_metrics(&metrics, leader_contact.time_since_last_message());
                (now, metrics.running_state.clone().err())
            };
            record_raft_status(&sender.borrow(), &now);
            leader_changes.observe(&now, &leader_contact, quorum_acked_at);
            now.last_leader_change = leader_changes.last_change;
            now.stalled_worker = prober.local_stall();
            now.state_transfers = state_transfers.statuses();
            let excluded = transport.excluded_members().into_iter();
            now.state_transfers
                .extend(excluded.map(|id| (id, RaftStateTransferStatus::NeedsUpgrade)));
            now.is_quarantined = quarantine.is_active();
            now.conflicting_voters = quarantine.contradicted_by();
            update_peer_addresses(&transport, &now);
            sender.send_if_modified(|before| {
                let changed = *before != now;
                *before = now;
                changed
            });
            match stopped {
                // Raft was shut down on request.
                Some(Fatal::Stopped) => return,
                Some(fatal) => return failure.report(RaftError::Stopped(fatal.to_string())),
                None if ended => return,
                None => {}
            }
        }
    });
    status
}

/// Logs a new leader with its term, and the reason for the change.
struct LeaderChangeTracker {
    last_change: Option<LeaderChange>,
    /// The minimum election timeout. A leader that was silent for less stepped down voluntarily.
    election_timeout_min: Duration,
}

impl LeaderChangeTracker {
    /// Logs a change of leader, if there is one. `quorum_acked_at` is when a majority last
    /// acknowledged this node.
    fn observe(
        &mut self,
        now: &RaftStatus,
        contact: &LastLeaderContact,
        quorum_acked_at: Option<Instant>,
    ) {
        let known = self.last_change.map(|last| (last.new_leader, last.term));
        let Some(leader) = now.leader.filter(|leader| known != Some((*leader, now.term))) else {
            return;
        };
        // After a restart, openraft reports the previous leader until a new one is elected.
        let Some(leaderless_duration) = contact.silence_before_leader(leader, now.is_leader())
        else {
            return;
        };
        let before = known.map(|(before, _)| before);
        let leaderless_duration = match quorum_acked_at {
            Some(at) if before == Some(now.id) => at.elapsed(),
            _ => leaderless_duration,
        };
        self.last_change = Some(LeaderChange {
            term: now.term,
            previous_leader: before,
            new_leader: leader,
            leaderless_duration,
        });
        let reason = match before.map(node_number_from_raft_id) {
            None => "first leader seen since this node started".to_owned(),
            Some(before) if known.is_some_and(|(_, term)| contact.is_leader_down(term)) => {
                format!("node {before} is down")
            }
            Some(before) if leaderless_duration < self.election_timeout_min => {
                format!("node {before} handed over")
            }
            Some(before) => {
                format!("no message from node {before} for {} ms", leaderless_duration.as_millis())
            }
        };
        tracing::info!(
            "node {} is the leader for term {}: {reason}",
            node_number_from_raft_id(leader),
            now.term
        );
    }
}

fn update_peer_addresses(transport: &PeerTransport, status: &RaftStatus) {
    for member in status.members.iter().filter(|member| member.id != status.id) {
        transport.set_address(member.id, &member.addresses.raft_addr);
    }
}

/// Records a change of the Raft status.
fn record_raft_status(before: &RaftStatus, now: &RaftStatus) {
    metrics::gauge!("blockraft_raft_term").set(now.term as f64);
    metrics::gauge!("blockraft_raft_commit_index").set(now.committed_index.unwrap_or(0) as f64);
    metrics::gauge!("blockraft_raft_applied_index").set(now.applied_index.unwrap_or(0) as f64);
    if now.leader.is_some() && (now.leader, now.term) != (before.leader, before.term) {
        metrics::counter!("blockraft_raft_leader_changes_seen_total").increment(1);
    }
}
