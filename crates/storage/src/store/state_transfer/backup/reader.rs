//! Reads a backup from a file, a folder or a stream, and builds a generation from it.

use super::{
    BackupProgressMeter, VerifiedBackup,
    manifest::{self, BackupFileList},
    multi_file_reader::BackupPartSequence,
    verify::{verify_backup_files, verify_backup_stream},
};
use crate::{
    AtomicFileWriter, StorageError, Store,
    error::damaged_backup_error,
    migrate::snapshot,
    store::state_transfer::{
        BackupAttachment, StagedGeneration, StateTransferError, StateTransferPart,
        StateTransferPlan, StateTransferProgress,
        backup_file::{BackupFileReader, BackupInputStream, OpenedBackupFile},
    },
};
use blockraft_primitives::{AppliedLogPosition, ClusterGenesis};
use std::{
    fmt,
    io::{self, Read},
    path::{Path, PathBuf},
};

/// An opened backup of this or an earlier release.
pub struct BackupReader {
    path: PathBuf,
    content: BackupContent,
}

/// The parts of a backup that describe its cluster.
#[derive(Debug)]
pub struct BackupOverview {
    /// The genesis of the chain.
    pub genesis: ClusterGenesis,
    /// The last applied log entry and the Raft membership.
    pub applied: AppliedLogPosition,
    /// The files beside the chain.
    pub attachments: Vec<BackupAttachment>,
}

/// The content of an opened backup, by format.
enum BackupContent {
    Parts(Box<BackupPartSequence>),
    /// A snapshot file of an earlier release.
    LegacySnapshot(BackupInputStream),
}

impl BackupReader {
    /// Opens a backup file or folder.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        if path.is_dir() {
            let content = BackupContent::Parts(Box::new(BackupPartSequence::from_files(
                manifest::list_backup_files(path)?,
            )?));
            return Ok(Self { path: path.to_owned(), content });
        }
        // A named pipe cannot be opened a second time.
        let files = path.is_file().then(|| BackupFileList::single(path));
        Self::new(BackupFileReader::open(path)?, path, files)
    }

    /// Opens a backup from a stream. `name` identifies it in errors.
    pub fn from_stream(
        input: impl Read + Send + 'static,
        name: &Path,
    ) -> Result<Self, StorageError> {
        Self::new(BackupFileReader::from_input(Box::new(input), name)?, name, None)
    }

    fn new(
        format: OpenedBackupFile,
        path: &Path,
        files: Option<BackupFileList>,
    ) -> Result<Self, StorageError> {
        let content = match format {
            OpenedBackupFile::Parts(file) => BackupContent::Parts(Box::new(
                BackupPartSequence::from_first_file(file, files, true)?,
            )),
            OpenedBackupFile::LegacySnapshot(input) => BackupContent::LegacySnapshot(input),
        };
        Ok(Self { path: path.to_owned(), content })
    }

    /// The genesis of the chain; `None` in a backup of an earlier release.
    pub fn genesis(&self) -> Option<&ClusterGenesis> {
        match &self.content {
            BackupContent::Parts(backup) => backup.genesis.as_ref(),
            BackupContent::LegacySnapshot(_) => None,
        }
    }

    /// Reads the backup up to its position, and checks only the checksums. Returns `None` for a
    /// backup without a genesis.
    pub fn into_overview(self) -> Result<Option<BackupOverview>, StorageError> {
        let BackupContent::Parts(mut backup) = self.content else { return Ok(None) };
        let Some(genesis) = backup.genesis.take() else { return Ok(None) };
        let mut attachments = Vec::new();
        while let Some(part) = backup.read_part_or_attachment()? {
            match part {
                StateTransferPart::Attachment(attachment) => attachments.push(attachment),
                StateTransferPart::Position(position) => {
                    return Ok(Some(BackupOverview {
                        genesis,
                        applied: position.applied,
                        attachments,
                    }));
                }
                _ => {}
            }
        }
        Err(damaged_backup_error(backup.file.path(), "the file is truncated"))
    }

    /// Reads the whole backup and checks its checksums, its chain of blocks and its state roots.
    /// Writes nothing. `genesis` is used if the backup contains none.
    ///
    /// # Errors
    /// The backup cannot be restored.
    pub fn verify(
        self,
        genesis: Option<&ClusterGenesis>,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<VerifiedBackup, StorageError> {
        let backup = match self.content {
            BackupContent::Parts(backup) => *backup,
            BackupContent::LegacySnapshot(input) => {
                let meta = snapshot::verify_legacy_snapshot(input, &self.path)?;
                return VerifiedBackup::from_legacy_snapshot(&meta, genesis);
            }
        };
        let StateTransferPlan { keys, head, first_block, .. } = backup.plan;
        let mut meter =
            BackupProgressMeter::new(2 * keys, (head + 1).saturating_sub(first_block), progress);
        match backup.files {
            Some(_) => verify_backup_files(backup, genesis, &mut meter),
            None => verify_backup_stream(backup, genesis, &mut meter),
        }
    }
}

impl fmt::Debug for BackupReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupReader").field("path", &self.path).finish_non_exhaustive()
    }
}

impl BackupPartSequence {
    /// Opens a backup file or folder. Returns `None` for a snapshot file of an earlier release.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StorageError> {
        Ok(match BackupReader::open(path)?.content {
            BackupContent::Parts(backup) => Some(*backup),
            BackupContent::LegacySnapshot(_) => None,
        })
    }
}

impl Store {
    /// Builds a new, uninstalled database of blocks and state from a backup. The store itself does
    /// not change.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] when the backup is damaged,
    /// [`StorageError::SnapshotGenesisMismatch`] when it is of another chain.
    pub fn stage_backup(
        &self,
        backup: BackupReader,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<StagedGeneration, StorageError> {
        match backup.content {
            BackupContent::Parts(parts) => self.stage_parts(*parts, progress),
            BackupContent::LegacySnapshot(_) if backup.path.is_file() => {
                self.stage_legacy_snapshot(&backup.path)
            }
            BackupContent::LegacySnapshot(mut input) => {
                // The reader of this format needs the length of the file.
                let mut copy = AtomicFileWriter::create(&self.dir().root().join("input.snapshot"))?;
                io::copy(&mut input, &mut copy)
                    .map_err(|error| StorageError::io(copy.temporary_path(), error))?;
                self.stage_legacy_snapshot(copy.temporary_path())
            }
        }
    }

    fn stage_legacy_snapshot(&self, file: &Path) -> Result<StagedGeneration, StorageError> {
        let old = self.database();
        let generation = self.next_generation();
        self.discard_download()?;
        generation.create()?;
        let expected = (old.genesis.hash(), old.genesis.options.shards);
        snapshot::restore_legacy_snapshot(file, &generation, expected, old.options)?;
        self.stage_generation(generation)
    }

    fn stage_parts(
        &self,
        mut backup: BackupPartSequence,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<StagedGeneration, StorageError> {
        let mut download = self.start_download(backup.plan)?;
        let position = loop {
            match backup.read_part()? {
                None => {
                    return Err(damaged_backup_error(backup.file.path(), "the file is truncated"));
                }
                Some(StateTransferPart::Position(position)) => break position,
                Some(part) => download.write_part(part).map_err(|error| match error {
                    StateTransferError::Storage(error) => backup.attribute_to_current_file(error),
                    error => damaged_backup_error(backup.file.path(), error),
                })?,
            }
            progress(download.progress());
        };
        if backup.read_part()?.is_some() {
            return Err(damaged_backup_error(
                backup.file.path(),
                "the file has unexpected trailing data",
            ));
        }
        download.finish(&position).map_err(|error| backup.attribute_to_current_file(error))
    }
}
