//! Optimistic parallel admission.
//!
//! Ids and the capacity depend on all earlier verdicts, so each partition assumes that every
//! transaction is accepted and replaces none. The calling thread then commits the insertions in
//! batch order. At the first transaction for which the assumption fails, it rolls back the
//! remaining insertions and leaves the rest of the batch to serial admission.

use super::{
    PoolAdmissionResult, PoolTaskRunner, TransactionPool,
    admission::check_sender,
    sender_partitions::SenderQueuePartition,
    sender_queue::{SenderQueue, SenderQueueEntry, SenderQueueSummary},
};
use crate::TxAdmissionRules;
use alloy_consensus::Transaction as _;
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, map::AddressMap};
use blockraft_primitives::{
    Account, PoolAdmissionId, PoolTransactionRecord, StoredPoolChange, Transaction,
};

/// A transaction that is in its sender's queue, and not yet in the pool's indexes.
struct OptimisticPoolInsertion {
    record: PoolTransactionRecord,
    bytes: usize,
    authorizations: Vec<(Address, u64, PoolAdmissionId)>,
    before: SenderQueueSummary,
    after: SenderQueueSummary,
}

impl TransactionPool {
    /// Adds a batch's leading transactions to the pool in parallel, as long as they affect no other
    /// transaction, and records them in `result`.
    pub(super) fn admit_in_parallel(
        &mut self,
        index: u64,
        transactions: &[Transaction],
        accounts: &AddressMap<Account>,
        rules: &TxAdmissionRules,
        workers: &dyn PoolTaskRunner,
        result: &mut PoolAdmissionResult,
    ) {
        let first_id = self.next_admission_id.0;
        let signers = transactions.iter().map(|tx| tx.signer());
        let insertions = self.senders.edit_in_parallel(workers, signers, |partition, position| {
            let admission_id = PoolAdmissionId(first_id + position as u64);
            let transaction = transactions[position].clone();
            let account = accounts[&transaction.signer()];
            let record = PoolTransactionRecord {
                admission_id,
                admitted_at_index: index,
                replaced_at_index: None,
                transaction,
                inherited_queue_position: None,
            };
            insert_optimistically(partition, record, account, rules)
        });
        let mut insertions = insertions.into_iter().peekable();
        while let Some(Some(insertion)) =
            insertions.next_if(|next| next.as_ref().is_some_and(|it| self.can_commit_insertion(it)))
        {
            self.commit_insertion(insertion, result);
        }
        for OptimisticPoolInsertion { record, .. } in insertions.rev().flatten() {
            let address = record.transaction.signer();
            let partition = self.senders.partition_mut(&address);
            let sender = partition.get_mut(&address).expect("the transaction was inserted");
            sender.remove(record.transaction.nonce());
            if sender.is_empty() {
                partition.remove(&address);
            }
        }
    }

    /// Returns whether a transaction that was optimistically inserted into the pool passes the
    /// checks that depend on other senders.
    fn can_commit_insertion(
        &self,
        OptimisticPoolInsertion { record, bytes, .. }: &OptimisticPoolInsertion,
    ) -> bool {
        self.check_not_pooled(&record.transaction).is_ok() && self.check_capacity(*bytes).is_ok()
    }

    fn commit_insertion(
        &mut self,
        insertion: OptimisticPoolInsertion,
        result: &mut PoolAdmissionResult,
    ) {
        let OptimisticPoolInsertion { record, bytes, authorizations, before, after } = insertion;
        let tx = &record.transaction;
        self.ids_by_hash.insert(*tx.tx_hash(), record.admission_id);
        self.authorizations.extend(authorizations);
        self.reindex_sender(tx.signer(), before, after);
        if after.executable_count > before.executable_count {
            result.promoted_transactions.push(tx.clone());
        }
        result.tx_results.push(Ok(record.admission_id));
        result.changes.push(StoredPoolChange::Put(record.clone()));
        self.insert_record(record, bytes);
    }
}

/// Inserts a transaction into its sender's queue, unless it is refused, replaces another or closes
/// a gap.
fn insert_optimistically(
    partition: &mut SenderQueuePartition,
    record: PoolTransactionRecord,
    account: Account,
    rules: &TxAdmissionRules,
) -> Option<OptimisticPoolInsertion> {
    let tx = &record.transaction;
    let pooled = partition.get(&tx.signer());
    let nonce = tx.nonce();
    check_sender(tx, account, pooled, rules).ok()?;
    if pooled.is_some_and(|sender| !sender.affects_no_other_transaction(nonce)) {
        return None;
    }
    let entry = SenderQueueEntry::new(&record);
    let authorizations = entry.authorizations().collect();
    let sender = partition.entry(tx.signer()).or_insert_with(|| SenderQueue::new(account.nonce));
    let before = sender.summary();
    sender.insert(entry);
    let bytes = tx.encode_2718_len();
    let after = sender.summary();
    Some(OptimisticPoolInsertion { record, bytes, authorizations, before, after })
}
