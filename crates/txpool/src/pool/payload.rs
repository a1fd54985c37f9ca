//! Updates the pool for blocks that come from a consensus client.

use super::{Departure, Pool};
use crate::AdmissionRules;
use alloy_primitives::Address;
use blockraft_primitives::{Account, AdmitBatch, PoolChange, StateDiff, Transaction};

impl Pool {
    /// Applies the `Payload` entry at log index `index`, whose block changes the state by `diff`.
    /// Removes the included transactions and those that became invalid.
    pub fn apply_diff(&mut self, index: u64, diff: &StateDiff) -> Vec<PoolChange> {
        let mut changes = Vec::new();
        self.update_senders(index, diff, None, &mut changes);
        // Payloads do not refer to transactions by admission id, so retired records are no longer
        // needed.
        self.forget_retired(index, &mut changes);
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
        rules: &AdmissionRules,
    ) -> Vec<PoolChange> {
        let mut changes = Vec::new();
        self.forget_retired(index, &mut changes);
        let retained = self.records().cloned().collect();
        let mut removal_history = std::mem::take(&mut self.departures);
        // This removal reason is visible only for transactions that are not readmitted.
        transactions
            .iter()
            .for_each(|tx| removal_history.record(*tx.tx_hash(), Departure::Removed));
        let restored = Self::restore(retained, self.next_id(), &mut account_of);
        *self = Self { departures: removal_history, capacity: self.capacity, ..restored };
        let transactions = transactions.into_iter().filter(|tx| !tx.is_eip4844()).collect();
        let admitted = self.admit(index, &AdmitBatch { transactions }, account_of, rules);
        changes.extend(admitted.changes);
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{account, rules};
    use blockraft_primitives::{AccountChange, AccountDiff, PoolRecord};
    use blockraft_test_support::{sender, transfer};
    use std::collections::BTreeMap;

    const RICH: u64 = 1_000_000_000_000;

    /// Applies the changes to the stored records.
    fn store(records: &mut BTreeMap<u64, PoolRecord>, changes: Vec<PoolChange>) {
        for change in changes {
            match change {
                PoolChange::Put(record) => drop(records.insert(record.id.0, record)),
                PoolChange::Remove(id) => drop(records.remove(&id.0)),
            }
        }
    }

    /// Returns a state diff that sets the sender's nonce.
    fn nonce_is(nonce: u64) -> StateDiff {
        let change = AccountChange::Set(account(nonce, RICH));
        let storage = Vec::new();
        let diff = AccountDiff { address: sender(1), change, storage_wiped: false, storage };
        StateDiff { accounts: vec![diff], codes: Vec::new() }
    }

    #[test]
    fn pool_tracks_applied_and_unwound_external_blocks() {
        let txs: Vec<Transaction> = (0..4).map(|nonce| transfer(1, nonce, 1_000)).collect();
        let mut pool = Pool::new();
        let mut stored = BTreeMap::new();
        let batch = AdmitBatch { transactions: txs[..3].to_vec() };
        let admitted = pool.admit(1, &batch, |_| account(0, RICH), &rules());
        store(&mut stored, admitted.changes);

        // A block with nonces 0 and 1 is applied; whether they were in the pool does not matter.
        store(&mut stored, pool.apply_diff(2, &nonce_is(2)));
        assert_eq!(pool.status(), (1, 0));
        assert!(pool.by_hash(txs[1].tx_hash()).is_none());

        // The block is unwound: its transactions return, ahead of the one that waited behind them.
        let unwound = txs[..2].to_vec();
        store(&mut stored, pool.unwind(3, unwound, |_| account(0, RICH), &rules()));
        assert_eq!(pool.status(), (3, 0));
        assert_eq!(pool.content_from(sender(1)).executable, txs[..3].to_vec());
        // A restarted node has the same pool.
        let records: Vec<PoolRecord> = stored.into_values().collect();
        let restored = Pool::restore(records, pool.next_id(), |_| account(0, RICH));
        assert_eq!(restored, pool);
    }
}
