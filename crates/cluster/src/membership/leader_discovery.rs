//! Leader discovery for a member that no leader contacts. It introduces itself to the others, so
//! that the leader learns its address if it has moved, and so that it learns if it was removed.

use super::discovery_handshake::PeerAddressAnnouncer;
use blockraft_membership::NodeDiscoveryInfo;
use blockraft_pipeline::observe::ReadinessFault;
use blockraft_primitives::node_number_from_raft_id;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::sleep;

/// The interval at which the member checks whether its leader has fallen silent.
const LEADER_CONTACT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The additional delay after each round of contacting the known nodes to find the leader.
const DISCOVERY_ROUND_DELAY: Duration = Duration::from_millis(750);

/// The task that searches for the leader while this member has no contact with it.
#[derive(Debug)]
pub struct LeaderDiscoveryTask {
    /// Exchanges introductions with other nodes.
    pub announcer: Arc<PeerAddressAnnouncer>,
    /// How long the leader may be silent before this member searches for it. A leader does not
    /// notify a member that it removes.
    pub leader_silence_max: Duration,
}

impl LeaderDiscoveryTask {
    /// Runs the search for the leader until the future is dropped.
    pub async fn run(self) {
        let monitor = &self.announcer.monitor;
        loop {
            sleep(LEADER_CONTACT_CHECK_INTERVAL).await;
            if monitor.peers.raft.last_log_index().is_none() {
                continue;
            }
            if !self.has_lost_contact() {
                monitor.faults.set(ReadinessFault::NotMember, None);
                continue;
            }
            if let Some(leader) = self.find_leader().await {
                let removal = removal_message(&self.announcer.local_introduction(), &leader);
                if monitor.faults.set(ReadinessFault::NotMember, removal.clone()) {
                    tracing::error!("{}", removal.unwrap_or_default());
                }
            }
            sleep(DISCOVERY_ROUND_DELAY).await;
        }
    }

    fn has_lost_contact(&self) -> bool {
        let raft = &self.announcer.monitor.peers.raft;
        let status = raft.status().borrow().clone();
        let leader = status.leader.filter(|leader| *leader != status.id);
        let silence = leader.and_then(|leader| raft.time_since_peer_contact().remove(&leader));
        status.is_isolated || silence.is_some_and(|silence| silence > self.leader_silence_max)
    }

    /// Introduces this node at all addresses that it knows, and then to the leader that those nodes
    /// name. Returns the leader's response.
    async fn find_leader(&self) -> Option<NodeDiscoveryInfo> {
        let local = self.announcer.local_introduction();
        let configured = self.announcer.configured_members.values().map(|m| &m.raft_addr);
        let others =
            local.members.iter().filter(|(id, _)| **id != local.id).map(|(_, address)| address);
        let addresses: BTreeSet<_> = others.chain(configured).collect();
        let requests =
            addresses.into_iter().map(|address| self.announcer.exchange_introductions(address));
        let responses = futures::future::join_all(requests).await;
        let mut others = responses.iter().flatten().filter(|other| other.id != local.id);
        let address = others.find_map(|other| other.members.get(&other.leader?))?;
        let leader = self.announcer.exchange_introductions(address).await.ok()?;
        (leader.leader == Some(leader.id) && leader.id != local.id).then_some(leader)
    }
}

/// Returns a message for the operator if this machine is not in the leader's membership.
fn removal_message(local: &NodeDiscoveryInfo, leader: &NodeDiscoveryInfo) -> Option<String> {
    let number = node_number_from_raft_id(local.id);
    (!leader.members.keys().any(|id| node_number_from_raft_id(*id) == number)).then(|| {
        format!(
            "node {number} was removed from its cluster, which node {} leads: stop it. To bring it back, save and then remove its data \
             directory and run `blockraft member add`",
            node_number_from_raft_id(leader.id)
        )
    })
}
