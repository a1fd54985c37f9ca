//! The format number of a data directory.
//!
//! Every release reads the number from the MDBX environment in the log's folder before it uses the
//! directory, and refuses a format that it does not know. The environment holds nothing else.

use super::files::RaftLogFolder;
use crate::{
    StorageError, StoreOptions,
    datadir::{self, MDBX_DATA_FILE},
    mdbx::env::MdbxEnv,
    tables::{JOURNALLED_FORMAT_VERSION, LOG_META, LOG_TABLES},
};
use parking_lot::Mutex;
use signet_libmdbx::SyncMode;
use std::{
    os::unix::fs::{MetadataExt, chown},
    path::Path,
};

/// The disk format version of the data directories that this program reads and writes.
const DIRECTORY_FORMAT: u32 = 4;
/// The format number that keeps earlier releases from opening a format 4 directory, because they
/// would delete the databases that were set aside in it.
const DOWNGRADE_FENCE_FORMAT: u32 = 5;

const VERSION_KEY: &[u8] = b"version";
/// The folder in which a new MDBX environment is built before it replaces the old one.
const TEMPORARY_FOLDER: &str = "format.tmp";
/// The address space, and so the largest size, of the MDBX environment that holds only the format
/// version.
const FORMAT_MAP_BYTES: usize = 1 << 20;

/// Checks the disk format version in the Raft log's folder, or writes it if the folder has none.
///
/// # Errors
/// [`StorageError::UnsupportedVersion`] for another format.
pub(super) fn verify_or_write_format(
    folder: &RaftLogFolder,
    map_bytes_max: usize,
) -> Result<(), StorageError> {
    match read_version(folder, map_bytes_max)? {
        Some(DIRECTORY_FORMAT | DOWNGRADE_FENCE_FORMAT | JOURNALLED_FORMAT_VERSION) => {
            datadir::remove_folder(
                &folder.path.join(TEMPORARY_FOLDER),
                datadir::DataFolderKind::MdbxEnv,
            )
        }
        Some(got) => {
            let location = folder.path.display().to_string();
            Err(StorageError::UnsupportedVersion { location, got, expected: DIRECTORY_FORMAT })
        }
        None => write_format(folder),
    }
}

/// Switches between [`DIRECTORY_FORMAT`] and [`DOWNGRADE_FENCE_FORMAT`], which earlier releases
/// refuse to open. Any other format is left unchanged.
pub(crate) fn set_downgrade_fence(
    path: &Path,
    options: StoreOptions,
    is_fenced: bool,
) -> Result<(), StorageError> {
    let folder = &super::new_log_folder(path, options);
    match (read_version(folder, options.map_bytes_max)?, is_fenced) {
        (None | Some(DIRECTORY_FORMAT), true) => write_version(folder, DOWNGRADE_FENCE_FORMAT),
        (Some(DOWNGRADE_FENCE_FORMAT), false) => write_format(folder),
        _ => Ok(()),
    }
}

/// Sets [`JOURNALLED_FORMAT_VERSION`] while a shard may have a journal. The tools of earlier
/// releases would take such a shard for damaged, and rebuild it. Afterwards the format is
/// [`DOWNGRADE_FENCE_FORMAT`], until [`set_downgrade_fence`] finds that unnecessary.
pub(crate) fn set_journal_fence(
    path: &Path,
    options: StoreOptions,
    is_fenced: bool,
) -> Result<(), StorageError> {
    // Two generations may be open, and a process can open an MDBX environment only once.
    static WRITER: Mutex<()> = Mutex::new(());

    if !options.is_durable {
        return Ok(());
    }
    let _writer = WRITER.lock();
    let folder = &super::new_log_folder(path, options);
    match (read_version(folder, options.map_bytes_max)?, is_fenced) {
        (Some(DIRECTORY_FORMAT | DOWNGRADE_FENCE_FORMAT), true) => {
            write_version(folder, JOURNALLED_FORMAT_VERSION)
        }
        (Some(JOURNALLED_FORMAT_VERSION), false) => write_version(folder, DOWNGRADE_FENCE_FORMAT),
        _ => Ok(()),
    }
}

/// Reads the directory's format number. Returns `None` for a new folder, and if an earlier release
/// was killed while it created the environment.
fn read_version(folder: &RaftLogFolder, map_bytes_max: usize) -> Result<Option<u32>, StorageError> {
    if !folder.path.join(MDBX_DATA_FILE).exists() {
        return Ok(None);
    }
    let env = open_format_env(folder, &folder.path, map_bytes_max)?;
    let tx = env.begin_read()?;
    let version = tx.get(LOG_META, VERSION_KEY)?;
    Ok(version.map(|bytes| bytes[..].try_into().map_or(0, u32::from_be_bytes)))
}

pub(crate) fn open_format_env(
    folder: &RaftLogFolder,
    path: &Path,
    map_bytes_max: usize,
) -> Result<MdbxEnv, StorageError> {
    let sync = if folder.is_durable { SyncMode::Durable } else { SyncMode::UtterlyNoSync };
    MdbxEnv::open(path, LOG_TABLES, sync, map_bytes_max).map_err(StorageError::into_unrepairable)
}

/// Replaces the MDBX environment in the Raft log's folder with one that holds only the current
/// format version.
pub(crate) fn write_format(folder: &RaftLogFolder) -> Result<(), StorageError> {
    write_version(folder, DIRECTORY_FORMAT)
}

fn write_version(folder: &RaftLogFolder, version: u32) -> Result<(), StorageError> {
    let temporary = folder.path.join(TEMPORARY_FOLDER);
    datadir::remove_folder(&temporary, datadir::DataFolderKind::MdbxEnv)?;
    {
        let env = open_format_env(folder, &temporary, FORMAT_MAP_BYTES)?;
        let tx = env.begin_write()?;
        tx.put(LOG_META, VERSION_KEY, &version.to_be_bytes())?;
        tx.commit()?;
    }
    // A command that runs as root must leave the file to the node's user, also on a linked volume.
    // Other users cannot change the owner, and need not.
    if let Ok(old) = folder.path.join(MDBX_DATA_FILE).metadata() {
        let _ = chown(temporary.join(MDBX_DATA_FILE), Some(old.uid()), Some(old.gid()));
    }
    fail::fail_point!("log-format-built");
    datadir::rename_durably(&temporary.join(MDBX_DATA_FILE), &folder.path.join(MDBX_DATA_FILE))?;
    fail::fail_point!("log-format-replaced");
    datadir::remove_folder(&temporary, datadir::DataFolderKind::MdbxEnv)?;
    datadir::sync_dir(folder.path.parent().unwrap_or(&folder.path))
}
