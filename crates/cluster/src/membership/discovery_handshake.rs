//! Introductions between nodes that may not share a cluster yet: initial members, machines that
//! lost their log, were restored or have moved, and the leader that admits them.

use crate::health::{peer_monitor::PeerMonitor, probe::HealthProbe};
use blockraft_membership::{ClusterUsageByClients, NodeDiscoveryInfo};
use blockraft_pipeline::peers::{JsonPeerRequest, PeerMessageKind, wire_messages};
use blockraft_primitives::{NodeId, limits::JOINING_NODE_COUNT_MAX, node_number_from_raft_id};
use blockraft_raft::{MemberAddresses, PeerHandlerError};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::sync::watch;

/// Introduces this node to another, which responds with its own introduction.
#[derive(serde::Serialize)]
struct IntroductionRequest<'a>(&'a NodeDiscoveryInfo);

impl JsonPeerRequest for IntroductionRequest<'_> {
    const KIND: PeerMessageKind = PeerMessageKind::Introduction;
    type Response = NodeDiscoveryInfo;

    fn timeout(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// Exchanges identity and cluster information with other nodes, and remembers the addresses of
/// those that have introduced themselves.
#[derive(Debug)]
pub struct PeerAddressAnnouncer {
    pub(super) monitor: Arc<PeerMonitor>,
    /// The members in `--members`.
    pub(super) configured_members: BTreeMap<u64, MemberAddresses>,
    /// The addresses that this node listens at, if they name one host.
    listen_addresses: Option<MemberAddresses>,
    /// The addresses that nodes without a log have announced.
    newcomers: Mutex<BTreeMap<NodeId, Option<MemberAddresses>>>,
    /// The addresses that members have announced, where the membership has others.
    moved_members: Mutex<BTreeMap<NodeId, MemberAddresses>>,
    usage: Mutex<ClusterUsageByClients>,
    /// Reports a split brain: the introduction of a node whose cluster includes this machine, while
    /// this node is the only member of another cluster.
    split_brain_sender: watch::Sender<Option<NodeDiscoveryInfo>>,
}

impl PeerAddressAnnouncer {
    /// Creates the announcer of a node with these configured members and addresses.
    pub fn new(
        monitor: Arc<PeerMonitor>,
        configured_members: BTreeMap<u64, MemberAddresses>,
        listen_addresses: Option<MemberAddresses>,
        split_brain_sender: watch::Sender<Option<NodeDiscoveryInfo>>,
    ) -> Self {
        Self {
            monitor,
            configured_members,
            listen_addresses,
            newcomers: Mutex::default(),
            moved_members: Mutex::default(),
            usage: Mutex::default(),
            split_brain_sender,
        }
    }

    /// Sets what this node reports about clients' use of its chain.
    pub(crate) fn set_usage(&self, usage: ClusterUsageByClients) {
        *self.usage.lock() = usage;
    }

    /// Returns the identity and cluster information that this node sends to others.
    pub(crate) fn local_introduction(&self) -> NodeDiscoveryInfo {
        // A peer would look the leader up in `members`, and dial an address from before a
        // relocation.
        let has_former_addresses = self.monitor.peers.transport.dial_policy().only.is_some();
        let age = self.monitor.cluster_age();
        let status = self.monitor.peers.raft.status();
        let status = status.borrow();
        let members = status.members.iter().map(|m| (m.id, m.addresses.raft_addr.clone()));
        NodeDiscoveryInfo {
            id: status.id,
            address: self
                .configured_members
                .get(&node_number_from_raft_id(status.id))
                .or(self.listen_addresses.as_ref())
                .cloned(),
            founders: self.configured_members.keys().copied().collect(),
            members: members.collect(),
            leader: status.leader.filter(|_| !status.is_isolated && !has_former_addresses),
            usage: *self.usage.lock(),
            founding: self.monitor.founding.get(),
            age,
        }
    }

    /// Introduces this node to the node at `address`, and returns that node's introduction.
    ///
    /// # Errors
    /// Fails if no node of this cluster responds there; the message gives the cause.
    pub(crate) async fn exchange_introductions(
        &self,
        address: &str,
    ) -> io::Result<NodeDiscoveryInfo> {
        let id = self.monitor.peers.transport.identify_node_at(address).await?;
        let local = self.local_introduction();
        if id == local.id {
            return Ok(local);
        }
        self.monitor.peers.transport.set_address(id, address);
        let request = IntroductionRequest(&local);
        // The probe records the node's release, so that an unsupported release is refused before it
        // becomes a member.
        let (response, _) = tokio::join!(
            self.monitor.peers.request(id, &request),
            self.monitor.probe(id, HealthProbe::default())
        );
        response.map_err(io::Error::other)
    }

    /// Responds to a node that introduces itself.
    pub fn respond(&self, request: &[u8]) -> Result<Bytes, PeerHandlerError> {
        let visitor: NodeDiscoveryInfo = wire_messages::from_json(request)?;
        let local = self.local_introduction();
        if local.has_split_brain_with(&visitor) {
            self.split_brain_sender.send_replace(Some(visitor.clone()));
        }
        if let Some((known, announced)) =
            local.members.get(&visitor.id).zip(visitor.address.as_ref())
            && *known != announced.raft_addr
        {
            self.moved_members.lock().insert(visitor.id, announced.clone());
        }
        let mut visitors = self.newcomers.lock();
        if !visitor.members.is_empty() {
            visitors.remove(&visitor.id);
        } else if visitors.len() < JOINING_NODE_COUNT_MAX || visitors.contains_key(&visitor.id) {
            visitors.insert(visitor.id, visitor.address);
        }
        drop(visitors);
        Ok(wire_messages::to_json(&local))
    }

    /// Returns whether a node has introduced itself as one without a log.
    pub(crate) fn is_newcomer(&self, id: NodeId) -> bool {
        self.newcomers.lock().contains_key(&id)
    }

    /// Returns the addresses that nodes with this number and without a log have announced.
    pub(crate) fn newcomer_addresses(&self, number: u64) -> Vec<MemberAddresses> {
        let visitors = self.newcomers.lock();
        let matching = visitors.iter().filter(|(id, _)| node_number_from_raft_id(**id) == number);
        matching.filter_map(|(_, address)| address.clone()).collect()
    }

    /// Removes and returns the address that a member has announced, if it differs from the one in
    /// the membership.
    pub(crate) fn take_moved_address(&self, id: NodeId) -> Option<MemberAddresses> {
        self.moved_members.lock().remove(&id)
    }

    /// Forgets the announced addresses of a node that had no log, once it has joined the cluster.
    pub(crate) fn forget_newcomer(&self, id: NodeId) {
        self.newcomers.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_pipeline::peers::TypedPeerRequest;

    #[test]
    fn peer_discovery_message_wire_format_is_stable() {
        let introduction = NodeDiscoveryInfo {
            id: 2,
            address: Some(MemberAddresses {
                raft_addr: "b:1".to_owned(),
                rpc_addr: "b:2".to_owned(),
            }),
            founders: [1, 2].into(),
            members: [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into(),
            leader: Some(1),
            usage: ClusterUsageByClients::default(),
            ..NodeDiscoveryInfo::default()
        };
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Introduction,
            "request",
            &IntroductionRequest(&introduction).encode(),
        );
        assert_eq!(
            IntroductionRequest::decode_response(IntroductionRequest(&introduction).encode()),
            Ok(introduction)
        );
    }
}
