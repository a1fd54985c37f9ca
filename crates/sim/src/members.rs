//! The membership of a simulated cluster, and the changes that its leader makes, as in `node/src/cluster/reconcile.rs`.

use blockraft_primitives::{NodeId, node_number};
use std::collections::{BTreeMap, BTreeSet};

/// Log entries that a learner may lack when it becomes a voter.
const LAG_MAX: u64 = 20;

/// The members as of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// The voter sets: one normally, and two during joint consensus, when both need a quorum.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// Members that receive the log but do not vote.
    pub(crate) learners: BTreeSet<NodeId>,
}

/// A leader's view of the other members.
#[derive(Debug)]
pub(crate) struct LeaderView<'a> {
    pub(crate) last_index: u64,
    pub(crate) matched: &'a BTreeMap<NodeId, u64>,
    /// Ids that have answered recently.
    pub(crate) present: BTreeSet<NodeId>,
    /// Nodes without a log.
    pub(crate) newcomers: &'a BTreeSet<NodeId>,
}

impl Members {
    pub(crate) fn founders(ids: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: vec![ids.into_iter().collect()], learners: BTreeSet::new() }
    }

    pub(crate) fn all(&self) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().chain(&self.learners).copied().collect()
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Whether no other member votes.
    pub(crate) fn is_sole_voter(&self, id: NodeId) -> bool {
        !self.voters.is_empty() && self.voters.iter().flatten().all(|voter| *voter == id)
    }

    pub(crate) fn is_quorum(&self, is_in: impl Fn(NodeId) -> bool) -> bool {
        let holds = |voters: &BTreeSet<NodeId>| {
            2 * voters.iter().filter(|id| is_in(**id)).count() > voters.len()
        };
        !self.voters.is_empty() && self.voters.iter().all(holds)
    }

    /// Returns the next membership change towards a cluster in which every machine has exactly one vote.
    pub(crate) fn next(&self, view: &LeaderView<'_>) -> Option<Self> {
        let (target, learners) = (self.voters.last()?, &self.learners);
        if self.voters.len() > 1 {
            return Some(Self { voters: vec![target.clone()], learners: learners.clone() });
        }
        let before = |ids: &BTreeSet<NodeId>, id: NodeId| -> BTreeSet<NodeId> {
            let same = |other: &&NodeId| **other != id && node_number(**other) == node_number(id);
            ids.iter().filter(same).copied().collect()
        };
        let are_gone = |id| before(target, id).is_disjoint(&view.present);
        let has_log = |id| view.matched.get(&id).is_some_and(|at| at + LAG_MAX >= view.last_index);
        let is_ready = |id| view.present.contains(&id) && has_log(id) && are_gone(id);
        if let Some(id) = learners.iter().copied().find(|id| is_ready(*id)) {
            let mut voters = target - &before(target, id);
            voters.insert(id);
            let learners = learners - &BTreeSet::from([id]);
            return Some(Self { voters: vec![target.clone(), voters], learners });
        }
        let known = self.all();
        let is_new =
            |id: &&NodeId| !known.contains(id) && view.present.contains(id) && are_gone(**id);
        let id = *view.newcomers.iter().find(is_new)?;
        let mut learners = learners - &before(learners, id);
        learners.insert(id);
        Some(Self { voters: self.voters.clone(), learners })
    }
}
