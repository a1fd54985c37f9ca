//! Decides when a gateway sends a batch to the leader again, and which results its clients get.

use crate::{ChainView, Verdicts, is_known};
use blockraft_primitives::Transaction;
use blockraft_txpool::{PoolError, Refusal};

/// The reason why a client gets no hash for a transaction that it submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmitFailure {
    /// The pool refused the transaction.
    Refused(PoolError),
    /// The leader's queue is full.
    Busy,
    /// The leader could not read the sender's account.
    StateRead,
    /// No leader accepted the transaction before the timeout.
    NoLeader,
    /// The transaction may have been proposed, and may still be committed.
    OutcomeUnknown,
}

/// The retry state of a transaction batch that a gateway forwards to the leader. Sending a batch
/// again is safe, because the pool recognizes its transactions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Forwarding {
    /// Whether an earlier attempt may have reached the log.
    maybe_proposed: bool,
}

impl Forwarding {
    /// Handles the response to an attempt. Returns one result for each transaction, or `None` if
    /// the batch is to be sent again. `is_late` means that the clients cannot wait for another
    /// attempt.
    pub fn on_response(
        &mut self,
        chain: &impl ChainView,
        transactions: &[Transaction],
        response: Verdicts,
        is_late: bool,
    ) -> Option<Vec<Result<(), SubmitFailure>>> {
        let fail_all = |failure| Some(vec![Err(failure); transactions.len()]);
        match response {
            Ok(verdicts) => return Some(verdicts.into_iter().map(client_result).collect()),
            Err(Refusal::QueueFull | Refusal::BatchTooLarge) => {
                return fail_all(SubmitFailure::Busy);
            }
            Err(Refusal::StateRead) => return fail_all(SubmitFailure::StateRead),
            Err(Refusal::OutcomeUnknown) => self.maybe_proposed = true,
            Err(Refusal::NotLeader { .. }) => {}
        }
        let failure = if self.maybe_proposed {
            SubmitFailure::OutcomeUnknown
        } else {
            SubmitFailure::NoLeader
        };
        let last_result = |tx: &Transaction| {
            if is_known(chain, tx.tx_hash()) { Ok(()) } else { Err(failure.clone()) }
        };
        is_late.then(|| transactions.iter().map(last_result).collect())
    }
}

/// Converts the pool's verdict for a client, which may have sent the transaction before.
fn client_result(verdict: Result<(), PoolError>) -> Result<(), SubmitFailure> {
    match verdict {
        Ok(()) | Err(PoolError::AlreadyKnown) => Ok(()),
        Err(error) => Err(SubmitFailure::Refused(error)),
    }
}
