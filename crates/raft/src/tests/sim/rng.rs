//! Randomness from one seed: SplitMix64, which gives the same numbers on every platform.

use std::{cell::Cell, ops::RangeInclusive, time::Duration};

thread_local! {
    static STATE: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn seed(seed: u64) {
    STATE.set(seed);
    STATE.set(next());
}

pub(crate) fn next() -> u64 {
    let mut z = STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    STATE.set(z);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

pub(super) fn within(range: RangeInclusive<u64>) -> u64 {
    range.start() + next() % (range.end() - range.start() + 1)
}

/// A duration within a range of milliseconds, to the microsecond.
pub(super) fn millis(range: RangeInclusive<u64>) -> Duration {
    Duration::from_micros(within(range.start() * 1000..=range.end() * 1000))
}

/// Returns `true` with a probability of `permille` in 1000.
pub(super) fn chance(permille: u64) -> bool {
    next() % 1000 < permille
}

pub(super) fn index(len: usize) -> usize {
    (next() % len as u64) as usize
}

pub(super) fn pick<T: Copy>(items: &[T]) -> T {
    items[index(items.len())]
}
