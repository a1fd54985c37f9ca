//! Split-brain detection for a node that is the only member of its cluster although other nodes with the same cluster name exist:
//! it was restored from a backup, or it lost its log and founded a cluster while no other member ran.
//!
//! Such a node asks every address that it knows before it acknowledges anything, and keeps asking while it is alone. If it finds
//! a cluster that takes precedence, it gives its own chain up and joins, unless a client has used that chain.

use super::{
    faults::{Fault, Faults},
    introduction::{Introducer, Introduction, Usage},
};
use crate::error::NodeError;
use blockraft_primitives::{AdmissionId, node_number};
use blockraft_replica::Origin;
use blockraft_storage::Store;
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};

/// First pause between two rounds of questions. It doubles while no other cluster is found.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The task that looks for a second cluster.
pub(crate) struct SplitWatcher {
    pub(crate) store: Store,
    pub(crate) introducer: Arc<Introducer>,
    /// The addresses of the other members in `--members`, and of those that a restored backup names.
    pub(crate) addresses: BTreeSet<String>,
    /// The next admission id of a chain that no client has used; `None` if the chain is never given up.
    pub(crate) unused_at: Option<AdmissionId>,
    /// A node of another cluster that has introduced itself, and whose cluster has this machine.
    pub(crate) heard_of: watch::Receiver<Option<Introduction>>,
    pub(crate) faults: Faults,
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

impl SplitWatcher {
    /// Holds clients back if there are addresses to ask. Call it before the tasks that serve them start.
    pub(crate) fn hold_clients(&self) {
        if !self.addresses.is_empty() && self.introducer.own().is_alone() {
            let text =
                "this node is the only member, and first asks the other addresses that it knows";
            self.faults.set(Fault::Searching, Some(text.to_owned()));
        }
        self.publish_usage();
    }

    /// Completes with the error that makes the node join the other cluster.
    pub(crate) async fn run(mut self) -> NodeError {
        let (mut pause, mut has_prevailed) = (PAUSE_MIN, false);
        let rival = loop {
            let found = self.search().await;
            let waits_for = found.filter(|(decision, _)| *decision == Decision::Wait);
            self.faults.set(Fault::SecondCluster, waits_for.map(|(_, rival)| leaderless(rival)));
            match found {
                Some((Decision::Yield, rival)) => break rival,
                Some((Decision::Wait, _)) => {}
                // The other node may be about to serve, after a round in which it could not reach this one.
                Some((Decision::Prevail, _)) if !has_prevailed => has_prevailed = true,
                Some((Decision::Prevail, _)) | None => {
                    self.faults.set(Fault::Searching, None);
                    self.publish_usage();
                    pause = (2 * pause).min(PAUSE_MAX);
                }
            }
            tokio::select! {
                () = sleep(pause), if !self.addresses.is_empty() => {}
                Ok(()) = self.heard_of.changed() => {}
                else => std::future::pending().await,
            }
        };
        self.yield_to(rival).await
    }

    /// The most urgent decision about the nodes of other clusters, with the number of the node that causes it.
    async fn search(&self) -> Option<(Decision, u64)> {
        self.publish_usage();
        if !self.introducer.own().is_alone() {
            return None;
        }
        let asked = self.addresses.iter().map(|address| self.introducer.ask(address));
        let responses = futures::future::join_all(asked).await;
        let visitor = self.heard_of.borrow().clone();
        let own = self.introducer.own();
        let others = responses.into_iter().flatten().chain(visitor);
        others.filter_map(|other| Some((decide(&own, &other)?, node_number(other.id)))).max()
    }

    async fn yield_to(self, rival: u64) -> NodeError {
        let found = format!(
            "this node was restored or lost its log, and has a chain apart from its cluster, which node {rival} belongs to"
        );
        // From now on this chain takes no transaction.
        self.faults.set(Fault::SecondCluster, Some(found.clone()));
        self.publish_usage();
        match self.unused_at.filter(|_| self.is_unused()) {
            Some(unused_at) => {
                super::retirement::wait_until_possible(&self.store, &self.faults, &found).await;
                tracing::warn!("{found}: no client has used that chain, so it is given up");
                NodeError::FoundedApart { unused_at }
            }
            None => {
                let advice = format!("{found}: {}", NodeError::REJOIN_HINT);
                tracing::error!("{advice}");
                self.faults.set(Fault::SecondCluster, Some(advice));
                std::future::pending().await
            }
        }
    }

    fn is_unused(&self) -> bool {
        self.unused_at == Some(self.store.applied().next_admission)
    }

    fn publish_usage(&self) {
        let is_held = self.faults.has(Fault::Searching) || self.faults.has(Fault::SecondCluster);
        self.introducer.set_usage(Usage { is_held, is_unused: self.is_unused() });
    }
}

/// Decides which of two clusters yields. Returns `None` if the other node is not in a second cluster.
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

fn leaderless(rival: u64) -> String {
    format!(
        "node {rival} still runs in a former cluster of the same name, which has no leader: stop it, save and then remove its data \
         directory, or restore this node with another --cluster-name"
    )
}

/// Whether a cluster has built the chain, so that none of it was imported. The head decides if block 1 is no longer stored.
pub(crate) fn is_own_chain(store: &Store) -> bool {
    let first = store.header(1).unwrap_or_else(|_| Some(store.head()));
    first.is_none_or(|first| Origin::is_marked(&first))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, members: &[u64], is_held: bool, is_unused: bool) -> Introduction {
        let members = members.iter().map(|id| (*id, String::new())).collect();
        let usage = Usage { is_held, is_unused };
        Introduction { id, members, leader: Some(id), usage, ..Introduction::default() }
    }

    #[test]
    fn of_two_sole_members_exactly_one_yields() {
        let usages = [(false, false), (false, true), (true, false), (true, true)];
        for (first, second) in usages.into_iter().flat_map(|a| usages.map(|b| (a, b))) {
            let (a, b) = (node(1, &[1], first.0, first.1), node(2, &[2], second.0, second.1));
            // A node that serves goes before one that is held, then a used chain, then the lower number.
            let expected = match first <= second {
                true => (Some(Decision::Prevail), Some(Decision::Yield)),
                false => (Some(Decision::Yield), Some(Decision::Prevail)),
            };
            assert_eq!((decide(&a, &b), decide(&b, &a)), expected, "{first:?} {second:?}");
        }
    }

    #[test]
    fn a_sole_member_yields_to_a_living_cluster() {
        let own = node(1, &[1], false, false);
        let living = node(2, &[2, 3], false, true);
        assert_eq!(decide(&own, &living), Some(Decision::Yield));
        assert_eq!(decide(&own, &Introduction { leader: None, ..living }), Some(Decision::Wait));
        assert_eq!(decide(&own, &node(2, &[], false, true)), None, "a node without a log");
        assert_eq!(decide(&own, &node(2, &[1, 2], false, true)), None, "a removed member");
        assert_eq!(decide(&own, &own), None, "its own address");
    }
}
