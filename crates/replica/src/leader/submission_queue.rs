//! Submitted transactions on the leader, which wait first to be proposed and then for their
//! verdicts.

use super::{
    LeaderCommand, LeaderStateMachine, ProposalFailure, ProposedTxSubmissions, QueuedTxSubmissions,
    TxBatchProposalId, TxSubmissionId, encoded_batch_len, fits_admission_entry,
};
use blockraft_primitives::{Transaction, TxAdmissionBatch, limits};
use blockraft_txpool::{PoolError, TxBatchRefusal};

/// The maximum number of transaction batches (`Admit` log entries) in flight: one is being made
/// durable while the next one fills.
const IN_FLIGHT_ADMISSION_COUNT_MAX: usize = 2;

impl LeaderStateMachine {
    /// Removes a submitted transaction batch that has not been proposed yet, and returns whether
    /// there was one. No command refers to it afterwards.
    pub fn withdraw_submission(&mut self, submission_id: TxSubmissionId) -> bool {
        let TxSubmissionQueue { queue, pending_tx_count, .. } = &mut self.submissions;
        let position = queue.iter().position(|(queued, ..)| *queued == submission_id);
        let Some((_, transactions, _)) = position.and_then(|at| queue.remove(at)) else {
            return false;
        };
        *pending_tx_count -= transactions.len();
        true
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct TxSubmissionQueue {
    /// Submitted transaction batches that are not proposed to the Raft log yet, as id, transactions
    /// and size in bytes.
    queue: QueuedTxSubmissions,
    /// Proposed batches, each with the ids of its submissions and their transaction counts.
    proposed: ProposedTxSubmissions,
    /// Total number of transactions in `queue` and `proposed`.
    pending_tx_count: usize,
    next_seq: u64,
}

impl TxSubmissionQueue {
    pub(super) fn enqueue(
        &mut self,
        submission_id: TxSubmissionId,
        transactions: Vec<Transaction>,
        commands: &mut Vec<LeaderCommand>,
    ) {
        let bytes = encoded_batch_len(&transactions);
        if transactions.is_empty() {
            commands.push(LeaderCommand::Respond { submission_id, verdicts: Vec::new() });
        } else if !fits_admission_entry(transactions.len(), bytes) {
            push_refusal(vec![submission_id], TxBatchRefusal::BatchTooLarge, commands);
        } else if self.pending_tx_count + transactions.len() > limits::TX_SUBMISSION_QUEUE_LEN_MAX {
            push_refusal(vec![submission_id], TxBatchRefusal::QueueFull, commands);
        } else {
            self.pending_tx_count += transactions.len();
            self.queue.push_back((submission_id, transactions, bytes));
        }
    }

    /// Proposes the queued transaction batches as a group commit: once another entry may be in
    /// flight, it takes all transactions that have arrived. Entries of earlier terms do not count,
    /// because their outcome may stay unknown for long.
    pub(super) fn propose_queued(&mut self, term: u64, commands: &mut Vec<LeaderCommand>) {
        let of_term =
            TxBatchProposalId { term, seq: 0 }..=TxBatchProposalId { term, seq: u64::MAX };
        let mut in_flight = self.proposed.range(of_term).count();
        while in_flight < IN_FLIGHT_ADMISSION_COUNT_MAX && !self.queue.is_empty() {
            in_flight += 1;
            let (submissions, transactions) = self.take_batch();
            let proposal_id = self.mark_proposed(term, submissions);
            commands.push(LeaderCommand::ProposeAdmission {
                proposal_id,
                batch: TxAdmissionBatch { transactions },
            });
        }
    }

    /// Returns whether no submitted transaction batch is queued or awaiting its commit.
    pub(super) fn is_idle(&self) -> bool {
        self.pending_tx_count == 0
    }

    /// Returns the id of the submission at the front of the queue.
    pub(super) fn first_submission_id(&self) -> Option<TxSubmissionId> {
        self.queue.front().map(|(submission_id, ..)| *submission_id)
    }

    /// Takes the first queued submission of transactions for a log entry of its own, which the
    /// caller proposes.
    pub(super) fn take_first(
        &mut self,
        term: u64,
    ) -> Option<(TxBatchProposalId, TxAdmissionBatch)> {
        let (submission_id, transactions, _) = self.queue.pop_front()?;
        let proposal_id = self.mark_proposed(term, vec![(submission_id, transactions.len())]);
        Some((proposal_id, TxAdmissionBatch { transactions }))
    }

    fn mark_proposed(
        &mut self,
        term: u64,
        submissions: Vec<(TxSubmissionId, usize)>,
    ) -> TxBatchProposalId {
        let proposal_id = TxBatchProposalId { term, seq: self.next_seq };
        self.next_seq += 1;
        self.proposed.insert(proposal_id, submissions);
        proposal_id
    }

    /// Takes as many whole submissions from the queue as fit into one entry. The first one always
    /// fits.
    fn take_batch(&mut self) -> (Vec<(TxSubmissionId, usize)>, Vec<Transaction>) {
        let mut submissions = Vec::new();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some((_, transactions, bytes)) = self.queue.front()
            && fits_admission_entry(batch.len() + transactions.len(), batch_bytes + bytes)
            && let Some((submission_id, transactions, bytes)) = self.queue.pop_front()
        {
            batch_bytes += bytes;
            submissions.push((submission_id, transactions.len()));
            batch.extend(transactions);
        }
        (submissions, batch)
    }

    pub(super) fn on_applied(
        &mut self,
        proposal_id: TxBatchProposalId,
        verdicts: Vec<Result<(), PoolError>>,
        commands: &mut Vec<LeaderCommand>,
    ) {
        let Some(submissions) = self.proposed.remove(&proposal_id) else { return };
        let expected: usize = submissions.iter().map(|(_, count)| count).sum();
        assert_eq!(verdicts.len(), expected, "a verdict on each transaction of the batch");
        self.pending_tx_count -= expected;
        let mut verdicts = verdicts.into_iter();
        for (submission_id, count) in submissions {
            let verdicts = verdicts.by_ref().take(count).collect();
            commands.push(LeaderCommand::Respond { submission_id, verdicts });
        }
    }

    pub(super) fn on_failed(
        &mut self,
        proposal_id: TxBatchProposalId,
        failure: ProposalFailure,
        commands: &mut Vec<LeaderCommand>,
    ) {
        let Some(submissions) = self.proposed.remove(&proposal_id) else { return };
        self.pending_tx_count -= submissions.iter().map(|(_, count)| count).sum::<usize>();
        let refusal = match failure {
            ProposalFailure::NotProposed { leader } => TxBatchRefusal::NotLeader { leader },
            ProposalFailure::OutcomeUnknown => TxBatchRefusal::OutcomeUnknown,
        };
        push_refusal(
            submissions.into_iter().map(|(submission_id, _)| submission_id).collect(),
            refusal,
            commands,
        );
    }

    /// Refuses the queued transaction batches. Proposed ones keep waiting for their outcome.
    pub(super) fn refuse_queued(
        &mut self,
        refusal: TxBatchRefusal,
        commands: &mut Vec<LeaderCommand>,
    ) {
        let queue = std::mem::take(&mut self.queue);
        self.pending_tx_count -=
            queue.iter().map(|(_, transactions, _)| transactions.len()).sum::<usize>();
        if !queue.is_empty() {
            push_refusal(
                queue.into_iter().map(|(submission_id, ..)| submission_id).collect(),
                refusal,
                commands,
            );
        }
    }
}

fn push_refusal(
    submission_ids: Vec<TxSubmissionId>,
    refusal: TxBatchRefusal,
    commands: &mut Vec<LeaderCommand>,
) {
    commands.push(LeaderCommand::Refuse { submission_ids, refusal });
}
