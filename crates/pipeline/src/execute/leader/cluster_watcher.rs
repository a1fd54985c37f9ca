//! Watches the inputs of work distribution: leadership, members and applied blocks.

use blockraft_api::HeadChangeNotification;
use blockraft_primitives::NodeId;
use blockraft_raft::RaftStatus;
use blockraft_scheduler::ExecutionJobEvent;
use blockraft_storage::Store;
use tokio::sync::{
    broadcast::{self, error::RecvError},
    watch,
};

/// Turns changes of leadership, membership and the head into events for the tracker of distributed
/// block execution.
#[derive(Debug)]
pub struct SchedulerEventSource {
    /// Raft's current role, term and members.
    pub raft_status: watch::Receiver<RaftStatus>,
    /// Reports each change of the head.
    pub head_changes: broadcast::Receiver<HeadChangeNotification>,
    /// This member's store.
    pub store: Store,
}

impl SchedulerEventSource {
    /// Passes the current role and height to `notify`, and then every change, until the node stops.
    pub(crate) async fn run(mut self, node_id: NodeId, notify: impl Fn(ExecutionJobEvent)) {
        let mut role = None;
        let mut height = None;
        let mut predecessor = None;
        loop {
            let ((leader_term, peers), unresponsive) = {
                let status = self.raft_status.borrow_and_update();
                (
                    leader_term_and_remote_voters(&status, node_id),
                    unresponsive_previous_leader(&status),
                )
            };

            let latest = Some((leader_term, peers));
            // This precedes the role, which lets the first block be planned.
            if predecessor != unresponsive {
                predecessor = unresponsive;
                notify(ExecutionJobEvent::UnresponsivePreviousLeader(predecessor));
            }
            if role != latest {
                role = latest;
                let (leader_term, peers) = role.clone().unwrap_or_default();
                notify(ExecutionJobEvent::RoleChanged { leader_term, peers });
            }
            let latest = Some(self.store.head().number);
            if height != latest {
                height = latest;
                notify(ExecutionJobEvent::BlockApplied { height: height.unwrap_or_default() });
            }
            let has_ended = tokio::select! {
                changed = self.raft_status.changed() => changed.is_err(),
                change = self.head_changes.recv() => matches!(change, Err(RecvError::Closed)),
            };
            if has_ended {
                return;
            }
        }
    }
}

/// Returns the term if this node leads, and the remote voters. Learners are left out: they are
/// still catching up.
fn leader_term_and_remote_voters(
    status: &RaftStatus,
    node_id: NodeId,
) -> (Option<u64>, Vec<NodeId>) {
    let others = status.members.iter().filter(|m| m.is_voter && m.id != node_id).map(|m| m.id);
    (status.is_leader().then_some(status.term), others.collect())
}

/// Returns the previous leader, if this node leads and has not had a response from it in this term.
fn unresponsive_previous_leader(status: &RaftStatus) -> Option<NodeId> {
    let previous = status.last_leader_change.filter(|_| status.is_leader())?.previous_leader?;
    let member = status.members.iter().find(|member| member.id == previous)?;
    member.matched_index.is_none().then_some(previous)
}
