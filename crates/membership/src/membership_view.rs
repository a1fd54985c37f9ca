//! The membership of a cluster, as one member sees it.

use blockraft_primitives::{NodeId, node_number_from_raft_id};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The addresses of a member, for other members and clients. Part of the replicated membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddresses {
    /// `host:port` of the node-to-node listener.
    pub raft_addr: String,
    /// `host:port` of the JSON-RPC listener, for forwarding and for display.
    pub rpc_addr: String,
}

/// The Raft role and replication progress of one member, as this node sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMemberStatus {
    /// The member's id.
    pub id: NodeId,
    /// The member's addresses.
    pub addresses: MemberAddresses,
    /// Whether the member is a voter, as opposed to a learner.
    pub is_voter: bool,
    /// The index of the last entry known to be durable on the member. Only the leader knows.
    pub matched_index: Option<u64>,
    /// Whether the member has responded recently. Only the leader knows.
    pub is_responsive: Option<bool>,
}

/// A member's view of its Raft group.
#[derive(Clone, Copy, Debug, Default)]
pub struct MembershipView<'a> {
    /// This member's id.
    pub local_id: NodeId,
    /// The current term.
    pub term: u64,
    /// The leader, as far as this member knows.
    pub leader: Option<NodeId>,
    /// The last index of this member's log.
    pub last_log_index: Option<u64>,
    /// Whether the group is in joint consensus.
    pub is_joint_consensus: bool,
    /// All members, ordered by id.
    pub members: &'a [RaftMemberStatus],
}

impl MembershipView<'_> {
    /// Returns the ids of the voters.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|member| member.is_voter).map(|member| member.id)
    }

    /// Returns whether `predicate` holds for a majority of the voters. While a machine's new id
    /// replaces its old one, both are voters and count as one.
    pub(crate) fn holds_for_majority(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        let all: BTreeSet<_> = self.voters().map(node_number_from_raft_id).collect();
        let counted: BTreeSet<_> =
            self.voters().filter(|id| predicate(*id)).map(node_number_from_raft_id).collect();
        2 * counted.len() > all.len()
    }
}
