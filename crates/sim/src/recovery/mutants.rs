//! The bugs that the recovery simulator plants, to show that its invariants find real ones.
//!
//! The `membership` crate contains none of them. The simulator plants each from outside: it changes
//! the journal, the reports and the responses that the crate reads, or overrides a decision.

use blockraft_membership::{ChainPoint, ChainReport, Journal, MembershipView, Query};
use blockraft_primitives::{NodeId, node_number};
use std::collections::BTreeSet;

/// A deliberate bug in the decisions about a member's place in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryMutant {
    /// Only admissions count as use of a chain, so instant blocks do not.
    InstantBlocksUnused,
    /// A leader counts followers that refused its block as confirming it, and they abandon their
    /// chains on its word.
    LeaderOpinionTrusted,
    /// The head of a half-applied entry is reported as the result of the previous entry.
    HalfAppliedIsExact,
    /// A head that is the same before and after a state transfer is assumed not to have moved in
    /// between.
    TransferKeepsHead,
    /// A state transfer verifies only the root of its head.
    DisputesIgnored,
    /// A cluster is founded without the initial members that do not respond.
    SilentFoundersIgnored,
}

/// Records the points that a mutant wrongly takes for exact. It precedes every use of the journal
/// by a member whose store is at `stored`.
pub(super) fn mutate_journal(
    mutant: Option<RecoveryMutant>,
    journal: &mut Journal,
    stored: ChainPoint,
) {
    match mutant {
        Some(RecoveryMutant::HalfAppliedIsExact) => journal.record(stored),
        Some(RecoveryMutant::TransferKeepsHead) => {
            let last = (0..=stored.index).rev().find_map(|index| journal.at(index));
            let Some(last) = last.filter(|last| last.hash == stored.hash) else { return };
            for index in last.index + 1..stored.index {
                journal.record(ChainPoint { index, ..last });
            }
        }
        _ => {}
    }
}

/// The peers that [`RecoveryMutant::LeaderOpinionTrusted`] counts as confirming a member's chain:
/// all that respond with a head that is not higher, even if they have refused its block.
#[derive(Debug, Default)]
pub(super) struct PresumedSupporters(BTreeSet<NodeId>);

impl PresumedSupporters {
    /// Evaluates a peer's response to a probe.
    pub(super) fn observe(&mut self, peer: NodeId, query: &Query, report: &ChainReport) {
        if report.point.number <= query.point.number {
            self.0.insert(peer);
        } else {
            self.forget(peer);
        }
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Returns whether the peers and the member itself are a majority of the voting machines.
    pub(super) fn are_majority(&self, view: &MembershipView<'_>) -> bool {
        let all: BTreeSet<_> = view.voters().map(node_number).collect();
        let supporters = view.voters().filter(|id| *id == view.id || self.0.contains(id));
        2 * supporters.map(node_number).collect::<BTreeSet<_>>().len() > all.len()
    }
}
