//! Applies the end of a stopped member's Raft log to its database, which a crash leaves behind the
//! blocks that clients have seen.

use crate::{
    config::PersistentForkOptions, development::fork_base::ForkBaseTask, offline::OfflineError,
};
use blockraft_pipeline::{
    ChainError,
    apply::PersistBacklogLimit,
    chain::{self, ChainOptions, ReplicatedChain},
    state_root,
};
use blockraft_primitives::LogEntry;
use blockraft_raft::{
    CommittedEntry, CommittedEntryPayload, log_has_lost_entries, read_committed_index,
    summarize_member_log,
};
use blockraft_replica::{LocalBlockOptions, PendingLogEntrySteps};
use blockraft_storage::{RaftLog, Store};
use std::{io, ops::Range, sync::Arc};

/// Applies and persists the committed entries that the database lacks, and prunes nothing. After a
/// success, the store has every block of the log. A fork needs a tokio runtime.
///
/// A retired generation may have the only copy of its entries, so it also gets those that are not
/// known to be committed, up to the first that removes blocks.
///
/// # Errors
/// [`OfflineError::UnconfirmedEntries`] if only the cluster knows whether the log's last blocks are
/// committed. The earlier ones are applied then.
pub fn catch_up_with_log(store: &Store) -> Result<(), OfflineError> {
    let log = store.raft_log();
    let is_retired = store.retirement().is_retired_generation();
    if !is_retired && log_has_lost_entries(&log, &store.applied_position())? {
        return Err(OfflineError::LostLogEntries);
    }
    let first = store.applied_index().map_or(0, |index| index + 1);
    let end = log.bounds()?.last.map_or(0, |last| last + 1);
    if !has_entry(&log, first..end, is_application_data)? {
        return Ok(());
    }

    let known_end = read_committed_index(&log)?.map_or(0, |index| index + 1).clamp(first, end);
    if is_retired {
        return apply_entries(store, first..end, known_end);
    }
    // The only voter commits its whole log when it starts.
    let voters = summarize_member_log(&log, &store.applied_position())?.voters;
    let committed_end = if voters.iter().eq([&store.identity().node_id]) {
        end
    } else if first == 0 && store.was_fork_reset() {
        // The log may have begun on another genesis, in which case the member pulls the state.
        first
    } else {
        known_end
    };

    if first < committed_end {
        apply_entries(store, first..committed_end, committed_end)?;
    }
    if has_entry(&log, committed_end..end, may_change_blocks)? {
        return Err(OfflineError::UnconfirmedEntries { head: store.head_number() });
    }
    Ok(())
}

/// Applies and persists entries. Those from `committed_end` on must not remove blocks.
fn apply_entries(
    store: &Store,
    indexes: Range<u64>,
    committed_end: u64,
) -> Result<(), OfflineError> {
    let _history = store.suspend_pruning();
    // The log holds every base value of a fork that its entries read.
    let base = ForkBaseTask::open(store, PersistentForkOptions::default()).map(|(base, _)| base);
    if let Some(base) = &base {
        store.set_fork_base(Arc::new(base.clone()));
    }
    let options = ChainOptions { local: LocalBlockOptions::default(), threads: None };
    let trie_memory_bytes = state_root::default_trie_memory_bytes();
    let chain = chain::open_chain(store.clone(), options, trie_memory_bytes)?;
    chain.set_fork_backend(base);
    chain.restore_submitted_payloads()?;

    let log = store.raft_log();
    let backlog_limit = PersistBacklogLimit::new(trie_memory_bytes);
    for index in indexes {
        let entry = read_entry(&log, index)?;
        if index >= committed_end && removes_blocks(&chain, &entry)? {
            return Err(OfflineError::UncommittedUnwind { index });
        }
        chain.apply_raft_entry(entry)?;
        while !backlog_limit.has_capacity(store.unpersisted_backlog()) {
            store.persist()?;
        }
    }

    while store.persisted_position() != store.applied_position() {
        store.persist()?;
    }
    Ok(chain.trie().flush()?)
}

/// Returns whether `is_wanted` accepts one of these entries.
fn has_entry(
    log: &RaftLog,
    indexes: Range<u64>,
    is_wanted: impl Fn(&CommittedEntryPayload) -> bool,
) -> Result<bool, OfflineError> {
    for index in indexes {
        if is_wanted(&read_entry(log, index)?.payload) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn read_entry(log: &RaftLog, index: u64) -> Result<CommittedEntry, OfflineError> {
    let record = log.read(index..index + 1, 0)?.pop();
    let record = record.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound));
    let entry = record.and_then(|record| CommittedEntry::decode(index, &record.bytes));
    Ok(entry.map_err(|source| ChainError::UndecodableLogEntry { index, source })?)
}

const fn is_application_data(payload: &CommittedEntryPayload) -> bool {
    matches!(payload, CommittedEntryPayload::ApplicationData(_))
}

fn may_change_blocks(payload: &CommittedEntryPayload) -> bool {
    let CommittedEntryPayload::ApplicationData(bytes) = payload else { return false };
    !matches!(
        LogEntry::decode(bytes),
        Ok(LogEntry::Admit(_)
            | LogEntry::Settings(_)
            | LogEntry::EvictTransactions { .. }
            | LogEntry::ExpireTransactions { .. }
            | LogEntry::SubmittedPayload(_)
            | LogEntry::BaseValues(_)
            | LogEntry::Leadership { .. })
    )
}

fn removes_blocks(chain: &ReplicatedChain, entry: &CommittedEntry) -> Result<bool, OfflineError> {
    let CommittedEntryPayload::ApplicationData(bytes) = &entry.payload else { return Ok(false) };
    let Ok(decoded) = LogEntry::decode(bytes) else { return Ok(false) };
    Ok(PendingLogEntrySteps::new(chain, entry.position, decoded)?.removes_blocks())
}
