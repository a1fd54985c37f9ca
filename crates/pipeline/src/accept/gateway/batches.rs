//! Batches of clients' transactions, each with the responder that takes its result.

use crate::peers::TxAdmissionConditions;
use blockraft_api::{RequestDeadline, TxSubmitError, TxSubmitResult};
use blockraft_primitives::{
    Transaction,
    limits::{ADMISSION_BATCH_BYTES_MAX, ADMISSION_BATCH_TX_COUNT_MAX},
};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Collects the admission results of the transactions that a client submitted together, and
/// responds to the client when the last one has arrived.
struct SubmissionResultCollector {
    verdicts: Vec<Option<TxSubmitResult>>,
    missing_count: usize,
    response_sender: Option<oneshot::Sender<Vec<TxSubmitResult>>>,
}

/// Delivers the admission result of one transaction to its position in the submission's response.
pub(super) struct TransactionResponder {
    collector: Arc<Mutex<SubmissionResultCollector>>,
    index: usize,
    /// The deadline of the submission, if it has one.
    deadline: Option<RequestDeadline>,
    /// See [`blockraft_api::TxSubmission::needs_unused_nonce`].
    pub(super) needs_unused_nonce: bool,
}

impl TransactionResponder {
    /// Creates one responder for each of a submission's `count` transactions. If one is dropped
    /// without a verdict, the client's channel closes.
    pub(super) fn for_submission(
        count: usize,
        deadline: Option<RequestDeadline>,
        needs_unused_nonce: bool,
        response_sender: oneshot::Sender<Vec<TxSubmitResult>>,
    ) -> impl Iterator<Item = Self> {
        let verdicts = (0..count).map(|_| None).collect();
        let collector = SubmissionResultCollector {
            verdicts,
            missing_count: count,
            response_sender: Some(response_sender),
        };
        let collector = Arc::new(Mutex::new(collector));
        (0..count).map(move |index| Self {
            collector: collector.clone(),
            index,
            deadline: deadline.clone(),
            needs_unused_nonce,
        })
    }

    pub(super) fn send(self, verdict: TxSubmitResult) {
        let mut collector = self.collector.lock();
        collector.verdicts[self.index] = Some(verdict);
        collector.missing_count -= 1;
        if collector.missing_count > 0 {
            return;
        }
        let verdicts = std::mem::take(&mut collector.verdicts).into_iter().flatten().collect();
        if let Some(response_sender) = collector.response_sender.take() {
            // The client may be gone; that changes nothing.
            let _ = response_sender.send(verdicts);
        }
    }
}

/// Transactions that passed all stateless checks, each with its responder.
#[derive(Default)]
pub(super) struct DecodedTransactionBatch {
    pub(super) transactions: Vec<Transaction>,
    pub(super) responders: Vec<TransactionResponder>,
}

impl DecodedTransactionBatch {
    pub(super) fn push(&mut self, tx: Transaction, responder: TransactionResponder) {
        self.transactions.push(tx);
        self.responders.push(responder);
    }

    pub(super) fn report_unknown_outcome(self) {
        for (tx, responder) in self.transactions.iter().zip(self.responders) {
            responder.send(Err(TxSubmitError::OutcomeUnknown { hash: *tx.tx_hash() }));
        }
    }

    /// Returns whether the node has chosen the nonce. The batch must come from
    /// [`split_into_entry_batches`], which gives such a transaction a batch of its own.
    pub(super) fn needs_unused_nonce(&self) -> bool {
        self.responders.first().is_some_and(|responder| responder.needs_unused_nonce)
    }

    /// Returns the conditions of the next attempt to submit the batch. It has the earliest deadline
    /// of its transactions, so that requests with different deadlines still share a message.
    pub(super) fn admission_conditions(&self) -> TxAdmissionConditions {
        let deadlines = self.responders.iter().filter_map(|responder| responder.deadline.as_ref());
        let earliest = deadlines.map(RequestDeadline::expires_at).min();
        TxAdmissionConditions {
            deadline: earliest.map(RequestDeadline::expiring_at),
            needs_unused_nonce: self.needs_unused_nonce(),
        }
    }

    /// Removes and returns the transactions whose deadline has passed.
    pub(super) fn take_expired(&mut self) -> Self {
        self.take_if(|_, responder| {
            responder.deadline.as_ref().is_some_and(RequestDeadline::is_expired)
        })
    }

    /// Removes and returns the transactions whose position and responder satisfy `predicate`.
    pub(super) fn take_if(
        &mut self,
        predicate: impl Fn(usize, &TransactionResponder) -> bool,
    ) -> Self {
        let mut taken = Self::default();
        if !self.responders.iter().enumerate().any(|(at, responder)| predicate(at, responder)) {
            return taken;
        }

        let all = std::mem::take(self);
        for (position, (tx, responder)) in
            all.transactions.into_iter().zip(all.responders).enumerate()
        {
            let batch = if predicate(position, &responder) { &mut taken } else { &mut *self };
            batch.push(tx, responder);
        }
        taken
    }
}

/// Splits a batch into parts that each fit one `Admit` entry. A transaction whose nonce the node
/// has chosen gets a part of its own.
pub(super) fn split_into_entry_batches(
    decoded: DecodedTransactionBatch,
) -> Vec<DecodedTransactionBatch> {
    let mut parts: Vec<DecodedTransactionBatch> = Vec::new();
    let mut bytes = 0;
    for (tx, responder) in decoded.transactions.into_iter().zip(decoded.responders) {
        let length = alloy_eips::Encodable2718::encode_2718_len(tx.inner());
        let fits = parts.last().is_some_and(|part| {
            bytes + length <= ADMISSION_BATCH_BYTES_MAX
                && part.transactions.len() < ADMISSION_BATCH_TX_COUNT_MAX
                && !part.needs_unused_nonce()
                && !responder.needs_unused_nonce
        });
        if !fits {
            parts.push(DecodedTransactionBatch::default());
            bytes = 0;
        }

        bytes += length;
        let part = parts.last_mut().expect("one was pushed if there was none");
        part.push(tx, responder);
    }
    parts
}
