//! Submitted transactions on the leader, which wait first to be proposed and then for their
//! verdicts.

use super::{
    AdmitId, Command, Leader, ProposalFailure, ProposedSubmissions, Ticket, WaitingSubmissions,
    encoded_len, fits_entry,
};
use blockraft_primitives::{AdmitBatch, Transaction, limits};
use blockraft_txpool::{PoolError, Refusal};

/// `Admit` entries in flight at a time: one is being made durable while the next one fills.
const ADMIT_IN_FLIGHT_MAX: usize = 2;

impl Leader {
    /// Removes a submission that has not been proposed yet, and returns whether there was one. No
    /// command refers to it afterwards.
    pub fn withdraw(&mut self, ticket: Ticket) -> bool {
        let Submissions { queue, waiting, .. } = &mut self.submissions;
        let position = queue.iter().position(|(queued, ..)| *queued == ticket);
        let Some((_, transactions, _)) = position.and_then(|at| queue.remove(at)) else {
            return false;
        };
        *waiting -= transactions.len();
        true
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Submissions {
    /// Submissions that are not proposed yet, as ticket, transactions and size in bytes.
    queue: WaitingSubmissions,
    /// Proposed batches, each with its tickets and their transaction counts.
    in_log: ProposedSubmissions,
    /// Total number of transactions in `queue` and `in_log`.
    waiting: usize,
    seq: u64,
}

impl Submissions {
    pub(super) fn add(
        &mut self,
        ticket: Ticket,
        transactions: Vec<Transaction>,
        out: &mut Vec<Command>,
    ) {
        let bytes = encoded_len(&transactions);
        if transactions.is_empty() {
            out.push(Command::Reply { ticket, verdicts: Vec::new() });
        } else if !fits_entry(transactions.len(), bytes) {
            refuse(vec![ticket], Refusal::BatchTooLarge, out);
        } else if self.waiting + transactions.len() > limits::SUBMISSION_QUEUE_LEN_MAX {
            refuse(vec![ticket], Refusal::QueueFull, out);
        } else {
            self.waiting += transactions.len();
            self.queue.push_back((ticket, transactions, bytes));
        }
    }

    /// Group commit: an entry takes all transactions that have arrived when there is room for it.
    /// Entries of earlier terms do not count, because their outcome may stay unknown for long.
    pub(super) fn propose(&mut self, term: u64, out: &mut Vec<Command>) {
        let of_term = AdmitId { term, seq: 0 }..=AdmitId { term, seq: u64::MAX };
        let mut in_flight = self.in_log.range(of_term).count();
        while in_flight < ADMIT_IN_FLIGHT_MAX && !self.queue.is_empty() {
            in_flight += 1;
            let (tickets, transactions) = self.cut();
            let admit = self.mark_proposed(term, tickets);
            out.push(Command::ProposeAdmit { admit, batch: AdmitBatch { transactions } });
        }
    }

    /// Returns whether no submission is queued or proposed.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Returns the ticket at the front of the queue.
    pub(super) fn first_ticket(&self) -> Option<Ticket> {
        self.queue.front().map(|(ticket, ..)| *ticket)
    }

    /// Takes the first submission as a batch of its own, which the caller proposes.
    pub(super) fn take_first(&mut self, term: u64) -> Option<(AdmitId, AdmitBatch)> {
        let (ticket, transactions, _) = self.queue.pop_front()?;
        let admit = self.mark_proposed(term, vec![(ticket, transactions.len())]);
        Some((admit, AdmitBatch { transactions }))
    }

    fn mark_proposed(&mut self, term: u64, tickets: Vec<(Ticket, usize)>) -> AdmitId {
        let admit = AdmitId { term, seq: self.seq };
        self.seq += 1;
        self.in_log.insert(admit, tickets);
        admit
    }

    /// Takes as many whole submissions from the queue as fit into one entry. The first one always
    /// fits.
    fn cut(&mut self) -> (Vec<(Ticket, usize)>, Vec<Transaction>) {
        let mut tickets = Vec::new();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some((_, transactions, bytes)) = self.queue.front()
            && fits_entry(batch.len() + transactions.len(), batch_bytes + bytes)
            && let Some((ticket, transactions, bytes)) = self.queue.pop_front()
        {
            batch_bytes += bytes;
            tickets.push((ticket, transactions.len()));
            batch.extend(transactions);
        }
        (tickets, batch)
    }

    pub(super) fn on_applied(
        &mut self,
        admit: AdmitId,
        verdicts: Vec<Result<(), PoolError>>,
        out: &mut Vec<Command>,
    ) {
        let Some(tickets) = self.in_log.remove(&admit) else { return };
        let expected: usize = tickets.iter().map(|(_, count)| count).sum();
        assert_eq!(verdicts.len(), expected, "a verdict on each transaction of the batch");
        self.waiting -= expected;
        let mut verdicts = verdicts.into_iter();
        for (ticket, count) in tickets {
            let verdicts = verdicts.by_ref().take(count).collect();
            out.push(Command::Reply { ticket, verdicts });
        }
    }

    pub(super) fn on_failed(
        &mut self,
        admit: AdmitId,
        failure: ProposalFailure,
        out: &mut Vec<Command>,
    ) {
        let Some(tickets) = self.in_log.remove(&admit) else { return };
        self.waiting -= tickets.iter().map(|(_, count)| count).sum::<usize>();
        let refusal = match failure {
            ProposalFailure::NotProposed { leader } => Refusal::NotLeader { leader },
            ProposalFailure::Unknown => Refusal::OutcomeUnknown,
        };
        refuse(tickets.into_iter().map(|(ticket, _)| ticket).collect(), refusal, out);
    }

    /// Refuses the queued submissions. Proposed ones keep waiting for their outcome.
    pub(super) fn refuse_queued(&mut self, refusal: Refusal, out: &mut Vec<Command>) {
        let queue = std::mem::take(&mut self.queue);
        self.waiting -= queue.iter().map(|(_, transactions, _)| transactions.len()).sum::<usize>();
        if !queue.is_empty() {
            refuse(queue.into_iter().map(|(ticket, ..)| ticket).collect(), refusal, out);
        }
    }
}

fn refuse(tickets: Vec<Ticket>, refusal: Refusal, out: &mut Vec<Command>) {
    out.push(Command::Refuse { tickets, refusal });
}
