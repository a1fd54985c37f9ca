//! The ways in which a machine preserves the state that it discards, and the invariants that check
//! them.

use super::{
    Mistake, Safeguard,
    environment::{Environment, Transactions},
    invariants::Violation,
    machine::Machine,
    world::World,
};
use crate::{
    chain::Chain,
    raft::Entry,
    store::{Effect, Ledger},
};
use alloy_consensus::Transaction as _;
use alloy_primitives::B256;
use blockraft_membership::{AppliedLog, Continuity, HeadStatus, PulledComparison};
use blockraft_primitives::{LogEntry, LogPosition, PoolRecord, Transaction};
use blockraft_replica::ChainView;
use std::collections::BTreeSet;

impl Machine {
    /// Returns the transactions in the chain and in the pool.
    pub(super) fn applied_transactions(&self) -> BTreeSet<B256> {
        let mut hashes: BTreeSet<B256> = self.chain.ledger.heights.keys().copied().collect();
        hashes.extend(self.chain.pool().transactions().map(|tx| *tx.tx_hash()));
        hashes
    }

    /// Returns the transactions in the database on disk, and in the log entries after it.
    fn stored_transactions(&self) -> BTreeSet<B256> {
        let disk = &self.chain.disk;
        let pool = disk.records.values().flat_map(|bytes| PoolRecord::decode(bytes));
        let pool = pool.map(|record| *record.transaction.tx_hash());
        let indexes = disk.ledger.position().0 + 1..=self.raft.last_index();
        let logged = indexes.filter_map(|index| self.raft.entry(index)).flat_map(transactions_of);
        disk.ledger.heights.keys().copied().chain(pool).chain(logged).collect()
    }

    /// Retains the database and the log as a retired generation.
    pub(super) fn retire(&self, env: &mut Environment) {
        env.transactions.saved.extend(self.stored_transactions());
    }

    /// Writes the entries that Raft has truncated to the evidence.
    pub(super) fn save_truncated(&mut self, env: &mut Environment) {
        let truncated = std::mem::take(&mut self.raft.truncated);
        if env.omitted != Some(Safeguard::TruncatedTail) {
            let hashes: Vec<_> = truncated.iter().flat_map(transactions_of).collect();
            env.summary.truncated_transactions += hashes.len() as u64;
            env.transactions.saved.extend(hashes);
        }
    }

    /// Preserves the data that `successor` is about to replace, as the node does.
    pub(super) fn prepare_transfer(&self, successor: &Chain, env: &mut Environment) {
        let local = &self.chain.ledger;
        let pulled = &successor.ledger;
        let comparison = PulledComparison {
            continuity: applied_log(pulled).continuity_with(applied_log(local)),
            head: head_status(local, pulled, env.blocks_kept),
            can_unwind: env.can_unwind,
            lacks_history: false,
        };
        env.summary.pruned_heads += u64::from(comparison.head == HeadStatus::Unknown);
        if env.omitted != Some(Safeguard::PurgedTail) {
            let tail = self.log_tail(pulled).into_iter();
            let saved = tail.filter(|(continuity, tx)| is_saved(tx, *continuity, successor, env));
            let hashes: Vec<_> = saved.map(|(_, tx)| *tx.tx_hash()).collect();
            env.summary.purged_transactions += hashes.len() as u64;
            env.transactions.saved.extend(hashes);
        }
        if comparison.retirement_cause().is_some() {
            if env.omitted != Some(Safeguard::Retirement) {
                env.note(self.id(), format!("retires its database: {comparison:?}"));
                env.summary.retired_by_transfers += 1;
                self.count_difference(pulled, env);
                return self.retire(env);
            }
            if !local.effects_missing_in(pulled).iter().any(is_settings) {
                env.transactions.saved.extend(local.heights.keys());
            }
        } else {
            for tx in self.chain.pool().transactions() {
                if is_saved(tx, comparison.continuity, successor, env) {
                    env.transactions.saved.insert(*tx.tx_hash());
                }
            }
        }
        // A leader with a wrong root has the cluster's log, and another chain.
        let is_continued =
            pulled.effects.starts_with(&local.effects) && pulled.points.starts_with(&local.points);
        if !is_continued && !env.is_tainted(&local.points) && !env.is_tainted(&pulled.points) {
            env.note(self.id(), format!("deletes a state that is not continued: {comparison:?}"));
            env.summary.lost_states += 1;
        }
    }

    /// Counts this database in the summary if `successor` has all its blocks, and they differ only
    /// in the pool or only in the settings.
    pub(super) fn count_difference(&self, successor: &Ledger, env: &mut Environment) {
        let local = &self.chain.ledger;
        let missing = local.effects_missing_in(successor);
        if missing.is_empty() || head_status(local, successor, usize::MAX) != HeadStatus::Continued
        {
            return;
        }
        env.summary.settings_differences += u64::from(missing.iter().all(is_settings));
        env.summary.pool_differences += u64::from(!missing.iter().any(is_settings));
    }

    /// Returns the transactions of the entries that `pulled` skips, each with whether `pulled` is
    /// proven to continue its entry.
    fn log_tail(&self, pulled: &Ledger) -> Vec<(Continuity, Transaction)> {
        let mut leaderships = self.chain.ledger.settings.leaderships.clone();
        let mut tail = Vec::new();
        for index in self.chain.index() + 1..=pulled.position().0 {
            let Some(entry) = self.raft.entry(index) else { break };
            let position = LogPosition { term: entry.term, leader: 0, index };
            if let Ok(LogEntry::Leadership { id }) = LogEntry::decode(&entry.payload) {
                leaderships.record(None, position, id);
            }
            let logged = AppliedLog { leaderships: &leaderships, position: Some(position) };
            let continuity = applied_log(pulled).continuity_with(logged);
            let transactions = LogEntry::decode(&entry.payload).map(LogEntry::into_transactions);
            tail.extend(transactions.into_iter().flatten().map(|tx| (continuity, tx)));
        }
        tail
    }
}

impl World {
    /// Stops tracking the acknowledged transactions whose last copy the injected fault has
    /// destroyed.
    pub(super) fn excuse_destroyed_transactions(&mut self) {
        let stored = self.stored_transactions();
        self.env.transactions.acknowledged.retain(|hash| stored.contains(hash));
    }

    /// Checks at the end of a run that no member has discarded anything unsaved, or retired a chain
    /// without a cause.
    pub(super) fn check_preservation(&self) -> Result<(), Violation> {
        let Transactions { acknowledged, dropped, saved } = &self.env.transactions;
        let stored = self.stored_transactions();
        let is_accounted_for =
            |hash: &B256| [&stored, dropped, saved].iter().any(|it| it.contains(hash));
        if let Some(lost) = acknowledged.iter().find(|hash| !is_accounted_for(hash)) {
            return Err(("acknowledged_is_kept", format!("{lost} is nowhere")));
        }
        let summary = self.env.summary;
        if summary.lost_states > 0 {
            return Err(("deleted_state_is_continued", "see the trace".to_owned()));
        }
        let has_cause = matches!(summary.mistake, Some(Mistake::Rollback | Mistake::WrongRoot));
        if summary.retired_by_transfers > 0 && !has_cause {
            return Err(("absence_retires_nothing", "see the trace".to_owned()));
        }
        Ok(())
    }

    fn stored_transactions(&self) -> BTreeSet<B256> {
        self.machines.iter().flat_map(Machine::stored_transactions).collect()
    }
}

/// Returns whether a state transfer saves a transaction of the pool or of the log tail as evidence.
/// If the pulled log is proven to continue the local one, it does so only if the chain cannot
/// unwind and no transaction has taken the nonce.
fn is_saved(tx: &Transaction, continuity: Continuity, pulled: &Chain, env: &Environment) -> bool {
    if continuity != Continuity::Proven {
        return true;
    }
    let account = pulled.ledger.state.accounts.get(&tx.signer());
    let has_its_nonce =
        |other: &Transaction| other.signer() == tx.signer() && other.nonce() == tx.nonce();
    !env.can_unwind
        && tx.nonce() >= account.map_or(0, |account| account.nonce)
        && !pulled.pool().transactions().any(has_its_nonce)
}

fn is_settings(effect: &Effect) -> bool {
    matches!(effect, Effect::Settings(_))
}

fn applied_log(ledger: &Ledger) -> AppliedLog<'_> {
    AppliedLog { leaderships: &ledger.settings.leaderships, position: ledger.applied.position }
}

/// Returns whether a pulled chain continues the local head. Only its last `retained_block_count`
/// blocks are visible.
fn head_status(local: &Ledger, pulled: &Ledger, retained_block_count: usize) -> HeadStatus {
    let Some(head_index) = local.blocks.len().checked_sub(1) else { return HeadStatus::Continued };
    match pulled.blocks.get(head_index) {
        Some(_) if pulled.blocks.len() - head_index > retained_block_count => HeadStatus::Unknown,
        Some(block) if block.hash() == local.head().hash() => HeadStatus::Continued,
        _ => HeadStatus::Replaced,
    }
}

fn transactions_of(entry: &Entry) -> Vec<B256> {
    let transactions = LogEntry::decode(&entry.payload).map(LogEntry::into_transactions);
    transactions.iter().flatten().map(|tx| *tx.tx_hash()).collect()
}
