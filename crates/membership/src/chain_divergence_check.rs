//! The only decision that makes a member of a cluster abandon its chain.

use crate::{HeadAtLogIndex, LeadershipHistoryDigest, MembershipView, PeerChainReport};
use blockraft_primitives::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A probe of the members whose chains conflict with this member's, which checks whether each holds
/// the chain of their leader.
#[derive(Clone, Debug)]
pub struct ChainDivergenceInquiry {
    /// The leader whose chain differs from this member's.
    pub leader: NodeId,
    /// The leader's head and log index to query for. The leader had it a round ago, so its
    /// followers have had time to reach it.
    pub leader_head_at_index: HeadAtLogIndex,
    /// The members to query: those whose chains conflict with this member's, and that have reached
    /// the leader's log index.
    pub members_to_query: BTreeSet<NodeId>,
    /// The digest of the recent leader terms in the leader's log. A queried member that contradicts
    /// it holds a third chain, even if its head and log index are the leader's.
    pub(crate) leadership_digest: Option<LeadershipHistoryDigest>,
}

impl ChainDivergenceInquiry {
    /// Returns whether the responses show that a majority of the voters holds the leader's chain.
    pub fn majority_has_leader_chain(
        &self,
        view: &MembershipView<'_>,
        reports: &BTreeMap<NodeId, PeerChainReport>,
    ) -> bool {
        view.holds_for_majority(|id| {
            self.members_to_query.contains(&id)
                && reports.get(&id).is_some_and(|it| self.reports_leader_chain(it))
        })
    }

    fn reports_leader_chain(&self, report: &PeerChainReport) -> bool {
        if self.leadership_digest.zip(report.leadership_digest).is_some_and(
            |(leader_digest, witness_digest)| leader_digest.contradicts(witness_digest),
        ) {
            return false;
        }
        report
            .head_at_requested_index
            .unwrap_or(report.head_at_index)
            .matches(&self.leader_head_at_index)
    }
}
