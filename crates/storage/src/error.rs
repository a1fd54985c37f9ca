//! Storage errors.

use alloy_primitives::B256;
use blockraft_genesis::GenesisError;
use blockraft_primitives::{NodeId, StateReadError};
use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// The remedies for a missing or damaged `genesis.json`.
pub(crate) const GENESIS_ADVICE: &str = "Put the file back, copy it from another member's data \
    directory, or create a new data directory from the chain's original genesis file and copy it \
    from there";

/// An error of the store. A failed write means that this node must stop, unless
/// [`Self::is_out_of_space`] returns `true`.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file that the data directory needs cannot be opened.
    #[error("cannot open {} (put the file back, or let this user read and write it): {source}", path.display())]
    Inaccessible {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// An MDBX call failed.
    #[error("{}: {action}: {source}", path.display())]
    Mdbx {
        /// The path of the MDBX environment.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The underlying MDBX error.
        source: signet_libmdbx::MdbxError,
    },
    /// An MDBX environment has reached the maximum size that it was opened with. Unwritten data
    /// stays queued.
    #[error("{}: the database has reached its maximum size, which is the size that its disk had \
             when the node started: restart the node", path.display())]
    MapFull {
        /// The path of the MDBX environment.
        path: PathBuf,
    },
    /// The file system has no space left. Unwritten data stays queued.
    #[error("{}: no space left on device", path.display())]
    DiskFull {
        /// The path of the MDBX environment or file that was being written.
        path: PathBuf,
    },
    /// A temporary file for the accounts of a genesis cannot be written or read.
    #[error("cannot sort the accounts on disk: {0}")]
    TemporaryFile(io::Error),
    /// There is not enough free space to start an operation. Nothing was written.
    #[error("{}: too little space on this disk: {} MiB are free, {} MiB are needed", path.display(), free >> 20, needed.div_ceil(1 << 20))]
    InsufficientSpace {
        /// A file or directory on the disk that lacks space.
        path: PathBuf,
        /// The free space in bytes.
        free: u64,
        /// The required space in bytes.
        needed: u64,
    },
    /// The disk is too full to finish the migration of a directory from an earlier format. No data
    /// is lost.
    #[error(
        "{cause}. The data directory is being migrated from disk format 3, which takes up to {} MiB more: free some space and \
         run the command again to continue",
        needed.div_ceil(1 << 20)
    )]
    MigrationOutOfSpace {
        /// The error of the write, or of the check before it.
        cause: Box<Self>,
        /// An estimate of the disk space that the rest of the migration step takes, in bytes.
        needed: u64,
    },
    /// The directory has the maximum number of retired generations (databases that were set aside).
    #[error(
        "the data directory already has {count} retired generations (copies of abandoned chains), \
         which is the limit"
    )]
    TooManyRetiredGenerations {
        /// The number of databases that have been set aside in `retired/`.
        count: usize,
    },
    /// Another process has the directory open.
    #[error("data directory {} is in use by another process: stop that process, or use another \
             --datadir", datadir.display())]
    DataDirLocked {
        /// The data directory.
        datadir: PathBuf,
    },
    /// The directory was never initialised.
    #[error("{} is not a data directory: {missing} is missing (run `blockraft init` first)", datadir.display())]
    NotInitialised {
        /// The data directory.
        datadir: PathBuf,
        /// The name of the missing file.
        missing: &'static str,
    },
    /// The data directory holds a chain with another genesis.
    #[error("data directory {} belongs to the chain with genesis hash {got}, not {expected}: use \
             that chain's genesis file, or another --datadir", datadir.display())]
    GenesisMismatch {
        /// The data directory.
        datadir: PathBuf,
        /// The genesis hash found in the directory.
        got: B256,
        /// The expected genesis hash.
        expected: B256,
    },
    /// The directory belongs to another member.
    #[error("data directory {} belongs to node {got}, not {expected}: use that node id, or another --datadir", datadir.display())]
    NodeIdMismatch {
        /// The data directory.
        datadir: PathBuf,
        /// The node id that is recorded in the directory.
        got: NodeId,
        /// The node id that was given.
        expected: NodeId,
    },
    /// The directory belongs to a member of another cluster with the same block 0.
    #[error(
        "data directory {} belongs to a cluster with another name, or with other rules in the genesis file's `config`: \
         use its original --cluster-name and genesis file, or back it up and empty it to use it for another cluster",
        datadir.display()
    )]
    ClusterMismatch {
        /// The data directory.
        datadir: PathBuf,
    },
    /// A snapshot belongs to another chain.
    #[error(
        "the snapshot belongs to the chain with genesis hash {got}, not {expected}: use a backup \
         or a member of the same chain"
    )]
    SnapshotGenesisMismatch {
        /// Genesis hash in the snapshot.
        got: B256,
        /// Genesis hash of this data directory.
        expected: B256,
    },
    /// A backup has another chain id or other hardforks than a given genesis.
    #[error(
        "the backup belongs to a chain with other rules than the given genesis file: it has \
         {differences}. Use the genesis file of that chain, or another backup"
    )]
    BackupRulesMismatch {
        /// The differing genesis keys, each with the backup's value and the given one.
        differences: String,
    },
    /// A backup cannot be restored to the block or the time that was asked for.
    #[error("{problem}")]
    RestoreTargetUnreachable {
        /// The reason, and the blocks that can be restored.
        problem: String,
    },
    /// A file of a backup cannot be opened or read.
    #[error("cannot read backup {}: {source}. Check its path and its permissions", path.display())]
    BackupUnreadable {
        /// The path of the backup file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The state in a backup does not match the block's state root, although the backup's checksums
    /// are valid.
    #[error(
        "the saved state of block {block} has the root {got}, expected {expected}: the member that it came from is \
         damaged. Run `blockraft db scrub` there, and take the backup from another member; if that also fails, use a \
         new backup folder"
    )]
    BackupStateRootMismatch {
        /// The block whose state was hashed.
        block: u64,
        /// The root of the saved state.
        got: B256,
        /// The root in the block's header.
        expected: B256,
    },
    /// `genesis.json` cannot be used.
    #[error("{}: {source}. {GENESIS_ADVICE}", path.display())]
    InvalidGenesis {
        /// The path of the genesis file.
        path: PathBuf,
        /// The reason why the file is invalid.
        source: GenesisError,
    },
    /// `genesis.json` has other rules than the chain in its directory.
    #[error(
        "{} was edited: it has {changes}. Undo the edit, or put the original file back. `blockraft settings set` changes forks \
         and options on all members of a running chain; other keys cannot change",
        path.display()
    )]
    GenesisEdited {
        /// The path of the genesis file.
        path: PathBuf,
        /// The changed genesis keys, each with its new and its original value.
        changes: String,
    },
    /// The data has a format version that this release does not support.
    #[error(
        "{location} has format version {got}, expected {expected}: use the release that wrote \
         it, or back up and recreate the directory"
    )]
    UnsupportedVersion {
        /// The file or database that was read.
        location: String,
        /// The format version that was found.
        got: u32,
        /// The format version that this release writes.
        expected: u32,
    },
    /// The stored settings are well formed, but have a key or a value that this release lacks.
    #[error(
        "this release cannot read the stored cluster settings ({problem}). If a later release has \
         used this directory, start that release again; otherwise the directory is damaged, see \
         docs/operate/failures.md"
    )]
    UnknownSettings {
        /// The decoder's description of the key or value.
        problem: String,
    },
    /// Stored data is corrupt.
    #[error("{location} is corrupt: {problem} (for recovery steps, see docs/operate/failures.md)")]
    Corrupt {
        /// The file, or the table and key, that holds the corrupt data.
        location: String,
        /// Description of the problem.
        problem: String,
    },
    /// A state shard cannot be read. The other shards and the chain are still readable.
    #[error(
        "state shard {shard} is damaged: {problem}. Put the file back, or run `blockraft db repair`"
    )]
    ShardDamaged {
        /// The shard's index.
        shard: usize,
        /// Description of the problem.
        problem: String,
    },
    /// A shard has lost blocks that the chain has.
    #[error(
        "{}: state shard {shard} is at block {got}, behind the chain at {expected}. Put the newer file back, or run `blockraft db repair`",
        path.display()
    )]
    ShardBehindChain {
        /// The shard's file.
        path: PathBuf,
        /// The shard's index.
        shard: usize,
        /// The block that the shard is at.
        got: u64,
        /// The block that the chain is at.
        expected: u64,
    },
    /// The block is below the first one that the store has.
    #[error("block {number} is not kept on this node: its oldest stored block is {first}")]
    BlockPruned {
        /// The requested block number.
        number: u64,
        /// The first stored block after the genesis block.
        first: u64,
    },
    /// Part of the transaction and log index is being rebuilt, or older blocks have not been
    /// fetched yet. The message is geth's.
    #[error("transaction indexing is in progress")]
    IndexIncomplete,
    /// The target of an unwind is outside the retained state history.
    #[error(
        "cannot roll back to block {to}: the retained history begins at block {oldest}, and the \
         head is block {head}"
    )]
    UnwindOutOfRange {
        /// The target block of the unwind.
        to: u64,
        /// The oldest block whose state is retained.
        oldest: u64,
        /// The number of the head block.
        head: u64,
    },
    /// The log ends before the last entry that the database has applied.
    #[error(
        "{}: the raft log has lost entries: it ends before entry {next}, but the database has \
         applied entry {applied}. Put the log back if it still exists. Otherwise, start the node \
         to fetch the entries from the other members; if it is the only voter, continue without \
         them with `blockraft recover --accept-log-loss`",
        path.display()
    )]
    LogBehindDatabase {
        /// The log's last file, or its folder if it has none.
        path: PathBuf,
        /// The index of the first missing entry.
        next: u64,
        /// The index of the last entry in the database.
        applied: u64,
    },
    /// An appended entry would leave a gap in the Raft log.
    #[error("cannot append log entry {got}: the next index must be {expected}")]
    LogGap {
        /// The index of the entry that was submitted.
        got: u64,
        /// The index that the next entry must have.
        expected: u64,
    },
    /// A key or value exceeds the database's size limit.
    #[error("{table}: a {what} of {got} bytes is over the limit of {limit}")]
    TooLarge {
        /// The name of the table.
        table: &'static str,
        /// The part that is too large: `key` or `value`.
        what: &'static str,
        /// The length in bytes.
        got: usize,
        /// The size limit in bytes.
        limit: usize,
    },
    /// A failure injected by a test.
    #[error("injected failure at {point}")]
    Injected {
        /// The name of the failpoint.
        point: &'static str,
    },
}

impl StorageError {
    /// Returns whether the error is caused by a lack of space. Such a call may be repeated once
    /// space is available.
    pub fn is_out_of_space(&self) -> bool {
        if let Self::TemporaryFile(error) = self {
            return matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            );
        }
        matches!(
            self,
            Self::MapFull { .. }
                | Self::DiskFull { .. }
                | Self::InsufficientSpace { .. }
                | Self::MigrationOutOfSpace { .. }
        )
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::DiskFull { path: path.to_owned() };
        }
        Self::Io { path: path.to_owned(), source }
    }

    pub(crate) fn corrupt(location: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Corrupt { location: location.into(), problem: problem.into() }
    }

    /// Returns the error for damage that cannot be repaired automatically, with the operator's next
    /// step.
    pub(crate) fn unrepairable(location: impl Into<String>, problem: impl AsRef<str>) -> Self {
        let advice = "This is not repaired automatically: put an intact copy of the file back, or back up and then empty this \
             member's data directory and restart it to download the chain from the other members. Restore a single \
             node from a backup";
        Self::corrupt(location, format!("{}. {advice}", problem.as_ref()))
    }

    /// Adds the operator's next step to the error of an environment that cannot be opened and has
    /// no repair.
    pub(crate) fn into_unrepairable(self) -> Self {
        match self {
            Self::Corrupt { location, problem } => Self::unrepairable(location, problem),
            Self::Mdbx { path, source, .. } => {
                Self::unrepairable(path.display().to_string(), source.to_string())
            }
            error => error,
        }
    }

    /// Adds the operator's next step to the error of a file operation during the opening of a data
    /// directory.
    pub(crate) fn into_inaccessible(self) -> Self {
        match self {
            Self::Io { path, source } => Self::Inaccessible { path, source },
            error => error,
        }
    }

    /// Reduces the error's path to a file name, for clients that must not learn the server's
    /// directories.
    #[must_use]
    pub fn redact_directories(mut self) -> Self {
        let name = |path: &Path| PathBuf::from(path.file_name().unwrap_or_default());
        match &mut self {
            Self::Io { path, .. }
            | Self::Inaccessible { path, .. }
            | Self::Mdbx { path, .. }
            | Self::MapFull { path }
            | Self::DiskFull { path }
            | Self::InsufficientSpace { path, .. } => *path = name(path),
            Self::Corrupt { location, .. } | Self::UnsupportedVersion { location, .. } => {
                *location = name(Path::new(location)).display().to_string();
            }
            _ => {}
        }
        self
    }
}

impl From<StorageError> for StateReadError {
    fn from(error: StorageError) -> Self {
        // Calls and traces pass this error on to clients.
        match error.redact_directories() {
            StorageError::Corrupt { location, problem } => Self::Corrupt { location, problem },
            other => Self::Database(other.to_string()),
        }
    }
}

/// Returns the error for a damaged file of a backup, with the operator's next step.
pub(crate) fn damaged_backup_error(path: &Path, problem: impl fmt::Display) -> StorageError {
    let advice = "Put an intact copy in its place, or use another backup";
    StorageError::corrupt(format!("backup {}", path.display()), format!("{problem}. {advice}"))
}

/// Returns the error for a file of a backup that cannot be opened or read.
pub(crate) fn unreadable_backup_error(path: &Path, source: io::Error) -> StorageError {
    match source.downcast::<blockraft_input::CompressionError>() {
        Ok(problem) => damaged_backup_error(path, problem),
        Err(source) => StorageError::BackupUnreadable { path: path.to_owned(), source },
    }
}

/// Attributes malformed content to the file that it came from. Other errors pass unchanged.
pub(crate) fn attribute_to_backup_file(path: &Path, error: StorageError) -> StorageError {
    match error {
        StorageError::Corrupt { location, problem } if location.is_empty() => {
            damaged_backup_error(path, problem)
        }
        StorageError::Corrupt { location, problem } => {
            damaged_backup_error(path, format!("{location}: {problem}"))
        }
        error => error,
    }
}
