//! Reads a backup from a file, a folder or a stream, and builds a generation from it.

use super::{
    Meter, Verified,
    verify::{verify_files, verify_stream},
};
use crate::{
    PendingFile, StorageError, Store,
    error::{blame, damaged},
    migrate::snapshot,
    store::transfer::{
        Part, Plan, Progress, Staged, TransferError,
        folder::{self, FileList},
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

enum Content {
    Parts(Box<Backup>),
    /// A snapshot file of an earlier release.
    Snapshot(Input),
}

impl BackupReader {
    /// Opens a file or a folder.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        if path.is_dir() {
            let content = Content::Parts(Box::new(Backup::from_files(folder::files(path)?)?));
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
    /// Writes nothing. `genesis` stands in for the one that the backup lacks.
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

/// Reads the parts of a backup in order.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) plan: Plan,
    pub(super) genesis: Option<ClusterGenesis>,
    /// `None` for a stream.
    files: Option<FileList>,
    /// The position of `file` in `files`.
    index: usize,
    file: PartReader,
}

impl Backup {
    /// Opens a file or a folder; `None` for a snapshot file of an earlier release.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StorageError> {
        Ok(match BackupReader::open(path)?.content {
            Content::Parts(backup) => Some(*backup),
            Content::Snapshot(_) => None,
        })
    }

    /// Opens a file of parts.
    pub(super) fn open_file(path: &Path) -> Result<Self, StorageError> {
        Self::from_files(FileList::single(path))
    }

    /// Opens the files of a backup.
    pub(crate) fn from_files(files: FileList) -> Result<Self, StorageError> {
        Self::begin(files.open(0)?, Some(files), true)
    }

    /// Opens the same files again, without parsing the genesis. Returns `None` for a stream.
    pub(super) fn reopen(&self) -> Result<Option<Self>, StorageError> {
        let reopen = |files: FileList| Self::begin(files.open(0)?, Some(files), false);
        self.files.clone().map(reopen).transpose()
    }

    fn begin(
        mut file: PartReader,
        files: Option<FileList>,
        parses_genesis: bool,
    ) -> Result<Self, StorageError> {
        let genesis = if parses_genesis { file.genesis()? } else { None };
        let mut index = 0;
        let Some(Part::Plan(mut plan)) = next_part(&mut file, &mut index, files.as_ref())? else {
            return Err(damaged(file.path(), "the first part of the backup is missing"));
        };
        if let Some(first_block) = files.as_ref().and_then(|files| files.first_block) {
            plan.first_block = first_block;
        }
        Ok(Self { plan, genesis, files, index, file })
    }

    /// Returns the next part; `None` after the last.
    pub(crate) fn next(&mut self) -> Result<Option<Part>, StorageError> {
        next_part(&mut self.file, &mut self.index, self.files.as_ref())
    }

    /// Attributes malformed content to the file that was read last.
    pub(super) fn blame(&self, error: StorageError) -> StorageError {
        blame(self.file.path(), error)
    }
}

fn next_part(
    file: &mut PartReader,
    index: &mut usize,
    files: Option<&FileList>,
) -> Result<Option<Part>, StorageError> {
    loop {
        if let Some(part) = file.next()? {
            return Ok(Some(part));
        }
        let Some(files) = files else { return Ok(None) };
        files.check_digest(*index, file)?;
        if *index + 1 == files.count() {
            return Ok(None);
        }
        *index += 1;
        *file = files.open(*index)?;
    }
}

impl Store {
    /// Builds a generation from the backup at `path`, see [`Self::stage_from`].
    pub fn stage_backup(
        &self,
        path: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Staged, StorageError> {
        self.stage_from(BackupReader::open(path)?, progress)
    }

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
