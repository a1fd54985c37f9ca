//! Groups transactions that are predicted to conflict.

use super::flattened_vec::FlattenedPerTxLists;
use alloy_primitives::map::HashMap;
use std::cmp::Reverse;

/// The predicted conflicts of a block: two transactions conflict if they have a conflict key in
/// common, which stands for state that both will probably write.
#[derive(Debug)]
pub(super) struct PredictedTxConflicts {
    /// The conflict keys of each transaction, numbered from zero; transactions that share one are
    /// predicted to conflict.
    keys: FlattenedPerTxLists,
    /// The total predicted run time of the transactions that share each conflict key, in
    /// nanoseconds.
    key_costs_ns: Vec<u64>,
    costs_ns: Vec<u64>,
}

/// Transactions that are predicted to conflict, and therefore run on one thread.
#[derive(Debug, Default)]
pub(super) struct ConflictingTxGroup {
    pub(super) cost_ns: u64,
    /// Indices of the group's transactions in the block, ascending.
    pub(super) indices: Vec<usize>,
}

impl PredictedTxConflicts {
    /// Builds a block's predicted conflicts from each transaction's conflict key fingerprints and
    /// predicted run time.
    pub(super) fn new(fingerprints: &FlattenedPerTxLists, costs_ns: Vec<u64>) -> Self {
        let mut numbers: HashMap<u32, u32> =
            HashMap::with_capacity_and_hasher(costs_ns.len(), Default::default());
        let mut keys = FlattenedPerTxLists::default();
        let mut key_costs_ns = Vec::new();
        for (tx_fingerprints, cost_ns) in fingerprints.iter().zip(&costs_ns) {
            keys.push(tx_fingerprints.iter().map(|fingerprint| {
                let key = *numbers.entry(*fingerprint).or_insert_with(|| {
                    key_costs_ns.push(0);
                    key_costs_ns.len() as u32 - 1
                });
                key_costs_ns[key as usize] += cost_ns;
                key
            }));
        }
        Self { keys, key_costs_ns, costs_ns }
    }

    /// Groups the transactions that are predicted to conflict, and returns the most expensive group
    /// first.
    ///
    /// A key joins groups only up to a cost of `bound_ns`, unless it alone exceeds the bound. The
    /// most used keys join first, so that groups are cut at their rare conflicts.
    pub(super) fn groups(&self, bound_ns: u64) -> Vec<ConflictingTxGroup> {
        let len = self.costs_ns.len();
        let mut sets =
            DisjointSets { parents: (0..len).collect(), costs_ns: self.costs_ns.clone() };
        let mut last_used = vec![None; self.key_costs_ns.len()];
        let mut links = Vec::new();
        for (index, keys) in self.keys.iter().enumerate() {
            for key in keys.iter().map(|key| *key as usize) {
                let previous = last_used[key].replace(index);
                links.extend(previous.map(|previous| (self.key_costs_ns[key], previous, index)));
            }
        }
        if bound_ns < u64::MAX {
            links.sort_by_key(|(key_cost_ns, ..)| Reverse(*key_cost_ns));
        }
        for (key_cost_ns, previous, index) in links {
            sets.join(previous, index, if key_cost_ns > bound_ns { u64::MAX } else { bound_ns });
        }
        let mut groups = Vec::new();
        let mut positions = vec![None; len];
        for index in 0..len {
            let root = sets.root(index);
            let position = *positions[root].get_or_insert_with(|| {
                groups
                    .push(ConflictingTxGroup { cost_ns: sets.costs_ns[root], indices: Vec::new() });
                groups.len() - 1
            });
            groups[position].indices.push(index);
        }
        groups.sort_by_key(|group| Reverse(group.cost_ns));
        groups
    }

    /// Returns the predicted time to re-execute the transactions that will read outdated values if
    /// these shares of a block run on separate copies of the state. Once two shares have written a
    /// location, neither has its true value for the rest of the block.
    pub(super) fn stale_ns<'a>(&self, shares: impl Iterator<Item = &'a [usize]>) -> u64 {
        const SEVERAL: usize = usize::MAX;
        let mut share_of = vec![0; self.costs_ns.len()];
        for (share, indices) in shares.enumerate() {
            indices.iter().for_each(|index| share_of[*index] = share);
        }
        let mut writers = vec![None; self.key_costs_ns.len()];
        let mut stale_ns = 0;
        for ((keys, share), cost_ns) in self.keys.iter().zip(share_of).zip(&self.costs_ns) {
            let mut is_stale = false;
            for key in keys {
                let writer = writers[*key as usize].get_or_insert(share);
                if *writer != share {
                    *writer = SEVERAL;
                    is_stale = true;
                }
            }
            stale_ns += u64::from(is_stale) * cost_ns;
        }
        stale_ns
    }

    /// Returns the number of transactions.
    pub(super) const fn tx_count(&self) -> usize {
        self.costs_ns.len()
    }
}

/// A union-find structure over transactions, with the cost of each set at its root.
struct DisjointSets {
    parents: Vec<usize>,
    costs_ns: Vec<u64>,
}

impl DisjointSets {
    fn root(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }

    /// Joins two sets unless together they cost more than `bound_ns`. The lower index becomes the
    /// root.
    fn join(&mut self, a: usize, b: usize, bound_ns: u64) {
        let a = self.root(a);
        let b = self.root(b);
        if a != b && self.costs_ns[a] + self.costs_ns[b] <= bound_ns {
            let low = a.min(b);
            let high = a.max(b);
            self.parents[high] = low;
            self.costs_ns[low] += self.costs_ns[high];
        }
    }
}
