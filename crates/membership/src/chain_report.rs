//! What a member reports about its chain, for comparisons and inquiries.

use crate::{ChainPoint, LeadershipDigest};
use alloy_primitives::B256;

/// A member's response to a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChainReport {
    /// The member's current point.
    pub point: ChainPoint,
    /// Its point at the requested index, if its journal has one.
    pub point_at: Option<ChainPoint>,
    /// The hash of its block at the requested height, if it has one.
    pub block_hash: Option<B256>,
    /// The last index of its log.
    pub last_log_index: u64,
    /// Whether it leads, and a majority has recently acknowledged that.
    pub leads: bool,
    /// Its own result of [`Comparison::is_confirmed`](crate::Comparison::is_confirmed), which is
    /// no evidence.
    pub is_confirmed: bool,
    /// Whether its chain can unwind blocks.
    pub can_unwind: bool,
    /// Whether it keeps a journal. Releases up to 0.3.0 do not, and report the heads of
    /// half-applied entries as exact.
    pub has_journal: bool,
    /// The digest of its leaderships, if it has recorded any.
    pub leaderships: Option<LeadershipDigest>,
}

impl ChainReport {
    /// Returns whether the member was at `point`, so that only entries of its log can have unwound
    /// that head.
    pub fn has_passed(&self, point: &ChainPoint) -> bool {
        self.point_at.is_some_and(|own| own.matches(point))
    }
}
