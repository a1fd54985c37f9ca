//! The map from accounts to the members that work on them.
//!
//! A partition is the first byte of `keccak256(address)`: one subtrie of the state trie. The map
//! only decides where work is done, so it is not replicated: each leader creates one for its term,
//! and every work unit carries its epoch (decision 0014).

use alloy_primitives::{Address, keccak256};
use blockraft_primitives::{NodeId, node_number_from_raft_id};

/// Number of account partitions: one for each first byte of a hashed address.
pub const ACCOUNT_PARTITION_COUNT: usize = 256;

/// Identifies a partition: the accounts whose hashed address begins with this byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccountPartitionId(pub u8);

impl AccountPartitionId {
    /// Returns the partition that holds an account.
    pub fn of_address(address: Address) -> Self {
        Self(keccak256(address)[0])
    }
}

/// The assignment of each of the 256 account partitions to the member that executes its
/// transactions, as one leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionOwnerMap {
    epoch: u64,
    /// The member that is assigned each of the [`ACCOUNT_PARTITION_COUNT`] account partitions.
    owners: Vec<NodeId>,
}

impl PartitionOwnerMap {
    /// Creates the first assignment of a Raft term, in which each member owns an equal range of
    /// consecutive account partitions. `members` must not be empty.
    pub fn split_evenly(members: &[NodeId]) -> Self {
        let members = sort_members(members);
        let owners = (0..ACCOUNT_PARTITION_COUNT)
            .map(|partition| members[partition * members.len() / ACCOUNT_PARTITION_COUNT]);
        Self { epoch: 1, owners: owners.collect() }
    }

    /// Returns the assignment of account partitions that follows this one when only the `ready`
    /// members can take work: the even split among all `members`, with the range of each other
    /// member divided among the ready ones. A member that returns gets its range back. The epoch
    /// changes only with the owners. Neither list is empty.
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

    /// Returns the member that is assigned each account partition, in partition order.
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns the version of this assignment of account partitions, which counts up from 1 in each
    /// Raft term.
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the member that is assigned an account partition.
    pub fn owner(&self, partition: AccountPartitionId) -> NodeId {
        self.owners[usize::from(partition.0)]
    }

    /// Returns the account partitions that a member owns, in ascending order.
    pub fn partitions_of(&self, node: NodeId) -> Vec<AccountPartitionId> {
        let owned = self.owners.iter().enumerate().filter(|(_, owner)| **owner == node);
        owned.map(|(partition, _)| AccountPartitionId(partition as u8)).collect()
    }
}

/// Sorts members by their `--node-id`, so that node 1 owns the first range of account partitions.
fn sort_members(members: &[NodeId]) -> Vec<NodeId> {
    let mut members = members.to_vec();
    members.sort_unstable_by_key(|id| (node_number_from_raft_id(*id), *id));
    members.dedup();
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(map: &PartitionOwnerMap, members: &[NodeId]) -> Vec<usize> {
        members.iter().map(|node| map.partitions_of(*node).len()).collect()
    }

    #[test]
    fn account_partition_is_the_first_byte_of_the_hashed_address() {
        let address = Address::repeat_byte(0x11);
        assert_eq!(AccountPartitionId::of_address(address).0, keccak256(address).0[0]);
    }

    #[test]
    fn account_partitions_are_initially_spread_evenly_over_members() {
        assert_eq!(counts(&PartitionOwnerMap::split_evenly(&[7]), &[7]), [256]);
        assert_eq!(counts(&PartitionOwnerMap::split_evenly(&[3, 1, 2]), &[1, 2, 3]), [86, 85, 85]);
        let map = PartitionOwnerMap::split_evenly(&[2, 1]);
        assert_eq!((map.owner(AccountPartitionId(0)), map.owner(AccountPartitionId(255))), (1, 2));
    }

    #[test]
    fn only_an_absent_members_account_partitions_are_reassigned_and_it_regains_them_later() {
        let members = [1, 2, 3];
        let even = PartitionOwnerMap::split_evenly(&members);
        assert_eq!(even.reassign(&members, &members), even);
        let without = even.reassign(&members, &[3, 1]);
        assert_eq!((without.epoch(), counts(&without, &members)), (2, vec![129, 0, 127]));
        assert!(even.owners().iter().zip(without.owners()).all(|(a, b)| a == b || *a == 2));
        assert_eq!(without.reassign(&members, &[1, 3]), without);
        let back = without.reassign(&members, &members);
        assert_eq!((back.epoch(), back.owners()), (3, even.owners()));
    }
}
