//! The ways in which a machine preserves the state that it discards, and the invariants that check
//! them.

use super::{
    DataLossSafeguard, FaultOutsideRaftModel, InvariantViolation,
    environment::{RecoverySimulationEnvironment, TransactionLossTracker},
    simulated_machine::RecoverySimulationMachine,
    simulation_loop::ClusterRecoverySimulation,
};
use crate::{
    raft::SimulatedRaftEntry,
    simulated_chain::SimulatedChain,
    simulated_storage::{InMemoryLedger, PoolOrSettingsChange},
};
use alloy_consensus::Transaction as _;
use alloy_primitives::B256;
use blockraft_membership::{
    AppliedLogSummary, StateTransferComparison, TransferredChainContinuity,
    TransferredLogContinuity,
};
use blockraft_primitives::{LogEntry, PoolTransactionRecord, RaftLogPosition, Transaction};
use blockraft_replica::ChainView;
use std::collections::BTreeSet;

impl RecoverySimulationMachine {
    /// Returns the transactions in the chain and in the pool.
    pub(super) fn applied_transactions(&self) -> BTreeSet<B256> {
        let mut hashes: BTreeSet<B256> = self.chain.ledger.tx_heights.keys().copied().collect();
        hashes.extend(self.chain.pool().transactions().map(|tx| *tx.tx_hash()));
        hashes
    }

    /// Returns the transactions in the database on disk, and in the log entries after it.
    fn stored_transactions(&self) -> BTreeSet<B256> {
        let disk = &self.chain.disk;
        let pool =
            disk.pool_records.values().flat_map(|bytes| PoolTransactionRecord::decode(bytes));
        let pool = pool.map(|record| *record.transaction.tx_hash());
        let indexes = disk.ledger.applied_index_and_term().0 + 1..=self.raft.last_index();
        let logged =
            indexes.filter_map(|index| self.raft.entry(index)).flat_map(entry_transaction_hashes);
        disk.ledger.tx_heights.keys().copied().chain(pool).chain(logged).collect()
    }

    /// Sets the database and the log aside as a retired generation, so that their transactions
    /// count as preserved.
    pub(super) fn retire_database(&self, env: &mut RecoverySimulationEnvironment) {
        env.transactions.saved.extend(self.stored_transactions());
    }

    /// Records the transactions of the log entries that Raft has truncated as preserved for the
    /// operator.
    pub(super) fn save_truncated_entries(&mut self, env: &mut RecoverySimulationEnvironment) {
        let truncated = std::mem::take(&mut self.raft.truncated_entries);
        if env.disabled_safeguard != Some(DataLossSafeguard::TruncatedTail) {
            let hashes: Vec<_> = truncated.iter().flat_map(entry_transaction_hashes).collect();
            env.summary.truncated_transactions += hashes.len() as u64;
            env.transactions.saved.extend(hashes);
        }
    }

    /// Preserves the local data that the transferred chain `successor` is about to replace, as the
    /// real node does.
    pub(super) fn preserve_before_state_transfer(
        &self,
        successor: &SimulatedChain,
        env: &mut RecoverySimulationEnvironment,
    ) {
        let local = &self.chain.ledger;
        let pulled = &successor.ledger;
        let comparison = StateTransferComparison {
            log_continuity: applied_log_summary(pulled).continuity_with(applied_log_summary(local)),
            head_continuity: head_continuity(local, pulled, env.retained_block_count),
            can_unwind: env.can_unwind,
            lacks_history: false,
        };
        env.summary.transfers_with_pruned_head +=
            u64::from(comparison.head_continuity == TransferredChainContinuity::Unknown);
        if env.disabled_safeguard != Some(DataLossSafeguard::PurgedTail) {
            let tail = self.log_tail_transactions(pulled).into_iter();
            let saved = tail
                .filter(|(continuity, tx)| is_saved_as_evidence(tx, *continuity, successor, env));
            let hashes: Vec<_> = saved.map(|(_, tx)| *tx.tx_hash()).collect();
            env.summary.purged_transactions += hashes.len() as u64;
            env.transactions.saved.extend(hashes);
        }
        if comparison.retirement_cause().is_some() {
            if env.disabled_safeguard != Some(DataLossSafeguard::Retirement) {
                env.add_trace_line(self.id(), format!("retires its database: {comparison:?}"));
                env.summary.databases_retired_by_transfer += 1;
                self.count_non_block_difference(pulled, env);
                return self.retire_database(env);
            }
            if !local.changes_missing_in(pulled).iter().any(is_settings_change) {
                env.transactions.saved.extend(local.tx_heights.keys());
            }
        } else {
            for tx in self.chain.pool().transactions() {
                if is_saved_as_evidence(tx, comparison.log_continuity, successor, env) {
                    env.transactions.saved.insert(*tx.tx_hash());
                }
            }
        }
        // A leader with a wrong root has the cluster's log, and another chain.
        let is_continued = pulled.non_block_changes.starts_with(&local.non_block_changes)
            && pulled.head_history.starts_with(&local.head_history);
        if !is_continued
            && !env.includes_corrupted_block(&local.head_history)
            && !env.includes_corrupted_block(&pulled.head_history)
        {
            env.add_trace_line(
                self.id(),
                format!("deletes a state that is not continued: {comparison:?}"),
            );
            env.summary.databases_lost_by_transfer += 1;
        }
    }

    /// Counts the local database in the run's summary if the transferred chain `successor` has all
    /// its blocks, and they differ only in the pool or only in the settings.
    pub(super) fn count_non_block_difference(
        &self,
        successor: &InMemoryLedger,
        env: &mut RecoverySimulationEnvironment,
    ) {
        let local = &self.chain.ledger;
        let missing = local.changes_missing_in(successor);
        if missing.is_empty()
            || head_continuity(local, successor, usize::MAX)
                != TransferredChainContinuity::Continued
        {
            return;
        }
        env.summary.settings_only_divergences += u64::from(missing.iter().all(is_settings_change));
        env.summary.pool_only_divergences += u64::from(!missing.iter().any(is_settings_change));
    }

    /// Returns the transactions of the unapplied log entries that the transferred state `pulled`
    /// skips, each with whether `pulled` is proven to continue its entry.
    fn log_tail_transactions(
        &self,
        pulled: &InMemoryLedger,
    ) -> Vec<(TransferredLogContinuity, Transaction)> {
        let mut leaderships = self.chain.ledger.settings.leaderships.clone();
        let mut tail = Vec::new();
        for index in self.chain.applied_index() + 1..=pulled.applied_index_and_term().0 {
            let Some(entry) = self.raft.entry(index) else { break };
            let position = RaftLogPosition { term: entry.term, leader: 0, index };
            if let Ok(LogEntry::Leadership { id }) = LogEntry::decode(&entry.payload) {
                leaderships.record_leadership(None, position, id);
            }
            let logged = AppliedLogSummary { leaderships: &leaderships, position: Some(position) };
            let continuity = applied_log_summary(pulled).continuity_with(logged);
            let transactions = LogEntry::decode(&entry.payload).map(LogEntry::into_transactions);
            tail.extend(transactions.into_iter().flatten().map(|tx| (continuity, tx)));
        }
        tail
    }
}

impl ClusterRecoverySimulation {
    /// Stops tracking the acknowledged transactions whose last copy the injected fault has
    /// destroyed.
    pub(super) fn untrack_destroyed_transactions(&mut self) {
        let stored = self.stored_transactions();
        self.env.transactions.acknowledged.retain(|hash| stored.contains(hash));
    }

    /// Checks at the end of a run that no member has discarded a transaction without saving it, or
    /// abandoned a chain without a cause.
    pub(super) fn check_discarded_state_is_saved(&self) -> Result<(), InvariantViolation> {
        let TransactionLossTracker { acknowledged, dropped, saved } = &self.env.transactions;
        let stored = self.stored_transactions();
        let is_accounted_for =
            |hash: &B256| [&stored, dropped, saved].iter().any(|it| it.contains(hash));
        if let Some(lost) = acknowledged.iter().find(|hash| !is_accounted_for(hash)) {
            return Err(("acknowledged_is_kept", format!("{lost} is nowhere")));
        }
        let summary = self.env.summary;
        if summary.databases_lost_by_transfer > 0 {
            return Err(("deleted_state_is_continued", "see the trace".to_owned()));
        }
        let has_cause = matches!(
            summary.injected_fault,
            Some(FaultOutsideRaftModel::Rollback | FaultOutsideRaftModel::WrongRoot)
        );
        if summary.databases_retired_by_transfer > 0 && !has_cause {
            return Err(("absence_retires_nothing", "see the trace".to_owned()));
        }
        Ok(())
    }

    fn stored_transactions(&self) -> BTreeSet<B256> {
        self.machines.iter().flat_map(RecoverySimulationMachine::stored_transactions).collect()
    }
}

/// Returns whether a state transfer saves a transaction of the replaced pool or of the unapplied
/// log for the operator. If the pulled log is proven to continue the local one, it does so only if
/// the chain cannot unwind and no transaction has taken the nonce.
fn is_saved_as_evidence(
    tx: &Transaction,
    continuity: TransferredLogContinuity,
    pulled: &SimulatedChain,
    env: &RecoverySimulationEnvironment,
) -> bool {
    if continuity != TransferredLogContinuity::Proven {
        return true;
    }
    let account = pulled.ledger.state.accounts.get(&tx.signer());
    let has_its_nonce =
        |other: &Transaction| other.signer() == tx.signer() && other.nonce() == tx.nonce();
    !env.can_unwind
        && tx.nonce() >= account.map_or(0, |account| account.nonce)
        && !pulled.pool().transactions().any(has_its_nonce)
}

fn is_settings_change(effect: &PoolOrSettingsChange) -> bool {
    matches!(effect, PoolOrSettingsChange::Settings(_))
}

fn applied_log_summary(ledger: &InMemoryLedger) -> AppliedLogSummary<'_> {
    AppliedLogSummary {
        leaderships: &ledger.settings.leaderships,
        position: ledger.applied.position,
    }
}

/// Returns whether the chain received in a state transfer continues the local head. Only its last
/// `retained_block_count` blocks are visible.
fn head_continuity(
    local: &InMemoryLedger,
    pulled: &InMemoryLedger,
    retained_block_count: usize,
) -> TransferredChainContinuity {
    let Some(head_index) = local.blocks.len().checked_sub(1) else {
        return TransferredChainContinuity::Continued;
    };
    match pulled.blocks.get(head_index) {
        Some(_) if pulled.blocks.len() - head_index > retained_block_count => {
            TransferredChainContinuity::Unknown
        }
        Some(block) if block.hash() == local.head().hash() => TransferredChainContinuity::Continued,
        _ => TransferredChainContinuity::Replaced,
    }
}

fn entry_transaction_hashes(entry: &SimulatedRaftEntry) -> Vec<B256> {
    let transactions = LogEntry::decode(&entry.payload).map(LogEntry::into_transactions);
    transactions.iter().flatten().map(|tx| *tx.tx_hash()).collect()
}
