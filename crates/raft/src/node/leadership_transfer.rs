//! Leadership transfer.

use super::{RaftNode, health::forms_majority_with};
use crate::{
    LeadershipTransferError, RaftStatus, network::HealthProbeResponse, runtime_abstraction::timeout,
};
use blockraft_primitives::NodeId;
use futures::{StreamExt, stream::FuturesUnordered};
use std::time::Duration;

impl RaftNode {
    /// Transfers leadership to `to`, or to a voter with a current log, and waits until this node
    /// sees another leader. The target must respond to a probe first, because proposals are refused
    /// once the transfer has started. If it does not take over, the cluster elects as it would
    /// without this call, so the leader that is returned may be another one.
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> Result<NodeId, LeadershipTransferError> {
        self.transfer_leadership_preferring(to, |_| true).await
    }

    /// Transfers leadership like [`Self::transfer_leadership`]. A voter that is not fit to lead is
    /// chosen only if no other responds.
    pub async fn transfer_leadership_preferring(
        &self,
        to: Option<NodeId>,
        is_fit: impl Fn(NodeId) -> bool + Send + Sync,
    ) -> Result<NodeId, LeadershipTransferError> {
        let mut status = self.status.borrow().clone();
        if !status.is_leader() {
            return Err(LeadershipTransferError::NotLeader { leader: status.leader });
        }
        status
            .members
            .retain(|m| m.is_voter && m.id != status.id && to.is_none_or(|to| to == m.id));
        if let Some(to) = to.filter(|_| status.members.is_empty()) {
            return Err(LeadershipTransferError::NotVoter(to));
        }

        // A voter that cannot dial a majority would not be elected. Its report may be outdated, so
        // it remains the last choice.
        let all = self.status.borrow().clone();
        let is_preferred = |target: NodeId, report: &HealthProbeResponse| {
            let others = all.members.iter().filter(|member| member.is_voter && member.id != target);
            let reached = others.filter(|member| !report.unreached.contains(&member.id));
            is_fit(target) && forms_majority_with(reached.count(), &all)
        };
        match self.choose_successor(&status, |_, _| true, is_preferred).await {
            Some(target) => self.transfer_leadership_to(target).await,
            None => Err(
                to.map_or(LeadershipTransferError::NoTarget, LeadershipTransferError::Unresponsive)
            ),
        }
    }

    /// Probes the other voters. Returns the first suitable one to respond that has all committed
    /// entries, or else the suitable one with the longest log. A stalled member is never suitable,
    /// and one that is not preferred is chosen only if no other is suitable.
    pub(super) async fn choose_successor(
        &self,
        status: &RaftStatus,
        is_suitable: impl Fn(NodeId, &HealthProbeResponse) -> bool,
        is_preferred: impl Fn(NodeId, &HealthProbeResponse) -> bool,
    ) -> Option<NodeId> {
        let probe_timeout = self.config.append_timeout();
        let voters =
            status.members.iter().filter(|member| member.is_voter && member.id != status.id);
        let mut responses = FuturesUnordered::new();
        for voter in voters {
            responses
                .push(async move { (voter, self.prober.probe(voter.id, probe_timeout).await) });
        }
        let mut best = None;
        while let Some((voter, report)) = responses.next().await {
            if let Some(report) = report
                && !report.is_stalled
                && is_suitable(voter.id, &report)
            {
                let is_preferred = is_preferred(voter.id, &report);
                best = best.max(Some((is_preferred, voter.matched_index, voter.id)));
                if is_preferred && voter.matched_index >= status.committed_index {
                    break;
                }
            }
        }
        best.map(|(_, _, id)| id)
    }

    pub(super) async fn transfer_leadership_to(
        &self,
        target: NodeId,
    ) -> Result<NodeId, LeadershipTransferError> {
        self.raft
            .trigger()
            .transfer_leader(target)
            .await
            .map_err(|_| LeadershipTransferError::Fatal)?;
        let mut changes = self.status.clone();
        let changed = changes.wait_for(|now| {
            now.stop_reason.is_some() || now.leader.is_some_and(|leader| leader != now.id)
        });
        match timeout(self.leadership_transfer_timeout(), changed).await {
            Ok(Ok(now)) => now
                .leader
                .filter(|_| now.stop_reason.is_none())
                .ok_or(LeadershipTransferError::Fatal),
            Ok(Err(_)) => Err(LeadershipTransferError::Fatal),
            Err(_) => Err(LeadershipTransferError::Timeout(target)),
        }
    }

    /// Returns the timeout of a leadership transfer. The target campaigns at once, but a lost
    /// message costs an ordinary election.
    pub(super) fn leadership_transfer_timeout(&self) -> Duration {
        Duration::from_millis(4 * self.config.election_timeout_max_ms)
    }
}
