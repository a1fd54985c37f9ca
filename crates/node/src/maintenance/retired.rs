//! Turns a retired generation into a backup.

use crate::{
    ForkOptions, NodeError,
    chain::{self, BlockOptions, Chain, persister::has_room, trie},
    development::fork::BaseMaintenance,
};
use blockraft_primitives::LogEntry;
use blockraft_raft::{AppliedEntry, Payload, committed_index};
use blockraft_replica::{LocalOptions, Transition};
use blockraft_storage::{
    Store, StoreOptions,
    transfer::{
        Progress,
        backup::{Saved, save_to_file},
    },
};
use std::{path::Path, sync::Arc};

/// Bytes of entries that are read from the log at once.
const READ_BYTES_MAX: usize = 4 << 20;

/// Writes a backup of the retired generation in `folder`. Also returns the error that kept the end of its log out of the backup,
/// if there was one. A fork needs a tokio runtime.
pub fn save_retired(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<(Saved, Option<NodeError>), NodeError> {
    let options = StoreOptions { history_blocks: u64::MAX, ..StoreOptions::default() };
    let store = Store::open_with(folder, options)?;
    let log_error = apply_log(&store).err();
    Ok((save_to_file(&mut store.donor().for_backup(), file, progress)?, log_error))
}

/// Applies the entries that the database lacks. The stored commit index lags behind acknowledgements, so later entries are
/// applied too, up to the first that removes blocks: this directory may have their only copy.
fn apply_log(store: &Store) -> Result<(), NodeError> {
    let (log, mut index) = (store.raft_log(), store.applied_index().map_or(0, |index| index + 1));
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
