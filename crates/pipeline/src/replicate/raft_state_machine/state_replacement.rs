//! Preserves the data that a pulled state would replace, unless the cluster is proven to have it.

use crate::{
    chain::ReplicatedChain, replicate::pulled_chain_comparison::compare_head_with_pulled_chain,
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{
    Address, B256,
    map::{B256Set, HashSet},
};
use blockraft_membership::{
    AppliedLogSummary, DatabaseRetirementCause, StateTransferComparison,
    TransferredChainContinuity, TransferredLogContinuity,
};
use blockraft_primitives::{LogEntry, StateReader, Transaction};
use blockraft_raft::read_application_entries;
use blockraft_storage::{StorageError, Store, state_transfer::StagedGeneration};

/// A verified state, pulled from another member, that is to replace the local state.
#[derive(Debug)]
pub struct VerifiedReplacementState {
    /// The downloaded state.
    pub staged: StagedGeneration,
    /// The hash of a local head block that is known to have been on the cluster's chain.
    pub confirmed_head: Option<B256>,
    /// Whether a log entry may unwind blocks of this member's chain.
    pub can_unwind: bool,
}

/// The transactions that a member's pool and log lose in a state transfer.
#[derive(Debug, Default)]
struct TxsLostInStateTransfer {
    /// Transactions whose log entries the pulled state is proven to have applied.
    proven: Vec<Transaction>,
    unproven: Vec<Transaction>,
}

impl VerifiedReplacementState {
    /// Returns why installing this state would retire (set aside instead of delete) the `local`
    /// database, or `None` if it would not.
    pub fn retirement_cause(
        &self,
        local: &Store,
    ) -> Result<Option<DatabaseRetirementCause>, StorageError> {
        Ok(self.compare_with_local(local)?.retirement_cause())
    }

    /// Saves the transactions that installing another member's state would lose, and returns the
    /// state to install. No entry may be applied between this call and the installation.
    pub(super) fn prepare_install(
        self,
        chain: &ReplicatedChain,
    ) -> Result<StagedGeneration, StorageError> {
        let comparison = self.compare_with_local(chain.store())?;
        let cause = comparison.retirement_cause();
        let mut candidates = self.unapplied_log_transactions(chain.store());
        if cause.is_none() {
            // Equal heads do not show that the cluster has this member's pool.
            candidates.add(comparison.log_continuity, chain.read_pool().transactions().cloned());
        }
        if comparison.can_unwind {
            // On such a chain, a logged unwind frees nonces.
            candidates.proven.clear();
        }
        if !candidates.proven.is_empty() || !candidates.unproven.is_empty() {
            let pulled = self.staged.store();
            let pool = pulled.pool_records()?.into_iter().map(|record| record.transaction);
            let state = pulled.state_view(pulled.head().number).ok();
            let next_nonce = |sender| {
                let account = state.as_ref().and_then(|state| state.account(sender).ok()?);
                account.map_or(0, |account| account.nonce)
            };
            let is_included =
                |hash: &B256| matches!(pulled.transaction_location(hash), Ok(Some(_)));
            let missing = candidates.into_missing(&Vec::from_iter(pool), next_nonce, is_included);
            chain.store().raft_log().save_discarded_transactions(missing.into_iter())?;
        }
        Ok(match cause {
            Some(cause) => self.staged.with_retirement_reason(cause.reason()),
            None => self.staged,
        })
    }

    fn compare_with_local(&self, local: &Store) -> Result<StateTransferComparison, StorageError> {
        let pulled = self.staged.store();
        let head_continuity = if self.confirmed_head == Some(local.head_arc().hash()) {
            TransferredChainContinuity::Continued
        } else {
            compare_head_with_pulled_chain(local, pulled)?
        };
        // The chain may have become one that unwinds while this member was offline.
        let pulled_settings = pulled.settings();
        let can_unwind = self.can_unwind
            || pulled_settings.logged_kind().is_development
            || pulled_settings.logged_kind().has_followed();
        let settings = local.settings();
        let leaderships = &settings.stored_form().leaderships;
        Ok(StateTransferComparison {
            log_continuity: self.continuity_with(AppliedLogSummary {
                leaderships,
                position: local.applied_position().position,
            }),
            head_continuity,
            can_unwind,
            lacks_history: self.staged.lacks_history_of(local)?,
        })
    }

    /// Returns the transactions of the unapplied entries that the pulled state skips.
    fn unapplied_log_transactions(&self, local: &Store) -> TxsLostInStateTransfer {
        let first = local.applied_index().map_or(0, |index| index + 1);
        let last = self.staged.store().applied_index().unwrap_or(0);
        let log = local.raft_log();
        let mut leaderships = local.settings().stored_form().leaderships.clone();
        let mut discarded = TxsLostInStateTransfer::default();
        for (position, entry) in read_application_entries(&log, first..=last) {
            if let LogEntry::Leadership { id } = entry {
                leaderships.record_leadership(None, position, id);
            }
            let logged = AppliedLogSummary { leaderships: &leaderships, position: Some(position) };
            discarded.add(self.continuity_with(logged), entry.into_transactions());
        }
        discarded
    }

    fn continuity_with(&self, local: AppliedLogSummary<'_>) -> TransferredLogContinuity {
        let settings = self.staged.store().settings();
        let position = self.staged.store().applied_position().position;
        AppliedLogSummary { leaderships: &settings.stored_form().leaderships, position }
            .continuity_with(local)
    }
}

impl TxsLostInStateTransfer {
    fn add(
        &mut self,
        continuity: TransferredLogContinuity,
        transactions: impl IntoIterator<Item = Transaction>,
    ) {
        if continuity == TransferredLogContinuity::Proven {
            self.proven.extend(transactions);
        } else {
            self.unproven.extend(transactions);
        }
    }

    /// Returns the transactions to save, given the pool, the nonces and the blocks of the pulled
    /// state.
    ///
    /// A proof cannot tell apart two logs that have joined the leaders of a reused term at
    /// different indexes. A proven transaction is therefore saved too, if nothing has taken its
    /// nonce.
    fn into_missing(
        self,
        pool: &[Transaction],
        next_nonce: impl Fn(Address) -> u64,
        is_included: impl Fn(&B256) -> bool,
    ) -> Vec<Transaction> {
        let hashes: B256Set = pool.iter().map(|tx| *tx.tx_hash()).collect();
        let nonces: HashSet<_> = pool.iter().map(|tx| (tx.signer(), tx.nonce())).collect();
        let is_absent =
            |tx: &Transaction| !hashes.contains(tx.tx_hash()) && !is_included(tx.tx_hash());
        let has_free_nonce = |tx: &Transaction| {
            !nonces.contains(&(tx.signer(), tx.nonce())) && tx.nonce() >= next_nonce(tx.signer())
        };
        let unproven = self.unproven.into_iter().filter(is_absent);
        unproven.chain(self.proven.into_iter().filter(has_free_nonce)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxEip1559, transaction::Recovered};
    use alloy_primitives::Signature;
    use std::sync::Arc;

    fn transaction(nonce: u64, gas_limit: u64) -> Transaction {
        let tx = TxEip1559 { nonce, gas_limit, ..TxEip1559::default() };
        let tx = tx.into_signed(Signature::test_signature()).into();
        Arc::new(Recovered::new_unchecked(tx, Address::ZERO))
    }

    #[test]
    fn proven_transaction_is_saved_only_if_its_nonce_is_free() {
        // By nonce: in a pruned block, in a stored block, pooled, replaced in the pool, and absent.
        let local = [0, 1, 2, 3, 4].map(|nonce| transaction(nonce, 1));
        let pool = [local[2].clone(), transaction(3, 2)];
        for (continuity, expected) in [
            (TransferredLogContinuity::Proven, &[4][..]),
            (TransferredLogContinuity::Unknown, &[0, 3, 4]),
            (TransferredLogContinuity::Broken, &[0, 3, 4]),
        ] {
            let mut discarded = TxsLostInStateTransfer::default();
            discarded.add(continuity, local.clone());
            let missing = discarded.into_missing(&pool, |_| 2, |hash| hash == local[1].tx_hash());
            let nonces: Vec<u64> = missing.iter().map(|tx| tx.nonce()).collect();
            assert_eq!(nonces, expected, "{continuity:?}");
        }
    }
}
