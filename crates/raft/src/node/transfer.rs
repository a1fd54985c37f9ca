//! Leadership transfer.

use super::RaftNode;
use crate::{RaftStatus, TransferError, network::Report, runtime::timeout};
use blockraft_primitives::NodeId;
use futures::{StreamExt, stream::FuturesUnordered};
use std::time::Duration;

impl RaftNode {
    /// Transfers leadership to `to`, or to a voter with a current log, and waits until this node
    /// sees another leader. The target must respond to a probe first, because proposals are refused
    /// once the transfer has started. If it does not take over, the cluster elects as it would
    /// without this call.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let mut status = self.status.borrow().clone();
        if !status.is_leader() {
            return Err(TransferError::NotLeader { leader: status.leader });
        }
        status.members.retain(|m| m.voter && m.id != status.id && to.is_none_or(|to| to == m.id));
        if let Some(to) = to.filter(|_| status.members.is_empty()) {
            return Err(TransferError::NotVoter(to));
        }
        match self.choose_successor(&status, |_, _| true).await {
            Some(target) => self.hand_over_to(target).await,
            None => Err(to.map_or(TransferError::NoTarget, TransferError::Unresponsive)),
        }
    }

    /// Probes the other voters. Returns the first suitable one to respond that has all committed
    /// entries, or else the suitable one with the longest log. A stalled member is never suitable.
    pub(super) async fn choose_successor(
        &self,
        status: &RaftStatus,
        is_suitable: impl Fn(NodeId, &Report) -> bool,
    ) -> Option<NodeId> {
        let probe_timeout = self.config.append_timeout();
        let voters = status.members.iter().filter(|member| member.voter && member.id != status.id);
        let mut responses = FuturesUnordered::new();
        for voter in voters {
            responses.push(async move { (voter, self.probes.ask(voter.id, probe_timeout).await) });
        }
        let mut best = None;
        while let Some((voter, report)) = responses.next().await {
            if report.is_some_and(|report| !report.is_stalled && is_suitable(voter.id, &report)) {
                best = best.max(Some((voter.matched_index, voter.id)));
                if voter.matched_index >= status.committed_index {
                    break;
                }
            }
        }
        best.map(|(_, id)| id)
    }

    pub(super) async fn hand_over_to(&self, target: NodeId) -> Result<NodeId, TransferError> {
        self.raft.trigger().transfer_leader(target).await.map_err(|_| TransferError::Fatal)?;
        let mut changes = self.status.clone();
        let changed = changes.wait_for(|now| {
            now.stopped.is_some() || now.leader.is_some_and(|leader| leader != now.id)
        });
        match timeout(self.transfer_timeout(), changed).await {
            Ok(Ok(now)) => now.leader.filter(|_| now.stopped.is_none()).ok_or(TransferError::Fatal),
            Ok(Err(_)) => Err(TransferError::Fatal),
            Err(_) => Err(TransferError::Timeout(target)),
        }
    }

    /// Returns the timeout of a leadership transfer. The target campaigns at once, but a lost
    /// message costs an ordinary election.
    pub(super) fn transfer_timeout(&self) -> Duration {
        Duration::from_millis(4 * self.config.election_max_ms)
    }
}
