//! Turns a retired generation into a backup.

use crate::{
    config::PersistentForkOptions, development::fork_base::ForkBaseTask, offline::OfflineError,
};
use blockraft_pipeline::{
    ChainError,
    apply::PersistBacklogLimit,
    chain::{self, ChainOptions, ReplicatedChain},
    state_root,
};
use blockraft_primitives::{LogEntry, RaftLogPosition};
use blockraft_raft::{
    CommittedEntry, CommittedEntryPayload, read_committed_index, summarize_member_log,
};
use blockraft_replica::{LocalBlockOptions, PendingLogEntrySteps};
use blockraft_storage::{
    RetiredGenerationCopy, Store, StoreOptions,
    state_transfer::{
        StateTransferProgress,
        backup::{SavedBackup, save_backup_to_file},
    },
};
use std::{path::Path, sync::Arc};

/// The maximum size in bytes of the entries that are read from the log at once.
const LOG_READ_BYTES_MAX: usize = 4 << 20;

/// The backup of a retired generation, a replaced database that was set aside.
#[derive(Debug)]
pub struct RetiredGenerationBackup {
    /// The backup file's last block and size.
    pub backup: SavedBackup,
    /// The last entry of the retired database's Raft log. Among several members, the greatest
    /// position has the most complete chain.
    pub last_entry: RaftLogPosition,
    /// The error that kept the end of the log out of the backup, if there was one.
    pub log_error: Option<OfflineError>,
}

/// Writes a backup of the retired generation (a replaced database that was set aside) in `folder`.
/// If its disk is full, the work is done on a copy beside `file`. A fork needs a tokio runtime.
pub fn back_up_retired_generation(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<RetiredGenerationBackup, OfflineError> {
    match back_up_in_place(folder, file, progress) {
        Err(error) if error.is_disk_full() => {
            let copy = RetiredGenerationCopy::create(folder, file)?.ok_or(error)?;
            back_up_in_place(copy.path(), file, progress)
        }
        result => result,
    }
}

fn back_up_in_place(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<RetiredGenerationBackup, OfflineError> {
    let options = StoreOptions { state_history_blocks: u64::MAX, ..StoreOptions::default() };
    let store = Store::open_with_options(folder, options)?;
    let log_error = match apply_remaining_log(&store) {
        Err(error) if error.is_disk_full() => return Err(error),
        result => result.err(),
    };
    let applied = store.applied_position();
    // A damaged log is reported as `log_error`.
    let last_entry = summarize_member_log(&store.raft_log(), &applied)
        .map_or_else(|_| applied.position.unwrap_or_default(), |survivor| survivor.last_position);
    let backup =
        save_backup_to_file(&mut store.state_transfer_donor().for_backup(), file, progress)?;
    Ok(RetiredGenerationBackup { backup, last_entry, log_error })
}

/// Applies the entries that the database lacks. The stored commit index lags behind
/// acknowledgements, so later entries are applied too, up to the first that removes blocks: this
/// directory may have their only copy.
fn apply_remaining_log(store: &Store) -> Result<(), OfflineError> {
    let log = store.raft_log();
    let mut index = store.applied_index().map_or(0, |index| index + 1);
    let Some(last) = log.bounds()?.last.filter(|last| *last >= index) else { return Ok(()) };
    // The log holds every base value of a fork that its entries read.
    let base = ForkBaseTask::open(store, PersistentForkOptions::default()).map(|(base, _)| base);
    if let Some(base) = &base {
        store.set_fork_base(Arc::new(base.clone()));
    }
    let local = LocalBlockOptions::default();
    let options = ChainOptions { local, threads: None };
    let trie_memory_bytes = state_root::default_trie_memory_bytes();
    let backlog_limit = PersistBacklogLimit::new(trie_memory_bytes);
    let chain = chain::open_chain(store.clone(), options, trie_memory_bytes)?;
    chain.set_fork_backend(base);
    chain.restore_submitted_payloads()?;
    let committed = read_committed_index(&log)?;
    while index <= last {
        let records = log.read(index..last + 1, LOG_READ_BYTES_MAX)?;
        if records.first().is_none_or(|first| first.index != index) {
            return Err(ChainError::UndecodableLogEntry {
                index,
                source: std::io::ErrorKind::NotFound.into(),
            }
            .into());
        }
        for record in records {
            let entry = CommittedEntry::decode(index, &record.bytes);
            let entry =
                entry.map_err(|source| ChainError::UndecodableLogEntry { index, source })?;
            if committed < Some(index) && removes_blocks(&chain, &entry)? {
                return Err(OfflineError::UncommittedUnwind { index });
            }
            chain.apply_raft_entry(entry)?;
            index += 1;
            while !backlog_limit.has_capacity(store.unpersisted_backlog()) {
                store.persist()?;
            }
        }
    }
    Ok(())
}

fn removes_blocks(chain: &ReplicatedChain, entry: &CommittedEntry) -> Result<bool, OfflineError> {
    let CommittedEntryPayload::ApplicationData(bytes) = &entry.payload else { return Ok(false) };
    let Ok(decoded) = LogEntry::decode(bytes) else { return Ok(false) };
    Ok(PendingLogEntrySteps::new(chain, entry.position, decoded)?.removes_blocks())
}
