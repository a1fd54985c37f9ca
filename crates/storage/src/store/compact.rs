//! Compaction, which reclaims disk space. An MDBX file never shrinks on its own.

use crate::{
    SegmentSealPolicy, StorageError, Store, StoreOptions,
    datadir::{self, MDBX_DATA_FILE, disk_space},
    mdbx::{
        append::{TableFiller, filled_bytes_max},
        env::{MdbxEnv, MdbxReadTx},
    },
    tables::{ALL_SHARD_TABLES, CHAIN_TABLES, TableDefinition},
};
use blockraft_primitives::limits::LEADER_FREE_DISK_BYTES_MIN;
use serde::Serialize;
use signet_libmdbx::SyncMode;
use std::path::Path;

/// Name of the temporary subfolder into which an MDBX environment is copied.
const COMPACTION_FOLDER_NAME: &str = "compact.tmp";
/// Bytes that one MDBX transaction writes while a database is copied. Their pages stay below the
/// limit of dirty pages, so each is written once.
const COPY_BATCH_BYTES: usize = 4 << 20;

/// Disk usage of the chain and state before and after a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CompactionReport {
    /// Disk usage before the compaction, in bytes.
    pub bytes_before: u64,
    /// Disk usage after the compaction, in bytes.
    pub bytes_after: u64,
}

/// Compacts a data directory: moves all blocks into segment files and all buffered rows into their
/// tables, then replaces each MDBX environment of chain and state with a copy that has no free
/// pages. It may be interrupted at any point. `progress` gets a line for each step.
///
/// # Errors
/// [`StorageError::DataDirLocked`] while a node runs; [`StorageError::InsufficientSpace`] if a copy
/// does not fit beside its original.
pub fn compact_datadir(
    datadir: &Path,
    progress: impl Fn(&str),
) -> Result<CompactionReport, StorageError> {
    let options = StoreOptions::default();
    let store = Store::open_with_options(datadir, options)?;
    let generation = store.database().generation.clone();
    let lock = store.inner.dir_lock.clone();
    let shards = (0..usize::from(store.genesis().options.shards))
        .map(|index| generation.shard_folder(index));
    let environments: Vec<_> = [(generation.chain_folder(), CHAIN_TABLES)]
        .into_iter()
        .chain(shards.map(|p| (p, ALL_SHARD_TABLES)))
        .collect();
    let entry = |path: &Path| datadir::layout::ManagedDirEntry {
        path: path.to_owned(),
        layout: Some(datadir::DataFolderKind::MdbxEnv),
    };
    let size = || environments.iter().map(|(path, _)| entry(path).disk_bytes()).sum::<u64>();
    let bytes_before = size();
    let mut reported = None;
    while store.maintain_blocks(SegmentSealPolicy::AllBlocks)? {
        let sealed = store.database().chain.blocks.sealed_end()?;
        let head = store.head_number();
        let tenth = Some(10 * sealed / (head + 1));
        if std::mem::replace(&mut reported, tenth) != tenth {
            progress(&format!("{} of {head} blocks are in segments", sealed - 1));
        }
    }
    if store.buffer_usage().journal_bytes > 0 {
        progress("writing buffered state rows to their tables");
    }
    while store.buffer_usage().journal_bytes > 0 {
        store.sweep_buffers()?;
    }
    drop(store);
    for (path, tables) in &environments {
        progress(&format!("copying {}", path.display()));
        let copy = path.join(COMPACTION_FOLDER_NAME);
        datadir::remove_folder(&copy, datadir::DataFolderKind::MdbxEnv)?;
        let replaced = copy_environment(path, &copy, tables, options).and_then(|()| {
            datadir::rename_durably(&copy.join(MDBX_DATA_FILE), &path.join(MDBX_DATA_FILE))
        });
        datadir::remove_folder(&copy, datadir::DataFolderKind::MdbxEnv)?;
        replaced?;
    }
    drop(lock);
    Ok(CompactionReport { bytes_before, bytes_after: size() })
}

/// Copies the tables of an MDBX environment in key order, which packs its pages. Source and target
/// are closed when this returns.
fn copy_environment(
    from: &Path,
    to: &Path,
    tables: &[TableDefinition],
    options: StoreOptions,
) -> Result<(), StorageError> {
    let source = MdbxEnv::open(from, tables, SyncMode::Durable, options.map_bytes_max)?;
    let read_tx = source.begin_read()?;
    disk_space::require_free_space(
        from,
        total_table_bytes(&read_tx, tables)? + LEADER_FREE_DISK_BYTES_MIN,
    )?;
    copy_tables(&read_tx, to, tables, options, &|| Ok(()))
}

/// Returns an upper bound on the bytes that a copy of these tables takes.
pub(crate) fn total_table_bytes(
    read_tx: &MdbxReadTx<'_>,
    tables: &[TableDefinition],
) -> Result<u64, StorageError> {
    tables
        .iter()
        .map(|table| read_tx.table_size(*table).map(|size| filled_bytes_max(*table, size.bytes)))
        .sum()
}

/// Writes tables to a new environment, durably. `check_cancelled` runs before each MDBX
/// transaction, and its error aborts the copy.
pub(crate) fn copy_tables<E: From<StorageError>>(
    read_tx: &MdbxReadTx<'_>,
    to: &Path,
    tables: &[TableDefinition],
    options: StoreOptions,
    check_cancelled: &dyn Fn() -> Result<(), E>,
) -> Result<(), E> {
    let target = MdbxEnv::open(to, tables, SyncMode::SafeNoSync, options.map_bytes_max)?;
    for &table in tables {
        let mut rows = read_tx.cursor(table)?;
        let mut next = rows.first()?;
        while next.is_some() {
            check_cancelled()?;
            let tx = target.begin_write()?;
            let mut copy = TableFiller::new(tx.cursor(table)?, table);
            let mut bytes = 0;
            while let Some((key, value)) = next.take_if(|_| bytes < COPY_BATCH_BYTES) {
                copy.append(&key, &value)?;
                bytes += key.len() + value.len();
                next = rows.next()?;
            }
            copy.finish()?;
            tx.commit()?;
        }
    }
    Ok(target.sync()?)
}
