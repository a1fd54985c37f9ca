//! Submitted transactions on the leader, which wait first to be proposed and then for their
//! verdicts.

use super::{
    AdmitId, Command, Leader, ProposalFailure, ProposedSubmissions, Ticket, WaitingSubmissions,
    encoded_len, fits_entry,
};
use blockraft_primitives::{AdmitBatch, Transaction, limits};
use blockraft_txpool::{PoolError, Refusal};

/// The maximum number of `Admit` entries in flight: one is being made durable while the next one
/// fills.
const ADMIT_IN_FLIGHT_MAX: usize = 2;

impl Leader {
    /// Removes a submission that has not been proposed yet, and returns whether there was one. No
    /// command refers to it afterwards.
    pub fn withdraw(&mut self, submission_id: Ticket) -> bool {
        let Submissions { queue, waiting, .. } = &mut self.submissions;
        let position = queue.iter().position(|(queued, ..)| *queued == submission_id);
        let Some((_, transactions, _)) = position.and_then(|at| queue.remove(at)) else {
            return false;
        };
        *waiting -= transactions.len();
        true
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Submissions {
    /// Submissions that are not proposed yet, as id, transactions and size in bytes.
    queue: WaitingSubmissions,
    /// Proposed batches, each with the ids of its submissions and their transaction counts.
    in_log: ProposedSubmissions,
    /// Total number of transactions in `queue` and `in_log`.
    waiting: usize,
    seq: u64,
}

impl Submissions {
    pub(super) fn add(
        &mut self,
        submission_id: Ticket,
        transactions: Vec<Transaction>,
        commands: &mut Vec<Command>,
    ) {
        let bytes = encoded_len(&transactions);
        if transactions.is_empty() {
            commands.push(Command::Reply { ticket: submission_id, verdicts: Vec::new() });
        } else if !fits_entry(transactions.len(), bytes) {
            refuse(vec![submission_id], Refusal::BatchTooLarge, commands);
        } else if self.waiting + transactions.len() > limits::SUBMISSION_QUEUE_LEN_MAX {
            refuse(vec![submission_id], Refusal::QueueFull, commands);
        } else {
            self.waiting += transactions.len();
            self.queue.push_back((submission_id, transactions, bytes));
        }
    }

    /// Proposes the queued submissions as a group commit: once another entry may be in flight, it
    /// takes all transactions that have arrived. Entries of earlier terms do not count, because
    /// their outcome may stay unknown for long.
    pub(super) fn propose(&mut self, term: u64, commands: &mut Vec<Command>) {
        let of_term = AdmitId { term, seq: 0 }..=AdmitId { term, seq: u64::MAX };
        let mut in_flight = self.in_log.range(of_term).count();
        while in_flight < ADMIT_IN_FLIGHT_MAX && !self.queue.is_empty() {
            in_flight += 1;
            let (submissions, transactions) = self.cut();
            let proposal_id = self.mark_proposed(term, submissions);
            commands.push(Command::ProposeAdmit {
                admit: proposal_id,
                batch: AdmitBatch { transactions },
            });
        }
    }

    /// Returns whether no submission is queued or proposed.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Returns the id of the submission at the front of the queue.
    pub(super) fn first_ticket(&self) -> Option<Ticket> {
        self.queue.front().map(|(submission_id, ..)| *submission_id)
    }

    /// Takes the first submission as a batch of its own, which the caller proposes.
    pub(super) fn take_first(&mut self, term: u64) -> Option<(AdmitId, AdmitBatch)> {
        let (submission_id, transactions, _) = self.queue.pop_front()?;
        let proposal_id = self.mark_proposed(term, vec![(submission_id, transactions.len())]);
        Some((proposal_id, AdmitBatch { transactions }))
    }

    fn mark_proposed(&mut self, term: u64, submissions: Vec<(Ticket, usize)>) -> AdmitId {
        let proposal_id = AdmitId { term, seq: self.seq };
        self.seq += 1;
        self.in_log.insert(proposal_id, submissions);
        proposal_id
    }

    /// Takes as many whole submissions from the queue as fit into one entry. The first one always
    /// fits.
    fn cut(&mut self) -> (Vec<(Ticket, usize)>, Vec<Transaction>) {
        let mut submissions = Vec::new();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some((_, transactions, bytes)) = self.queue.front()
            && fits_entry(batch.len() + transactions.len(), batch_bytes + bytes)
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
        proposal_id: AdmitId,
        verdicts: Vec<Result<(), PoolError>>,
        commands: &mut Vec<Command>,
    ) {
        let Some(submissions) = self.in_log.remove(&proposal_id) else { return };
        let expected: usize = submissions.iter().map(|(_, count)| count).sum();
        assert_eq!(verdicts.len(), expected, "a verdict on each transaction of the batch");
        self.waiting -= expected;
        let mut verdicts = verdicts.into_iter();
        for (submission_id, count) in submissions {
            let verdicts = verdicts.by_ref().take(count).collect();
            commands.push(Command::Reply { ticket: submission_id, verdicts });
        }
    }

    pub(super) fn on_failed(
        &mut self,
        proposal_id: AdmitId,
        failure: ProposalFailure,
        commands: &mut Vec<Command>,
    ) {
        let Some(submissions) = self.in_log.remove(&proposal_id) else { return };
        self.waiting -= submissions.iter().map(|(_, count)| count).sum::<usize>();
        let refusal = match failure {
            ProposalFailure::NotProposed { leader } => Refusal::NotLeader { leader },
            ProposalFailure::Unknown => Refusal::OutcomeUnknown,
        };
        refuse(
            submissions.into_iter().map(|(submission_id, _)| submission_id).collect(),
            refusal,
            commands,
        );
    }

    /// Refuses the queued submissions. Proposed ones keep waiting for their outcome.
    pub(super) fn refuse_queued(&mut self, refusal: Refusal, commands: &mut Vec<Command>) {
        let queue = std::mem::take(&mut self.queue);
        self.waiting -= queue.iter().map(|(_, transactions, _)| transactions.len()).sum::<usize>();
        if !queue.is_empty() {
            refuse(
                queue.into_iter().map(|(submission_id, ..)| submission_id).collect(),
                refusal,
                commands,
            );
        }
    }
}

fn refuse(submission_ids: Vec<Ticket>, refusal: Refusal, commands: &mut Vec<Command>) {
    commands.push(Command::Refuse { tickets: submission_ids, refusal });
}
