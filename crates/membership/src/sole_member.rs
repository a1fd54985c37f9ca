//! Resolves a split brain between a single-member cluster and other clusters of the same name.

use crate::Introduction;
use blockraft_primitives::node_number;
use std::cmp::Reverse;

/// The result of a single-member cluster's search for other clusters of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOutcome {
    /// No other cluster takes precedence, so clients may be served.
    Serve,
    /// Search again before serving. The other node may be about to serve, after a search in which
    /// it could not reach this one.
    Repeat,
    /// Do not serve clients yet, because another cluster exists but has no leader.
    Wait {
        /// The node number of a member of the other cluster.
        rival: u64,
    },
    /// Stop serving, and join the other cluster unless a client has used this chain.
    Yield {
        /// The node number of a member of the other cluster.
        rival: u64,
    },
}

/// Decides whether a single-member cluster serves clients or yields to another cluster.
#[derive(Debug, Default)]
pub struct SoleMember {
    has_prevailed: bool,
}

impl SoleMember {
    /// Concludes a search for other clusters, in which `peers` have responded.
    pub fn end_search(&mut self, local: &Introduction, peers: &[Introduction]) -> SearchOutcome {
        let decisions =
            peers.iter().filter_map(|it| Some((decide(local, it)?, node_number(it.id))));
        match decisions.max() {
            Some((Decision::Yield, rival)) => SearchOutcome::Yield { rival },
            Some((Decision::Wait, rival)) => SearchOutcome::Wait { rival },
            Some((Decision::Prevail, _)) if !self.has_prevailed => {
                self.has_prevailed = true;
                SearchOutcome::Repeat
            }
            Some((Decision::Prevail, _)) | None => SearchOutcome::Serve,
        }
    }
}

/// The reaction of a single-member cluster to a node of another cluster, in rising order of
/// urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Decision {
    /// The other node must yield.
    Prevail,
    /// The other cluster has no leader, so it can neither be joined nor ignored.
    Wait,
    /// This node must yield.
    Yield,
}

/// Decides which of two clusters yields. Returns `None` if the other node is not in a second
/// cluster.
fn decide(local: &Introduction, peer: &Introduction) -> Option<Decision> {
    if peer.members.is_empty() || peer.members.contains_key(&local.id) || !local.is_alone() {
        return None;
    }
    if peer.members.len() > 1 {
        return Some(if peer.leader.is_some() { Decision::Yield } else { Decision::Wait });
    }
    let rank = |node: &Introduction| {
        (!node.usage.is_held, !node.usage.is_unused, Reverse((node_number(node.id), node.id)))
    };
    Some(if rank(local) > rank(peer) { Decision::Prevail } else { Decision::Yield })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Usage;

    fn node(id: u64, members: &[u64], is_held: bool, is_unused: bool) -> Introduction {
        let members = members.iter().map(|id| (*id, String::new())).collect();
        let usage = Usage { is_held, is_unused };
        Introduction { id, members, leader: Some(id), usage, ..Introduction::default() }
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
                (Some(Decision::Prevail), Some(Decision::Yield))
            } else {
                (Some(Decision::Yield), Some(Decision::Prevail))
            };
            assert_eq!((decide(&a, &b), decide(&b, &a)), expected, "{first:?} {second:?}");
        }
    }

    #[test]
    fn single_node_cluster_gives_way_to_a_multi_node_cluster_that_has_a_leader() {
        let local = node(1, &[1], false, false);
        let with_leader = node(2, &[2, 3], false, true);
        assert_eq!(decide(&local, &with_leader), Some(Decision::Yield));
        assert_eq!(
            decide(&local, &Introduction { leader: None, ..with_leader }),
            Some(Decision::Wait)
        );
        assert_eq!(decide(&local, &node(2, &[], false, true)), None, "a node without a log");
        assert_eq!(decide(&local, &node(2, &[1, 2], false, true)), None, "a removed member");
        assert_eq!(decide(&local, &local), None, "its own address");
    }
}
