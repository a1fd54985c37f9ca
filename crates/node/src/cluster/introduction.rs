//! What nodes tell of themselves before they are members of one cluster: first members that found one together, machines
//! that have lost their log, and the leader that takes those in.

use crate::peers::{Kind, Malformed, PeerRequest, Peers, wire};
use blockraft_primitives::{NodeId, limits::VISITOR_COUNT_MAX, node_number};
use blockraft_raft::{HandlerError, Member};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};
use tokio::sync::watch;

/// A node, as it introduces itself. Sent and answered as JSON; later releases may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Introduction {
    /// Its Raft id.
    pub(crate) id: NodeId,
    /// Where others reach it, if it knows.
    pub(crate) address: Option<Member>,
    /// Numbers of the members that it would found a cluster with.
    pub(crate) founders: BTreeSet<u64>,
    /// The members of its cluster by their addresses for other nodes; none without a log.
    pub(crate) members: BTreeMap<NodeId, String>,
    /// The leader that it knows of.
    pub(crate) leader: Option<NodeId>,
}

impl PeerRequest for Introduction {
    const KIND: Kind = Kind::Introduction;
    type Response = Self;

    fn timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn encode(&self) -> Bytes {
        wire::to_json(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Self, Malformed> {
        wire::from_json(&bytes)
    }
}

impl Introduction {
    /// Whether this node has founded a cluster alone although the other's cluster has its machine at this address.
    fn is_apart_from(&self, other: &Self) -> bool {
        let is_this_machine = |(id, address): (&NodeId, &String)| {
            let own = self.address.as_ref().map(|member| &member.raft_addr);
            *id != self.id && node_number(*id) == node_number(self.id) && own == Some(address)
        };
        self.members.len() == 1
            && !other.members.contains_key(&self.id)
            && other.members.iter().any(is_this_machine)
    }
}

/// Introduces this node to others, and remembers those without a log that have introduced themselves.
#[derive(Debug)]
pub(crate) struct Introducer {
    peers: Peers,
    /// What `--members` says.
    configured: BTreeMap<u64, Member>,
    visitors: Mutex<BTreeMap<NodeId, Option<Member>>>,
    /// The member that has told of this machine's cluster, where this node has founded another one.
    apart_from: watch::Sender<Option<NodeId>>,
}

impl Introducer {
    pub(crate) fn new(
        peers: Peers,
        configured: BTreeMap<u64, Member>,
        apart_from: watch::Sender<Option<NodeId>>,
    ) -> Self {
        Self { peers, configured, visitors: Mutex::default(), apart_from }
    }

    /// What `--members` says.
    pub(crate) fn configured_members(&self) -> &BTreeMap<u64, Member> {
        &self.configured
    }

    /// This node, as others see it.
    pub(crate) fn own(&self) -> Introduction {
        let status = self.peers.raft.status();
        let status = status.borrow();
        let members = status.members.iter().map(|m| (m.id, m.member.raft_addr.clone()));
        Introduction {
            id: status.id,
            address: self.configured.get(&node_number(status.id)).cloned(),
            founders: self.configured.keys().copied().collect(),
            members: members.collect(),
            leader: status.leader,
        }
    }

    /// Asks the node at an address for its identity.
    ///
    /// # Errors
    /// No node of this cluster answers there; the text says what happened.
    pub(crate) async fn ask(&self, address: &str) -> io::Result<Introduction> {
        let id = self.peers.transport.identify(address).await?;
        let own = self.own();
        if id == own.id {
            return Ok(own);
        }
        self.peers.transport.set_address(id, address);
        self.peers.ask(id, &own).await.map_err(io::Error::other)
    }

    /// Responds to a node that introduces itself.
    pub(crate) fn respond(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        let visitor: Introduction = wire::from_json(request)?;
        let own = self.own();
        if own.is_apart_from(&visitor) {
            self.apart_from.send_replace(Some(visitor.id));
        }
        let mut visitors = self.visitors.lock();
        if !visitor.members.is_empty() {
            visitors.remove(&visitor.id);
        } else if visitors.len() < VISITOR_COUNT_MAX || visitors.contains_key(&visitor.id) {
            visitors.insert(visitor.id, visitor.address);
        }
        drop(visitors);
        Ok(own.encode())
    }

    /// Whether a node has introduced itself as one without a log.
    pub(crate) fn is_newcomer(&self, id: NodeId) -> bool {
        self.visitors.lock().contains_key(&id)
    }

    /// The addresses that nodes with this number and without a log have announced.
    pub(crate) fn newcomers(&self, number: u64) -> Vec<Member> {
        let visitors = self.visitors.lock();
        let of_number = visitors.iter().filter(|(id, _)| node_number(**id) == number);
        of_number.filter_map(|(_, address)| address.clone()).collect()
    }

    /// Forgets a newcomer that belongs to the cluster now.
    pub(crate) fn forget(&self, id: NodeId) {
        self.visitors.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::raft_id;

    #[test]
    fn a_chain_is_apart_when_a_cluster_of_others_knows_its_machine() {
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

    #[test]
    fn bytes_on_the_wire_are_frozen() {
        let introduction = Introduction {
            id: 2,
            address: Some(Member { raft_addr: "b:1".to_owned(), rpc_addr: "b:2".to_owned() }),
            founders: [1, 2].into(),
            members: [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into(),
            leader: Some(1),
        };
        wire::golden(Kind::Introduction, "request", &introduction.encode());
        assert_eq!(Introduction::decode_response(introduction.encode()), Ok(introduction));
    }
}
