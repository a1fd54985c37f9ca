//! Turns a retired generation into a backup.

use crate::{
    ForkOptions, NodeError,
    chain::{self, BlockOptions, Chain, persister::has_room, trie},
    development::fork::BaseMaintenance,
};
use blockraft_primitives::{LogEntry, LogPosition};
use blockraft_raft::{AppliedEntry, Payload, committed_index, survey};
use blockraft_replica::{LocalOptions, Transition};
use blockraft_storage::{
    RetiredCopy, Store, StoreOptions,
    transfer::{
        Progress,
        backup::{Saved, save_to_file},
    },
};
use std::{path::Path, sync::Arc};

/// The maximum size in bytes of the entries that are read from the log at once.
const READ_BYTES_MAX: usize = 4 << 20;

/// The backup of a retired generation.
#[derive(Debug)]
pub struct SavedRetired {
    /// The backup file's last block and size.
    pub backup: Saved,
    /// The last entry of the generation's log. Among several members, the greatest position has the
    /// most complete chain.
    pub last_entry: LogPosition,
    /// The error that kept the end of the log out of the backup, if there was one.
    pub log_error: Option<NodeError>,
}

/// Writes a backup of the retired generation in `folder`. If its disk is full, the work is done on
/// a copy beside `file`. A fork needs a tokio runtime.
pub fn save_retired(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<SavedRetired, NodeError> {
    match save_in_place(folder, file, progress) {
        Err(error) if error.is_disk_full() => {
            let copy = RetiredCopy::create(folder, file)?.ok_or(error)?;
            save_in_place(copy.path(), file, progress)
        }
        result => result,
    }
}

fn save_in_place(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<SavedRetired, NodeError> {
    let options = StoreOptions { history_blocks: u64::MAX, ..StoreOptions::default() };
    let store = Store::open_with(folder, options)?;
    let log_error = match apply_log(&store) {
        Err(error) if error.is_disk_full() => return Err(error),
        result => result.err(),
    };
    let applied = store.applied();
    // A damaged log is reported as `log_error`.
    let last_entry = survey(&store.raft_log(), &applied)
        .map_or_else(|_| applied.position.unwrap_or_default(), |survivor| survivor.last);
    let backup = save_to_file(&mut store.donor().for_backup(), file, progress)?;
    Ok(SavedRetired { backup, last_entry, log_error })
}

/// Applies the entries that the database lacks. The stored commit index lags behind
/// acknowledgements, so later entries are applied too, up to the first that removes blocks: this
/// directory may have their only copy.
fn apply_log(store: &Store) -> Result<(), NodeError> {
    let log = store.raft_log();
    let mut index = store.applied_index().map_or(0, |index| index + 1);
    let Some(last) = log.bounds()?.last.filter(|last| *last >= index) else { return Ok(()) };
    // The log holds every base value of a fork that its entries read.
    let base = BaseMaintenance::open(store, ForkOptions::default())?.map(|(base, _)| base);
    if let Some(base) = &base {
        store.set_base(Arc::new(base.clone()));
    }
    let local = LocalOptions { block_time_ms: None, fee_recipient: None };
    let options = BlockOptions { local, threads: None };
    let (chain, _) = chain::open(store.clone(), options, trie::default_memory_bytes())?;
    chain.set_fork(base);
    chain.restore_named()?;
    let committed = committed_index(&log)?;
    while index <= last {
        let records = log.read(index..last + 1, READ_BYTES_MAX)?;
        if records.first().is_none_or(|first| first.index != index) {
            return Err(NodeError::LogRecord {
                index,
                source: std::io::ErrorKind::NotFound.into(),
            });
        }
        for record in records {
            let entry = AppliedEntry::decode(index, &record.bytes);
            let entry = entry.map_err(|source| NodeError::LogRecord { index, source })?;
            if committed < Some(index) && removes_blocks(&chain, &entry)? {
                return Err(NodeError::UncommittedUnwind { index });
            }
            chain.apply_entry(entry)?;
            index += 1;
            while !has_room(store) {
                store.persist()?;
            }
        }
    }
    Ok(())
}

fn removes_blocks(chain: &Chain, entry: &AppliedEntry) -> Result<bool, NodeError> {
    let Payload::Entry(bytes) = &entry.payload else { return Ok(false) };
    let Ok(decoded) = LogEntry::decode(bytes) else { return Ok(false) };
    Ok(Transition::new(chain, entry.position, decoded)?.removes_blocks())
}
