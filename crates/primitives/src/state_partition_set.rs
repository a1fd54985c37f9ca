//! Sets of partitions. The first byte of the hashed address divides the state into 256 partitions.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A set of state partitions, each the accounts whose hashed addresses share their first byte,
/// stored as a 256-bit bitmap.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AccountPartitionSet([u64; 4]);

impl AccountPartitionSet {
    /// The set that contains no state partition.
    pub const EMPTY: Self = Self([0; 4]);
    /// The set of all 256 state partitions.
    pub const ALL: Self = Self([u64::MAX; 4]);

    /// Returns whether the set contains `partition`.
    pub const fn contains(&self, partition: u8) -> bool {
        self.0[(partition >> 6) as usize] & (1 << (partition & 63)) != 0
    }

    /// Adds a state partition to the set.
    pub const fn insert(&mut self, partition: u8) {
        self.0[(partition >> 6) as usize] |= 1 << (partition & 63);
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    /// Returns the number of partitions in the set.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Iterates over the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u8> + '_ {
        (0..=u8::MAX).filter(|partition| self.contains(*partition))
    }
}

impl FromIterator<u8> for AccountPartitionSet {
    fn from_iter<I: IntoIterator<Item = u8>>(partitions: I) -> Self {
        let mut set = Self::EMPTY;
        partitions.into_iter().for_each(|partition| set.insert(partition));
        set
    }
}

impl fmt::Debug for AccountPartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} partitions {:x?}", self.len(), self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_set_contains_the_inserted_partitions() {
        let few = AccountPartitionSet::from_iter([0, 63, 64, 255]);
        assert_eq!(few.iter().collect::<Vec<_>>(), [0, 63, 64, 255]);
        assert_eq!((few.len(), AccountPartitionSet::ALL.len()), (4, 256));
        assert!(few.contains(64));
        assert!(AccountPartitionSet::EMPTY.is_empty() && !few.is_empty() && !few.contains(65));
    }
}
