//! The blocks that were loaded from a saved state without their states.

use crate::limits::DEVELOPMENT_LOADED_RANGE_COUNT_MAX;
use serde::{Deserialize, Serialize};

/// Consecutive blocks that a load has added without their account changes, so they cannot be
/// executed again. Only the state of the last one is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoadedBlockRange {
    /// The number of the first block.
    pub first: u64,
    /// The number of the last block.
    pub last: u64,
    /// Where the last block has the loaded accounts.
    #[serde(default, skip_serializing_if = "LoadedAccountsLocation::is_edits")]
    pub accounts: LoadedAccountsLocation,
}

impl LoadedBlockRange {
    /// Creates a range as cluster version 7 has it: the accounts are edits of its last block.
    pub fn with_edits(first: u64, last: u64) -> Self {
        Self { first, last, accounts: LoadedAccountsLocation::Edits }
    }
}

/// Where a loaded block has the accounts of the saved state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LoadedAccountsLocation {
    /// In the edits on top of it, which its state root does not cover.
    #[default]
    Edits,
    /// In its state.
    State,
    /// Nowhere: a later block has them, or the load was interrupted.
    Missing,
}

impl LoadedAccountsLocation {
    fn is_edits(&self) -> bool {
        *self == Self::Edits
    }
}

/// The ranges of a chain's blocks that were loaded without their states, disjoint and ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedBlockRanges(Vec<LoadedBlockRange>);

impl LoadedBlockRanges {
    /// Returns the range that contains a block.
    pub fn containing(&self, block: u64) -> Option<LoadedBlockRange> {
        let index = self.0.partition_point(|range| range.last < block);
        self.0.get(index).copied().filter(|range| range.first <= block)
    }

    /// Returns the range that contains a block, if that block's state is unknown.
    pub fn lacking_state_of(&self, block: u64) -> Option<LoadedBlockRange> {
        self.containing(block).filter(|range| block < range.last)
    }

    /// Returns whether a block is the last of a range.
    pub fn ends_at(&self, block: u64) -> bool {
        self.containing(block).is_some_and(|range| range.last == block)
    }

    /// Returns whether the edits of a block hold loaded accounts.
    pub(super) fn has_accounts_in_edits(&self, block: u64) -> bool {
        self.containing(block).is_some_and(|range| range.last == block && range.accounts.is_edits())
    }

    /// Returns whether the state root of a block covers its accounts.
    pub fn has_complete_root(&self, block: u64) -> bool {
        self.containing(block).is_none_or(|range| {
            range.last == block && range.accounts == LoadedAccountsLocation::State
        })
    }

    /// Returns the ranges in ascending order.
    pub fn as_slice(&self) -> &[LoadedBlockRange] {
        &self.0
    }

    /// Adds a range, and merges it with those that it overlaps.
    pub fn insert(&mut self, range: LoadedBlockRange) {
        if range.first > range.last {
            return;
        }
        self.0.insert(self.0.partition_point(|earlier| *earlier < range), range);
        self.0.dedup_by(|later, earlier| {
            let overlaps = later.first <= earlier.last;
            if overlaps && later.last >= earlier.last {
                *earlier = LoadedBlockRange { first: earlier.first, ..*later };
            }
            overlaps
        });

        if self.0.len() > DEVELOPMENT_LOADED_RANGE_COUNT_MAX {
            let oldest = self.0.remove(0);
            self.0[0].first = oldest.first;
        }
    }

    /// Adds a new head. It continues the range of its parent if that has no accounts yet.
    pub(super) fn push_head(&mut self, number: u64, accounts: LoadedAccountsLocation) {
        let unfinished = self.containing(number - 1).filter(|range| {
            range.last >= number || range.accounts == LoadedAccountsLocation::Missing
        });
        let first = unfinished.map_or(number, |range| range.first);
        self.0.retain(|range| range.first < first);
        self.insert(LoadedBlockRange { first, last: number, accounts });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ranges that remain when the blocks above `head` are unwound.
    pub(super) fn up_to(&self, head: u64) -> Self {
        let mut remaining = self.0.clone();
        remaining.retain(|range| range.first <= head);
        if let Some(cut) = remaining.last_mut().filter(|range| range.last > head) {
            cut.last = head;
            if cut.accounts == LoadedAccountsLocation::State {
                cut.accounts = LoadedAccountsLocation::Missing;
            }
        }
        Self(remaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        DevelopmentChainState, DevelopmentCommand, StateDiff,
        limits::DEVELOPMENT_EDITED_BLOCK_COUNT_MAX,
    };

    fn ranges(list: impl IntoIterator<Item = (u64, u64)>) -> LoadedBlockRanges {
        let mut ranges = LoadedBlockRanges::default();
        list.into_iter()
            .for_each(|(first, last)| ranges.insert(LoadedBlockRange::with_edits(first, last)));
        ranges
    }

    #[test]
    fn loaded_ranges_merge_only_if_they_overlap_or_exceed_the_limit() {
        let merged = ranges([(6, 7), (1, 3), (3, 5), (2, 2), (9, 9), (11, 10)]);
        let unknown = (0..12).filter(|block| merged.lacking_state_of(*block).is_some());
        assert_eq!(Vec::from_iter(unknown), [1, 2, 3, 4, 6]);
        assert_eq!(Vec::from_iter((0..12).filter(|block| merged.ends_at(*block))), [5, 7, 9]);
        assert_eq!(merged.up_to(5), ranges([(1, 5)]));

        let full = ranges((0..=DEVELOPMENT_LOADED_RANGE_COUNT_MAX as u64).map(|n| (2 * n, 2 * n)));
        assert_eq!(full.0.len(), DEVELOPMENT_LOADED_RANGE_COUNT_MAX);
        assert_eq!(full.0[0], LoadedBlockRange::with_edits(0, 2));
    }

    #[test]
    fn loaded_range_has_a_stable_encoding_in_the_log_and_on_disk() {
        let range = LoadedBlockRange::with_edits(1, 6);
        let command = serde_json::to_string(&DevelopmentCommand::MarkLoaded(range)).unwrap();
        assert_eq!(command, r#"{"markLoaded":{"first":1,"last":6}}"#);

        let state = DevelopmentChainState::default().with_loaded_blocks(3, range);
        let bytes = state.to_bytes().unwrap();
        assert!(bytes.ends_with(br#""loadedBlocks":[{"first":1,"last":6}]}"#));
        assert_eq!(DevelopmentChainState::from_bytes(&bytes).unwrap(), state);
    }

    #[test]
    fn loaded_accounts_are_not_evicted_by_later_edits() {
        let diff = StateDiff::default();
        let mut state = DevelopmentChainState::default()
            .with_loaded_blocks(1, LoadedBlockRange::with_edits(1, 1))
            .with_account_edits(2, 1, &diff, false)
            .unwrap();
        let edits = state.edits.get(1).unwrap().clone();
        let count = DEVELOPMENT_EDITED_BLOCK_COUNT_MAX as u64;
        state.edits = (1..=count).map(|block| (block, edits.clone())).collect();

        let state = state.with_account_edits(3, count + 1, &diff, false).unwrap();
        let is_kept = [1, 2, 3].map(|block| state.has_account_edits_at_block(block));
        assert_eq!(is_kept, [true, false, true]);
        let is_unknown = [1, 2, 3, count + 2].map(|block| state.may_lack_edits_at_block(block));
        assert_eq!(is_unknown, [false, true, false, false]);
    }
}
