//! The leader's policy for replacing a member whose machine has lost its log and returns under a
//! new Raft id.

use crate::{MembershipView, NodeDiscoveryInfo, RaftMemberStatus};
use blockraft_primitives::{
    NodeId, limits::LEARNER_PROMOTION_LAG_ENTRIES_MAX, node_number_from_raft_id,
};
use std::collections::BTreeSet;

/// A membership change that can be decided without contacting other machines.
#[derive(Debug, PartialEq, Eq)]
pub enum AutomaticMembershipChange {
    /// Complete an interrupted membership change by leaving joint consensus.
    LeaveJointConsensus,
    /// A machine that lost its log has caught up: its new id replaces its old ids as a voter.
    ReplaceVoter {
        /// The learner to promote to voter.
        id: NodeId,
        /// The voters to remove.
        replaces: BTreeSet<NodeId>,
    },
}

/// The decision about a node that responds at a member's address but is not that member.
#[derive(Debug, PartialEq, Eq)]
pub enum RejoinDecision {
    /// The node is a known machine that has lost its log: add it as a learner.
    AddLearner {
        /// The learners to remove.
        replaces: BTreeSet<NodeId>,
    },
    /// The node is already a member.
    AlreadyMember,
    /// The node may not rejoin the cluster, for the given reason.
    Refuse(String),
}

/// Returns whether a member has not responded recently or has never acknowledged an entry.
pub fn is_member_unresponsive(member: &RaftMemberStatus) -> bool {
    member.is_responsive == Some(false) || member.matched_index.is_none()
}

/// Returns the membership change that the leader proposes next, if any.
pub fn next_membership_change(view: &MembershipView<'_>) -> Option<AutomaticMembershipChange> {
    if view.is_joint_consensus {
        return Some(AutomaticMembershipChange::LeaveJointConsensus);
    }
    let learners = view.members.iter().filter(|member| !member.is_voter);
    learners.filter(|learner| has_learner_caught_up(view, learner)).find_map(|learner| {
        let is_same_machine = |m: &&RaftMemberStatus| {
            m.is_voter && node_number_from_raft_id(m.id) == node_number_from_raft_id(learner.id)
        };
        let old_voters: Vec<_> = view.members.iter().filter(is_same_machine).collect();
        let are_unresponsive =
            !old_voters.is_empty() && old_voters.iter().all(|m| m.is_responsive == Some(false));
        let replaces = old_voters.iter().map(|m| m.id).collect();
        are_unresponsive
            .then_some(AutomaticMembershipChange::ReplaceVoter { id: learner.id, replaces })
    })
}

/// Returns whether a learner is close enough to the leader that commits would not wait for it as a
/// voter.
pub fn has_learner_caught_up(view: &MembershipView<'_>, learner: &RaftMemberStatus) -> bool {
    let last = view.last_log_index.unwrap_or(0);
    learner.is_responsive == Some(true)
        && learner
            .matched_index
            .is_some_and(|at| last.saturating_sub(at) <= LEARNER_PROMOTION_LAG_ENTRIES_MAX)
}

/// Decides how to treat a node that responds at the address of the member with this node number,
/// but is not that member.
pub fn decide_rejoin(
    view: &MembershipView<'_>,
    number: u64,
    introduction: &NodeDiscoveryInfo,
) -> RejoinDecision {
    let ids: BTreeSet<NodeId> = view.members.iter().map(|member| member.id).collect();
    if ids.contains(&introduction.id) {
        return RejoinDecision::AlreadyMember;
    }
    let got = node_number_from_raft_id(introduction.id);
    if got != number {
        return RejoinDecision::Refuse(format!(
            "node {got} answers at the address of node {number}: check the members' addresses and node ids"
        ));
    }
    let has_cluster = !introduction.members.is_empty() || introduction.founding.is_some();
    if has_cluster && introduction.members.keys().all(|id| !ids.contains(id)) {
        return RejoinDecision::Refuse(format!(
            "node {number} has a chain of its own, created separately from this cluster: stop it, \
             save and then remove its data directory, and start it again to join"
        ));
    }
    let learners =
        view.members.iter().filter(|m| !m.is_voter && node_number_from_raft_id(m.id) == number);
    RejoinDecision::AddLearner { replaces: learners.map(|member| member.id).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberAddresses;
    use blockraft_primitives::generate_raft_id;

    fn generated_id(number: u64, random: u64) -> NodeId {
        generate_raft_id(number, random).unwrap()
    }

    fn member(id: NodeId, is_voter: bool, matched: Option<u64>, answers: bool) -> RaftMemberStatus {
        let addresses =
            MemberAddresses { raft_addr: format!("r{id}:1"), rpc_addr: format!("r{id}:2") };
        RaftMemberStatus {
            id,
            addresses,
            is_voter,
            matched_index: matched,
            is_responsive: Some(answers),
        }
    }

    /// Returns a cluster in which node 1 leads, and node 3 has lost its log and returned under a
    /// new id.
    fn cluster(returned: RaftMemberStatus) -> [RaftMemberStatus; 4] {
        [
            member(1, true, Some(1000), true),
            member(2, true, Some(999), true),
            member(3, true, None, false),
            returned,
        ]
    }

    fn view(members: &[RaftMemberStatus]) -> MembershipView<'_> {
        MembershipView {
            local_id: 1,
            last_log_index: Some(1000),
            members,
            ..MembershipView::default()
        }
    }

    #[test]
    fn voter_replacement_requires_a_caught_up_learner_and_an_unresponsive_voter() {
        let due_change = |members: &[RaftMemberStatus]| next_membership_change(&view(members));
        let new = generated_id(3, 7);
        let returns = Some(AutomaticMembershipChange::ReplaceVoter {
            id: new,
            replaces: BTreeSet::from([3]),
        });
        assert_eq!(due_change(&cluster(member(new, false, Some(990), true))), returns);
        assert_eq!(due_change(&cluster(member(new, false, Some(90), true))), None, "it lags");
        assert_eq!(
            due_change(&cluster(member(new, false, Some(990), false))),
            None,
            "it is silent"
        );
        let mut twins = cluster(member(new, false, Some(990), true));
        twins[2].is_responsive = Some(true);
        assert_eq!(due_change(&twins), None, "two machines have one number");
        let added = cluster(member(generated_id(4, 7), false, Some(990), true));
        assert_eq!(due_change(&added), None, "an operator lets new members vote");
    }

    #[test]
    fn interrupted_membership_change_is_completed_before_a_new_one() {
        let returned = member(generated_id(3, 7), false, Some(990), true);
        let members = cluster(returned);
        let status = MembershipView { is_joint_consensus: true, ..view(&members) };
        assert_eq!(
            next_membership_change(&status),
            Some(AutomaticMembershipChange::LeaveJointConsensus)
        );
    }

    #[test]
    fn only_nodes_of_existing_members_rejoin_automatically() {
        let before = generated_id(3, 7);
        let known = cluster(member(before, false, None, false));
        let status = view(&known);
        let check = |id, members: &[NodeId], expected| {
            let members = members.iter().map(|id| (*id, String::new())).collect();
            let introduction = NodeDiscoveryInfo { id, members, ..NodeDiscoveryInfo::default() };
            assert_eq!(decide_rejoin(&status, 3, &introduction), expected);
        };
        let add_learner = || RejoinDecision::AddLearner { replaces: BTreeSet::from([before]) };
        check(generated_id(3, 8), &[], add_learner());
        check(generated_id(3, 8), &[1, 3], add_learner());
        check(3, &[1, 2, 3], RejoinDecision::AlreadyMember);
        let other =
            "node 4 answers at the address of node 3: check the members' addresses and node ids";
        check(generated_id(4, 8), &[], RejoinDecision::Refuse(other.to_owned()));
        let split_brain = "node 3 has a chain of its own, created separately from this cluster: \
                           stop it, save and then remove its data directory, and start it again to \
                           join";
        check(
            generated_id(3, 8),
            &[generated_id(3, 8)],
            RejoinDecision::Refuse(split_brain.to_owned()),
        );
    }
}
