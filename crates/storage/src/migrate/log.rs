//! Migrates the Raft log of disk format 3, an MDBX table, into files.
//!
//! The entries are copied and read back. One rename then replaces the environment with one that
//! holds only the new format number. Until that rename the old log is untouched, and an interrupted
//! migration starts over.

use super::{Progress, explain_full_disk};
use crate::{
    RaftLog, StorageError, StoreOptions,
    datadir::{DirLock, disk},
    log::{
        files::{Appender, FIRST_FILE, Folder},
        folder, format,
        frame::{Action, EntryInfo, Frame, Marks, Place},
        recovery,
    },
    mdbx::{codec::decode_u64, env::ReadTx},
    tables::{LOG_ENTRIES, LOG_META},
};
use blockraft_primitives::limits::START_DISK_BYTES_MIN;
use bytes::Bytes;
use std::{fs::File, os::unix::fs::FileExt, path::Path, sync::Arc};

/// Bytes of entries that the migration writes at a time.
const BATCH_BYTES: usize = 4 << 20;

/// Opens the log, after migrating it if it has format 3.
pub(crate) fn open(
    path: &Path,
    options: StoreOptions,
    lock: &Arc<DirLock>,
) -> Result<RaftLog, StorageError> {
    with_migration(path, options, || RaftLog::open(path, options, lock.clone()))
}

/// Runs `open` on the log's folder. If it reports format 3, migrates the log and runs it again.
pub(crate) fn with_migration<T>(
    path: &Path,
    options: StoreOptions,
    open: impl Fn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    match open() {
        Err(StorageError::Version { got: 3, .. }) => {}
        result => return result,
    }
    let folder = folder(path, options);
    {
        let env = format::open_env(&folder, path, options.map_bytes_max)?;
        let tx = env.read()?;
        let needed = tx.table_size(LOG_ENTRIES)?.bytes + START_DISK_BYTES_MIN;
        folder.remove_below(u32::MAX)?;
        disk::require(path, needed)
            .and_then(|()| copy_log(&tx, &folder))
            .map_err(|error| explain_full_disk(error, needed))?;
    }
    format::write_format(&folder)?;
    open()
}

/// Copies the log into files. Entries keep their checksums, so a damaged one is still detected.
fn copy_log(tx: &ReadTx<'_>, folder: &Folder) -> Result<(), StorageError> {
    let total = tx.table_size(LOG_ENTRIES)?.entries;
    tracing::info!(
        "migrating the data directory to format 4; releases that use format 3 will no longer be able to open it"
    );
    let mut progress = Progress::start("log entries copied", total);
    let marks = read_marks(tx)?;
    let mut appender =
        Appender::open(folder.clone(), Place { file: FIRST_FILE, offset: 0 }, false)?;
    let mut table = tx.cursor(LOG_ENTRIES)?;
    let mut next = table.first()?;
    let first = next.as_ref().map(|(key, _)| decode_u64("log entry key", key)).transpose()?;
    let first = first.unwrap_or(0);
    let mut copied = 0;
    while next.is_some() {
        let action = Action::WriteFrom(first + copied);
        let mut entries = Vec::new();
        let mut bytes = Vec::new();
        while bytes.len() < BATCH_BYTES
            && let Some((key, value)) = next.take()
        {
            let index = first + copied;
            let stored = value.split_first_chunk().filter(|_| key[..] == index.to_be_bytes());
            let (checksum, entry) = stored.ok_or_else(|| {
                StorageError::beyond_repair(
                    format!("log entry {index}"),
                    "the log entry is missing",
                )
            })?;
            let checksum = u32::from_be_bytes(*checksum);
            entries.push(EntryInfo { length: entry.len() as u32, checksum });
            bytes.extend_from_slice(entry);
            copied += 1;
            next = table.next()?;
        }
        let frame = Frame { action, marks: marks.clone(), entries };
        let place = appender.append(&frame, [&bytes[..]].into_iter())?;
        verify_batch(&folder.file(place.file), place.offset, &bytes)?;
        fail::fail_point!("log-migration-batch-copied");
        progress.report(copied);
    }
    // Write the metadata even if the log has no entries.
    appender.append(&Frame { marks, ..Frame::default() }, [].into_iter())?;
    drop(appender);
    // Recovery verifies the frames. The last one has no entries, so none of them can pass for a
    // torn write.
    recovery::recover(folder).map(drop)
}

/// Fails unless the file has `expected` at `offset`.
fn verify_batch(path: &Path, offset: u64, expected: &[u8]) -> Result<(), StorageError> {
    let mut written = vec![0; expected.len()];
    File::open(path)
        .and_then(|file| file.read_exact_at(&mut written, offset))
        .map_err(|error| StorageError::io(path, error))?;
    if written != expected {
        let problem =
            "the copy differs from the data that was written. Check the disk, and restart the node";
        return Err(StorageError::corrupt(path.display().to_string(), problem));
    }
    Ok(())
}

fn read_marks(tx: &ReadTx<'_>) -> Result<Marks, StorageError> {
    let value = |key: &str| {
        let value = tx.get(LOG_META, key.as_bytes())?;
        Ok::<_, StorageError>(value.map(|value| Bytes::copy_from_slice(&value)))
    };
    let purged = value("purged")?.map(|bytes| {
        let index = decode_u64("log meta purged", bytes.get(..8).unwrap_or_default())?;
        Ok::<_, StorageError>((index, bytes.slice(8..)))
    });
    let needed = value("needed")?.map(|index| decode_u64("log meta needed", &index));
    Ok(Marks {
        vote: value("vote")?,
        committed: value("committed")?,
        purged: purged.transpose()?,
        needed: needed.transpose()?,
        first_file: FIRST_FILE,
    })
}
