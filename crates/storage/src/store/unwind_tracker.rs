//! Tracks the unwinds of the chain, so that readers can detect that their block was removed.

use blockraft_primitives::StateReadError;
use parking_lot::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the unwinds of the chain. Neither number nor hash shows that a block was unwound, because
/// the same block may be applied again.
#[derive(Debug, Default)]
pub(crate) struct ChainUnwindTracker {
    count: AtomicUsize,
    /// The sequence number and target block of each unwind that went deeper than all later ones.
    /// Both are in ascending order.
    lowest_targets: RwLock<Vec<(usize, u64)>>,
}

impl ChainUnwindTracker {
    /// The number of unwinds so far.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Continues the unwind count of a database that this one replaces.
    pub(crate) fn continue_from(&self, earlier: &Self) {
        self.lowest_targets.write().clone_from(&earlier.lowest_targets.read());
        self.count.store(earlier.count(), Ordering::Release);
    }

    /// Records an unwind to block `to`.
    pub(super) fn record_unwind(&self, to: u64) {
        let mut lowest = self.lowest_targets.write();
        let below = lowest.partition_point(|(_, target)| *target < to);
        lowest.truncate(below);
        lowest.push((self.count() + 1, to));
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the lowest target block of the unwinds after the first `count`.
    pub(super) fn lowest_target_since(&self, count: usize) -> Option<u64> {
        if self.count() == count {
            return None;
        }
        let lowest = self.lowest_targets.read();
        lowest.get(lowest.partition_point(|(number, _)| *number <= count)).map(|(_, to)| *to)
    }

    /// Fails if block `number` was unwound after the first `since` unwinds.
    pub(crate) fn ensure_not_unwound(
        &self,
        since: usize,
        number: u64,
    ) -> Result<(), StateReadError> {
        match self.lowest_target_since(since) {
            Some(to) if to < number => Err(StateReadError::UnknownBlock(number)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwind_tracker_returns_the_lowest_block_unwound_to_and_drops_redundant_records() {
        let unwinds = ChainUnwindTracker::default();
        let targets = [5, 7, 7, 3, 9, 4, 4, 8];
        for (done, to) in (1..).zip(targets) {
            unwinds.record_unwind(to);
            for count in 0..=done {
                assert_eq!(
                    unwinds.lowest_target_since(count),
                    targets[count..done].iter().min().copied()
                );
            }
        }
        (0..1000).for_each(|_| unwinds.record_unwind(4));
        assert_eq!(unwinds.lowest_targets.read().len(), 2);
    }
}
