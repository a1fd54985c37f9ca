//! The only decision that makes a member of a cluster abandon its chain.

use crate::{ChainPoint, ChainReport, LeadershipDigest, MembershipView};
use blockraft_primitives::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A probe of the members that contradict this one, which checks whether each holds the chain of
/// their leader.
#[derive(Clone, Debug)]
pub struct Inquiry {
    /// The leader whose chain differs from this member's.
    pub leader: NodeId,
    /// The leader's head and log index to query for. The leader had it a round ago, so its
    /// followers have had time to reach it.
    pub point: ChainPoint,
    /// The members to query: those that contradict this member and have reached the leader's point.
    pub witnesses: BTreeSet<NodeId>,
    /// The digest of the leader's leadership table. A witness that contradicts it holds a third
    /// chain, even if its point is the leader's.
    pub(crate) leaderships: Option<LeadershipDigest>,
}

impl Inquiry {
    /// Returns whether the responses show that a majority of the voters holds the leader's chain.
    pub fn condemns(
        &self,
        view: &MembershipView<'_>,
        reports: &BTreeMap<NodeId, ChainReport>,
    ) -> bool {
        view.is_majority(|id| {
            self.witnesses.contains(&id) && reports.get(&id).is_some_and(|it| self.is_held_by(it))
        })
    }

    fn is_held_by(&self, report: &ChainReport) -> bool {
        if self.leaderships.zip(report.leaderships).is_some_and(
            |(leader_digest, witness_digest)| leader_digest.contradicts(witness_digest),
        ) {
            return false;
        }
        if !report.has_journal && report.point.index > self.point.index {
            report.block_hash == Some(self.point.hash)
        } else {
            report.point_at.unwrap_or(report.point).matches(&self.point)
        }
    }
}
