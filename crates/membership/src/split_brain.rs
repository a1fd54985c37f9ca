//! Resolves a split brain between a single-member cluster and other clusters of the same name.

use crate::NodeDiscoveryInfo;
use blockraft_primitives::node_number_from_raft_id;
use std::cmp::Reverse;

/// The result of a single-member cluster's search for other clusters of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitBrainSearchOutcome {
    /// No other cluster of the same name takes precedence over this single-member cluster, so
    /// clients may be served.
    ServeClients,
    /// Search for other clusters of the same name again before serving clients. The other node may
    /// be about to serve, after a search in which it could not reach this one.
    SearchAgain,
    /// Do not serve clients yet, because another cluster exists but has no leader.
    WaitForPeerLeader {
        /// The node number of a member of the other cluster.
        peer_number: u64,
    },
    /// Stop serving, and join the other cluster unless a client has used this chain.
    YieldToPeerCluster {
        /// The node number of a member of the other cluster.
        peer_number: u64,
    },
}

/// Decides whether a single-member cluster serves clients or yields to another cluster.
#[derive(Debug, Default)]
pub struct SplitBrainResolver {
    has_taken_precedence: bool,
}

impl SplitBrainResolver {
    /// Concludes a search for other clusters, in which `peers` have responded.
    pub fn finish_search(
        &mut self,
        local: &NodeDiscoveryInfo,
        peers: &[NodeDiscoveryInfo],
    ) -> SplitBrainSearchOutcome {
        let decisions = peers.iter().filter_map(|it| {
            Some((decide_precedence(local, it)?, node_number_from_raft_id(it.id)))
        });
        match decisions.max() {
            Some((SplitBrainReaction::Yield, peer_number)) => {
                SplitBrainSearchOutcome::YieldToPeerCluster { peer_number }
            }
            Some((SplitBrainReaction::Wait, peer_number)) => {
                SplitBrainSearchOutcome::WaitForPeerLeader { peer_number }
            }
            Some((SplitBrainReaction::TakePrecedence, _)) if !self.has_taken_precedence => {
                self.has_taken_precedence = true;
                SplitBrainSearchOutcome::SearchAgain
            }
            Some((SplitBrainReaction::TakePrecedence, _)) | None => {
                SplitBrainSearchOutcome::ServeClients
            }
        }
    }
}

/// The reaction of a single-member cluster to a node of another cluster, in rising order of
/// urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SplitBrainReaction {
    /// This cluster continues; the other node must stop serving and yield to it.
    TakePrecedence,
    /// The other cluster has no leader, so it can neither be joined nor ignored.
    Wait,
    /// The other cluster takes precedence; this node must stop serving and yield to it.
    Yield,
}

/// Decides which of two clusters in a split brain yields to the other. Returns `None` if the other
/// node is not in a second cluster.
fn decide_precedence(
    local: &NodeDiscoveryInfo,
    peer: &NodeDiscoveryInfo,
) -> Option<SplitBrainReaction> {
    if peer.members.is_empty() || peer.members.contains_key(&local.id) || !local.is_single_member()
    {
        return None;
    }
    // Another restored node that is still alone may have been restored from the same backup.
    let is_sibling = peer.is_single_member() && peer.founding.is_some();
    if local.replaces(peer) && !is_sibling {
        return None;
    }
    if peer.members.len() > 1 {
        return Some(if peer.leader.is_some() {
            SplitBrainReaction::Yield
        } else {
            SplitBrainReaction::Wait
        });
    }

    let rank = |node: &NodeDiscoveryInfo, other: &NodeDiscoveryInfo| {
        (
            node.age.has_run_through_restore_of(&other.age),
            node.founding.map(|founding| founding.has_served.then_some(founding.at_ms)),
            !node.usage.is_held,
            !node.usage.is_unused,
            Reverse((node_number_from_raft_id(node.id), node.id)),
        )
    };
    Some(if rank(local, peer) > rank(peer, local) {
        SplitBrainReaction::TakePrecedence
    } else {
        SplitBrainReaction::Yield
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterFounding, ClusterUsageByClients};
    use blockraft_primitives::ClusterAge;

    fn node(id: u64, members: &[u64], is_held: bool, is_unused: bool) -> NodeDiscoveryInfo {
        let members = members.iter().map(|id| (*id, String::new())).collect();
        let usage = ClusterUsageByClients { is_held, is_unused };
        NodeDiscoveryInfo { id, members, leader: Some(id), usage, ..NodeDiscoveryInfo::default() }
    }

    #[test]
    fn split_brain_of_two_single_node_clusters_resolves_with_exactly_one_winner() {
        let usages = [(false, false), (false, true), (true, false), (true, true)];
        for (first, second) in usages.into_iter().flat_map(|a| usages.map(|b| (a, b))) {
            let a = node(1, &[1], first.0, first.1);
            let b = node(2, &[2], second.0, second.1);
            // A node that serves goes before one that is held, then a used chain, then the lower
            // number.
            let expected = if first <= second {
                (Some(SplitBrainReaction::TakePrecedence), Some(SplitBrainReaction::Yield))
            } else {
                (Some(SplitBrainReaction::Yield), Some(SplitBrainReaction::TakePrecedence))
            };
            assert_eq!(
                (decide_precedence(&a, &b), decide_precedence(&b, &a)),
                expected,
                "{first:?} {second:?}"
            );
        }
    }

    #[test]
    fn single_node_cluster_gives_way_to_a_multi_node_cluster_that_has_a_leader() {
        let local = node(1, &[1], false, false);
        let with_leader = node(2, &[2, 3], false, true);
        assert_eq!(decide_precedence(&local, &with_leader), Some(SplitBrainReaction::Yield));
        assert_eq!(
            decide_precedence(&local, &NodeDiscoveryInfo { leader: None, ..with_leader }),
            Some(SplitBrainReaction::Wait)
        );
        assert_eq!(
            decide_precedence(&local, &node(2, &[], false, true)),
            None,
            "a node without a log"
        );
        assert_eq!(
            decide_precedence(&local, &node(2, &[1, 2], false, true)),
            None,
            "a removed member"
        );
        assert_eq!(decide_precedence(&local, &local), None, "its own address");
    }

    fn restored(node: NodeDiscoveryInfo, at_ms: u64, has_served: bool) -> NodeDiscoveryInfo {
        let founding = ClusterFounding { at_ms, has_served, restored_at_ms: at_ms };
        let age = ClusterAge { since_restore_ms: Some(100 - at_ms), led_for_ms: 0 };
        NodeDiscoveryInfo { founding: Some(founding), age, ..node }
    }

    fn led_for(node: NodeDiscoveryInfo, led_for_ms: u64) -> NodeDiscoveryInfo {
        NodeDiscoveryInfo { age: ClusterAge { led_for_ms, ..node.age }, ..node }
    }

    #[test]
    fn restored_node_yields_only_to_a_cluster_that_it_does_not_replace() {
        use SplitBrainReaction::{TakePrecedence, Yield};
        let cluster = || node(2, &[2, 3], false, false);
        let alone = || node(2, &[2], false, false);
        let leaderless = NodeDiscoveryInfo { leader: None, ..cluster() };

        for (claim, peer, before_serving, after_serving) in [
            ("the old cluster", led_for(cluster(), 79), None, None),
            ("a cluster that never stopped", led_for(cluster(), 81), Some(Yield), Some(Yield)),
            ("a node that never stopped", led_for(alone(), 81), Some(Yield), Some(Yield)),
            ("the old cluster without a leader", leaderless, None, None),
            ("the old single member", alone(), None, None),
            ("the cluster of an earlier restore", restored(cluster(), 10, true), None, None),
            ("a cluster that began later", restored(cluster(), 30, true), Some(Yield), Some(Yield)),
            ("an earlier node", restored(alone(), 10, true), Some(Yield), Some(TakePrecedence)),
            ("a later node", restored(alone(), 30, true), Some(Yield), Some(Yield)),
        ] {
            for (has_served, expected) in [(false, before_serving), (true, after_serving)] {
                let local = restored(node(1, &[1], !has_served, true), 20, has_served);
                assert_eq!(decide_precedence(&local, &peer), expected, "{claim}, {has_served}");
            }
        }
    }

    #[test]
    fn replaced_single_member_yields_although_clients_use_it() {
        let replacement = restored(node(2, &[2], true, true), 20, false);
        let reaction = decide_precedence(&node(1, &[1], false, false), &replacement);
        assert_eq!(reaction, Some(SplitBrainReaction::Yield));
    }
}
