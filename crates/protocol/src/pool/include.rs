//! Removal of transactions from the pool when a block is applied.

use super::{Departure, Pool};
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{
    Account, AccountChange, AdmissionId, BlockEntry, PoolChange, StateDiff, Transaction,
    without_sidecar,
};

/// The result of applying a `Block` entry.
#[derive(Clone, Debug, PartialEq)]
pub struct IncludeResult {
    /// The block's transactions, in block order.
    pub transactions: Vec<Transaction>,
    /// The changes for storage to write.
    pub changes: Vec<PoolChange>,
}

/// A block that does not fit the pool: its proposer has broken the protocol, or this node's pool is not
/// the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncludeError {
    /// The block includes a transaction that the pool does not hold.
    #[error("block {number} includes transaction {id}, which the pool does not hold")]
    Unknown {
        /// Height.
        number: u64,
        /// The transaction.
        id: AdmissionId,
    },
    /// The block's diff does not advance the nonce of an included transaction.
    #[error("block {number} includes transaction {id} and leaves its nonce unused")]
    NonceUnused {
        /// Height.
        number: u64,
        /// The transaction.
        id: AdmissionId,
    },
}

impl Pool {
    /// Applies the `Block` entry at log index `index`: removes the transactions that it includes, drops or makes stale.
    /// Changes nothing when it fails.
    pub fn include(
        &mut self,
        index: u64,
        entry: &BlockEntry,
    ) -> Result<IncludeResult, IncludeError> {
        let transactions = self.resolve(entry)?;
        let mut changes = Vec::with_capacity(entry.transactions.len() + entry.dropped.len());
        for &id in &entry.transactions {
            self.remove_record(id);
            changes.push(PoolChange::Remove(id));
        }
        for dropped in &entry.dropped {
            self.drop_one(dropped.id, Departure::Dropped(dropped.reason), &mut changes);
        }
        self.update_senders(index, &entry.diff, &mut changes);
        self.forget_retired(entry.pool_index, &mut changes);
        Ok(IncludeResult { transactions, changes })
    }

    /// Updates the queue of every sender whose account `diff` changes.
    pub(super) fn update_senders(
        &mut self,
        index: u64,
        diff: &StateDiff,
        changes: &mut Vec<PoolChange>,
    ) {
        for diff in &diff.accounts {
            match diff.change {
                AccountChange::Unchanged => {}
                AccountChange::Deleted => {
                    self.update_sender(index, diff.address, Account::default(), changes);
                }
                AccountChange::Set(account) => {
                    self.update_sender(index, diff.address, account, changes);
                }
            }
        }
    }

    /// Returns the error that [`Self::include`] would fail with, without changing anything.
    pub fn check_block(&self, entry: &BlockEntry) -> Result<(), IncludeError> {
        entry.transactions.iter().try_for_each(|id| self.resolve_one(entry, *id).map(drop))
    }

    fn resolve(&self, entry: &BlockEntry) -> Result<Vec<Transaction>, IncludeError> {
        let ids = entry.transactions.iter();
        ids.map(|id| self.resolve_one(entry, *id).map(without_sidecar)).collect()
    }

    fn resolve_one(
        &self,
        entry: &BlockEntry,
        id: AdmissionId,
    ) -> Result<&Transaction, IncludeError> {
        let number = entry.header.number;
        let tx = self.by_id(id).ok_or(IncludeError::Unknown { number, id })?;
        match nonce_after(&entry.diff, tx.signer()) {
            Some(next) if next > tx.nonce() => Ok(tx),
            _ => Err(IncludeError::NonceUnused { number, id }),
        }
    }

    /// Removes a transaction. An unknown id was already removed as stale.
    pub(super) fn drop_one(
        &mut self,
        id: AdmissionId,
        departure: Departure,
        changes: &mut Vec<PoolChange>,
    ) {
        let Some(record) = self.remove_record(id) else { return };
        changes.push(PoolChange::Remove(id));
        if record.replaced_at.is_none() {
            self.departures.record(*record.transaction.tx_hash(), departure);
            let nonce = record.transaction.nonce();
            self.edit_sender(record.transaction.signer(), |sender| {
                sender.remove(nonce).into_iter().collect()
            });
        }
    }

    /// Updates a sender's queue for its new `account`. Transactions with used nonces are removed
    /// immediately, because no block can contain them any more. Those that it cannot pay for are
    /// retired, because a block that was cut before this one was applied may fund the sender first.
    fn update_sender(
        &mut self,
        index: u64,
        address: Address,
        account: Account,
        changes: &mut Vec<PoolChange>,
    ) {
        let mut stale_count = 0;
        let removed = self.edit_sender(address, |sender| {
            let mut removed = sender.set_nonce(account.nonce);
            stale_count = removed.len();
            removed.extend(sender.remove_unaffordable(account.balance));
            removed
        });
        for (at, slot) in removed.into_iter().enumerate() {
            if at >= stale_count {
                changes.push(self.retire_record(slot.id, index, Departure::Unaffordable));
            } else if self.remove_record(slot.id).is_some() {
                self.departures.record(*slot.transaction.tx_hash(), Departure::NonceUsed);
                changes.push(PoolChange::Remove(slot.id));
            }
        }
    }

    /// Removes the transactions that were retired up to `pool_index`. No later block can contain them.
    pub(super) fn forget_retired(&mut self, pool_index: u64, changes: &mut Vec<PoolChange>) {
        while let Some(&(at, id)) = self.retired.first()
            && at <= pool_index
        {
            self.remove_record(id);
            changes.push(PoolChange::Remove(id));
        }
    }
}

fn nonce_after(diff: &StateDiff, address: Address) -> Option<u64> {
    let at = diff.accounts.binary_search_by_key(&address, |a| a.address).ok()?;
    match diff.accounts[at].change {
        AccountChange::Set(account) => Some(account.nonce),
        AccountChange::Unchanged | AccountChange::Deleted => None,
    }
}
