//! Updates the pool for blocks that come from a consensus client.

use super::{PoolRemovalReason, TransactionPool};
use crate::TxAdmissionRules;
use alloy_primitives::Address;
use blockraft_primitives::{Account, StateDiff, StoredPoolChange, Transaction, TxAdmissionBatch};

impl TransactionPool {
    /// Updates the pool for the `Payload` entry at log index `index`, whose block changes the state
    /// by `diff`. Removes the included transactions and those that became invalid.
    pub fn apply_state_diff(&mut self, index: u64, diff: &StateDiff) -> Vec<StoredPoolChange> {
        let mut changes = Vec::new();
        self.update_senders(index, diff, &mut changes);
        // Payloads do not refer to transactions by admission id, so retired records are no longer
        // needed.
        self.prune_retired(index, &mut changes);
        changes
    }

    /// Unwinds blocks at log index `index`: their transactions, oldest first, are offered to the
    /// pool again. `account_of` and `rules` are those of the block that is the head now.
    ///
    /// Blob transactions are lost: a block does not carry their blobs.
    pub fn unwind(
        &mut self,
        index: u64,
        transactions: Vec<Transaction>,
        mut account_of: impl FnMut(Address) -> Account,
        rules: &TxAdmissionRules,
    ) -> Vec<StoredPoolChange> {
        let mut changes = Vec::new();
        self.prune_retired(index, &mut changes);
        let retained = self.records().cloned().collect();
        let mut removal_history = std::mem::take(&mut self.removal_history);
        // This removal reason is visible only for transactions that are not readmitted.
        transactions
            .iter()
            .for_each(|tx| removal_history.record(*tx.tx_hash(), PoolRemovalReason::Removed));
        let restored = Self::restore(retained, self.next_admission_id(), &mut account_of);
        *self = Self { removal_history, capacity: self.capacity, ..restored };
        let transactions = transactions.into_iter().filter(|tx| !tx.is_eip4844()).collect();
        let admitted = self.admit(index, &TxAdmissionBatch { transactions }, account_of, rules);
        changes.extend(admitted.changes);
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{account, rules};
    use blockraft_primitives::{AccountChange, AccountDiff, PoolTransactionRecord};
    use blockraft_test_support::{test_sender_address, unsigned_value_transfer};
    use std::collections::BTreeMap;

    const LARGE_BALANCE: u64 = 1_000_000_000_000;

    /// Applies the changes to the stored records.
    fn store(records: &mut BTreeMap<u64, PoolTransactionRecord>, changes: Vec<StoredPoolChange>) {
        for change in changes {
            match change {
                StoredPoolChange::Put(record) => {
                    drop(records.insert(record.admission_id.0, record))
                }
                StoredPoolChange::Remove(id) => drop(records.remove(&id.0)),
            }
        }
    }

    /// Returns a state diff that sets the sender's nonce.
    fn diff_with_nonce(nonce: u64) -> StateDiff {
        let change = AccountChange::Set(account(nonce, LARGE_BALANCE));
        let storage = Vec::new();
        let diff =
            AccountDiff { address: test_sender_address(1), change, storage_wiped: false, storage };
        StateDiff { accounts: vec![diff], codes: Vec::new() }
    }

    #[test]
    fn pool_tracks_applied_and_unwound_external_blocks() {
        let txs: Vec<Transaction> =
            (0..4).map(|nonce| unsigned_value_transfer(1, nonce, 1_000)).collect();
        let mut pool = TransactionPool::new();
        let mut stored = BTreeMap::new();
        let batch = TxAdmissionBatch { transactions: txs[..3].to_vec() };
        let admitted = pool.admit(1, &batch, |_| account(0, LARGE_BALANCE), &rules());
        store(&mut stored, admitted.changes);

        // A block with nonces 0 and 1 is applied; whether they were in the pool does not matter.
        store(&mut stored, pool.apply_state_diff(2, &diff_with_nonce(2)));
        assert_eq!(pool.executable_and_queued_counts(), (1, 0));
        assert!(pool.get_by_hash(txs[1].tx_hash()).is_none());

        // The block is unwound: its transactions return, ahead of the one that waited behind them.
        let unwound = txs[..2].to_vec();
        store(&mut stored, pool.unwind(3, unwound, |_| account(0, LARGE_BALANCE), &rules()));
        assert_eq!(pool.executable_and_queued_counts(), (3, 0));
        assert_eq!(pool.content_from(test_sender_address(1)).executable, txs[..3].to_vec());
        // A restarted node has the same pool.
        let records: Vec<PoolTransactionRecord> = stored.into_values().collect();
        let restored = TransactionPool::restore(records, pool.next_admission_id(), |_| {
            account(0, LARGE_BALANCE)
        });
        assert_eq!(restored, pool);
    }
}
