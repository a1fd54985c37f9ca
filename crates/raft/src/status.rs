//! The Raft status that a member publishes.

use crate::{TransferStatus, types::TypeConfig};
use blockraft_membership::{MemberStatus, MembershipView};
use blockraft_primitives::NodeId;
use openraft::{Instant, RaftMetrics, ServerState};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Silence after which contact counts as lost. It exceeds the delay of an election or a slow disk.
const PATIENCE: Duration = Duration::from_secs(3);

/// A member's view of the cluster, published whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's Raft id.
    pub id: NodeId,
    /// This node's role in the current term.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Whether this node has lost contact with the cluster for several seconds. A leader has lost
    /// its quorum, so its proposals may never be committed. A follower has lost its leader, so it
    /// may lack committed entries.
    pub is_cut_off: bool,
    /// The index of the last entry in this node's log.
    pub last_log_index: Option<u64>,
    /// The index of the last entry that this node knows to be committed.
    pub committed_index: Option<u64>,
    /// The index of the last entry that this node has applied.
    pub applied_index: Option<u64>,
    /// The index of the last entry purged from the log.
    pub purged_index: Option<u64>,
    /// All members, ordered by id.
    pub members: Vec<MemberStatus>,
    /// The state transfers of members that cannot catch up from the log: this node's, or on a
    /// leader its followers'.
    pub transfers: BTreeMap<NodeId, TransferStatus>,
    /// Whether a membership change is in its joint configuration, the first of its two steps.
    pub is_changing: bool,
    /// The last change of the leader that this node saw.
    pub leader_change: Option<LeaderChange>,
    /// The local worker that has made no progress for several seconds, if any.
    pub stall: Option<Stall>,
    /// Whether a leader has contradicted this node's committed entries, and no majority has
    /// confirmed them since. The node then neither acknowledges entries nor votes.
    pub is_quarantined: bool,
    /// The voters that contradicted this node in the last review of its quarantine.
    pub contradicted_by: BTreeSet<NodeId>,
    /// Why Raft stopped, if it did.
    pub stopped: Option<String>,
}

/// A node's Raft role in the current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Receives the log and does not vote.
    #[default]
    Learner,
    /// Receives the log and votes.
    Follower,
    /// Stands for election.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
    /// Raft has shut down on this node.
    Stopped,
}

/// The worker thread that has stalled. The error text is meant for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    /// A write to the log has not completed for several seconds.
    #[error(
        "this member's disk hangs or is full: a write to the raft log has not finished for seconds"
    )]
    Log,
    /// The state machine has been applying the same entries for several seconds.
    #[error(
        "this member has applied no entry for seconds: the disk of its state hangs, or the machine is overloaded"
    )]
    Apply,
}

/// A change of the leader, as one node saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// The new leader's term.
    pub term: u64,
    /// The previous leader; `None` for the first one since this node started.
    pub from: Option<NodeId>,
    /// The new leader.
    pub to: NodeId,
    /// The time without a message from any leader before this change.
    pub silence: Duration,
}

impl RaftStatus {
    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns the part of the status on which decisions about the membership are based.
    pub fn view(&self) -> MembershipView<'_> {
        let Self { id, term, leader, last_log_index, is_changing, ref members, .. } = *self;
        MembershipView { id, term, leader, last_log_index, is_changing, members }
    }

    /// Builds the status from openraft's metrics and the time since a leader's last message.
    pub(crate) fn from_metrics(metrics: &RaftMetrics<TypeConfig>, silence: Duration) -> Self {
        let index = |id: &Option<crate::types::LogId>| id.as_ref().map(|id| id.index);
        let membership = metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let is_leader = metrics.state == ServerState::Leader;
        let quorum_acked_at = metrics.last_quorum_acked.as_deref();
        let is_cut_off = if is_leader {
            voters.len() > 1 && quorum_acked_at.is_some_and(|at| Instant::elapsed(at) > PATIENCE)
        } else {
            silence > PATIENCE
        };
        let members = membership
            .nodes()
            .map(|(id, member)| MemberStatus {
                id: *id,
                member: member.clone(),
                voter: voters.contains(id),
                matched_index: match &metrics.replication {
                    Some(_) if is_leader && *id == metrics.id => metrics.last_log_index,
                    Some(progress) => progress.get(id).and_then(index),
                    None => None,
                },
                answers: metrics.heartbeat.as_ref().map(|heartbeats| {
                    let last = heartbeats.get(id).and_then(Option::as_ref);
                    // A new leader has no response from some members yet.
                    let silence = last.map_or(silence, |at| at.elapsed());
                    *id == metrics.id || silence <= PATIENCE
                }),
            })
            .collect();
        Self {
            id: metrics.id,
            role: Role::from(metrics.state),
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_cut_off,
            last_log_index: metrics.last_log_index,
            committed_index: index(&metrics.local_committed),
            applied_index: index(&metrics.last_applied),
            purged_index: index(&metrics.purged),
            members,
            transfers: BTreeMap::new(),
            is_changing: membership.get_joint_config().len() > 1,
            leader_change: None,
            stall: None,
            is_quarantined: false,
            contradicted_by: BTreeSet::new(),
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }
}

impl From<ServerState> for Role {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Learner => Self::Learner,
            ServerState::Follower => Self::Follower,
            ServerState::Candidate => Self::Candidate,
            ServerState::Leader => Self::Leader,
            ServerState::Shutdown => Self::Stopped,
        }
    }
}
