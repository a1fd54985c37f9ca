//! The state of a development chain that is restored to an earlier block.

use super::{DevelopmentChainState, NextBlockOverrides};
use alloy_consensus::Header;
use std::ops::Range;

impl DevelopmentChainState {
    /// Returns the state of a chain that goes back to `block` while the clock reads `now_ms`.
    ///
    /// The edits on top of the block go, because they belong to the next one, unless they hold
    /// loaded accounts. The mining mode and the impersonated accounts stay, as with a revert.
    pub fn at_restored_block(&self, block: &Header, now_ms: u64) -> Self {
        let index = self.last_change_log_index;
        let mut restored = self.after_unwind(index, block.number).after_load_ends(index);

        let is_loaded = restored.loaded_blocks.has_accounts_in_edits(block.number);
        restored.edits = restored
            .edits
            .iter()
            .filter(|(number, edits)| {
                *number < block.number || is_loaded || edits.has_loaded_accounts()
            })
            .collect();
        restored.oldest_unwindable_block = self.oldest_unwindable_block.min(block.number);

        restored.controls.time_offset_ms = self.time_offset_after(block, now_ms);
        restored.controls.next = NextBlockOverrides::default();
        restored.controls.requested = None;
        restored
    }

    /// Returns whether the children of these blocks can be executed again: none was loaded, and
    /// all edits are known.
    pub fn can_execute_children_of(&self, mut parents: Range<u64>) -> bool {
        self.loaded_blocks.as_slice().iter().all(|range| range.first > parents.end)
            && !parents.any(|parent| self.may_lack_edits_at_block(parent))
    }

    /// Returns the clock's offset without the jumps that followed `block`. A chain that was not
    /// behind the real time stays so, and any other continues from the block's time.
    fn time_offset_after(&self, block: &Header, now_ms: u64) -> i64 {
        let block_ms = i64::try_from(block.timestamp.saturating_mul(1000)).unwrap_or(i64::MAX);
        let lead_ms = block_ms.saturating_sub_unsigned(now_ms);
        match self.controls.time_offset_ms {
            offset_ms @ 0.. => lead_ms.clamp(0, offset_ms),
            // The built-in genesis has no time.
            _ if block.timestamp == 0 => 0,
            _ => lead_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccountEdit, LoadedBlockRange, MemoryState, account_edits_to_diff};
    use alloy_primitives::{B256, U256};

    const NOW_MS: u64 = 1_000_000;

    fn block(number: u64, timestamp: u64) -> Header {
        Header { number, timestamp, ..Header::default() }
    }

    #[test]
    fn restore_drops_the_edits_and_snapshots_that_followed_its_block() {
        let edit = AccountEdit { balance: Some(U256::ONE), ..AccountEdit::default() };
        let diff = account_edits_to_diff(&MemoryState::default(), &[edit]).unwrap();
        let mut state = DevelopmentChainState::default();
        for number in 1..=3 {
            state = state.with_account_edits(number, number, &diff, false).unwrap();
            state = state.take_snapshot(number, NOW_MS, (number, B256::ZERO), Vec::new()).0;
        }
        let edited_blocks = |state: &DevelopmentChainState| -> Vec<u64> {
            (0..=3).filter(|number| state.has_account_edits_at_block(*number)).collect()
        };

        let restored = state.at_restored_block(&block(2, 900), NOW_MS);
        assert_eq!(edited_blocks(&restored), [1]);
        assert_eq!(restored.snapshots().count(), 2);
        assert!(state.can_execute_children_of(0..3));

        let loaded = state.with_loaded_blocks(4, LoadedBlockRange::with_edits(2, 2));
        assert_eq!(edited_blocks(&loaded.at_restored_block(&block(2, 900), NOW_MS)), [1, 2]);
        assert!(loaded.can_execute_children_of(0..1));
        assert!(!loaded.can_execute_children_of(0..2));
    }

    #[test]
    fn restore_undoes_the_jumps_of_the_clock_that_followed_its_block() {
        for (case, offset_ms, timestamp, expected_ms) in [
            ("real time", 0, 900, 0),
            ("blocks ahead of the real time", 0, 1_200, 0),
            ("jump after the block", 500_000, 900, 0),
            ("jumps before and after the block", 500_000, 1_200, 200_000),
            ("chain in the past", -100_000, 700, -300_000),
            ("genesis without a time", -5, 0, 0),
        ] {
            let mut state = DevelopmentChainState::default();
            state.controls.time_offset_ms = offset_ms;
            let restored = state.at_restored_block(&block(2, timestamp), NOW_MS);
            assert_eq!(restored.controls.time_offset_ms, expected_ms, "{case}");
        }
    }
}
