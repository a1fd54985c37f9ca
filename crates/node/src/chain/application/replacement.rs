//! Preserves the data that a pulled state would replace, unless the cluster is proven to have it.

use crate::{chain::Chain, compat::heads::head_status};
use alloy_consensus::Transaction as _;
use alloy_primitives::{
    Address, B256,
    map::{B256Set, HashSet},
};
use blockraft_membership::{AppliedLog, Continuity, HeadStatus, PulledComparison, RetirementCause};
use blockraft_primitives::{LogEntry, StateReader, Transaction};
use blockraft_raft::logged_entries;
use blockraft_storage::{StorageError, Store, transfer::Staged};

/// A verified state that is to replace this member's.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub(crate) staged: Staged,
    /// A head of this member that the cluster is known to have had.
    pub(crate) confirmed_head: Option<B256>,
    /// Whether a log entry may unwind blocks of this member's chain.
    pub(crate) can_unwind: bool,
}

/// The transactions that a member's pool and log lose in a transfer.
#[derive(Debug, Default)]
struct DiscardedTransactions {
    /// Those whose entries the pulled state is proven to have applied.
    proven: Vec<Transaction>,
    unproven: Vec<Transaction>,
}

impl Replacement {
    /// Returns the reason why the installation would retire the database of `own`, if it would.
    pub(crate) fn retirement_cause(
        &self,
        own: &Store,
    ) -> Result<Option<RetirementCause>, StorageError> {
        Ok(self.compare(own)?.retirement_cause())
    }

    /// Saves the transactions that the installation would lose, and returns the state to install.
    /// No entry may be applied between this call and the installation.
    pub(super) fn prepare(self, chain: &Chain) -> Result<Staged, StorageError> {
        let comparison = self.compare(&chain.store)?;
        let cause = comparison.retirement_cause();
        let mut candidates = self.log_tail(&chain.store);
        if cause.is_none() {
            // Equal heads do not show that the cluster has this member's pool.
            candidates.add(comparison.continuity, chain.pool.read().transactions().cloned());
        }
        if comparison.can_unwind {
            // On such a chain, a logged unwind frees nonces.
            candidates.proven.clear();
        }
        if !candidates.proven.is_empty() || !candidates.unproven.is_empty() {
            let pulled = self.staged.store();
            let pool = pulled.pool_records()?.into_iter().map(|record| record.transaction);
            let state = pulled.view(pulled.head().number).ok();
            let next_nonce = |sender| {
                let account = state.as_ref().and_then(|state| state.account(sender).ok()?);
                account.map_or(0, |account| account.nonce)
            };
            let is_included = |hash: &B256| matches!(pulled.transaction(hash), Ok(Some(_)));
            let missing = candidates.missing_in(&Vec::from_iter(pool), next_nonce, is_included);
            chain.store.raft_log().keep_discarded(missing.into_iter())?;
        }
        Ok(match cause {
            Some(cause) => self.staged.retiring(cause.reason()),
            None => self.staged,
        })
    }

    fn compare(&self, own: &Store) -> Result<PulledComparison, StorageError> {
        let pulled = self.staged.store();
        let head = if self.confirmed_head == Some(own.shared_head().hash()) {
            HeadStatus::Continued
        } else {
            head_status(own, pulled)?
        };
        // The chain may have become one that unwinds while this member was away.
        let later = pulled.settings();
        let can_unwind =
            self.can_unwind || later.is_for_development() || !later.record().source.is_unrecorded();
        let settings = own.settings();
        let leaderships = &settings.record().leaderships;
        Ok(PulledComparison {
            continuity: self
                .continuity_with(AppliedLog { leaderships, position: own.applied().position }),
            head,
            can_unwind,
            lacks_history: self.staged.lacks_history_of(own)?,
        })
    }

    /// Returns the transactions of the unapplied entries that the pulled state skips.
    fn log_tail(&self, own: &Store) -> DiscardedTransactions {
        let first = own.applied_index().map_or(0, |index| index + 1);
        let last = self.staged.store().applied_index().unwrap_or(0);
        let log = own.raft_log();
        let mut leaderships = own.settings().record().leaderships.clone();
        let mut discarded = DiscardedTransactions::default();
        for (position, entry) in logged_entries(&log, first..=last) {
            if let LogEntry::Leadership { id } = entry {
                leaderships.record(None, position, id);
            }
            let logged = AppliedLog { leaderships: &leaderships, position: Some(position) };
            discarded.add(self.continuity_with(logged), entry.into_transactions());
        }
        discarded
    }

    fn continuity_with(&self, own: AppliedLog<'_>) -> Continuity {
        let settings = self.staged.store().settings();
        let position = self.staged.store().applied().position;
        AppliedLog { leaderships: &settings.record().leaderships, position }.continuity_with(own)
    }
}

impl DiscardedTransactions {
    fn add(&mut self, continuity: Continuity, transactions: impl IntoIterator<Item = Transaction>) {
        if continuity == Continuity::Proven {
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
    fn missing_in(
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
        let own = [0, 1, 2, 3, 4].map(|nonce| transaction(nonce, 1));
        let pool = [own[2].clone(), transaction(3, 2)];
        for (continuity, expected) in [
            (Continuity::Proven, &[4][..]),
            (Continuity::Unknown, &[0, 3, 4]),
            (Continuity::Broken, &[0, 3, 4]),
        ] {
            let mut discarded = DiscardedTransactions::default();
            discarded.add(continuity, own.clone());
            let missing = discarded.missing_in(&pool, |_| 2, |hash| hash == own[1].tx_hash());
            let nonces: Vec<u64> = missing.iter().map(|tx| tx.nonce()).collect();
            assert_eq!(nonces, expected, "{continuity:?}");
        }
    }
}
