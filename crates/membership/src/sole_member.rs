//! The precedence between a cluster of one member and other clusters of the same name.

use crate::Introduction;
use blockraft_primitives::node_number;
use std::cmp::Reverse;

/// The result of one search for other clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOutcome {
    /// No other cluster takes precedence, so clients may be served.
    Serve,
    /// Search again before serving. The other node may be about to serve, after a search in which
    /// it could not reach this one.
    Repeat,
    /// Hold clients back, because another cluster exists but has no leader.
    Wait {
        /// The number of a node of that cluster.
        rival: u64,
    },
    /// Stop serving, and join the other cluster unless a client has used this chain.
    Yield {
        /// The number of a node of that cluster.
        rival: u64,
    },
}

/// The state of a node's search for other clusters.
#[derive(Debug, Default)]
pub struct SoleMember {
    has_prevailed: bool,
}

impl SoleMember {
    /// Concludes a search in which `others` have responded.
    pub fn end_search(&mut self, own: &Introduction, others: &[Introduction]) -> SearchOutcome {
        let decisions = others.iter().filter_map(|it| Some((decide(own, it)?, node_number(it.id))));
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

/// The response of a sole member to a node of another cluster, in rising order of urgency.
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
fn decide(own: &Introduction, other: &Introduction) -> Option<Decision> {
    if other.members.is_empty() || other.members.contains_key(&own.id) || !own.is_alone() {
        return None;
    }
    if other.members.len() > 1 {
        return Some(if other.leader.is_some() { Decision::Yield } else { Decision::Wait });
    }
    let rank = |node: &Introduction| {
        (!node.usage.is_held, !node.usage.is_unused, Reverse((node_number(node.id), node.id)))
    };
    Some(if rank(own) > rank(other) { Decision::Prevail } else { Decision::Yield })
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
        let own = node(1, &[1], false, false);
        let living = node(2, &[2, 3], false, true);
        assert_eq!(decide(&own, &living), Some(Decision::Yield));
        assert_eq!(decide(&own, &Introduction { leader: None, ..living }), Some(Decision::Wait));
        assert_eq!(decide(&own, &node(2, &[], false, true)), None, "a node without a log");
        assert_eq!(decide(&own, &node(2, &[1, 2], false, true)), None, "a removed member");
        assert_eq!(decide(&own, &own), None, "its own address");
    }
}
