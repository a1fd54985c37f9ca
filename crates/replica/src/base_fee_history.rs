//! Tells a base fee that load has raised from one that the genesis or a test method has set.
//!
//! A development chain refuses a fee cap that never sufficed, as test suites expect, and queues one
//! that load has overtaken. Empty blocks lower a fee that load has raised far.
//!
//! The history is in a member's memory. It decides only what that member refuses or proposes, never
//! how an entry is applied. The lowest admitted cap follows from the recent headers alone, so a
//! member that starts admits what the running ones admit.

use crate::{
    ChainView, TestOverrides,
    base_fee_levels::{BaseFeeLevels, BlockBaseFees},
    next_block_options::next_base_fee,
};
use alloy_consensus::Header;
use alloy_eips::eip1559::MIN_PROTOCOL_BASE_FEE;
use blockraft_primitives::{BlockTiming, NextBlockOverrides};
use std::{collections::VecDeque, iter::once};

/// The interval of the empty blocks that lower an elevated fee on a chain without a block time, in
/// milliseconds. The highest possible fee needs 177 of them.
const RECOVERY_BLOCK_INTERVAL_MS: u64 = 25;
/// The number of changes that are retained for unwinds.
const CHANGE_COUNT_MAX: usize = 4096;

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
        let settings = chain.settings();
        let Some(next_fee) = settings.spec().next_base_fee(&head) else {
            return Self::default();
        };

        // Only test methods set fees, so other chains need no earlier header.
        let mut blocks = recent_block_fees(chain);
        let last = if settings.default_options().development { blocks.next() } else { None };
        let genesis_fee = genesis.header.base_fee_per_gas.unwrap_or(0);
        let levels = match last {
            Some(last) => BaseFeeLevels::from_recent_blocks(once(last).chain(blocks), genesis_fee),
            None => {
                let last = BlockBaseFees { number: head.number, set_fee: None, next_fee };
                BaseFeeLevels::from_recent_blocks(once(last), genesis_fee)
            }
        };
        Self { changes: [(head.number, levels)].into() }
    }

    /// Returns the levels after a block of the chain; `None` before London or this history's start.
    pub fn levels_after(&self, number: u64) -> Option<BaseFeeLevels> {
        let count = self.changes.partition_point(|(changed_at, _)| *changed_at <= number);
        Some(self.changes[count.checked_sub(1)?].1)
    }

    /// Records a block that is about to be appended to the head of `chain`.
    pub fn record_block(&mut self, chain: &impl ChainView, header: &Header) {
        let parent = chain.head();
        if let Some(block) =
            BlockBaseFees::read(chain.settings().spec(), Some(parent.inner()), header)
        {
            self.record(block);
        }
    }

    fn record(&mut self, block: BlockBaseFees) {
        let number = block.number;
        // Changes at this height and above belong to unwound blocks.
        self.changes.truncate(self.changes.partition_point(|(changed_at, _)| *changed_at < number));

        let previous = self.levels_after(number);
        let levels =
            previous.unwrap_or_else(|| BaseFeeLevels::starting_at(0, 0)).after_block(block);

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
    if !settings.default_options().development {
        return None;
    }

    let overrides = TestOverrides::read(chain);
    let next_fee = next_base_fee(&settings, &overrides, overrides.head())?;
    let is_set = overrides.controls().next.base_fee.is_some();
    if is_set || !settings.spec().rules().mines_empty_blocks_for_waiting_txs {
        return Some(next_fee);
    }

    // Empty blocks cannot lower the fee below the protocol's minimum.
    let lowest = chain.base_fee_levels().map_or(0, |levels| levels.lowest);
    Some(lowest.max(MIN_PROTOCOL_BASE_FEE).min(next_fee))
}

/// Shortens the interval of empty blocks while the base fee is elevated, because it falls only with
/// blocks. Overrides that a test has set for the next block are left to the test's own block.
pub(crate) fn with_base_fee_recovery(
    chain: &impl ChainView,
    overrides: &TestOverrides,
    timing: BlockTiming,
) -> BlockTiming {
    let needs_recovery = chain.base_fee_levels().is_some_and(|levels| levels.is_elevated)
        && chain.settings().spec().rules().mines_empty_blocks_for_waiting_txs
        && overrides.controls().next == NextBlockOverrides::default();
    if !needs_recovery {
        return timing;
    }

    let empty_block_time_ms =
        if timing.block_time_ms == 0 { RECOVERY_BLOCK_INTERVAL_MS } else { 0 };
    BlockTiming { empty_block_time_ms, ..timing }
}

/// Returns the fees of the head and its ancestors, as far as their parents can be read.
fn recent_block_fees(chain: &impl ChainView) -> impl Iterator<Item = BlockBaseFees> {
    let settings = chain.settings();
    let genesis_number = chain.genesis().header.number;
    let mut next = Some((*chain.head()).clone());
    std::iter::from_fn(move || {
        let header = next.take()?;
        if header.number > genesis_number {
            next = Some(chain.header(header.number - 1).ok()??);
        }
        BlockBaseFees::read(settings.spec(), next.as_deref(), &header)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base_fee_levels::SET_FEE_BLOCK_COUNT_MAX;
    use alloy_eips::eip1559::INITIAL_BASE_FEE;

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
            history.record(BlockBaseFees { number, set_fee, next_fee });
            let levels = history.levels_after(number).unwrap();
            assert_eq!((levels.lowest, levels.is_elevated), (lowest, is_elevated), "{number}");
        }
    }

    #[test]
    fn starting_member_admits_what_a_running_one_admits() {
        let mut history = BaseFeeHistory::default();
        let mut blocks = Vec::new();
        for (block_count, set_fee, next_fee, lowest_cap) in [
            (1, Some(GWEI), 900, 900),
            (300, None, 20 * GWEI, 900),
            (1, None, 7, 7),
            (3, None, GWEI, 7),
            (1, Some(5 * GWEI), 6 * GWEI, 5 * GWEI),
            (1, Some(100), 110, 100),
            (SET_FEE_BLOCK_COUNT_MAX - 1, None, GWEI, 100),
            (1, None, GWEI, 7),
            (1, Some(2 * GWEI), GWEI, GWEI),
        ] {
            for _ in 0..block_count {
                let block = BlockBaseFees { number: blocks.len() as u64, set_fee, next_fee };
                history.record(block);
                blocks.push(block);
            }

            let running = history.levels_after(u64::MAX).unwrap();
            let started = BaseFeeLevels::from_recent_blocks(blocks.iter().rev().copied(), GWEI);
            for levels in [running, started] {
                assert_eq!(levels.lowest.max(MIN_PROTOCOL_BASE_FEE), lowest_cap, "{levels:?}");
            }
        }
    }

    #[test]
    fn oldest_changes_are_evicted() {
        let mut history = BaseFeeHistory::default();
        for number in 0..=CHANGE_COUNT_MAX as u64 {
            history.record(BlockBaseFees { number, set_fee: Some(number), next_fee: number });
        }
        assert_eq!(history.levels_after(0), None);
        assert_eq!(history.levels_after(1), Some(BaseFeeLevels::starting_at(1, 1)));
    }
}
