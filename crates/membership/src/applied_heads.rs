//! The heads that a member had after its most recent log entries.
//!
//! The head after an entry depends only on the log, so two points of one index are comparable even
//! on a chain that unwinds blocks.

use alloy_primitives::B256;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The number of recent log entries for which the resulting chain head is remembered. It covers
/// several rounds of probes at the highest rate of entries.
const APPLIED_HEAD_COUNT_MAX: usize = 1 << 15;

/// A member's head, and the log index at which it had that head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadAtLogIndex {
    /// The index of the last applied entry.
    pub index: u64,
    /// The height of the head.
    pub number: u64,
    /// The hash of the head.
    pub hash: B256,
    /// The Raft term of the entry, and the pool's next transaction sequence number after it. Absent
    /// if the head may belong to another index.
    pub exact: Option<(u64, u64)>,
}

impl HeadAtLogIndex {
    /// Returns whether two records of a head and its log index agree in all fields that both have.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.index, self.hash) == (other.index, other.hash)
            && self.exact.zip(other.exact).is_none_or(|(this, other)| this == other)
    }
}

/// The chain head after each of the most recently applied log entries. It is kept in memory, and is
/// empty after a start.
#[derive(Debug, Default)]
pub struct AppliedHeadHistory {
    points: VecDeque<HeadAtLogIndex>,
}

impl AppliedHeadHistory {
    /// Records the head after a log entry has been applied completely.
    pub fn record(&mut self, point: HeadAtLogIndex) {
        self.clear_on_gap(&point);
        if self.points.back().is_none_or(|last| last.index < point.index) {
            if self.points.len() == APPLIED_HEAD_COUNT_MAX {
                self.points.pop_front();
            }
            self.points.push_back(point);
        }
    }

    /// Returns the head and log index to report to peers, given those in the store.
    ///
    /// On a chain that can unwind, an entry may move the head several times before its index is
    /// stored. A point that was found at the start or installed by a state transfer is therefore
    /// not exact there.
    pub fn current_head_at_index(
        &mut self,
        stored: HeadAtLogIndex,
        can_unwind: bool,
    ) -> HeadAtLogIndex {
        self.clear_on_gap(&stored);
        if !can_unwind {
            self.record(stored);
        }
        self.head_at_index(stored.index).unwrap_or(HeadAtLogIndex { exact: None, ..stored })
    }

    /// Records `stored` as the definite head at its log index if a confirmed leader's log ends at
    /// its index, because no later entry can be half applied then.
    pub fn record_if_at_log_end(&mut self, stored: HeadAtLogIndex, leader_last_index: u64) {
        if stored.index == leader_last_index {
            self.record(stored);
        }
    }

    /// Returns the head at a log index, if it is recorded.
    pub fn head_at_index(&self, index: u64) -> Option<HeadAtLogIndex> {
        let offset = index.checked_sub(self.points.front()?.index)?;
        self.points.get(usize::try_from(offset).ok()?).copied()
    }

    /// Clears the recorded chain heads if a state transfer has skipped entries, because it may have
    /// replaced the chain.
    fn clear_on_gap(&mut self, next: &HeadAtLogIndex) {
        if self.points.back().is_some_and(|last| last.index + 1 < next.index) {
            self.points.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(index: u64, number: u64) -> HeadAtLogIndex {
        HeadAtLogIndex {
            index,
            number,
            hash: B256::with_last_byte(number as u8),
            exact: Some((1, 0)),
        }
    }

    #[test]
    fn partly_applied_entry_is_never_reported_as_fully_applied() {
        let mut journal = AppliedHeadHistory::default();
        journal.record_if_at_log_end(point(7, 2), 8);
        assert_eq!(journal.current_head_at_index(point(7, 2), true).exact, None, "after a start");
        journal.record(point(8, 3));
        assert_eq!(journal.current_head_at_index(point(8, 1), true), point(8, 3), "within entry 9");
    }

    #[test]
    fn raft_entries_skipped_by_a_snapshot_install_have_no_recorded_chain_head() {
        let mut journal = AppliedHeadHistory::default();
        journal.record(point(7, 2));
        journal.record_if_at_log_end(point(20, 2), 20);
        assert_eq!(
            [7, 15, 20].map(|index| journal.head_at_index(index)),
            [None, None, Some(point(20, 2))]
        );
    }

    #[test]
    fn history_of_chain_heads_by_raft_index_evicts_its_oldest_records() {
        let mut journal = AppliedHeadHistory::default();
        (0..=APPLIED_HEAD_COUNT_MAX as u64).for_each(|index| journal.record(point(index, 0)));
        assert_eq!([0, 1].map(|index| journal.head_at_index(index)), [None, Some(point(1, 0))]);
    }
}
