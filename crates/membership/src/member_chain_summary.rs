//! A member's report of its chain, for comparisons and inquiries.

use crate::{HeadAtLogIndex, LeadershipHistoryDigest};
use alloy_primitives::B256;

/// A member's description of its chain, in response to a divergence probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerChainReport {
    /// The member's current head and applied log index.
    pub head_at_index: HeadAtLogIndex,
    /// The member's head at the requested log index, if its head history has that index.
    pub head_at_requested_index: Option<HeadAtLogIndex>,
    /// The hash of the member's block at the requested height, if it has one.
    pub requested_block_hash: Option<B256>,
    /// The last index of the member's Raft log.
    pub last_log_index: u64,
    /// Whether the member leads, and a majority has recently acknowledged that.
    pub is_leader: bool,
    /// The member's own result of
    /// [`ChainDivergenceDetector::is_confirmed_by_majority`](crate::ChainDivergenceDetector::is_confirmed_by_majority),
    /// which is not used as evidence.
    pub is_confirmed_by_majority: bool,
    /// Whether log entries may remove blocks from the member's chain, as in a reorg or a revert.
    pub can_unwind: bool,
    /// The digest of the recent leader terms that the member has applied, unless none are recorded.
    pub leadership_digest: Option<LeadershipHistoryDigest>,
}

impl PeerChainReport {
    /// Returns whether the member had the head of `point` at that log index, so that only entries
    /// of its log can have unwound that head since.
    pub fn had_head_at_index(&self, point: &HeadAtLogIndex) -> bool {
        self.head_at_requested_index.is_some_and(|recorded| recorded.matches(point))
    }
}
