//! An estimate of how many candidates a block will take. The leader runs candidates until the block
//! is full or its time is over, but other members get their shares before the first has run.

use alloy_consensus::Transaction as _;
use blockraft_primitives::Transaction;
use std::time::Duration;

/// The fixed-point scale of the ratio of summed transaction gas limits to gas used: this value
/// means 1.
const GAS_RATIO_SCALE: u64 = 1024;
/// Maximum ratio of summed gas limits to gas used. A higher one would waste work on candidates that
/// do not fit.
const GAS_RATIO_MAX: u64 = 2;

/// Estimates the capacity of the next block from the last ones, as a sum of gas limits.
#[derive(Clone, Copy, Debug)]
pub struct BlockCapacityEstimator {
    /// The summed gas limits of the last block relative to its gas used, in units of
    /// [`GAS_RATIO_SCALE`].
    gas_ratio: u64,
    /// The summed gas limits of the transactions that execute in one second. Present once time has
    /// limited a block.
    gas_per_second: Option<u64>,
    /// The summed gas limits of the transactions whose state root takes one second. Present once a
    /// root has been slow.
    root_gas_per_second: Option<u64>,
}

/// An estimate of how many candidate transactions, counted from the first, a block will include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockCapacityEstimate {
    pub(crate) count: usize,
    /// Whether further candidate transactions would fit the gas limit, but not the time limit.
    pub(crate) is_limited_by_time: bool,
}

impl Default for BlockCapacityEstimator {
    fn default() -> Self {
        Self { gas_ratio: GAS_RATIO_SCALE, gas_per_second: None, root_gas_per_second: None }
    }
}

impl BlockCapacityEstimator {
    /// Estimates how many candidate transactions fit a block's gas limit and time limit.
    pub(crate) fn estimate(
        &self,
        candidates: &[Transaction],
        gas_limit: u64,
        time_max: Option<Duration>,
    ) -> BlockCapacityEstimate {
        let by_gas = count_within_gas(
            candidates,
            saturating_mul_div(gas_limit, self.gas_ratio.into(), GAS_RATIO_SCALE.into()),
        );
        let count = match self.gas_per_second.zip(time_max) {
            Some((rate, time)) => count_within_gas(
                &candidates[..by_gas],
                saturating_mul_div(rate, time.as_micros(), 1_000_000),
            ),
            None => by_gas,
        };
        BlockCapacityEstimate { count, is_limited_by_time: count < by_gas }
    }

    /// Returns the first candidates, whose state root will probably take no more than `time_max`.
    /// One always fits.
    pub(crate) fn limit_by_root<'a>(
        &self,
        candidates: &'a [Transaction],
        time_max: Option<Duration>,
    ) -> &'a [Transaction] {
        let Some((rate, time)) = self.root_gas_per_second.zip(time_max) else { return candidates };
        let gas = saturating_mul_div(rate, time.as_micros(), 1_000_000);
        &candidates[..count_within_gas(candidates, gas).max(1).min(candidates.len())]
    }

    /// Records the time of the state root of a block that had candidates. A short root never
    /// lowers the limit, because fixed costs or a stall may dominate it.
    pub fn record_root(&mut self, included: &[Transaction], elapsed: Duration, time_max: Duration) {
        // After an empty block, the limit must not hide the candidates behind a skipped one.
        if included.is_empty() {
            self.root_gas_per_second = None;
            return;
        }

        let gas_limits = included.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
        let rate = saturating_mul_div(gas_limits, 1_000_000, elapsed.as_micros()).max(1);
        let is_faster = self.root_gas_per_second.is_some_and(|known| rate > known);
        if is_faster || elapsed >= time_max / 2 {
            self.root_gas_per_second = Some(rate);
        }
    }

    /// Records the summed gas limits and the gas used of a block.
    pub(crate) fn record_gas(&mut self, gas_limits: u64, gas_used: u64) {
        if gas_used > 0 {
            let ratio = saturating_mul_div(gas_limits, GAS_RATIO_SCALE.into(), gas_used.into());
            self.gas_ratio = ratio.clamp(GAS_RATIO_SCALE, GAS_RATIO_SCALE * GAS_RATIO_MAX);
        }
    }

    /// Records the summed gas limits and the execution time of a block, and whether it has
    /// reached its time limit or the estimate of that limit.
    ///
    /// A block that ended earlier can only raise the rate, by half at most, because it may be too
    /// small to be representative. It must not lift the limit: the next block would overrun its
    /// time and empty the pool, and the members would then idle until the following one is due.
    pub fn record_time(&mut self, gas_limits: u64, elapsed: Duration, is_limited: bool) {
        // An empty block that a stall has delayed says nothing about the rate.
        if gas_limits == 0 {
            return;
        }

        let rate = saturating_mul_div(gas_limits, 1_000_000, elapsed.as_micros());
        self.gas_per_second = match self.gas_per_second {
            None if is_limited => Some(rate),
            None => None,
            Some(known) if !is_limited => {
                Some(known.midpoint(rate.clamp(known, known.saturating_mul(2))))
            }
            // A rate that has more than doubled or halved belongs to other traffic.
            Some(known) if rate / 2 > known || known / 2 > rate => Some(rate),
            Some(known) => Some(known.midpoint(rate)),
        };
    }
}

/// Returns how many of the first candidate transactions have gas limits that sum to at most `gas`.
fn count_within_gas(candidates: &[Transaction], gas: u64) -> usize {
    let take = |left: &mut u64, tx: &Transaction| {
        left.checked_sub(tx.gas_limit()).map(|rest| *left = rest)
    };
    candidates.iter().scan(gas, take).count()
}

/// Multiplies a value by a fraction, saturating.
fn saturating_mul_div(value: u64, numerator: u128, denominator: u128) -> u64 {
    let scaled = u128::from(value).saturating_mul(numerator) / denominator.max(1);
    scaled.try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxEip1559, transaction::Recovered};
    use alloy_primitives::{Address, Signature};
    use std::sync::Arc;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the estimate for 100 candidates with a gas limit of 1,000 each.
    fn estimate_for_uniform_txs(
        capacity: &BlockCapacityEstimator,
        gas: u64,
        time_max: Option<Duration>,
    ) -> (usize, bool) {
        let tx = TxEip1559 { gas_limit: 1_000, ..TxEip1559::default() };
        let tx = tx.into_signed(Signature::test_signature()).into();
        let tx = Arc::new(Recovered::new_unchecked(tx, Address::ZERO));
        let candidates = vec![tx; 100];
        let estimate = capacity.estimate(&candidates, gas, time_max);
        (estimate.count, estimate.is_limited_by_time)
    }

    #[test]
    fn capacity_follows_the_ratio_of_declared_to_used_gas() {
        let mut capacity = BlockCapacityEstimator::default();
        assert_eq!(estimate_for_uniform_txs(&capacity, 20_000, None), (20, false));
        for (gas_limits, gas_used, count) in
            [(60_000, 40_000, 30), (0, 0, 30), (u64::MAX, 1, 40), (21_000, 21_000, 20)]
        {
            capacity.record_gas(gas_limits, gas_used);
            assert_eq!(
                estimate_for_uniform_txs(&capacity, 20_000, None),
                (count, false),
                "{gas_limits}"
            );
            assert_eq!(estimate_for_uniform_txs(&capacity, u64::MAX, None), (100, false));
        }
    }

    #[test]
    fn time_limits_only_timed_blocks_after_one_that_it_has_limited() {
        let mut capacity = BlockCapacityEstimator::default();
        capacity.record_time(1_000, SECOND / 2, false);
        assert_eq!(estimate_for_uniform_txs(&capacity, 80_000, Some(SECOND)), (80, false));
        capacity.record_time(50_000, 2 * SECOND, true);
        assert_eq!(estimate_for_uniform_txs(&capacity, 80_000, Some(SECOND)), (25, true));
        assert_eq!(estimate_for_uniform_txs(&capacity, 10_000, Some(SECOND)), (10, false));
        assert_eq!(estimate_for_uniform_txs(&capacity, 80_000, None), (80, false));
    }

    #[test]
    fn time_limit_outlasts_small_blocks_and_follows_other_traffic_at_once() {
        // The gas per second of the next block, whether time limited it, and the new capacity.
        let rows = [
            (0, false, 20),
            (0, true, 20),
            (2_000, false, 20),
            (30_000, false, 25),
            (90_000, false, 30),
            (16_000, true, 18),
            (30_000, true, 25),
            (5_000, true, 5),
            (90_000, true, 90),
        ];
        for (rate, is_limited, expected) in rows {
            let mut capacity = BlockCapacityEstimator::default();
            capacity.record_time(20_000, SECOND, true);
            capacity.record_time(rate / 2, SECOND / 2, is_limited);
            let estimate = estimate_for_uniform_txs(&capacity, u64::MAX, Some(SECOND));
            assert_eq!(estimate, (expected, true), "{rate}, {is_limited}");
        }
    }
}
