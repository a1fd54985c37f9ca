//! Tells a base fee that load has raised from one that the genesis or a test method has set.
//!
//! A development chain refuses a fee cap that never sufficed, as test suites expect, and queues one
//! that load has overtaken. Empty blocks lower a fee that load has raised far.
//!
//! The history is in a member's memory. It decides only what that member refuses or proposes, never
//! how an entry is applied. A member that has not seen the earlier blocks queues.

use crate::{ChainView, next_block_options::next_base_fee};
use alloy_consensus::Header;
use alloy_eips::eip1559::{INITIAL_BASE_FEE, MIN_PROTOCOL_BASE_FEE};
use blockraft_primitives::{BlockTiming, ChainSpec, NextBlockOverrides};
use std::collections::VecDeque;

/// The base fee is elevated once it exceeds its normal level by this factor, which takes 24 full
/// blocks.
const ELEVATION_FACTOR: u64 = 16;
/// The interval of the empty blocks that lower an elevated fee on a chain without a block time, in
/// milliseconds. The highest possible fee needs 177 of them.
const RECOVERY_BLOCK_INTERVAL_MS: u64 = 25;
/// The number of changes that are retained for unwinds.
const CHANGE_COUNT_MAX: usize = 4096;
/// The number of headers that a starting member searches for a fee that a test method has set.
const SEARCHED_HEADER_COUNT_MAX: usize = 256;

/// The levels of the base fee since the genesis or a test method last set it, in wei per gas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseFeeLevels {
    /// The fee that was set, but at least 1 gwei.
    normal: u64,
    /// The lowest fee of a next block; 0 if it is unknown.
    lowest: u64,
    /// Whether the fee has risen far above `normal`, and not returned to it yet.
    is_elevated: bool,
}

impl BaseFeeLevels {
    fn starting_at(base_fee: u64) -> Self {
        Self { normal: base_fee.max(INITIAL_BASE_FEE), lowest: base_fee, is_elevated: false }
    }

    fn with_next_fee(self, next_fee: u64) -> Self {
        let factor = if self.is_elevated { 1 } else { ELEVATION_FACTOR };
        Self {
            normal: self.normal,
            lowest: self.lowest.min(next_fee),
            is_elevated: next_fee > self.normal.saturating_mul(factor),
        }
    }
}

/// The [`BaseFeeLevels`] after each recent block.
#[derive(Debug, Default)]
pub struct BaseFeeHistory {
    /// The numbers of the blocks that changed the levels, in ascending order, with the new levels.
    changes: VecDeque<(u64, BaseFeeLevels)>,
}

impl BaseFeeHistory {
    /// Starts a history at the head of a chain whose earlier blocks were not recorded.
    pub fn starting_at_head(chain: &impl ChainView) -> Self {
        let head = chain.head();
        let genesis = chain.genesis();
        let Some(next_fee) = chain.settings().spec().next_base_fee(&head) else {
            return Self::default();
        };

        let mut levels = BaseFeeLevels::starting_at(genesis.header.base_fee_per_gas.unwrap_or(0));
        if let Some(base_fee) = find_fee_set_above(chain, levels.normal) {
            levels = BaseFeeLevels::starting_at(base_fee);
        }
        if head.number > genesis.header.number {
            levels.lowest = 0;
        }
        Self { changes: [(head.number, levels.with_next_fee(next_fee))].into() }
    }

    /// Returns the levels after a block of the chain; `None` before London or this history's start.
    pub fn levels_after(&self, number: u64) -> Option<BaseFeeLevels> {
        let count = self.changes.partition_point(|(changed_at, _)| *changed_at <= number);
        Some(self.changes[count.checked_sub(1)?].1)
    }

    /// Records a block that is about to be appended to the head of `chain`.
    pub fn record_block(&mut self, chain: &impl ChainView, header: &Header) {
        let settings = chain.settings();
        let spec = settings.spec();
        let Some((base_fee, next_fee)) = header.base_fee_per_gas.zip(spec.next_base_fee(header))
        else {
            return;
        };
        let is_set = chain.development_state().controls.next.base_fee.is_some()
            || !follows_from_parent(spec, &chain.head(), header);
        self.record(header.number, is_set.then_some(base_fee), next_fee);
    }

    fn record(&mut self, number: u64, set_fee: Option<u64>, next_fee: u64) {
        // Changes at this height and above belong to unwound blocks.
        self.changes.truncate(self.changes.partition_point(|(changed_at, _)| *changed_at < number));

        let previous = self.levels_after(number);
        let levels = match (set_fee, previous) {
            (None, Some(levels)) => levels,
            _ => BaseFeeLevels::starting_at(set_fee.unwrap_or(0)),
        };
        let levels = levels.with_next_fee(next_fee);

        if previous != Some(levels) {
            self.changes.push_back((number, levels));
        }
        if self.changes.len() > CHANGE_COUNT_MAX {
            self.changes.pop_front();
        }
    }
}

/// Returns the lowest fee cap that a development chain admits: the lowest base fee of a next block
/// since one was set. Other chains queue lower caps too, and return `None`.
pub fn minimum_admission_fee(chain: &impl ChainView) -> Option<u64> {
    let settings = chain.settings();
    if !settings.is_development_in_local_view() {
        return None;
    }

    let next_fee = next_base_fee(chain, &chain.head())?;
    let is_set = chain.development_state().controls.next.base_fee.is_some();
    if is_set || !settings.spec().rules().mines_empty_blocks_for_waiting_txs {
        return Some(next_fee);
    }

    // Empty blocks cannot lower the fee below the protocol's minimum.
    let lowest = chain.base_fee_levels().map_or(0, |levels| levels.lowest);
    Some(lowest.max(MIN_PROTOCOL_BASE_FEE).min(next_fee))
}

/// Shortens the interval of empty blocks while the base fee is elevated, because it falls only with
/// blocks. Overrides that a test has set for the next block are left to the test's own block.
pub(crate) fn with_base_fee_recovery(chain: &impl ChainView, timing: BlockTiming) -> BlockTiming {
    let needs_recovery = chain.base_fee_levels().is_some_and(|levels| levels.is_elevated)
        && chain.settings().spec().rules().mines_empty_blocks_for_waiting_txs
        && chain.development_state().controls.next == NextBlockOverrides::default();
    if !needs_recovery {
        return timing;
    }

    let empty_block_time_ms =
        if timing.block_time_ms == 0 { RECOVERY_BLOCK_INTERVAL_MS } else { 0 };
    BlockTiming { empty_block_time_ms, ..timing }
}

/// Returns the fee that a test method has last set, if the fee has been above `level` ever since.
fn find_fee_set_above(chain: &impl ChainView, level: u64) -> Option<u64> {
    let settings = chain.settings();
    if !settings.is_development_in_local_view() {
        return None;
    }

    let mut header = (*chain.head()).clone();
    for _ in 0..SEARCHED_HEADER_COUNT_MAX {
        let base_fee = header.base_fee_per_gas.filter(|base_fee| *base_fee > level)?;
        // The parent may have been pruned.
        let parent = chain.header(header.number.checked_sub(1)?).ok()??;
        if !follows_from_parent(settings.spec(), &parent, &header) {
            return Some(base_fee);
        }
        header = parent;
    }
    None
}

fn follows_from_parent(spec: &ChainSpec, parent: &Header, header: &Header) -> bool {
    spec.next_base_fee(parent) == header.base_fee_per_gas
}

#[cfg(test)]
mod tests {
    use super::*;

    const GWEI: u64 = INITIAL_BASE_FEE;

    #[test]
    fn levels_follow_load_set_fees_and_unwinds() {
        let mut history = BaseFeeHistory::default();
        for (number, set_fee, next_fee, lowest, is_elevated) in [
            (1, Some(GWEI), 900, 900, false),
            (2, None, 16 * GWEI, 900, false),
            (3, None, 17 * GWEI, 900, true),
            (4, None, 2 * GWEI, 900, true),
            (5, None, GWEI, 900, false),
            (6, Some(500 * GWEI), 550 * GWEI, 500 * GWEI, false),
            (7, None, 9_000 * GWEI, 500 * GWEI, true),
            // These blocks replace unwound ones.
            (4, None, 15 * GWEI, 900, true),
            (3, None, 15 * GWEI, 900, false),
            (1, None, GWEI, 0, false),
        ] {
            history.record(number, set_fee, next_fee);
            let levels = history.levels_after(number).unwrap();
            assert_eq!((levels.lowest, levels.is_elevated), (lowest, is_elevated), "{number}");
        }
    }

    #[test]
    fn oldest_changes_are_evicted() {
        let mut history = BaseFeeHistory::default();
        for number in 0..=CHANGE_COUNT_MAX as u64 {
            history.record(number, Some(number), number);
        }
        assert_eq!(history.levels_after(0), None);
        assert_eq!(history.levels_after(1), Some(BaseFeeLevels::starting_at(1)));
    }
}
