//! Changes to the pool by clients of a development chain. Blocks that were cut before such a change
//! are not applied.

use super::{PoolRemovalReason, TransactionPool};
use crate::TxAdmissionRules;
use alloy_primitives::{Address, B256};
use blockraft_primitives::{
    Account, PoolAdmissionId, StoredPoolChange, Transaction, TxAdmissionBatch,
};

impl TransactionPool {
    /// Returns all transactions that the pool may still offer to a block, in the order in which
    /// they entered it.
    pub fn transactions(&self) -> impl Iterator<Item = &Transaction> {
        self.live_transactions().map(|(_, tx)| tx)
    }

    /// Removes the selected transactions from the pool at log index `index`, and returns their
    /// hashes.
    pub fn drop_transactions(
        &mut self,
        index: u64,
        should_drop: impl Fn(&Transaction) -> bool,
    ) -> (Vec<B256>, Vec<StoredPoolChange>) {
        let mut changes = Vec::new();
        self.prune_retired(index, &mut changes);
        let selected = self.live_transactions().filter(|(_, tx)| should_drop(tx));
        let selected: Vec<(PoolAdmissionId, B256)> =
            selected.map(|(id, tx)| (id, *tx.tx_hash())).collect();
        for (id, _) in &selected {
            self.drop_transaction(*id, PoolRemovalReason::Removed, &mut changes);
        }
        (selected.into_iter().map(|(_, hash)| hash).collect(), changes)
    }

    /// Replaces the pool's content with the valid ones of these transactions, at log index `index`.
    /// `account_of` reads the state of the last block, and `rules` are those on top of it.
    pub fn replace_content(
        &mut self,
        index: u64,
        transactions: Vec<Transaction>,
        account_of: impl FnMut(Address) -> Account,
        rules: &TxAdmissionRules,
    ) -> Vec<StoredPoolChange> {
        let mut changes: Vec<StoredPoolChange> =
            self.records.keys().map(|id| StoredPoolChange::Remove(*id)).collect();
        let mut removal_history = std::mem::take(&mut self.removal_history);
        self.transactions()
            .for_each(|tx| removal_history.record(*tx.tx_hash(), PoolRemovalReason::Removed));
        *self = Self {
            next_admission_id: self.next_admission_id,
            removal_history,
            capacity: self.capacity,
            ..Self::default()
        };
        let admitted = self.admit(index, &TxAdmissionBatch { transactions }, account_of, rules);
        changes.extend(admitted.changes);
        changes
    }

    pub(super) fn live_transactions(
        &self,
    ) -> impl Iterator<Item = (PoolAdmissionId, &Transaction)> {
        let live = self.records.values().filter(|entry| entry.record.replaced_at_index.is_none());
        live.map(|entry| (entry.record.admission_id, &entry.record.transaction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{account, rules};
    use blockraft_test_support::{test_sender_address, unsigned_value_transfer};

    const LARGE_BALANCE: u64 = 1_000_000_000_000;

    #[test]
    fn dev_commands_drop_and_reinsert_pooled_transactions() {
        let txs: Vec<Transaction> = [(1, 0), (1, 1), (2, 0)]
            .map(|(from, nonce)| unsigned_value_transfer(from, nonce, 1_000))
            .to_vec();
        let mut pool = TransactionPool::new();
        let batch = TxAdmissionBatch { transactions: txs.clone() };
        pool.admit(1, &batch, |_| account(0, LARGE_BALANCE), &rules());

        let (dropped, changes) = pool.drop_transactions(2, |tx| tx.tx_hash() == txs[0].tx_hash());
        assert_eq!((dropped, changes.len()), (vec![*txs[0].tx_hash()], 1));
        // The one behind it waits now.
        assert_eq!(pool.executable_and_queued_counts(), (1, 1));
        let (dropped, _) = pool.drop_transactions(3, |tx| tx.signer() == test_sender_address(1));
        assert_eq!(
            (dropped, pool.executable_and_queued_counts()),
            (vec![*txs[1].tx_hash()], (1, 0))
        );

        let changes =
            pool.replace_content(4, txs[..2].to_vec(), |_| account(0, LARGE_BALANCE), &rules());
        assert_eq!(changes.len(), 3);
        assert_eq!(pool.transactions().cloned().collect::<Vec<_>>(), txs[..2]);
        let records = pool.records().cloned().collect();
        assert_eq!(
            TransactionPool::restore(records, pool.next_admission_id(), |_| account(
                0,
                LARGE_BALANCE
            )),
            pool
        );
    }
}
