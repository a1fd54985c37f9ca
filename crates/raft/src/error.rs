//! The errors of this crate's public API.

use crate::ApplicationError;
use blockraft_primitives::{NodeId, node_number};
use blockraft_storage::StorageError;

/// The node could not start, or has stopped for good.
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
    Application(#[from] ApplicationError),
    /// The node was asked to stop.
    #[error("raft was shut down")]
    ShutDown,
    /// openraft stopped by itself; the text is its own.
    #[error("raft stopped: {0}")]
    Stopped(String),
}

/// The reason why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal was not accepted: this node does not lead, or may not take writes at the
    /// moment. Safe to retry.
    #[error("{}", not_leader(*leader))]
    NotLeader {
        /// The leader; `None` while none is known (retry soon).
        leader: Option<NodeId>,
    },
    /// Leadership was lost after the proposal was accepted: it may or may not be committed.
    #[error("leadership was lost, the outcome of the proposal is unknown")]
    Unknown,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// Why a read barrier was not reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// Only the leader can confirm a read index.
    #[error("{}", not_leader(*leader))]
    NotLeader {
        /// The leader; `None` while none is known.
        leader: Option<NodeId>,
    },
    /// A majority did not answer in time.
    #[error("this node could not confirm its leadership with a quorum")]
    NoQuorum,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// Why leadership was not handed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// There is nothing to hand over.
    #[error("{}", not_leader(*leader))]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// There is no other voter, or none responds.
    #[error("cannot transfer leadership: no other voter responds")]
    NoTarget,
    /// The target does not respond, or its disk hangs. This node leads on.
    #[error("node {} does not respond, or its disk is stalled", node_number(*.0))]
    Unresponsive(NodeId),
    /// The target is no voter.
    #[error("node {} is not a voter", node_number(*.0))]
    NotVoter(NodeId),
    /// The target did not take over in time.
    #[error("node {} did not take over leadership in time", node_number(*.0))]
    Timeout(NodeId),
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

/// Why the membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    /// Only the leader changes the membership.
    #[error("{}", not_leader(*leader))]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// Another change is on its way, or the leader is so new that it has committed nothing yet.
    #[error("another membership change is in progress")]
    InProgress,
    /// The node is no member.
    #[error("node {} is not a member", node_number(*.0))]
    UnknownMember(NodeId),
    /// No voter would be left.
    #[error("the membership change would leave no voters")]
    NoVoters,
    /// A known member would change its address.
    #[error("this membership change is not supported: remove the member and add it again")]
    Unsupported,
    /// Leadership was lost on the way: look at the membership before trying again.
    #[error("leadership was lost, the outcome of the membership change is unknown")]
    Unknown,
    /// The first membership was written for other nodes than this one.
    #[error("this node is not one of the cluster's initial members")]
    NotAmongMembers,
    /// The node has stopped.
    #[error("raft has stopped")]
    Fatal,
}

fn not_leader(leader: Option<NodeId>) -> String {
    match leader {
        Some(id) => format!("this node is not the leader; the leader is node {}", node_number(id)),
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
