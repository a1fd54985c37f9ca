//! Decides when a gateway sends a batch to the leader again, and which results its clients get.

use crate::{ChainView, TxBatchAdmissionResponse, is_transaction_known};
use blockraft_primitives::Transaction;
use blockraft_txpool::{PoolError, TxBatchRefusal};

/// The reason why a client gets no hash for a transaction that it submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxSubmissionFailure {
    /// The pool refused the transaction.
    Refused(PoolError),
    /// The leader's queue of submitted transactions is full.
    Busy,
    /// The leader could not read the sender's account.
    StateReadFailed,
    /// No leader accepted the transaction before the timeout.
    NoLeader,
    /// The transaction may have been proposed, and may still be committed.
    OutcomeUnknown,
}

/// The retry state of a transaction batch that a member's RPC gateway forwards to the leader.
/// Sending a batch again is safe, because the pool recognizes its transactions.
#[derive(Clone, Copy, Debug, Default)]
pub struct TxForwardingRetryState {
    /// Whether an earlier attempt to forward the batch may have reached the Raft log.
    maybe_proposed: bool,
}

impl TxForwardingRetryState {
    /// Handles the leader's response to one attempt to forward a transaction batch. Returns one
    /// result for each transaction, or `None` if the batch is to be sent again. `is_late` means
    /// that the clients cannot wait for another attempt.
    pub fn on_response(
        &mut self,
        chain: &impl ChainView,
        transactions: &[Transaction],
        response: TxBatchAdmissionResponse,
        is_late: bool,
    ) -> Option<Vec<Result<(), TxSubmissionFailure>>> {
        let fail_all = |failure| Some(vec![Err(failure); transactions.len()]);
        match response {
            Ok(verdicts) => return Some(verdicts.into_iter().map(verdict_for_client).collect()),
            Err(TxBatchRefusal::QueueFull | TxBatchRefusal::BatchTooLarge) => {
                return fail_all(TxSubmissionFailure::Busy);
            }
            Err(TxBatchRefusal::StateRead) => {
                return fail_all(TxSubmissionFailure::StateReadFailed);
            }
            Err(TxBatchRefusal::OutcomeUnknown) => self.maybe_proposed = true,
            Err(TxBatchRefusal::NotLeader { .. }) => {}
        }
        let failure = if self.maybe_proposed {
            TxSubmissionFailure::OutcomeUnknown
        } else {
            TxSubmissionFailure::NoLeader
        };
        let last_result = |tx: &Transaction| {
            if is_transaction_known(chain, tx.tx_hash()) { Ok(()) } else { Err(failure.clone()) }
        };
        is_late.then(|| transactions.iter().map(last_result).collect())
    }
}

/// Converts the pool's verdict for a client, which may have sent the transaction before.
fn verdict_for_client(verdict: Result<(), PoolError>) -> Result<(), TxSubmissionFailure> {
    match verdict {
        Ok(()) | Err(PoolError::AlreadyKnown) => Ok(()),
        Err(error) => Err(TxSubmissionFailure::Refused(error)),
    }
}
