//! Introductions between nodes that may not share a cluster yet: initial members, machines that
//! lost their log, were restored or have moved, and the leader that admits them.

use crate::{
    health::{monitor::PeerMonitor, probe::Probe},
    peers::{Kind, Malformed, PeerRequest, Peers, wire},
};
use blockraft_membership::{Introduction, Usage};
use blockraft_primitives::{NodeId, limits::VISITOR_COUNT_MAX, node_number};
use blockraft_raft::{HandlerError, Member};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::sync::watch;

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

/// Introduces this node to others, and remembers the addresses of those that have introduced
/// themselves.
#[derive(Debug)]
pub(crate) struct Introducer {
    peers: Peers,
    monitor: Arc<PeerMonitor>,
    /// The members in `--members`.
    configured: BTreeMap<u64, Member>,
    /// The addresses that this node listens at, if they name one host.
    listening: Option<Member>,
    /// The addresses that nodes without a log have announced.
    visitors: Mutex<BTreeMap<NodeId, Option<Member>>>,
    /// The addresses that members have announced, where the membership has others.
    moved: Mutex<BTreeMap<NodeId, Member>>,
    usage: Mutex<Usage>,
    /// Reports a split brain: the introduction of a node whose cluster includes this machine, while
    /// this node is the only member of another cluster.
    apart_from: watch::Sender<Option<Introduction>>,
}

impl Introducer {
    pub(crate) fn new(
        monitor: Arc<PeerMonitor>,
        configured: BTreeMap<u64, Member>,
        listening: Option<Member>,
        split_brain_sender: watch::Sender<Option<Introduction>>,
    ) -> Self {
        Self {
            peers: monitor.peers.clone(),
            monitor,
            configured,
            listening,
            visitors: Mutex::default(),
            moved: Mutex::default(),
            usage: Mutex::default(),
            apart_from: split_brain_sender,
        }
    }

    /// Sets what this node reports about clients' use of its chain.
    pub(crate) fn set_usage(&self, usage: Usage) {
        *self.usage.lock() = usage;
    }

    /// Returns the members in `--members`.
    pub(crate) fn configured_members(&self) -> &BTreeMap<u64, Member> {
        &self.configured
    }

    /// Returns the introduction that this node sends to others.
    pub(crate) fn own(&self) -> Introduction {
        let status = self.peers.raft.status();
        let status = status.borrow();
        let members = status.members.iter().map(|m| (m.id, m.member.raft_addr.clone()));
        Introduction {
            id: status.id,
            address: self
                .configured
                .get(&node_number(status.id))
                .or(self.listening.as_ref())
                .cloned(),
            founders: self.configured.keys().copied().collect(),
            members: members.collect(),
            leader: status.leader.filter(|_| !status.is_cut_off),
            usage: *self.usage.lock(),
        }
    }

    /// Introduces this node to the node at `address`, and returns that node's introduction.
    ///
    /// # Errors
    /// Fails if no node of this cluster responds there; the message gives the cause.
    pub(crate) async fn ask(&self, address: &str) -> io::Result<Introduction> {
        let id = self.peers.transport.identify(address).await?;
        let local = self.own();
        if id == local.id {
            return Ok(local);
        }
        self.peers.transport.set_address(id, address);
        // The probe records the node's release, so that an unsupported release is refused before it
        // becomes a member.
        let (response, _) =
            tokio::join!(self.peers.ask(id, &local), self.monitor.probe(id, Probe::default()));
        response.map_err(io::Error::other)
    }

    /// Returns the operator's message if a recently contacted node runs a release before the
    /// upgrade window.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.monitor.table().refusal()
    }

    /// Responds to a node that introduces itself.
    pub(crate) fn respond(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        let visitor: Introduction = wire::from_json(request)?;
        let local = self.own();
        if local.is_apart_from(&visitor) {
            self.apart_from.send_replace(Some(visitor.clone()));
        }
        if let Some((known, announced)) =
            local.members.get(&visitor.id).zip(visitor.address.as_ref())
            && *known != announced.raft_addr
        {
            self.moved.lock().insert(visitor.id, announced.clone());
        }
        let mut visitors = self.visitors.lock();
        if !visitor.members.is_empty() {
            visitors.remove(&visitor.id);
        } else if visitors.len() < VISITOR_COUNT_MAX || visitors.contains_key(&visitor.id) {
            visitors.insert(visitor.id, visitor.address);
        }
        drop(visitors);
        Ok(local.encode())
    }

    /// Returns whether a node has introduced itself as one without a log.
    pub(crate) fn is_newcomer(&self, id: NodeId) -> bool {
        self.visitors.lock().contains_key(&id)
    }

    /// Returns the addresses that nodes with this number and without a log have announced.
    pub(crate) fn newcomers(&self, number: u64) -> Vec<Member> {
        let visitors = self.visitors.lock();
        let matching = visitors.iter().filter(|(id, _)| node_number(**id) == number);
        matching.filter_map(|(_, address)| address.clone()).collect()
    }

    /// Removes and returns the address that a member has announced, if it differs from the one in
    /// the membership.
    pub(crate) fn take_move(&self, id: NodeId) -> Option<Member> {
        self.moved.lock().remove(&id)
    }

    /// Forgets a newcomer that belongs to the cluster now.
    pub(crate) fn forget(&self, id: NodeId) {
        self.visitors.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_discovery_message_wire_format_is_stable() {
        let introduction = Introduction {
            id: 2,
            address: Some(Member { raft_addr: "b:1".to_owned(), rpc_addr: "b:2".to_owned() }),
            founders: [1, 2].into(),
            members: [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into(),
            leader: Some(1),
            usage: Usage::default(),
        };
        wire::golden(Kind::Introduction, "request", &introduction.encode());
        assert_eq!(Introduction::decode_response(introduction.encode()), Ok(introduction));
    }
}
