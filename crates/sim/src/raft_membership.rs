//! The membership of a simulated cluster, and the changes that its leader makes.

use blockraft_membership::{
    AutomaticMembershipChange, MembershipView, NodeDiscoveryInfo, RejoinDecision, decide_rejoin,
    has_learner_caught_up, is_member_unresponsive, next_membership_change,
};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::collections::BTreeSet;

/// The voters and learners of a simulated cluster, as of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SimulatedRaftMembership {
    /// The voter sets: one normally, and two during joint consensus, when both need a quorum.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// Members that receive the log but do not vote.
    pub(crate) learners: BTreeSet<NodeId>,
}

impl SimulatedRaftMembership {
    pub(crate) fn with_initial_voters(ids: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: vec![ids.into_iter().collect()], learners: BTreeSet::new() }
    }

    pub(crate) fn all_ids(&self) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().chain(&self.learners).copied().collect()
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Whether no other member votes.
    pub(crate) fn is_only_voter(&self, id: NodeId) -> bool {
        !self.voters.is_empty() && self.voters.iter().flatten().all(|voter| *voter == id)
    }

    pub(crate) fn is_quorum(&self, is_in: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &BTreeSet<NodeId>| {
            2 * voters.iter().filter(|id| is_in(**id)).count() > voters.len()
        };
        !self.voters.is_empty() && self.voters.iter().all(has_majority)
    }

    /// Returns the next membership, if a change is due. The real node's policy replaces members,
    /// and an operator adds the machines that are not members yet. `newcomers` are the responding
    /// nodes without a log.
    pub(crate) fn next_membership(
        &self,
        view: &MembershipView<'_>,
        mut newcomers: impl Iterator<Item = NodeId>,
    ) -> Option<Self> {
        let target = self.voters.last()?;
        let members_on_machine = |id| {
            view.members
                .iter()
                .filter(move |it| node_number_from_raft_id(it.id) == node_number_from_raft_id(id))
        };
        let operator_promotion = || {
            let mut learners = view
                .members
                .iter()
                .filter(|it| !it.is_voter && members_on_machine(it.id).count() == 1);
            let id = learners.find(|learner| has_learner_caught_up(view, learner))?.id;
            Some(AutomaticMembershipChange::ReplaceVoter { id, replaces: BTreeSet::new() })
        };
        match next_membership_change(view).or_else(operator_promotion) {
            Some(AutomaticMembershipChange::LeaveJointConsensus) => {
                Some(Self { voters: vec![target.clone()], ..self.clone() })
            }
            Some(AutomaticMembershipChange::ReplaceVoter { id, replaces }) => {
                let promoted = BTreeSet::from([id]);
                let voters = vec![target.clone(), &(target - &replaces) | &promoted];
                Some(Self { voters, learners: &self.learners - &promoted })
            }
            None => newcomers.find_map(|id| {
                let introduction = NodeDiscoveryInfo { id, ..NodeDiscoveryInfo::default() };
                let RejoinDecision::AddLearner { replaces } =
                    decide_rejoin(view, node_number_from_raft_id(id), &introduction)
                else {
                    return None;
                };
                let learners = &(&self.learners - &replaces) | &BTreeSet::from([id]);
                let is_wanted = members_on_machine(id).next().is_none()
                    || members_on_machine(id).any(is_member_unresponsive);
                is_wanted.then(|| Self { learners, ..self.clone() })
            }),
        }
    }
}
