//! Fast failover: starts an election immediately when the leader's process has exited.
//!
//! A silent leader may only be busy, so openraft waits for its lease and an election timeout. A
//! leader that has closed its control connection and accepts no new one is dead: each follower that
//! detects this drops the lease, and they campaign one after another. They use pre-vote, so a
//! minority's suspicion does not change the term. No read relies on the lease.

use crate::{
    PeerTransport, RaftConfig,
    network::{HealthProber, LastLeaderContact},
    runtime_abstraction::{sleep, timeout},
    state_machine::StateMachineAdapter,
    types::{TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use openraft::{
    Raft, async_runtime::watch::WatchReceiver, errors::Fatal, raft::TransferLeaderRequest,
};
use std::{sync::Arc, time::Duration};

/// The task that starts an election as soon as the leader's connection closes and the leader is
/// found to be down.
pub(super) struct FastFailoverTask {
    pub(super) raft: Raft<TypeConfig, StateMachineAdapter>,
    pub(super) transport: PeerTransport,
    pub(super) leader_contact: Arc<LastLeaderContact>,
    pub(super) prober: Arc<HealthProber>,
    pub(super) config: RaftConfig,
}

/// The leader that this node follows.
struct FollowedLeader {
    id: NodeId,
    vote: Vote,
    address: String,
    /// The other voters, in the order in which they campaign.
    successors: Vec<NodeId>,
}

impl FastFailoverTask {
    /// Runs the watch for a failed leader until the future is dropped.
    pub(super) async fn run(self) {
        let mut disconnects = self.transport.subscribe_disconnects();
        loop {
            // If the receiver has lagged, the leader's disconnect may be among the missed ones.
            let peer = disconnects.recv().await.ok();
            if let Some(leader) = self.followed_leader()
                && peer.is_none_or(|peer| peer == leader.id)
                && self.is_leader_down(&leader).await
            {
                // Without the lease, openraft's own timer could fire during another member's turn
                // and split the vote.
                self.raft.runtime_config().elect(false);
                // The status task reports a Raft that has stopped.
                let _ = self.elect_successor(&leader).await;
                self.raft.runtime_config().elect(true);
            }
        }
    }

    fn followed_leader(&self) -> Option<FollowedLeader> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
        let membership = metrics.membership_config.membership();
        let address = membership.get_node(&id)?.raft_addr.clone();
        let successors = membership.voter_ids().filter(|voter| *voter != id).collect();
        Some(FollowedLeader { id, vote: metrics.vote, address, successors })
    }

    async fn is_leader_down(&self, leader: &FollowedLeader) -> bool {
        let identify_timeout = Duration::from_millis(self.config.election_timeout_min_ms);
        match timeout(identify_timeout, self.transport.identify_node_at(&leader.address)).await {
            Ok(found) => found.ok() != Some(leader.id),
            // A stopped container's address disappears with its process, so connections are not
            // refused.
            Err(_) => self.leader_contact.time_since_last_message() > identify_timeout / 2,
        }
    }

    async fn elect_successor(&self, leader: &FollowedLeader) -> Result<(), Fatal<TypeConfig>> {
        self.leader_contact.mark_leader_down(leader.vote.leader_id().term);
        // A transfer to a node other than this one only drops the lease of that vote, and is never
        // refused.
        let release = TransferLeaderRequest::new(leader.vote, leader.id, None);
        let _ = self.raft.handle_transfer_leader(release).await?;
        // Staggered campaigns avoid split votes and skip a voter that is down or lacks entries.
        // They continue beyond the lease, for members that have not noticed the failure.
        let RaftConfig {
            heartbeat_interval_ms,
            election_timeout_min_ms,
            election_timeout_max_ms,
            ..
        } = self.config;
        // A pre-vote and a vote request must reach the next candidate before it campaigns.
        let round_trip =
            leader.successors.iter().filter_map(|id| self.prober.round_trip_time(*id)).max();
        let attempt_ms =
            heartbeat_interval_ms.max(2 * round_trip.unwrap_or_default().as_millis() as u64).max(1);
        let attempt_count =
            ((election_timeout_max_ms + election_timeout_min_ms) / attempt_ms) as usize;
        for (attempt, successor) in leader.successors.iter().cycle().take(attempt_count).enumerate()
        {
            sleep(Duration::from_millis(if attempt == 0 {
                heartbeat_interval_ms
            } else {
                attempt_ms
            }))
            .await;
            if self.raft.metrics().borrow_watched().vote != leader.vote {
                break;
            }
            if *successor == self.transport.identity().node_id {
                self.raft.trigger().elect(true).await?;
            }
        }
        Ok(())
    }
}
