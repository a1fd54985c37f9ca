//! The errors of this crate's public API.

use crate::StateMachineError;
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_storage::StorageError;

/// The reason why Raft could not start, or has stopped permanently.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The timers or thresholds contradict each other.
    #[error("raft configuration is invalid")]
    Config(#[from] openraft::ConfigError),
    /// The log on disk cannot be read or written.
    #[error("cannot read or write the raft log")]
    Log(#[from] StorageError),
    /// The state machine failed.
    #[error(transparent)]
    Application(#[from] StateMachineError),
    /// Raft was shut down on request.
    #[error("raft was shut down")]
    ShutDown,
    /// openraft stopped with this error message.
    #[error("raft stopped: {0}")]
    Stopped(String),
}

/// The reason why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal was not accepted: this node does not lead, or may not take writes at the
    /// moment. Safe to retry.
    #[error("{}", not_leader_message(*leader))]
    NotLeader {
        /// The leader; `None` while none is known (retry soon).
        leader: Option<NodeId>,
    },
    /// Leadership was lost after the proposal was accepted: it may or may not be committed.
    #[error(
        "leadership was lost, so the outcome of the proposal is unknown: check whether it took \
         effect before retrying"
    )]
    OutcomeUnknown,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// The reason why a linearizable read barrier failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadBarrierError {
    /// Only the leader can confirm a read index.
    #[error("{}", not_leader_message(*leader))]
    NotLeader {
        /// The leader; `None` while none is known.
        leader: Option<NodeId>,
    },
    /// No majority responded in time.
    #[error(
        "this node could not confirm with a majority of the members that it is still the leader: try again"
    )]
    NoQuorum,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// The reason why a leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipTransferError {
    /// This node is not the leader.
    #[error("{}", not_leader_message(*leader))]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// There is no other voter, or none responds.
    #[error(
        "cannot transfer leadership: no other voter responds; check the voters with `blockraft \
         member list`"
    )]
    NoTarget,
    /// The target does not respond, or its disk hangs. This node remains the leader.
    #[error(
        "node {} does not respond, or its disk is stalled: check that node, or choose another \
         voter",
        node_number_from_raft_id(*.0)
    )]
    Unresponsive(NodeId),
    /// The target is not a voter.
    #[error("node {} is not a voter", node_number_from_raft_id(*.0))]
    NotVoter(NodeId),
    /// The target did not take over in time.
    #[error(
        "node {} did not take over leadership in time: check the current leader with `blockraft \
         member list`, and try again",
        node_number_from_raft_id(*.0)
    )]
    Timeout(NodeId),
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// The reason why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    /// Only the leader changes the membership.
    #[error("{}", not_leader_message(*leader))]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// Another membership change is in progress, or the leader has committed no entry in its term
    /// yet.
    #[error("another membership change is in progress: try again when it has finished")]
    InProgress,
    /// The node is not a member of the cluster.
    #[error("node {} is not a member", node_number_from_raft_id(*.0))]
    UnknownMember(NodeId),
    /// The change would leave the cluster without voters.
    #[error("the membership change would leave no voters")]
    NoVoters,
    /// openraft does not support the change, for example because it alters an existing member's
    /// address.
    #[error("this membership change is not supported: remove the member and add it again")]
    Unsupported,
    /// Leadership was lost during the change, so its outcome is unknown. Check the membership
    /// before retrying.
    #[error(
        "leadership was lost, the outcome of the membership change is unknown: check `blockraft \
         member list` before retrying"
    )]
    OutcomeUnknown,
    /// The cluster's initial membership does not include this node.
    #[error("this node is not one of the cluster's initial members")]
    NotAnInitialMember,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

fn not_leader_message(leader: Option<NodeId>) -> String {
    match leader {
        Some(id) => format!(
            "this node is not the leader; the leader is node {}",
            node_number_from_raft_id(id)
        ),
        None => "this node is not the leader, and no leader is known yet".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_leader_error_names_the_leader_if_it_is_known() {
        let text = |leader| ProposeError::NotLeader { leader }.to_string();
        assert_eq!(text(Some(2)), "this node is not the leader; the leader is node 2");
        assert_eq!(text(None), "this node is not the leader, and no leader is known yet");
    }
}
