//! The description that a node gives of itself to nodes that may not share its cluster.

use crate::Member;
use blockraft_primitives::{NodeId, node_number};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A node, as it introduces itself. Sent and answered as JSON; later releases may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Introduction {
    /// The node's Raft id.
    pub id: NodeId,
    /// The node's advertised addresses, if known.
    pub address: Option<Member>,
    /// Numbers of the members that it would found a cluster with.
    pub founders: BTreeSet<u64>,
    /// The members of its cluster by their addresses for other nodes; none without a log.
    pub members: BTreeMap<NodeId, String>,
    /// The leader that it knows of.
    pub leader: Option<NodeId>,
    /// Decides which of two sole members keeps its chain.
    #[serde(default, skip_serializing_if = "Usage::is_default")]
    pub usage: Usage,
}

/// How far a sole member has served clients. The default, which releases before 0.2.0 imply, takes
/// precedence over all others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    /// Whether it currently acknowledges no writes.
    pub is_held: bool,
    /// No client has used its chain since it was founded or restored.
    pub is_unused: bool,
}

impl Usage {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Introduction {
    /// Whether the node is the only member of its cluster.
    pub fn is_alone(&self) -> bool {
        self.members.keys().eq([&self.id])
    }

    /// Whether this node has founded a cluster alone although the other's cluster has its machine
    /// at this address.
    pub fn is_apart_from(&self, other: &Self) -> bool {
        let is_this_machine = |(id, address): (&NodeId, &String)| {
            let mut own = self
                .address
                .iter()
                .map(|member| &member.raft_addr)
                .chain(self.members.get(&self.id));
            *id != self.id
                && node_number(*id) == node_number(self.id)
                && own.any(|own| own == address)
        };
        self.is_alone()
            && !other.members.contains_key(&self.id)
            && other.members.iter().any(is_this_machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::raft_id;

    #[test]
    fn split_brain_is_detected_when_a_separate_cluster_lists_this_node_as_a_member() {
        let of = |id: NodeId, members: &[NodeId]| {
            let address_of = |id: &NodeId| format!("host{}:1", node_number(*id));
            let address = Some(Member { raft_addr: address_of(&id), rpc_addr: String::new() });
            let members = members.iter().map(|id| (*id, address_of(id))).collect();
            Introduction { id, address, members, ..Introduction::default() }
        };
        let new = raft_id(1, 5).unwrap();
        let check = |own: &[NodeId], others: &[NodeId], expected| {
            assert_eq!(of(new, own).is_apart_from(&of(2, others)), expected, "{own:?} {others:?}");
        };
        check(&[new], &[1, 2, 3], true);
        check(&[new], &[2, 3], false);
        check(&[new, 2, 3], &[1, 2, 3], false);
        check(&[new], &[1, new, 2], false);
        check(&[], &[1, 2, 3], false);
        check(&[new], &[], false);
    }
}
