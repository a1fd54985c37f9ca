//! The Raft status that a member publishes.

use crate::types::TypeConfig;
use blockraft_membership::{MembershipView, RaftMemberStatus};
use blockraft_primitives::NodeId;
use openraft::{Instant, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The time without messages after which contact with the cluster counts as lost. It exceeds the
/// delay of an election or a slow disk.
const CONTACT_LOSS_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's view of the cluster, published whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's Raft id.
    pub id: NodeId,
    /// This node's role in the current term.
    pub role: RaftRole,
    /// The current Raft term.
    pub term: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Whether this node has lost contact with the cluster for several seconds. A leader has lost
    /// its quorum, so its proposals may never be committed. A follower has lost its leader, so it
    /// may lack committed entries.
    pub is_isolated: bool,
    /// The index of the last entry in this node's log.
    pub last_log_index: Option<u64>,
    /// The index of the last entry that this node knows to be committed.
    pub committed_index: Option<u64>,
    /// The index of the last entry that this node has applied.
    pub applied_index: Option<u64>,
    /// The index of the last entry purged from the log.
    pub purged_index: Option<u64>,
    /// All members, ordered by id.
    pub members: Vec<RaftMemberStatus>,
    /// The state transfers of members that cannot catch up from the log: this node's, or on a
    /// leader its followers'.
    pub state_transfers: BTreeMap<NodeId, RaftStateTransferStatus>,
    /// Whether a membership change is in its joint configuration, the first of its two steps.
    pub is_membership_changing: bool,
    /// The last change of the leader that this node saw.
    pub last_leader_change: Option<LeaderChange>,
    /// The local worker that has made no progress for several seconds, if any.
    pub stalled_worker: Option<StalledRaftWorker>,
    /// Whether a leader has contradicted this node's committed entries, and no majority has
    /// confirmed them since. The node then neither acknowledges entries nor votes.
    pub is_quarantined: bool,
    /// The voters whose logs contradicted this node's when it last checked whether it may leave
    /// quarantine.
    pub conflicting_voters: BTreeSet<NodeId>,
    /// Why Raft stopped, if it did.
    pub stop_reason: Option<String>,
}

/// A node's Raft role in the current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftRole {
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
pub enum StalledRaftWorker {
    /// A write to the log has not completed for several seconds.
    #[error(
        "this member's disk hangs or is full: a write to the raft log has been pending for several seconds"
    )]
    LogWriter,
    /// The state machine has been applying the same entries for several seconds.
    #[error(
        "this member has applied no Raft log entry for several seconds: its database disk hangs, \
         or the machine is overloaded"
    )]
    StateMachine,
}

/// A change of the leader, as one node saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// The new leader's term.
    pub term: u64,
    /// The previous leader; `None` for the first one since this node started.
    pub previous_leader: Option<NodeId>,
    /// The new leader.
    pub new_leader: NodeId,
    /// The time without a message from any leader before this change.
    pub leaderless_duration: Duration,
}

/// The state-transfer status of a member that cannot catch up from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftStateTransferStatus {
    /// The member is pulling the state.
    Running {
        /// The estimated progress, in percent.
        percent: u8,
        /// The estimated remaining time, once a transfer rate has been measured.
        seconds_left: Option<u64>,
    },
    /// The member is excluded because its release is too old
    /// ([`crate::PeerTransport::set_excluded_members`]).
    NeedsUpgrade,
    /// The member's disk has no room for the state. On the wire this is `Running` followed by a
    /// flag.
    WaitsForSpace {
        /// The estimated progress, in percent.
        percent: u8,
    },
}

impl RaftStatus {
    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.role == RaftRole::Leader
    }

    /// Returns the part of the status on which decisions about the membership are based.
    pub fn membership_view(&self) -> MembershipView<'_> {
        let Self {
            id: local_id,
            term,
            leader,
            last_log_index,
            is_membership_changing,
            ref members,
            ..
        } = *self;
        MembershipView {
            local_id,
            term,
            leader,
            last_log_index,
            is_joint_consensus: is_membership_changing,
            members,
        }
    }

    /// Builds the status from openraft's metrics and the time since a leader's last message.
    pub(crate) fn from_metrics(metrics: &RaftMetrics<TypeConfig>, silence: Duration) -> Self {
        let index = |id: &Option<crate::types::LogId>| id.as_ref().map(|id| id.index);
        let membership = metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let is_leader = metrics.state == ServerState::Leader;
        let quorum_acked_at = metrics.last_quorum_acked.as_deref();
        let is_isolated = if is_leader {
            voters.len() > 1
                && quorum_acked_at.is_some_and(|at| Instant::elapsed(at) > CONTACT_LOSS_TIMEOUT)
        } else {
            silence > CONTACT_LOSS_TIMEOUT
        };
        let members = membership
            .nodes()
            .map(|(id, member)| RaftMemberStatus {
                id: *id,
                addresses: member.clone(),
                is_voter: voters.contains(id),
                matched_index: match &metrics.replication {
                    Some(_) if is_leader && *id == metrics.id => metrics.last_log_index,
                    Some(progress) => progress.get(id).and_then(index),
                    None => None,
                },
                is_responsive: metrics.heartbeat.as_ref().map(|heartbeats| {
                    let last = heartbeats.get(id).and_then(Option::as_ref);
                    // A new leader has no response from some members yet.
                    let silence = last.map_or(silence, |at| at.elapsed());
                    *id == metrics.id || silence <= CONTACT_LOSS_TIMEOUT
                }),
            })
            .collect();
        Self {
            id: metrics.id,
            role: RaftRole::from(metrics.state),
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_isolated,
            last_log_index: metrics.last_log_index,
            committed_index: index(&metrics.local_committed),
            applied_index: index(&metrics.last_applied),
            purged_index: index(&metrics.purged),
            members,
            state_transfers: BTreeMap::new(),
            is_membership_changing: membership.get_joint_config().len() > 1,
            last_leader_change: None,
            stalled_worker: None,
            is_quarantined: false,
            conflicting_voters: BTreeSet::new(),
            stop_reason: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }
}

impl From<ServerState> for RaftRole {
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
