//! Derives [`RaftStatus`], the peer addresses and the gauges from openraft's metrics, and logs each
//! new leader.

use super::Failure;
use crate::{
    LeaderChange, RaftError, RaftStatus, Spawner, TransferStatus, Transport, metric,
    network::{Contact, Probes},
    quarantine::Quarantine,
    runtime::{self, Instant, timeout},
    state_machine::StateMachine,
    state_transfer::Transfers,
    types::TypeConfig,
};
use blockraft_primitives::node_number;
use futures::FutureExt;
use openraft::{Raft, ServerState, async_runtime::watch::WatchReceiver, errors::Fatal};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// Polling interval for detecting silence, which triggers no metrics update.
const LISTENING_INTERVAL: Duration = Duration::from_millis(500);
/// The number of metrics changes that are published immediately within one [`BURST_WINDOW`]. After
/// that, one is published per window until a window passes without a change. Every entry changes
/// the metrics several times, and every publication wakes all watchers.
const BURST_LEN_MAX: u32 = 16;
/// The longest time by which the published indexes lag under load. A change of vote, role or
/// members never waits.
const BURST_WINDOW: Duration = Duration::from_millis(25);

/// The sources of those status fields that openraft's metrics lack.
pub(super) struct Sources {
    pub(super) contact: Arc<Contact>,
    pub(super) probes: Arc<Probes>,
    pub(super) transfers: Arc<Transfers>,
    pub(super) quarantine: Arc<Quarantine>,
}

/// Starts the task that publishes the status. It exits when Raft stops.
pub(super) fn spawn(
    raft: &Raft<TypeConfig, StateMachine>,
    transport: Transport,
    sources: Sources,
    failure: Failure,
    election_min: Duration,
    spawner: &Spawner,
) -> watch::Receiver<RaftStatus> {
    let Sources { contact, probes, transfers, quarantine } = sources;
    let mut metrics = raft.metrics();
    let mut roles = raft.server_metrics();
    let mut first = RaftStatus::from_metrics(&metrics.borrow_watched(), contact.silence());
    first.is_quarantined = quarantine.is_active();
    learn_addresses(&transport, &first);
    let (sender, status) = watch::channel(first);
    let mut leader_changes = Leaders { last: None, election_min };
    // The last time at which a majority acknowledged this node as leader.
    let mut quorum_acked_at: Option<Instant> = None;
    let guard = spawner.guard("raft status task");
    runtime::spawn(&spawner.tasks, async move {
        let _guard = guard;
        let mut burst_started_at = Instant::now();
        let mut burst_len = 0;
        loop {
            if burst_len >= BURST_LEN_MAX {
                // However the wait ends, the latest metrics are published next.
                let _ = timeout(BURST_WINDOW, roles.changed()).await;
            }
            let mut change = metrics.changed().now_or_never();
            if change.is_none() {
                if burst_started_at.elapsed() >= BURST_WINDOW {
                    burst_started_at = Instant::now();
                    burst_len = 0;
                }
                change = timeout(LISTENING_INTERVAL, metrics.changed()).await.ok();
            }
            burst_len = BURST_LEN_MAX.min(burst_len + 1);
            let ended = matches!(change, Some(Err(_)));
            let (mut now, stopped) = {
                let metrics = metrics.borrow_watched();
                if sender.borrow().is_leader() && metrics.state != ServerState::Leader {
                    contact.expect();
                }
                if let Some(at) = metrics.last_quorum_acked.as_deref() {
                    quorum_acked_at = Some(Instant::now() - openraft::Instant::elapsed(at));
                }
                let now = RaftStatus::from_metrics(&metrics, contact.silence());
                (now, metrics.running_state.clone().err())
            };
            metric::status(&sender.borrow(), &now);
            leader_changes.follow(&now, &contact, quorum_acked_at);
            now.leader_change = leader_changes.last;
            now.stall = probes.stall();
            now.transfers = transfers.all();
            let excluded = transport.excluded().into_iter();
            now.transfers.extend(excluded.map(|id| (id, TransferStatus::NeedsUpgrade)));
            now.is_quarantined = quarantine.is_active();
            now.contradicted_by = quarantine.contradicted_by();
            learn_addresses(&transport, &now);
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
struct Leaders {
    last: Option<LeaderChange>,
    /// The minimum election timeout. A leader that was silent for less stepped down voluntarily.
    election_min: Duration,
}

impl Leaders {
    /// Logs a change of leader, if there is one. `quorum_acked_at` is when a majority last
    /// acknowledged this node.
    fn follow(&mut self, now: &RaftStatus, contact: &Contact, quorum_acked_at: Option<Instant>) {
        let known = self.last.map(|last| (last.to, last.term));
        let Some(leader) = now.leader.filter(|leader| known != Some((*leader, now.term))) else {
            return;
        };
        // After a restart, openraft reports the previous leader until a new one is elected.
        let Some(silence) = contact.silence_before(leader, now.is_leader()) else { return };
        let before = known.map(|(before, _)| before);
        let silence = match quorum_acked_at {
            Some(at) if before == Some(now.id) => at.elapsed(),
            _ => silence,
        };
        self.last = Some(LeaderChange { term: now.term, from: before, to: leader, silence });
        let reason = match before.map(node_number) {
            None => "first leader seen since this node started".to_owned(),
            Some(before) if known.is_some_and(|(_, term)| contact.has_ended(term)) => {
                format!("node {before} is down")
            }
            Some(before) if silence < self.election_min => format!("node {before} handed over"),
            Some(before) => format!("no message from node {before} for {} ms", silence.as_millis()),
        };
        tracing::info!(
            "node {} is the leader for term {}: {reason}",
            node_number(leader),
            now.term
        );
    }
}

fn learn_addresses(transport: &Transport, status: &RaftStatus) {
    for member in status.members.iter().filter(|member| member.id != status.id) {
        transport.set_address(member.id, &member.member.raft_addr);
    }
}
