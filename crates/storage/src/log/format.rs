//! The format of a data directory, and the migration from format 3.
//!
//! Every release reads the format from the MDBX environment in the log's folder before it uses the directory. Format 3 kept
//! the log in that environment, too. Now it holds only the number, by which earlier releases refuse the directory.
//!
//! The migration copies the log into files, and then replaces the environment with one rename. Until that rename the old log
//! is untouched, and an interrupted migration begins again.

use super::{
    files::{Appender, FIRST_FILE, Folder},
    frame::{Action, EntryInfo, Frame, Marks, Place},
};
use crate::{
    StorageError,
    datadir::{self, DATA_FILE, disk},
    mdbx::{
        codec::decode_u64,
        env::{Env, ReadTx},
    },
    tables::{LOG_ENTRIES, LOG_META, LOG_TABLES},
};
use blockraft_primitives::limits::START_DISK_BYTES_MIN;
use bytes::Bytes;
use signet_libmdbx::SyncMode;
use std::path::Path;

/// The format of the data directories that this program writes.
const DIRECTORY_FORMAT: u32 = 4;
/// The format whose log is an MDBX table.
const MDBX_LOG_FORMAT: u32 = 3;

const VERSION: &[u8] = b"version";
/// The folder in which the new environment is made.
const UNFINISHED: &str = "format.tmp";
/// The address space, and so the largest size, of an environment that holds only the format.
const FORMAT_MAP_BYTES: usize = 1 << 20;
/// Bytes of entries that the migration writes at a time.
const BATCH_BYTES: usize = 4 << 20;

/// Brings the log's folder to the current format: makes it, or migrates it.
///
/// # Errors
/// [`StorageError::Version`] for a format that is neither the current one nor 3.
pub(super) fn prepare(folder: &Folder, map_bytes_max: usize) -> Result<(), StorageError> {
    if folder.path.join(DATA_FILE).exists() {
        let env = open_env(folder, &folder.path, map_bytes_max)?;
        let tx = env.read()?;
        let version = tx.get(LOG_META, VERSION)?;
        match version.map(|bytes| bytes[..].try_into().map_or(0, u32::from_be_bytes)) {
            Some(DIRECTORY_FORMAT) => return datadir::remove_dir(&folder.path.join(UNFINISHED)),
            Some(MDBX_LOG_FORMAT) => copy_log(&tx, folder)?,
            // An earlier release was killed while it made the environment.
            None => {}
            Some(got) => {
                let place = folder.path.display().to_string();
                return Err(StorageError::Version { place, got, expected: DIRECTORY_FORMAT });
            }
        }
    }
    write_format(folder)
}

fn open_env(folder: &Folder, path: &Path, map_bytes_max: usize) -> Result<Env, StorageError> {
    let sync = if folder.is_durable { SyncMode::Durable } else { SyncMode::UtterlyNoSync };
    Env::open(path, LOG_TABLES, sync, map_bytes_max).map_err(StorageError::of_unrepairable_env)
}

/// Replaces the existing environment with one that holds only the current format version.
fn write_format(folder: &Folder) -> Result<(), StorageError> {
    let unfinished = folder.path.join(UNFINISHED);
    datadir::remove_dir(&unfinished)?;
    {
        let env = open_env(folder, &unfinished, FORMAT_MAP_BYTES)?;
        let tx = env.write()?;
        tx.put(LOG_META, VERSION, &DIRECTORY_FORMAT.to_be_bytes())?;
        tx.commit()?;
    }
    fail::fail_point!("log-format-built");
    datadir::rename(&unfinished.join(DATA_FILE), &folder.path.join(DATA_FILE))?;
    fail::fail_point!("log-format-replaced");
    datadir::remove_dir(&unfinished)?;
    datadir::sync_dir(folder.path.parent().unwrap_or(&folder.path))
}

/// Copies the log of format 3 into files. Entries keep their checksums, so a damaged one is still found.
fn copy_log(tx: &ReadTx<'_>, folder: &Folder) -> Result<(), StorageError> {
    folder.remove_below(u32::MAX)?;
    let size = tx.table_size(LOG_ENTRIES)?;
    disk::require(&folder.path, size.bytes + START_DISK_BYTES_MIN)?;
    let total = size.entries;
    tracing::info!(
        entries = total,
        "migrating the data directory to format {DIRECTORY_FORMAT}, which earlier releases do not open: copying the log"
    );
    let marks = read_marks(tx)?;
    let mut appender =
        Appender::open(folder.clone(), Place { file: FIRST_FILE, offset: 0 }, false)?;
    let mut table = tx.cursor(LOG_ENTRIES)?;
    let mut next = table.first()?;
    let first = next.as_ref().map(|(key, _)| decode_u64("log entry key", key)).transpose()?;
    let (first, mut copied, mut tenths_logged) = (first.unwrap_or(0), 0, 0);
    while next.is_some() {
        let action = Action::WriteFrom(first + copied);
        let (mut entries, mut bytes) = (Vec::new(), Vec::new());
        while bytes.len() < BATCH_BYTES
            && let Some((key, value)) = next.take()
        {
            let index = first + copied;
            let stored = value.split_first_chunk().filter(|_| key[..] == index.to_be_bytes());
            let (checksum, entry) = stored.ok_or_else(|| {
                StorageError::beyond_repair(format!("log entry {index}"), "it is missing")
            })?;
            let checksum = u32::from_be_bytes(*checksum);
            entries.push(EntryInfo { length: entry.len() as u32, checksum });
            bytes.extend_from_slice(entry);
            copied += 1;
            next = table.next()?;
        }
        appender
            .append(&Frame { action, marks: marks.clone(), entries }, [&bytes[..]].into_iter())?;
        fail::fail_point!("log-migration-batch-copied");
        let tenths = copied * 10 / total.max(1);
        if tenths > tenths_logged {
            tracing::info!(
                "migrating the data directory: {copied} of {total} log entries are copied"
            );
            tenths_logged = tenths;
        }
    }
    // A log without entries has marks, too.
    appender.append(&Frame { marks, ..Frame::default() }, [].into_iter()).map(drop)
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
