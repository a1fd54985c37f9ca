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
    /// This node.
    pub id: NodeId,
    /// This node's role in the current term.
    pub role: Role,
    /// The present term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Whether contact was lost for a while: a leader's with a quorum, so that its proposals may
    /// never be committed, or a follower's with the leader, so that it may lack committed entries.
    pub is_cut_off: bool,
    /// The last entry in this node's log.
    pub last_log_index: Option<u64>,
    /// The last entry that this node knows to be committed.
    pub committed_index: Option<u64>,
    /// The last entry that was applied here.
    pub applied_index: Option<u64>,
    /// The last entry dropped from the log.
    pub purged_index: Option<u64>,
    /// All members, ordered by id.
    pub members: Vec<MemberStatus>,
    /// Members that need more than the log has: this node, or on a leader its followers.
    pub transfers: BTreeMap<NodeId, TransferStatus>,
    /// A change of the membership has taken the first of its two steps.
    pub is_changing: bool,
    /// The last change of the leader that this node saw.
    pub leader_change: Option<LeaderChange>,
    /// The work of this node that has made no progress for seconds.
    pub stall: Option<Stall>,
    /// Whether a leader has contradicted this node's committed entries, and no majority has
    /// confirmed them since. The node then neither acknowledges entries nor votes.
    pub is_quarantined: bool,
    /// The voters that contradicted this node in the last review of its quarantine.
    pub contradicted_by: BTreeSet<NodeId>,
    /// Why Raft stopped, if it did.
    pub stopped: Option<String>,
}

/// A node's part in the present term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Receives the log and does not vote.
    #[default]
    Learner,
    /// Receives the log and votes.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
    /// Stopped.
    Stopped,
}

/// Work that makes no progress. Its text is for an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    /// A write to the log does not return.
    #[error(
        "this member's disk hangs or is full: a write to the raft log has not finished for seconds"
    )]
    Log,
    /// The state machine does not return.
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
    /// The leader before; `None` for the first one since this node started.
    pub from: Option<NodeId>,
    /// The new leader.
    pub to: NodeId,
    /// How long no leader was heard before.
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

    /// The status from openraft's metrics and the time since a leader's last message.
    pub(crate) fn from_metrics(metrics: &RaftMetrics<TypeConfig>, silence: Duration) -> Self {
        let index = |id: &Option<crate::types::LogId>| id.as_ref().map(|id| id.index);
        let membership = metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let leads = metrics.state == ServerState::Leader;
        let answered = metrics.last_quorum_acked.as_deref();
        let is_cut_off = if leads {
            voters.len() > 1 && answered.is_some_and(|at| Instant::elapsed(at) > PATIENCE)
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
                    Some(_) if leads && *id == metrics.id => metrics.last_log_index,
                    Some(progress) => progress.get(id).and_then(index),
                    None => None,
                },
                answers: metrics.heartbeat.as_ref().map(|heard| {
                    let last = heard.get(id).and_then(Option::as_ref);
                    // A new leader has not heard from all members yet.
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
