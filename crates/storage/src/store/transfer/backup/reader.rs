//! Reads a backup from a file, a folder or a stream, and builds a generation from it.

use super::{
    Meter, Verified,
    manifest::{self, FileList},
    part_sequence::Backup,
    verify::{verify_files, verify_stream},
};
use crate::{
    PendingFile, StorageError, Store,
    error::damaged,
    migrate::snapshot,
    store::transfer::{
        Part, Plan, Progress, Staged, TransferError,
        part_file::{Format, Input, PartReader},
    },
};
use blockraft_primitives::ClusterGenesis;
use std::{
    fmt,
    io::{self, Read},
    path::{Path, PathBuf},
};

/// An opened backup of this or an earlier release.
pub struct BackupReader {
    path: PathBuf,
    content: Content,
}

/// The content of an opened backup, by format.
enum Content {
    Parts(Box<Backup>),
    /// A snapshot file of an earlier release.
    Snapshot(Input),
}

impl BackupReader {
    /// Opens a backup file or folder.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        if path.is_dir() {
            let content = Content::Parts(Box::new(Backup::from_files(manifest::files(path)?)?));
            return Ok(Self { path: path.to_owned(), content });
        }
        // A named pipe cannot be opened a second time.
        let files = path.is_file().then(|| FileList::single(path));
        Self::new(PartReader::open(path)?, path, files)
    }

    /// Opens a backup from a stream. `name` identifies it in errors.
    pub fn from_stream(
        input: impl Read + Send + 'static,
        name: &Path,
    ) -> Result<Self, StorageError> {
        Self::new(PartReader::from_input(Box::new(input), name)?, name, None)
    }

    fn new(format: Format, path: &Path, files: Option<FileList>) -> Result<Self, StorageError> {
        let content = match format {
            Format::Parts(file) => Content::Parts(Box::new(Backup::begin(file, files, true)?)),
            Format::Snapshot(input) => Content::Snapshot(input),
        };
        Ok(Self { path: path.to_owned(), content })
    }

    /// The genesis of the chain; `None` in a backup of an earlier release.
    pub fn genesis(&self) -> Option<&ClusterGenesis> {
        match &self.content {
            Content::Parts(backup) => backup.genesis.as_ref(),
            Content::Snapshot(_) => None,
        }
    }

    /// Reads the whole backup and checks its checksums, its chain of blocks and its state roots.
    /// Writes nothing. `genesis` is used if the backup contains none.
    ///
    /// # Errors
    /// The backup cannot be restored.
    pub fn verify(
        self,
        genesis: Option<&ClusterGenesis>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Verified, StorageError> {
        let backup = match self.content {
            Content::Parts(backup) => *backup,
            Content::Snapshot(input) => {
                let meta = snapshot::verify(input, &self.path)?;
                return Verified::of_snapshot(&meta, genesis);
            }
        };
        let Plan { keys, head, first_block, .. } = backup.plan;
        let mut meter = Meter::new(2 * keys, (head + 1).saturating_sub(first_block), progress);
        match backup.files {
            Some(_) => verify_files(backup, genesis, &mut meter),
            None => verify_stream(backup, genesis, &mut meter),
        }
    }
}

impl fmt::Debug for BackupReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupReader").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Backup {
    /// Opens a backup file or folder. Returns `None` for a snapshot file of an earlier release.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StorageError> {
        Ok(match BackupReader::open(path)?.content {
            Content::Parts(backup) => Some(*backup),
            Content::Snapshot(_) => None,
        })
    }
}

impl Store {
    /// Builds a generation from a backup. The store itself does not change.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] when the backup is damaged,
    /// [`StorageError::AnotherSnapshotGenesis`] when it is of another chain.
    pub fn stage_from(
        &self,
        backup: BackupReader,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Staged, StorageError> {
        match backup.content {
            Content::Parts(parts) => self.stage_parts(*parts, progress),
            Content::Snapshot(_) if backup.path.is_file() => self.stage_snapshot(&backup.path),
            Content::Snapshot(mut input) => {
                // The reader of this format needs the length of the file.
                let mut copy = PendingFile::create(&self.dir().root().join("input.snapshot"))?;
                io::copy(&mut input, &mut copy)
                    .map_err(|error| StorageError::io(copy.temporary_path(), error))?;
                self.stage_snapshot(copy.temporary_path())
            }
        }
    }

    fn stage_snapshot(&self, file: &Path) -> Result<Staged, StorageError> {
        let old = self.database();
        let generation = self.next_generation();
        self.discard_download()?;
        generation.create()?;
        let expected = (old.genesis.hash(), old.genesis.options.shards);
        snapshot::restore(file, &generation, expected, old.options)?;
        self.stage(generation)
    }

    fn stage_parts(
        &self,
        mut backup: Backup,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Staged, StorageError> {
        let mut download = self.begin_download(backup.plan)?;
        let position = loop {
            match backup.next()? {
                None => return Err(damaged(backup.file.path(), "the file is truncated")),
                Some(Part::Position(position)) => break position,
                Some(part) => download.write(part).map_err(|error| match error {
                    TransferError::Storage(error) => backup.blame(error),
                    error => damaged(backup.file.path(), error),
                })?,
            }
            progress(download.progress());
        };
        if backup.next()?.is_some() {
            return Err(damaged(backup.file.path(), "the file has unexpected trailing data"));
        }
        download.finish(&position).map_err(|error| backup.blame(error))
    }
}
