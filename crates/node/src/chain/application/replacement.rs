//! Preserves the data that a pulled state would replace, unless the cluster is proven to have it.

use crate::{chain::Chain, compat::heads::head_status};
use alloy_primitives::{B256, map::B256Set};
use blockraft_cluster::{AppliedLog, Continuity, HeadStatus, PulledComparison, RetirementCause};
use blockraft_primitives::{LogEntry, Transaction};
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

impl Replacement {
    /// Returns the reason why the installation would retire the database of `own`, if it would.
    pub(crate) fn retirement_cause(
        &self,
        own: &Store,
    ) -> Result<Option<RetirementCause>, StorageError> {
        Ok(self.compare(own)?.retirement_cause())
    }

    /// Saves the transactions that the installation would lose, and returns the state to install. No entry may be applied between
    /// this call and the installation.
    pub(super) fn prepare(self, chain: &Chain) -> Result<Staged, StorageError> {
        let comparison = self.compare(&chain.store)?;
        let cause = comparison.retirement_cause();
        let mut unproven = Vec::new();
        if cause.is_none() && comparison.continuity != Continuity::Proven {
            // Equal heads do not show that the cluster has this member's pool.
            unproven.extend(chain.pool.read().transactions().cloned());
        }
        unproven.extend(self.unproven_log_tail(&chain.store));
        if !unproven.is_empty() {
            let pulled = self.staged.store();
            let pool: B256Set =
                pulled.pool_records()?.iter().map(|it| *it.transaction.tx_hash()).collect();
            unproven.retain(|tx| {
                !pool.contains(tx.tx_hash())
                    && !matches!(pulled.transaction(tx.tx_hash()), Ok(Some(_)))
            });
            chain.store.raft_log().keep_discarded(unproven.into_iter())?;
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

    /// Returns the transactions of the unapplied entries that the pulled state skips, and is not proven to have applied.
    fn unproven_log_tail(&self, own: &Store) -> Vec<Transaction> {
        let first = own.applied_index().map_or(0, |index| index + 1);
        let last = self.staged.store().applied_index().unwrap_or(0);
        let log = own.raft_log();
        let mut leaderships = own.settings().record().leaderships.clone();
        let mut unproven = Vec::new();
        for (position, entry) in logged_entries(&log, first..=last) {
            if let LogEntry::Leadership { id } = entry {
                leaderships.record(None, position, id);
            }
            let logged = AppliedLog { leaderships: &leaderships, position: Some(position) };
            if self.continuity_with(logged) != Continuity::Proven {
                unproven.extend(entry.into_transactions());
            }
        }
        unproven
    }

    fn continuity_with(&self, own: AppliedLog<'_>) -> Continuity {
        let settings = self.staged.store().settings();
        let position = self.staged.store().applied().position;
        AppliedLog { leaderships: &settings.record().leaderships, position }.continuity_with(own)
    }
}
