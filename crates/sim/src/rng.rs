//! Randomness from one seed: every choice of a run comes from here, in one order.

use std::ops::RangeInclusive;

/// A SplitMix64 random number generator. It is small, and gives the same numbers on every platform
/// and with every version of every crate.
#[derive(Clone, Debug)]
pub(crate) struct SeededRng(u64);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0xd134_2543_de82_ef95) ^ 0x5851_f42d_4c95_7f2d)
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number below `count`, which must not be zero.
    pub(crate) fn next_below(&mut self, count: u64) -> u64 {
        self.next_u64() % count
    }

    pub(crate) fn next_in_range(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.next_below(range.end() - range.start() + 1)
    }

    /// Returns `true` with a probability of `permille` in 1,000.
    pub(crate) fn chance_permille(&mut self, permille: u64) -> bool {
        self.next_below(1000) < permille
    }

    pub(crate) fn next_index(&mut self, len: usize) -> usize {
        self.next_below(len as u64) as usize
    }

    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.next_index(last + 1));
        }
    }
}
