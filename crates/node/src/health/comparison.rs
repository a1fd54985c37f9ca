//! Supplies the [`Comparison`] with this member's chain and the peers' responses, and carries out
//! its inquiries.

use super::{
    faults::Fault, monitor::PeerMonitor, peer_table::PeerTable, probe::Probe, status::Answer,
};
use alloy_primitives::B256;
use blockraft_membership::{
    ChainPoint, ChainReport, Comparison, Inquiry, LeadershipDigest, LocalChain, Query,
};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::RaftStatus;
use blockraft_storage::Store;
use futures::future::join_all;
use tokio::time::Instant;

/// Blocks behind the head that are searched for the last common one.
const SEARCHED_BLOCK_COUNT_MAX: u64 = 100_000;

impl PeerMonitor {
    /// Returns the point that this member reports.
    pub(super) fn point(&self) -> ChainPoint {
        let stored = self.chain.stored_point();
        let can_unwind = self.can_unwind();
        self.chain.journal.lock().current(stored, can_unwind)
    }

    /// Returns the hash of this member's block at a height.
    pub(super) fn block_hash(&self, number: u64) -> Option<B256> {
        Some(self.chain.store.header(number).ok()??.hash())
    }

    /// Returns the digest of the leaderships that this member has applied.
    pub(super) fn leadership_digest(&self) -> Option<LeadershipDigest> {
        LeadershipDigest::of(&self.chain.store.settings().record().leaderships)
    }

    /// Begins a probe that compares chains.
    pub(super) fn query(&self) -> Query {
        let point = self.point();
        self.table().comparison.query(point)
    }

    /// Compares a peer's chain with this one. `confirmed_at` is the time of the probe if the peer
    /// has responded as the leader.
    pub(super) fn observe(
        &self,
        table: &mut PeerTable,
        peer: NodeId,
        query: Query,
        report: ChainReport,
        confirmed_at: Option<Instant>,
    ) {
        // The table's lock orders the readings of this member's chain, and readiness uses the same
        // reading as the comparison.
        let stored = self.chain.stored_point();
        let can_unwind = self.can_unwind();
        if let Some(asked_at) = confirmed_at {
            let answer = Answer { leader: peer, asked_at, position: report.point.into() };
            // An inexact point cannot be compared, so it does not count as having caught up.
            let own = match query.point.exact {
                Some(_) => stored,
                None => ChainPoint { index: query.point.index.saturating_sub(1), ..query.point },
            };
            table.sync.add_answer(answer, own.into());
        }
        let leaderships = self.leadership_digest();
        let (hash_at_peer_head, raft) = (self.block_hash(report.point.number), self.raft.borrow());
        let journal = &mut *self.chain.journal.lock();
        let own = LocalChain { journal, stored, hash_at_peer_head, can_unwind, leaderships };
        table.comparison.observe(&raft.view(), peer, query, report, own);
    }

    /// Probes the witnesses, and returns their leader if their responses condemn this member's
    /// chain.
    pub(super) async fn inquire(&self, inquiry: Inquiry) -> Option<NodeId> {
        let probe = Probe::at(&inquiry.point);
        let witnesses: Vec<_> = inquiry.witnesses.iter().map(|id| self.probe(*id, probe)).collect();
        let responses = join_all(witnesses).await;
        let reports = inquiry.witnesses.iter().zip(responses);
        let reports = reports.filter_map(|(id, response)| Some((*id, response.ok()?.1.report())));
        inquiry.condemns(&self.raft.borrow().view(), &reports.collect()).then_some(inquiry.leader)
    }

    /// Finds the last block of `store` that a peer has too, by binary search. Returns `None` if the
    /// peer stops responding.
    pub(crate) async fn last_common_block(&self, peer: NodeId, store: &Store) -> Option<u64> {
        let mut low = oldest_compared_block(store);
        let mut high = store.head_number();
        // The lower head is tried first, because it is usually common.
        let mut number = high;
        while low < high {
            let (_, details) =
                self.probe(peer, Probe { block: Some(number), ..Probe::default() }).await.ok()?;
            let own = store.header(number).ok().flatten().map(|header| header.hash());
            if own.is_some() && own == details.block_hash {
                low = number;
            } else {
                high = details.point.number.clamp(low, number - 1);
            }
            number = if details.point.number == high { high } else { high - (high - low) / 2 };
        }
        Some(low)
    }

    /// Returns whether a log entry may unwind blocks of this chain.
    pub(crate) fn can_unwind(&self) -> bool {
        let store = &self.chain.store;
        !self.mode.builds_blocks()
            || store.settings().is_following()
            || store.settings().is_for_development()
            || store.unwind_count() > 0
    }
}

/// Returns the block at which the search for a common block ends.
pub(crate) fn oldest_compared_block(store: &Store) -> u64 {
    store
        .head_number()
        .saturating_sub(SEARCHED_BLOCK_COUNT_MAX)
        .max(store.first_block().unwrap_or(0))
}

/// Returns the faults that depend on the comparison, each with its text if it applies.
pub(super) fn chain_faults(
    comparison: &Comparison,
    raft: &RaftStatus,
) -> [(Fault, Option<String>); 3] {
    let quarantine = "a leader has contradicted this node's log, so it neither acknowledges nor votes until a majority \
                      has decided: start the members that are down";
    let differs = |found: Option<(NodeId, u64)>, consequence: &str| {
        let (node, number) = found.map(|(id, number)| (node_number(id), number))?;
        Some(format!(
            "this node's chain is not node {node}'s, at block {number} or before, and {consequence}"
        ))
    };
    let unconfirmed = "no majority confirms it: start the members that are down";
    [
        (Fault::Quarantine, raft.is_quarantined.then(|| quarantine.to_owned())),
        (Fault::ContestedChain, differs(comparison.contested_by(&raft.view()), unconfirmed)),
        (
            Fault::LeadersChain,
            differs(comparison.differing_leader(&raft.view()), "that node leads"),
        ),
    ]
}
