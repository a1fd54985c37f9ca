//! Migrates the Raft log of disk format 3, an MDBX table, into files.
//!
//! The entries are copied and read back. One rename then replaces the environment with one that
//! holds only the new format number. Until that rename the old log is untouched, and an interrupted
//! migration starts over.

use super::{MigrationProgress, explain_full_disk};
use crate::{
    RaftLog, StorageError, StoreOptions,
    datadir::{DataDirLock, disk_space},
    log::{
        files::{FIRST_FILE_NUMBER, LogFileAppender, RaftLogFolder},
        format_version,
        frame::{LogEntryInfo, LogFilePosition, RaftLogFrame, RaftLogFrameAction, RaftLogMetadata},
        new_log_folder, recovery,
    },
    mdbx::{codec::decode_u64, env::MdbxReadTx},
    tables::{LOG_ENTRIES, LOG_META},
};
use blockraft_primitives::limits::STARTUP_FREE_DISK_BYTES_MIN;
use bytes::Bytes;
use std::{fs::File, os::unix::fs::FileExt, path::Path, sync::Arc};

/// Bytes of entries that the migration writes at a time.
const LOG_MIGRATION_BATCH_BYTES: usize = 4 << 20;

/// Opens the log, after migrating it if it has format 3.
pub(crate) fn open_or_migrate_log(
    path: &Path,
    options: StoreOptions,
    lock: &Arc<DataDirLock>,
) -> Result<RaftLog, StorageError> {
    with_log_migration(path, options, || RaftLog::open(path, options, lock.clone()))
}

/// Runs `open` on the log's folder. If it reports format 3, migrates the log and runs it again.
pub(crate) fn with_log_migration<T>(
    path: &Path,
    options: StoreOptions,
    open: impl Fn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    match open() {
        Err(StorageError::UnsupportedVersion { got: 3, .. }) => {}
        result => return result,
    }
    let folder = new_log_folder(path, options);
    {
        let env = format_version::open_format_env(&folder, path, options.map_bytes_max)?;
        let tx = env.begin_read()?;
        let needed = tx.table_size(LOG_ENTRIES)?.bytes + STARTUP_FREE_DISK_BYTES_MIN;
        folder.remove_files_below(u32::MAX)?;
        disk_space::require_free_space(path, needed)
            .and_then(|()| copy_legacy_log(&tx, &folder))
            .map_err(|error| explain_full_disk(error, needed))?;
    }
    format_version::write_format(&folder)?;
    open()
}

/// Copies the Raft log from the MDBX table of disk format 3 into log files. Entries keep their
/// checksums, so a damaged one is still detected.
fn copy_legacy_log(tx: &MdbxReadTx<'_>, folder: &RaftLogFolder) -> Result<(), StorageError> {
    let total = tx.table_size(LOG_ENTRIES)?.entries;
    tracing::info!(
        "migrating the data directory to format 4; releases that use format 3 will no longer be able to open it"
    );
    let mut progress = MigrationProgress::start("log entries copied", total);
    let marks = read_legacy_log_metadata(tx)?;
    let mut appender = LogFileAppender::open(
        folder.clone(),
        LogFilePosition { file_number: FIRST_FILE_NUMBER, offset: 0 },
        false,
    )?;
    let mut table = tx.cursor(LOG_ENTRIES)?;
    let mut next = table.first()?;
    let first = next.as_ref().map(|(key, _)| decode_u64("log entry key", key)).transpose()?;
    let first = first.unwrap_or(0);
    let mut copied = 0;
    while next.is_some() {
        let action = RaftLogFrameAction::WriteFrom(first + copied);
        let mut entries = Vec::new();
        let mut bytes = Vec::new();
        while bytes.len() < LOG_MIGRATION_BATCH_BYTES
            && let Some((key, value)) = next.take()
        {
            let index = first + copied;
            let stored = value.split_first_chunk().filter(|_| key[..] == index.to_be_bytes());
            let (checksum, entry) = stored.ok_or_else(|| {
                StorageError::unrepairable(format!("log entry {index}"), "the log entry is missing")
            })?;
            let checksum = u32::from_be_bytes(*checksum);
            entries.push(LogEntryInfo { length: entry.len() as u32, checksum });
            bytes.extend_from_slice(entry);
            copied += 1;
            next = table.next()?;
        }
        let frame = RaftLogFrame { action, marks: marks.clone(), entries };
        let place = appender.append(&frame, [&bytes[..]].into_iter())?;
        verify_batch(&folder.file_path(place.file_number), place.offset, &bytes)?;
        fail::fail_point!("log-migration-batch-copied");
        progress.report(copied);
    }
    // Write the metadata even if the log has no entries.
    appender.append(&RaftLogFrame { marks, ..RaftLogFrame::default() }, [].into_iter())?;
    drop(appender);
    // Recovery verifies the frames. The last one has no entries, so none of them can pass for a
    // torn write.
    recovery::recover_log(folder).map(drop)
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

fn read_legacy_log_metadata(tx: &MdbxReadTx<'_>) -> Result<RaftLogMetadata, StorageError> {
    let value = |key: &str| {
        let value = tx.get(LOG_META, key.as_bytes())?;
        Ok::<_, StorageError>(value.map(|value| Bytes::copy_from_slice(&value)))
    };
    let purged = value("purged")?.map(|bytes| {
        let index = decode_u64("log meta purged", bytes.get(..8).unwrap_or_default())?;
        Ok::<_, StorageError>((index, bytes.slice(8..)))
    });
    let needed = value("needed")?.map(|index| decode_u64("log meta needed", &index));
    Ok(RaftLogMetadata {
        vote: value("vote")?,
        committed: value("committed")?,
        purged: purged.transpose()?,
        needed: needed.transpose()?,
        first_file: FIRST_FILE_NUMBER,
    })
}
