//! Finds the members that may run a group: the owners of the partitions of its accounts.
//!
//! A group may be anchored at one of its senders, or at an account that it calls or names in its
//! input. Otherwise all transactions of one relayer would go to one member. An independent
//! transaction that is its sender's only one in the block is always anchored at that sender.

use super::{AvailableExecutorNode, call_conflict_hints::referenced_accounts};
use crate::account_partitions::{AccountPartitionId, PartitionOwnerMap};
use alloy_primitives::{
    Address,
    map::{AddressMap, AddressSet},
};
use blockraft_primitives::Transaction;
use std::cell::RefCell;

/// An account partition that a group of conflicting transactions touches, so that the member
/// assigned to it may execute the group.
#[derive(Clone, Copy, Debug)]
pub(super) struct TxGroupPartitionAffinity {
    pub(super) partition: AccountPartitionId,
    /// The index, among the available members, of the member that is assigned the account
    /// partition.
    pub(super) worker: usize,
}

/// Finds the members that may execute each group of conflicting transactions: those assigned the
/// partitions of its accounts.
#[derive(Debug)]
pub(super) struct PartitionAffinityResolver<'a> {
    transactions: &'a [Transaction],
    partition_map: &'a PartitionOwnerMap,
    workers: &'a [AvailableExecutorNode],
    repeated_senders: AddressSet,
    /// The cached partition and assigned member of each account; `None` if that member is not
    /// available.
    by_account: RefCell<AddressMap<Option<TxGroupPartitionAffinity>>>,
}

impl<'a> PartitionAffinityResolver<'a> {
    pub(super) fn new(
        transactions: &'a [Transaction],
        partition_map: &'a PartitionOwnerMap,
        workers: &'a [AvailableExecutorNode],
    ) -> Self {
        let repeated_senders = repeated_senders(transactions);
        Self {
            transactions,
            partition_map,
            workers,
            repeated_senders,
            by_account: RefCell::default(),
        }
    }

    /// Returns the account partitions that the transactions at these indices touch: at most one per
    /// available member, senders first.
    pub(super) fn anchors_of_group(&self, indices: &[usize]) -> Vec<TxGroupPartitionAffinity> {
        let group = indices.iter().map(|index| &self.transactions[*index]);
        let may_move =
            |tx: &&Transaction| indices.len() > 1 || self.repeated_senders.contains(&tx.signer());
        let named = group.clone().filter(may_move).flat_map(referenced_accounts);
        let accounts = group.map(|tx| tx.signer()).chain(named);
        let mut anchors: Vec<TxGroupPartitionAffinity> = Vec::new();
        for anchor in accounts.filter_map(|account| self.anchor_of_account(account)) {
            if anchors.iter().all(|known| known.worker != anchor.worker) {
                anchors.push(anchor);
            }
            if anchors.len() == self.workers.len() {
                break;
            }
        }
        anchors
    }

    fn anchor_of_account(&self, account: Address) -> Option<TxGroupPartitionAffinity> {
        *self.by_account.borrow_mut().entry(account).or_insert_with(|| {
            let partition = AccountPartitionId::of_address(account);
            let owner = self.partition_map.owner(partition);
            let worker = self.workers.iter().position(|worker| worker.node == owner)?;
            Some(TxGroupPartitionAffinity { partition, worker })
        })
    }
}

/// Returns the senders of more than one of these transactions.
pub(super) fn repeated_senders(transactions: &[Transaction]) -> AddressSet {
    let mut seen = AddressSet::with_capacity_and_hasher(transactions.len(), Default::default());
    transactions.iter().map(|tx| tx.signer()).filter(|sender| !seen.insert(*sender)).collect()
}
