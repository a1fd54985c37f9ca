//! Supplies the [`blockraft_membership::Comparison`] with this member's chain and the peers'
//! responses, and runs its inquiries.

use super::{monitor::PeerMonitor, peer_table::PeerTable, probe::Probe, sync_state::Answer};
use alloy_primitives::B256;
use blockraft_membership::{ChainPoint, ChainReport, Inquiry, LeadershipDigest, LocalChain, Query};
use blockraft_primitives::NodeId;
use blockraft_storage::Store;
use futures::future::join_all;
use tokio::time::Instant;

/// Maximum number of blocks below the head that are searched for the last block shared with a peer.
const SEARCHED_BLOCK_COUNT_MAX: u64 = 100_000;

impl PeerMonitor {
    /// Returns this member's head block and applied log index, as reported to peers.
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

    /// Starts a chain comparison by capturing the local chain point to query a peer for.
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
        if let Some(requested_at) = confirmed_at {
            let response =
                Answer { leader: peer, asked_at: requested_at, position: report.point.into() };
            // An inexact point cannot be compared, so it does not count as having caught up.
            let local = match query.point.exact {
                Some(_) => stored,
                None => ChainPoint { index: query.point.index.saturating_sub(1), ..query.point },
            };
            table.sync.add_answer(response, local.into());
        }
        let leaderships = self.leadership_digest();
        let hash_at_peer_head = self.block_hash(report.point.number);
        let raft = self.raft.borrow();
        let journal = &mut *self.chain.journal.lock();
        let local = LocalChain { journal, stored, hash_at_peer_head, can_unwind, leaderships };
        table.comparison.observe(&raft.view(), peer, query, report, local);
    }

    /// Probes the inquiry's witnesses. Returns their leader if the responses show that a majority
    /// holds another chain than this member.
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
            let local = store.header(number).ok().flatten().map(|header| header.hash());
            if local.is_some() && local == details.block_hash {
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

/// Returns the number of the oldest block that the search for a common block examines.
pub(crate) fn oldest_compared_block(store: &Store) -> u64 {
    store
        .head_number()
        .saturating_sub(SEARCHED_BLOCK_COUNT_MAX)
        .max(store.first_block().unwrap_or(0))
}
