//! An estimate of how many candidates a block will take. The leader runs candidates until the block is full, but other members get
//! their share before the first has run.

use alloy_consensus::Transaction as _;
use blockraft_primitives::Transaction;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// A ratio of one.
const ONE: u64 = 1024;
/// Upper bound of the ratio. A higher one would waste work on candidates that do not fit.
const RATIO_MAX: u64 = 2;

/// The ratio of the summed gas limits in the last block to its gas used. An inaccurate ratio only distributes too few candidates or
/// wastes work on some.
#[derive(Debug)]
pub(super) struct GasRatio(AtomicU64);

impl Default for GasRatio {
    fn default() -> Self {
        Self(AtomicU64::new(ONE))
    }
}

impl GasRatio {
    /// Returns how many of the first candidates a block with this gas limit will probably take.
    pub(super) fn fitting_count(&self, candidates: &[Transaction], gas: u64) -> usize {
        let take = |left: &mut u64, tx: &Transaction| {
            left.checked_sub(tx.gas_limit()).map(|rest| *left = rest)
        };
        candidates.iter().scan(self.limit_for(gas), take).count()
    }

    /// Records a block that exceeded its time limit: transactions whose gas limits sum to `limits` ran for `took`, in a block of
    /// `gas`.
    pub(super) fn record_overdue(
        &self,
        (limits, gas): (u64, u64),
        took: Duration,
        time_max: Duration,
    ) {
        let in_time = u128::from(limits) * time_max.as_micros() / took.as_micros().max(1);
        let ratio = in_time * u128::from(ONE) / u128::from(gas.max(1));
        self.0.fetch_min(ratio.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The sum of gas limits of candidates that will probably use `gas`.
    fn limit_for(&self, gas: u64) -> u64 {
        let limit = u128::from(gas) * u128::from(self.0.load(Ordering::Relaxed));
        u64::try_from(limit / u128::from(ONE)).unwrap_or(u64::MAX)
    }

    /// Records the sum of gas limits and the gas used of a block.
    pub(super) fn record(&self, limits: u64, used: u64) {
        if used == 0 {
            return;
        }
        let ratio = u128::from(limits) * u128::from(ONE) / u128::from(used);
        let ratio = ratio.clamp(u128::from(ONE), u128::from(ONE * RATIO_MAX));
        self.0.store(ratio as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_builder_scales_the_gas_it_selects_by_the_ratio_of_declared_to_used_gas() {
        let ratio = GasRatio::default();
        assert_eq!(ratio.limit_for(30_000_000), 30_000_000);
        ratio.record(60_000 * 3, 40_000 * 3);
        assert_eq!(ratio.limit_for(30_000_000), 45_000_000);
        ratio.record(0, 0);
        assert_eq!(ratio.limit_for(30_000_000), 45_000_000, "an empty block says nothing");
        ratio.record(u64::MAX, 1);
        assert_eq!(ratio.limit_for(1_000), 2_000);
        assert_eq!(ratio.limit_for(u64::MAX), u64::MAX);
        ratio.record(21_000, 21_000);
        assert_eq!(ratio.limit_for(1_000), 1_000);
        ratio.record_overdue((500, 1_000), Duration::from_secs(2), Duration::from_secs(1));
        assert_eq!(ratio.limit_for(1_000), 250, "half of those would have run in time");
    }
}
