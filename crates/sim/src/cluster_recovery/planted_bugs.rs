//! The bugs that the recovery simulator plants, to show that its invariants find real ones.
//!
//! The `membership` crate contains none of them. The simulator plants each from outside: it changes
//! the head history, the reports and the responses that the crate reads, or overrides a decision.

use blockraft_membership::{
    AppliedHeadHistory, DivergenceProbeContext, HeadAtLogIndex, MembershipView, PeerChainReport,
};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use std::collections::BTreeSet;

/// A deliberate bug in a member's decisions to bootstrap, join or leave a cluster, which the
/// invariants must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterRecoveryMutant {
    /// Only admissions to the pool count as client use of a chain, so blocks built directly from
    /// submitted transactions do not.
    InstantBlocksUnused,
    /// A leader counts followers that rejected its block as confirming it, and they abandon their
    /// chains on its report alone.
    LeaderOpinionTrusted,
    /// The head in the middle of a partly applied log entry is reported as the result of the
    /// previous entry.
    HalfAppliedIsExact,
    /// A head that is the same before and after a state transfer is assumed not to have moved in
    /// between.
    TransferKeepsHead,
    /// A state transfer verifies only the state root of its head, and not those of disputed earlier
    /// blocks.
    DisputesIgnored,
    /// A cluster is bootstrapped without the initial members that do not respond.
    SilentFoundersIgnored,
}

/// Adds the wrong records that a planted bug would make to a member's head history. It is called
/// before every use of the history, with the member's current head as `stored`.
pub(super) fn mutate_head_history(
    mutant: Option<ClusterRecoveryMutant>,
    head_history: &mut AppliedHeadHistory,
    stored: HeadAtLogIndex,
) {
    match mutant {
        Some(ClusterRecoveryMutant::HalfAppliedIsExact) => head_history.record(stored),
        Some(ClusterRecoveryMutant::TransferKeepsHead) => {
            let last = (0..=stored.index).rev().find_map(|index| head_history.head_at_index(index));
            let Some(last) = last.filter(|last| last.hash == stored.hash) else { return };
            for index in last.index + 1..stored.index {
                head_history.record(HeadAtLogIndex { index, ..last });
            }
        }
        _ => {}
    }
}

/// The peers that the planted bug [`ClusterRecoveryMutant::LeaderOpinionTrusted`] counts as
/// confirming a member's chain: all that respond with a head that is not higher, even if they have
/// rejected its block.
#[derive(Debug, Default)]
pub(super) struct PeersPresumedOnSameChain(BTreeSet<NodeId>);

impl PeersPresumedOnSameChain {
    /// Counts a peer as a supporter if the head that it reports is not higher than this member's.
    pub(super) fn observe(
        &mut self,
        peer: NodeId,
        query: &DivergenceProbeContext,
        report: &PeerChainReport,
    ) {
        if report.head_at_index.number <= query.local_head_at_index.number {
            self.0.insert(peer);
        } else {
            self.forget(peer);
        }
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Returns whether the presumed supporters and the member itself are a majority of the voting
    /// machines.
    pub(super) fn are_majority(&self, view: &MembershipView<'_>) -> bool {
        let all: BTreeSet<_> = view.voters().map(node_number_from_raft_id).collect();
        let supporters = view.voters().filter(|id| *id == view.local_id || self.0.contains(id));
        2 * supporters.map(node_number_from_raft_id).collect::<BTreeSet<_>>().len() > all.len()
    }
}
