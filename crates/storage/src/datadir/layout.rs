//! The names of the files and folders that a node writes. Anything else belongs to the operator,
//! and is never moved or deleted.

use super::{
    CURRENT_GENERATION_FILE, DOWNLOAD_CURSOR_FILE, GENESIS_FILE, IDENTITY_FILE, INIT_FOLDER,
    LOCK_FILE, MDBX_DATA_FILE, RETIRED_INFO_FILE, TEMPORARY_SUFFIX, list_dir,
};
use crate::StorageError;
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The marker files in a data directory that describe its chain, and become invalid when that chain
/// is replaced.
pub(crate) const CHAIN_MARKER_FILES: [&str; 3] = ["HOLD", "INHERITED", "UNLOGGED"];
/// The file that records the retention of states. It outlives the chain.
pub(crate) const RETENTION_FILE: &str = "RETENTION";
/// The name prefix of the folder of a database from a state transfer or restore. The generation's
/// number follows it.
pub(super) const GENERATION_PREFIX: &str = "generation-";
/// The files of an MDBX environment.
pub(crate) const MDBX_FILES: [&str; 2] = [MDBX_DATA_FILE, "mdbx.lck"];

/// A kind of folder, which determines the names that the node writes in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataFolderKind {
    /// The folder of a chain and state database (a generation), or a data directory nested in
    /// another one.
    DataDir,
    /// The chain, a state shard, or a temporary MDBX environment.
    MdbxEnv,
    /// The folder of the Raft log's files.
    RaftLog,
    /// The folder of a chain's immutable block files (segments) and index files (runs).
    Segments,
    /// The folder of the snapshot files that earlier releases (disk format 3) wrote.
    Snapshots,
}

/// A file or folder that the node has written, and may therefore move or delete.
#[derive(Debug)]
pub(crate) struct ManagedDirEntry {
    pub(crate) path: PathBuf,
    /// The layout of a folder; `None` for a file.
    pub(crate) layout: Option<DataFolderKind>,
}

impl DataFolderKind {
    /// Returns the files and folders in `folder` that the node has written, sorted by name. A
    /// missing folder has none.
    pub(crate) fn managed_entries(
        self,
        folder: &Path,
    ) -> Result<Vec<ManagedDirEntry>, StorageError> {
        if !folder.is_dir() {
            return Ok(Vec::new());
        }
        let classify = |path: PathBuf| {
            let name = path.file_name()?.to_str()?;
            let layout = self.subfolder_layout(name).filter(|_| !path.is_file());
            let is_managed = layout.is_some() || (self.is_managed_file(name) && !path.is_dir());
            is_managed.then_some(ManagedDirEntry { path, layout })
        };
        Ok(list_dir(folder)?.into_iter().filter_map(classify).collect())
    }

    /// Returns whether the node has a file in `folder` or below it.
    pub(crate) fn has_managed_files(self, folder: &Path) -> bool {
        let entries = self.managed_entries(folder).unwrap_or_default();
        entries
            .iter()
            .any(|entry| entry.layout.is_none_or(|layout| layout.has_managed_files(&entry.path)))
    }

    fn is_managed_file(self, name: &str) -> bool {
        let is_temporary = name.ends_with(TEMPORARY_SUFFIX);
        let name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name);
        let is_numbered = |digits, extension| {
            name.strip_suffix(extension).is_some_and(|stem| is_fixed_width_number(stem, digits))
        };
        match self {
            Self::DataDir => {
                [
                    LOCK_FILE,
                    GENESIS_FILE,
                    IDENTITY_FILE,
                    RETENTION_FILE,
                    DOWNLOAD_CURSOR_FILE,
                    RETIRED_INFO_FILE,
                    CURRENT_GENERATION_FILE,
                ]
                .contains(&name)
                    || CHAIN_MARKER_FILES.contains(&name)
                    || (is_temporary && name == "input.snapshot")
            }
            Self::MdbxEnv => MDBX_FILES.contains(&name),
            Self::RaftLog => {
                MDBX_FILES.contains(&name)
                    || ["COMMITTED", "INSTALLING", "QUARANTINE"].contains(&name)
                    || is_numbered(10, ".wal")
            }
            Self::Segments => is_numbered(10, ".blocks") || is_numbered(10, ".index"),
            Self::Snapshots => is_numbered(20, ".snapshot"),
        }
    }

    fn subfolder_layout(self, name: &str) -> Option<Self> {
        let is_shard =
            name.strip_prefix("state-").is_some_and(|index| is_fixed_width_number(index, 2));
        match (self, name) {
            (Self::DataDir, "log") => Some(Self::RaftLog),
            (Self::DataDir, INIT_FOLDER) => Some(Self::DataDir),
            (Self::DataDir, _) if name == "chain" || is_shard => Some(Self::MdbxEnv),
            (Self::DataDir, _) => parse_generation_number(Path::new(name)).map(|_| Self::DataDir),
            (Self::MdbxEnv, "segments") => Some(Self::Segments),
            (Self::MdbxEnv, "compact.tmp") | (Self::RaftLog, "format.tmp") => Some(Self::MdbxEnv),
            _ => None,
        }
    }
}

impl ManagedDirEntry {
    /// Returns the disk space of the node's files in this entry, in bytes. Holes and unreadable
    /// files do not count.
    pub(crate) fn disk_bytes(&self) -> u64 {
        match self.layout {
            Some(layout) => {
                layout.managed_entries(&self.path).iter().flatten().map(Self::disk_bytes).sum()
            }
            None => self.path.metadata().map_or(0, |metadata| metadata.blocks() * 512),
        }
    }

    /// Returns the path of this entry's name in another folder.
    pub(crate) fn path_in(&self, folder: &Path) -> PathBuf {
        folder.join(self.path.file_name().unwrap_or_default())
    }
}

/// Returns whether `text` is a decimal number of exactly this many digits.
pub(crate) fn is_fixed_width_number(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the positive number that follows `prefix` in a path's name, unless it has a sign or
/// leading zeros.
pub(crate) fn parse_number_suffix(prefix: &str, path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_prefix(prefix)?;
    digits.parse().ok().filter(|_| !digits.starts_with(['0', '+']))
}

/// Returns the number in the name of a database folder `generation-N`.
pub(super) fn parse_generation_number(path: &Path) -> Option<u64> {
    parse_number_suffix(GENERATION_PREFIX, path)
}
