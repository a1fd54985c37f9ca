//! Optimistic parallel admission.
//!
//! Ids and the capacity depend on all earlier verdicts, so each partition assumes that every
//! transaction is accepted and replaces none. The calling thread then commits the insertions in
//! batch order. At the first transaction for which the assumption fails, it rolls back the
//! remaining insertions and leaves the rest of the batch to serial admission.

use super::{
    AdmitResult, Pool, PoolWorkers,
    admit::check_sender,
    partitions::Partition,
    sender::{Sender, SenderSummary, Slot},
};
use crate::AdmissionRules;
use alloy_consensus::Transaction as _;
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, map::AddressMap};
use blockraft_primitives::{Account, AdmissionId, PoolChange, PoolRecord, Transaction};

/// A transaction that is in its sender's queue, and not yet in the pool's indexes.
struct Insertion {
    record: PoolRecord,
    bytes: usize,
    authorizations: Vec<(Address, u64, AdmissionId)>,
    before: SenderSummary,
    after: SenderSummary,
}

impl Pool {
    /// Admits the leading transactions that do not affect any other, and adds them to `result`.
    pub(super) fn admit_in_parallel(
        &mut self,
        index: u64,
        transactions: &[Transaction],
        accounts: &AddressMap<Account>,
        rules: &AdmissionRules,
        workers: &dyn PoolWorkers,
        result: &mut AdmitResult,
    ) {
        let first_id = self.next_id.0;
        let signers = transactions.iter().map(|tx| tx.signer());
        let insertions = self.senders.edit_in_parallel(workers, signers, |partition, position| {
            let id = AdmissionId(first_id + position as u64);
            let transaction = transactions[position].clone();
            let account = accounts[&transaction.signer()];
            let record =
                PoolRecord { id, admitted_at: index, replaced_at: None, transaction, place: None };
            insert(partition, record, account, rules)
        });
        let mut insertions = insertions.into_iter().peekable();
        while let Some(Some(insertion)) =
            insertions.next_if(|next| next.as_ref().is_some_and(|it| self.can_commit(it)))
        {
            self.commit(insertion, result);
        }
        for Insertion { record, .. } in insertions.rev().flatten() {
            let address = record.transaction.signer();
            let partition = self.senders.partition_mut(&address);
            let sender = partition.get_mut(&address).expect("the transaction was inserted");
            sender.remove(record.transaction.nonce());
            if sender.is_empty() {
                partition.remove(&address);
            }
        }
    }

    /// Returns whether an insertion passes the checks that depend on other senders.
    fn can_commit(&self, Insertion { record, bytes, .. }: &Insertion) -> bool {
        self.check_unknown(&record.transaction).is_ok() && self.check_capacity(*bytes).is_ok()
    }

    fn commit(&mut self, insertion: Insertion, result: &mut AdmitResult) {
        let Insertion { record, bytes, authorizations, before, after } = insertion;
        let tx = &record.transaction;
        self.by_hash.insert(*tx.tx_hash(), record.id);
        self.authorizations.extend(authorizations);
        self.reindex_sender(tx.signer(), before, after);
        if after.executable > before.executable {
            result.readied.push(tx.clone());
        }
        result.verdicts.push(Ok(record.id));
        result.changes.push(PoolChange::Put(record.clone()));
        self.put_record(record, bytes);
    }
}

/// Inserts a transaction into its sender's queue, unless it is refused, replaces another or closes
/// a gap.
fn insert(
    partition: &mut Partition,
    record: PoolRecord,
    account: Account,
    rules: &AdmissionRules,
) -> Option<Insertion> {
    let tx = &record.transaction;
    let pooled = partition.get(&tx.signer());
    let nonce = tx.nonce();
    check_sender(tx, account, pooled, rules).ok()?;
    if pooled.is_some_and(|sender| !sender.is_isolated(nonce)) {
        return None;
    }
    let entry = Slot::new(&record);
    let authorizations = entry.authorizations().collect();
    let sender = partition.entry(tx.signer()).or_insert_with(|| Sender::new(account.nonce));
    let before = sender.summary();
    sender.insert(entry);
    let bytes = tx.encode_2718_len();
    let after = sender.summary();
    Some(Insertion { record, bytes, authorizations, before, after })
}
