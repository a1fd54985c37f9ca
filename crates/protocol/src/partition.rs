//! The map from accounts to the members that work on them.
//!
//! A partition is the first byte of `keccak256(address)`: one subtrie of the state trie. The map only decides where
//! work is done, so it is not replicated: each leader draws one up for its term, and every unit of work names its
//! epoch (decision 0014).

use alloy_primitives::{Address, keccak256};
use blockraft_primitives::{NodeId, node_number};
use std::collections::BTreeMap;

/// Partitions of the accounts.
pub const PARTITION_COUNT: usize = 256;

/// Load of the busiest member above which partitions move, percent of the mean.
const IMBALANCE_PERCENT_MAX: u64 = 125;
/// Target for the busiest member's load after partitions have moved, percent of the mean.
const BALANCED_PERCENT: u64 = 105;

/// All accounts whose hashed address begins with this byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId(pub u8);

impl PartitionId {
    /// The partition that holds an account.
    pub fn of(address: Address) -> Self {
        Self(keccak256(address)[0])
    }
}

/// The owner of every partition, as one leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionMap {
    epoch: u64,
    /// The owner of each of the [`PARTITION_COUNT`] partitions.
    owners: Vec<NodeId>,
}

impl PartitionMap {
    /// The first map of a term: neighbouring partitions in equal parts. `members` is not empty.
    pub fn split_evenly(members: &[NodeId]) -> Self {
        let members = sort_members(members);
        let owner = |partition: usize| members[partition * members.len() / PARTITION_COUNT];
        Self { epoch: 1, owners: (0..PARTITION_COUNT).map(owner).collect() }
    }

    /// Returns the map that follows this one when only the `ready` members can take work: the even split among all `members`, with
    /// the range of each other member divided among the ready ones. A member that returns gets its range back. The epoch changes
    /// only with the owners. Neither list is empty.
    pub fn reassign(&self, members: &[NodeId], ready: &[NodeId]) -> Self {
        let ready = sort_members(ready);
        let mut owners = Self::split_evenly(members).owners;
        for range in owners.chunk_by_mut(|a, b| a == b).filter(|range| !ready.contains(&range[0])) {
            let len = range.len();
            for (offset, owner) in range.iter_mut().enumerate() {
                *owner = ready[offset * ready.len() / len];
            }
        }
        Self { epoch: self.epoch + u64::from(owners != self.owners), owners }
    }

    /// The owners of all partitions, in the order of the partitions.
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns the map's epoch, which counts up from 1 in each term.
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The owner of a partition.
    pub fn owner(&self, partition: PartitionId) -> NodeId {
        self.owners[usize::from(partition.0)]
    }

    /// The partitions of one member, ascending.
    pub fn partitions_of(&self, node: NodeId) -> Vec<PartitionId> {
        let owned = self.owners.iter().enumerate().filter(|(_, owner)| **owner == node);
        owned.map(|(partition, _)| PartitionId(partition as u8)).collect()
    }

    /// The next map, if this one is out of balance under `costs` (one for each partition, in any unit) or names a
    /// former member. Partitions move only if they must, because their owners have their state in memory.
    pub fn rebalance(&self, costs: &[u64], members: &[NodeId]) -> Option<Self> {
        let members = sort_members(members);
        if members.is_empty() {
            return None;
        }
        // Give idle partitions a small cost, or a new member would never be assigned any.
        let idle = costs.iter().sum::<u64>() / PARTITION_COUNT as u64 / 16 + 1;
        let cost = |partition: usize| costs.get(partition).copied().unwrap_or_default() + idle;
        let mut owners = self.owners.clone();
        let mut loads: BTreeMap<NodeId, u64> = members.iter().map(|node| (*node, 0)).collect();
        for (partition, owner) in owners.iter().enumerate() {
            if let Some(load) = loads.get_mut(owner) {
                *load += cost(partition);
            }
        }
        for (partition, owner) in owners.iter_mut().enumerate() {
            if !loads.contains_key(owner) {
                *owner = least_loaded_member(&loads);
                *loads.entry(*owner).or_default() += cost(partition);
            }
        }
        let mean = loads.values().sum::<u64>() / members.len() as u64;
        let mut percent = IMBALANCE_PERCENT_MAX;
        for _ in 0..PARTITION_COUNT {
            let (from, to) = (most_loaded_member(&loads), least_loaded_member(&loads));
            if loads[&from] * 100 <= mean * percent {
                break;
            }
            percent = BALANCED_PERCENT;
            let gap = loads[&from] - loads[&to];
            let movable = (0..PARTITION_COUNT)
                .filter(|partition| owners[*partition] == from && cost(*partition) * 2 <= gap)
                .max_by_key(|partition| (cost(*partition), std::cmp::Reverse(*partition)));
            let Some(partition) = movable else { break };
            owners[partition] = to;
            *loads.entry(from).or_default() -= cost(partition);
            *loads.entry(to).or_default() += cost(partition);
        }
        (owners != self.owners).then_some(Self { epoch: self.epoch + 1, owners })
    }
}

/// Sorts by the numbers that operators see, so that node 1 owns the first range.
fn sort_members(members: &[NodeId]) -> Vec<NodeId> {
    let mut members = members.to_vec();
    members.sort_unstable_by_key(|id| (node_number(*id), *id));
    members.dedup();
    members
}

/// The member with the least load; of equal ones the lowest id.
fn least_loaded_member(loads: &BTreeMap<NodeId, u64>) -> NodeId {
    let least = loads.iter().min_by_key(|(node, load)| (**load, **node));
    *least.expect("there are members").0
}

fn most_loaded_member(loads: &BTreeMap<NodeId, u64>) -> NodeId {
    let most = loads.iter().max_by_key(|(node, load)| (**load, std::cmp::Reverse(**node)));
    *most.expect("there are members").0
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn counts(map: &PartitionMap, members: &[NodeId]) -> Vec<usize> {
        members.iter().map(|node| map.partitions_of(*node).len()).collect()
    }

    #[test]
    fn a_partition_is_the_first_byte_of_the_hashed_address() {
        let address = Address::repeat_byte(0x11);
        assert_eq!(PartitionId::of(address).0, keccak256(address).0[0]);
    }

    #[test]
    fn the_first_map_is_even() {
        assert_eq!(counts(&PartitionMap::split_evenly(&[7]), &[7]), [256]);
        assert_eq!(counts(&PartitionMap::split_evenly(&[3, 1, 2]), &[1, 2, 3]), [86, 85, 85]);
        let map = PartitionMap::split_evenly(&[2, 1]);
        assert_eq!((map.owner(PartitionId(0)), map.owner(PartitionId(255))), (1, 2));
    }

    #[test]
    fn only_the_range_of_an_absent_member_is_reassigned_and_it_comes_back() {
        let members = [1, 2, 3];
        let even = PartitionMap::split_evenly(&members);
        assert_eq!(even.reassign(&members, &members), even);
        let without = even.reassign(&members, &[3, 1]);
        assert_eq!((without.epoch(), counts(&without, &members)), (2, vec![129, 0, 127]));
        assert!(even.owners().iter().zip(without.owners()).all(|(a, b)| a == b || *a == 2));
        assert_eq!(without.reassign(&members, &[1, 3]), without);
        let back = without.reassign(&members, &members);
        assert_eq!((back.epoch(), back.owners()), (3, even.owners()));
    }

    #[test]
    fn a_balanced_map_stays() {
        let map = PartitionMap::split_evenly(&[1, 2, 3]);
        assert_eq!(map.rebalance(&[10; 256], &[1, 2, 3]), None);
    }

    #[test]
    fn partitions_of_who_left_move_and_the_others_stay() {
        let map = PartitionMap::split_evenly(&[1, 2, 3]);
        let next = map.rebalance(&[10; 256], &[1, 3]).unwrap();
        assert_eq!(next.epoch(), 2);
        assert_eq!(counts(&next, &[1, 2, 3]), [128, 0, 128]);
        let kept = map.partitions_of(1);
        assert!(kept.iter().all(|partition| next.owner(*partition) == 1));
    }

    #[test]
    fn who_joins_is_given_work() {
        let next = PartitionMap::split_evenly(&[1, 2]).rebalance(&[10; 256], &[1, 2, 3]).unwrap();
        assert!(counts(&next, &[3])[0] > 50, "{:?}", counts(&next, &[1, 2, 3]));
    }

    #[test]
    fn one_hot_partition_keeps_its_owner_and_the_rest_goes_elsewhere() {
        let mut costs = [10; 256];
        costs[0] = 10_000;
        let next = PartitionMap::split_evenly(&[1, 2]).rebalance(&costs, &[1, 2]).unwrap();
        assert_eq!(next.owner(PartitionId(0)), 1);
        assert!(counts(&next, &[1])[0] < 30, "{:?}", counts(&next, &[1, 2]));
    }

    proptest! {
        #[test]
        fn rebalancing_is_deterministic_never_raises_the_peak_and_settles(
            costs in prop::collection::vec(0..10_000u64, PARTITION_COUNT),
            members in prop::collection::btree_set(1..9u64, 1..6),
        ) {
            let members: Vec<NodeId> = members.into_iter().collect();
            let mut map = PartitionMap::split_evenly(&members);
            let peak = |map: &PartitionMap| {
                let of = |node: &NodeId| -> u64 {
                    map.partitions_of(*node).iter().map(|p| costs[usize::from(p.0)]).sum()
                };
                members.iter().map(of).max().unwrap()
            };
            let first = peak(&map);
            let idle = costs.iter().sum::<u64>() / 256 / 16 + 1;
            for _ in 0..3 {
                let next = map.rebalance(&costs, &members);
                prop_assert_eq!(&next, &map.rebalance(&costs, &members));
                let Some(next) = next else { break };
                prop_assert_eq!(next.epoch(), map.epoch() + 1);
                map = next;
            }
            prop_assert!(peak(&map) <= first + idle * 256);
            let last = map.rebalance(&costs, &members);
            prop_assert!(last.is_none_or(|last| peak(&last) <= peak(&map) + idle * 256));
        }
    }
}
