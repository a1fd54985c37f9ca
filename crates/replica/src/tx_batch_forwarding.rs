//! Decides when a gateway sends a batch to the leader again, and which results its clients get.

use crate::{ChainView, TxBatchAdmissionResponse, is_transaction_known};
use alloy_primitives::B256;
use blockraft_primitives::Transaction;
use blockraft_txpool::{PoolError, TxBatchRefusal};
use std::collections::BTreeSet;

/// The reason why a client gets no hash for a transaction that it submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxSubmissionFailure {
    /// The pool refused the transaction.
    Refused(PoolError),
    /// Another transaction has the nonce that the node chose, and no attempt had an effect.
    NonceTaken,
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
    /// Whether the node has chosen the nonce. Another call may then have signed the same bytes, so
    /// a known transaction is no success.
    needs_unused_nonce: bool,
    /// Whether the previous attempt got verdicts.
    has_leader_caught_up: bool,
}

impl TxForwardingRetryState {
    /// Creates the state of a batch that has not been sent. `needs_unused_nonce` means that the
    /// node has chosen its nonce.
    pub fn new(needs_unused_nonce: bool) -> Self {
        Self { needs_unused_nonce, ..Self::default() }
    }

    /// Removes the verdicts that may be stale from `response`, and returns the positions of their
    /// transactions, which are to be sent again. `hashes` are those of the batch's transactions.
    /// If `is_final` is set, all verdicts stay.
    ///
    /// The leader checks a transaction at its applied state, which can be behind a follower's. It
    /// passes a read barrier before it sends a refusal, so its next verdict reflects everything
    /// that was committed before the client's request.
    pub fn take_stale_verdicts(
        &mut self,
        response: &mut TxBatchAdmissionResponse,
        hashes: impl IntoIterator<Item = B256>,
        is_final: bool,
    ) -> BTreeSet<usize> {
        let was_caught_up = std::mem::replace(&mut self.has_leader_caught_up, response.is_ok());
        let Ok(verdicts) = response else { return BTreeSet::new() };
        if was_caught_up || is_final || verdicts.iter().all(Result::is_ok) {
            return BTreeSet::new();
        }

        let mut admitted = BTreeSet::new();
        let mut positions = BTreeSet::new();
        let all = std::mem::take(verdicts).into_iter().zip(hashes);
        for (position, (verdict, hash)) in all.enumerate() {
            if verdict.is_ok() {
                admitted.insert(hash);
            }
            // The verdict on a duplicate of a transaction that was just admitted is current.
            if self.may_be_stale(&verdict) && !admitted.contains(&hash) {
                positions.insert(position);
            } else {
                verdicts.push(verdict);
            }
        }
        positions
    }

    /// Returns whether an unapplied entry could change the verdict. A full pool does not count,
    /// because a retry would add to the load.
    fn may_be_stale(&self, verdict: &Result<(), PoolError>) -> bool {
        let Err(error) = verdict else { return false };
        match error {
            // The node signs the transaction again anyway.
            PoolError::AlreadyKnown | PoolError::NonceTooLow { .. } if self.needs_unused_nonce => {
                false
            }
            // If an earlier attempt has admitted the transaction, a removal since then must hold.
            PoolError::AlreadyKnown => !self.maybe_proposed,
            PoolError::NonceTooLow { .. }
            | PoolError::Funds { .. }
            | PoolError::SenderNotEoa { .. }
            | PoolError::SenderNotAuthorized
            | PoolError::DeploymentNotAllowed => true,
            _ => error.may_become_valid(),
        }
    }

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
        let failure = match response {
            Ok(verdicts) => {
                return Some(verdicts.into_iter().map(|it| self.result_of_verdict(it)).collect());
            }
            Err(TxBatchRefusal::QueueFull | TxBatchRefusal::BatchTooLarge) => {
                TxSubmissionFailure::Busy
            }
            Err(TxBatchRefusal::StateRead) => TxSubmissionFailure::StateReadFailed,
            Err(refusal @ (TxBatchRefusal::OutcomeUnknown | TxBatchRefusal::NotLeader { .. })) => {
                self.maybe_proposed |= refusal == TxBatchRefusal::OutcomeUnknown;
                return is_late.then(|| self.give_up(chain, transactions));
            }
        };
        Some(vec![Err(self.unless_proposed(failure)); transactions.len()])
    }

    /// Returns the results of transactions that have no verdict, and are not sent again. A known
    /// transaction is no success, because `chain` may lack an entry that drops or reverts it.
    pub fn give_up(
        &self,
        chain: &impl ChainView,
        transactions: &[Transaction],
    ) -> Vec<Result<(), TxSubmissionFailure>> {
        let result = |tx: &Transaction| {
            if !self.needs_unused_nonce && is_transaction_known(chain, tx.tx_hash()) {
                Err(TxSubmissionFailure::OutcomeUnknown)
            } else {
                Err(self.unless_proposed(TxSubmissionFailure::NoLeader))
            }
        };
        transactions.iter().map(result).collect()
    }

    /// Converts the pool's verdict on the last attempt into the client's result.
    fn result_of_verdict(&self, verdict: Result<(), PoolError>) -> Result<(), TxSubmissionFailure> {
        let Err(error) = verdict else { return Ok(()) };
        match error {
            PoolError::AlreadyKnown
            | PoolError::NonceTooLow { .. }
            | PoolError::ReplacementUnderpriced
                if self.needs_unused_nonce =>
            {
                Err(self.unless_proposed(TxSubmissionFailure::NonceTaken))
            }
            // The client may have sent the transaction before.
            PoolError::AlreadyKnown => Ok(()),
            // Another transaction has used the nonce, so no attempt can take effect.
            PoolError::NonceTooLow { .. } => Err(TxSubmissionFailure::Refused(error)),
            _ => Err(self.unless_proposed(TxSubmissionFailure::Refused(error))),
        }
    }

    /// Returns `failure`, which says that nothing happened, unless an earlier attempt may still
    /// take effect.
    fn unless_proposed(&self, failure: TxSubmissionFailure) -> TxSubmissionFailure {
        if self.maybe_proposed { TxSubmissionFailure::OutcomeUnknown } else { failure }
    }
}

#[cfg(test)]
mod tests {
    use super::{TxSubmissionFailure::*, *};

    fn retry_state(needs_unused_nonce: bool, maybe_proposed: bool) -> TxForwardingRetryState {
        TxForwardingRetryState { maybe_proposed, ..TxForwardingRetryState::new(needs_unused_nonce) }
    }

    #[test]
    fn stale_verdicts_are_retried_once_for_each_leader() {
        let verdicts = [
            Ok(()),
            Err(PoolError::AlreadyKnown),
            Err(PoolError::PoolFull),
            Err(PoolError::NonceTooLow { next: 1, nonce: 0 }),
            Err(PoolError::ReplacementUnderpriced),
            Err(PoolError::SenderNotAuthorized),
            Err(PoolError::BlockGasLimit),
            Err(PoolError::AlreadyKnown),
        ];
        // The last transaction is a duplicate of the first.
        let hashes = [0, 1, 2, 3, 4, 5, 6, 0].map(B256::repeat_byte);
        let stale_positions = |state: &mut TxForwardingRetryState, is_final: bool| -> Vec<usize> {
            let mut response = Ok(verdicts.to_vec());
            let stale = state.take_stale_verdicts(&mut response, hashes, is_final);
            let kept = (0..verdicts.len()).filter(|at| !stale.contains(at));
            assert_eq!(response.unwrap(), kept.map(|at| verdicts[at].clone()).collect::<Vec<_>>());
            stale.into_iter().collect()
        };

        for (needs_unused_nonce, maybe_proposed, expected) in [
            (false, false, vec![1, 3, 5, 6]),
            (false, true, vec![3, 5, 6]),
            (true, false, vec![5, 6]),
            (true, true, vec![5, 6]),
        ] {
            let mut late = retry_state(needs_unused_nonce, maybe_proposed);
            assert!(stale_positions(&mut late, true).is_empty());

            let mut state = retry_state(needs_unused_nonce, maybe_proposed);
            assert_eq!(stale_positions(&mut state, false), expected);
            assert!(stale_positions(&mut state, false).is_empty());

            let mut lost_leader = Err(TxBatchRefusal::NotLeader { leader: None });
            assert!(state.take_stale_verdicts(&mut lost_leader, hashes, false).is_empty());
            assert_eq!(stale_positions(&mut state, false), expected);
        }
    }

    #[test]
    fn verdict_is_a_success_or_a_refusal_only_if_no_other_attempt_or_call_can_explain_it() {
        let used = PoolError::NonceTooLow { next: 1, nonce: 0 };
        let underpriced = PoolError::ReplacementUnderpriced;
        let refused = |error: &PoolError| Err(Refused(error.clone()));
        let unknown = || Err(OutcomeUnknown);
        // The columns are a client's nonce and the node's, each first without and then with an
        // earlier attempt that may be in the log.
        for (verdict, expected) in [
            (Ok(()), [Ok(()), Ok(()), Ok(()), Ok(())]),
            (Err(PoolError::AlreadyKnown), [Ok(()), Ok(()), Err(NonceTaken), unknown()]),
            (Err(used.clone()), [refused(&used), refused(&used), Err(NonceTaken), unknown()]),
            (
                Err(underpriced.clone()),
                [refused(&underpriced), unknown(), Err(NonceTaken), unknown()],
            ),
            (
                Err(PoolError::PoolFull),
                [
                    refused(&PoolError::PoolFull),
                    unknown(),
                    refused(&PoolError::PoolFull),
                    unknown(),
                ],
            ),
        ] {
            let states = [(false, false), (false, true), (true, false), (true, true)];
            let results = states.map(|(needs_unused_nonce, maybe_proposed)| {
                retry_state(needs_unused_nonce, maybe_proposed).result_of_verdict(verdict.clone())
            });
            assert_eq!(results, expected, "{verdict:?}");
        }
    }
}
