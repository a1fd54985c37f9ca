//! Reads a backup from a file, a folder, a remote store or a stream, and builds a generation from
//! it.

use super::{
    BackupManifest, BackupProgressMeter, DroppedTransactionsFile, PartialRestore,
    RemoteBackupStore, RestorePreview, RestoreTarget, VerifiedBackup,
    manifest::{self, BackupFileList},
    multi_file_reader::BackupPartSequence,
    restore_planner::{RestorePlanner, unreachable_error},
    verify::{BackupRestoreCheck, verify_backup_files, verify_backup_stream},
};
use crate::{
    AtomicFileWriter, EncodedBlockRecord, StorageError, Store, backup_check_workspace,
    datadir::file_digest::FileDigest,
    error::damaged_backup_error,
    migrate::snapshot,
    store::state_transfer::{
        BackupAttachment, StagedGeneration, StateMachineMetadata, StateTransferError,
        StateTransferPart, StateTransferPlan, StateTransferProgress,
        backup_file::{BackupFileReader, OpenedBackupFile},
    },
};
use blockraft_genesis::{ClusterGenesis, GenesisWorkspace};
use blockraft_input::DecompressingReader;
use blockraft_primitives::AppliedLogPosition;
use std::{
    fmt,
    fs::File,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The refusal of a target for a snapshot file of an earlier release.
const LEGACY_TARGET_PROBLEM: &str = "a backup in this early format can be restored only to its last \
    block: restore it whole, and save a new backup of that node";

/// An opened backup of this or an earlier release.
pub struct BackupReader {
    path: PathBuf,
    /// The space in which the accounts of the genesis are sorted, and a stream's state is kept.
    workspace: Arc<dyn GenesisWorkspace>,
    /// The first file, which has been read at most up to the end of the genesis.
    content: OpenedBackupFile,
    /// The backup's files, or `None` for a stream.
    files: Option<BackupFileList>,
    genesis: Option<ClusterGenesis>,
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

impl BackupReader {
    /// Opens a backup file or folder.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        Self::open_in(path, backup_check_workspace(path))
    }

    /// Like [`Self::open`], but sorts the accounts of the genesis in `workspace`.
    pub fn open_in(
        path: &Path,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<Self, StorageError> {
        let (content, files) = open_first_file(path)?;
        Self::new(content, path, files, workspace)
    }

    /// Opens the backup whose files are in `store`.
    pub fn from_remote(
        store: Arc<dyn RemoteBackupStore>,
        manifest: &BackupManifest,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<Self, StorageError> {
        let files = manifest.remote_file_list(&store);
        Self::new(OpenedBackupFile::Parts(files.open(0)?), &store.path(""), Some(files), workspace)
    }

    /// Opens a backup from a stream. `name` identifies it in errors.
    pub fn from_stream(
        input: impl Read + Send + 'static,
        name: &Path,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<Self, StorageError> {
        Self::new(BackupFileReader::from_input(Box::new(input), name)?, name, None, workspace)
    }

    fn new(
        mut content: OpenedBackupFile,
        path: &Path,
        files: Option<BackupFileList>,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<Self, StorageError> {
        let genesis = match &mut content {
            OpenedBackupFile::Parts(file) => file.read_genesis(workspace.clone())?,
            OpenedBackupFile::LegacySnapshot(_) => None,
        };
        Ok(Self { path: path.to_owned(), workspace, content, files, genesis })
    }

    /// The genesis of the chain, which may lack its accounts; `None` in a backup of an earlier
    /// release.
    pub fn genesis(&self) -> Option<&ClusterGenesis> {
        self.genesis.as_ref()
    }

    /// Returns whether `path` is known to have the bytes of the backup's genesis file.
    pub fn has_genesis_file(&self, path: &Path) -> bool {
        let OpenedBackupFile::Parts(file) = &self.content else { return false };
        let Some(summary) = file.unread_genesis() else { return false };
        path.is_file() && FileDigest::of_content(path).ok() == Some(summary.digest)
    }

    /// Copies the genesis file. Errors name the output `name`.
    pub fn copy_genesis_file(
        &mut self,
        output: &mut dyn Write,
        name: &Path,
    ) -> Result<(), StorageError> {
        if let Some(genesis) = self.genesis.as_ref().filter(|genesis| genesis.has_accounts()) {
            return genesis.write_json(output).map_err(|error| StorageError::io(name, error));
        }
        match &mut self.content {
            OpenedBackupFile::Parts(file) => file.copy_genesis(output, name),
            OpenedBackupFile::LegacySnapshot(_) => {
                Err(damaged_backup_error(&self.path, "it has no genesis"))
            }
        }
    }

    /// Reads the backup up to its position, and checks only the checksums. Returns `None` for a
    /// backup without a genesis.
    pub fn into_overview(self) -> Result<Option<BackupOverview>, StorageError> {
        self.into_overview_for_target(None)
    }

    /// Like [`Self::into_overview`], but fails unless the backup reaches `target`.
    pub fn into_overview_for_target(
        self,
        target: Option<RestoreTarget>,
    ) -> Result<Option<BackupOverview>, StorageError> {
        let OpenedBackupFile::Parts(mut file) = self.content else { return Ok(None) };
        let Some(mut genesis) = self.genesis else { return Ok(None) };
        if !genesis.has_accounts() {
            genesis.accounts = file.parse_genesis(self.workspace)?.accounts;
        }
        if !genesis.has_accounts() {
            return Err(damaged_backup_error(
                &self.path,
                "the genesis does not match its state root",
            ));
        }

        let mut backup = BackupPartSequence::from_first_file(file, self.files, None)?;
        let mut planner = target.map(|_| RestorePlanner::new(&genesis, backup.plan, target));
        let mut attachments = Vec::new();
        while let Some(part) = backup.read_part_or_attachment()? {
            match (&part, &mut planner) {
                (StateTransferPart::Blocks(range), Some(planner)) => {
                    let records = EncodedBlockRecord::decode_all(&range.records)?;
                    planner.add_blocks(&records, &mut |_| Ok(()))?;
                }
                (StateTransferPart::Position(position), Some(planner)) => {
                    planner.finish(position, &mut |_| Ok(()))?;
                }
                _ => {}
            }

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
    /// `genesis` is used if the backup contains none.
    ///
    /// # Errors
    /// The backup cannot be restored.
    pub fn verify(
        self,
        genesis: Option<&ClusterGenesis>,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<VerifiedBackup, StorageError> {
        Ok(self.verify_restore(genesis, None, progress)?.0)
    }

    /// Like [`Self::verify`], but also describes the chain that a restore gives. With a `target`,
    /// it checks the state root of that block instead of the last one's, if the backup has that
    /// state. There is no description without a genesis, or of a snapshot of an earlier release.
    pub fn verify_restore(
        self,
        genesis: Option<&ClusterGenesis>,
        target: Option<RestoreTarget>,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<(VerifiedBackup, Option<RestorePreview>), StorageError> {
        let backup = match self.content {
            OpenedBackupFile::Parts(file) => {
                BackupPartSequence::from_first_file(file, self.files, self.genesis)?
            }
            OpenedBackupFile::LegacySnapshot(_) if target.is_some() => {
                return Err(unreachable_error(LEGACY_TARGET_PROBLEM));
            }
            OpenedBackupFile::LegacySnapshot(input) => {
                let meta = snapshot::verify_legacy_snapshot(input, &self.path)?;
                return Ok((VerifiedBackup::from_legacy_snapshot(&meta, genesis)?, None));
            }
        };
        let mut check = match genesis.or(backup.genesis.as_ref()) {
            Some(genesis) => {
                Some(BackupRestoreCheck::new(RestorePlanner::new(genesis, backup.plan, target)))
            }
            None if target.is_some() => {
                return Err(unreachable_error("the backup has no genesis: add --genesis"));
            }
            None => None,
        };

        let StateTransferPlan { keys, head, first_block, .. } = backup.plan;
        let mut meter =
            BackupProgressMeter::new(2 * keys, (head + 1).saturating_sub(first_block), progress);
        let verified = match backup.files {
            Some(_) => verify_backup_files(backup, genesis, check.as_mut(), &mut meter),
            None => {
                verify_backup_stream(backup, genesis, check.as_mut(), &*self.workspace, &mut meter)
            }
        }?;
        Ok((verified, check.and_then(|check| check.preview)))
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
        let (OpenedBackupFile::Parts(file), files) = open_first_file(path)? else {
            return Ok(None);
        };
        Self::from_first_file(file, files, None).map(Some)
    }
}

/// Restores backups into a store.
#[derive(Clone, Copy, Debug)]
pub struct BackupStore<'a> {
    store: &'a Store,
}

impl Store {
    /// Returns the handle that restores backups into this store.
    pub fn backups(&self) -> BackupStore<'_> {
        BackupStore { store: self }
    }
}

impl BackupStore<'_> {
    /// Builds a new, uninstalled database of blocks and state from a backup. The directory records
    /// the backup's retention of states, and the store itself does not change.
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
            OpenedBackupFile::Parts(file) => self.stage_parts(
                BackupPartSequence::from_first_file(file, backup.files, None)?,
                progress,
            ),
            OpenedBackupFile::LegacySnapshot(_) if is_plain_file(&backup.path) => {
                self.stage_legacy_snapshot(&backup.path)
            }
            OpenedBackupFile::LegacySnapshot(mut input) => {
                // The reader of this format needs the length of the file.
                let mut copy =
                    AtomicFileWriter::create(&self.store.dir().root().join("input.snapshot"))?;
                io::copy(&mut input, &mut copy)
                    .map_err(|error| StorageError::io(copy.temporary_path(), error))?;
                self.stage_legacy_snapshot(copy.temporary_path())
            }
        }
    }

    /// Like [`Self::stage_backup`], but writes only the blocks up to `target`. The transactions of
    /// the later blocks and of the pool go to `dropped`.
    ///
    /// # Errors
    /// [`StorageError::RestoreTargetUnreachable`] when the backup does not reach the target.
    pub fn stage_backup_up_to(
        &self,
        backup: BackupReader,
        target: RestoreTarget,
        dropped: Option<&mut DroppedTransactionsFile>,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<PartialRestore, StorageError> {
        let OpenedBackupFile::Parts(file) = backup.content else {
            return Err(unreachable_error(LEGACY_TARGET_PROBLEM));
        };
        let parts = BackupPartSequence::from_first_file(file, backup.files, None)?;
        PartialRestore::read(self.store, parts, target, dropped, progress)
    }

    fn stage_legacy_snapshot(&self, file: &Path) -> Result<StagedGeneration, StorageError> {
        let old = self.store.database();
        let generation = self.store.next_generation();
        self.store.transfers().discard_download()?;
        generation.create()?;
        let expected = (old.genesis.hash(), old.genesis.options.shards);
        snapshot::restore_legacy_snapshot(file, &generation, expected, old.options)?;
        self.store.stage_generation(generation)
    }

    fn stage_parts(
        &self,
        mut backup: BackupPartSequence,
        progress: &mut dyn FnMut(StateTransferProgress),
    ) -> Result<StagedGeneration, StorageError> {
        let mut download = self.store.transfers().start_download(backup.plan)?;
        let position = self.read_parts(&mut backup, &mut |part| {
            download.write_part(part)?;
            progress(download.progress());
            Ok(())
        })?;
        download.finish(&position).map_err(|error| backup.attribute_to_current_file(error))
    }

    /// Passes the parts of a backup's chain to `write`, and returns the position that ends it.
    pub(super) fn read_parts(
        &self,
        backup: &mut BackupPartSequence,
        write: &mut dyn FnMut(StateTransferPart) -> Result<(), StateTransferError>,
    ) -> Result<StateMachineMetadata, StorageError> {
        let position = loop {
            match backup.read_part_or_attachment()? {
                None => {
                    return Err(damaged_backup_error(backup.file.path(), "the file is truncated"));
                }
                Some(StateTransferPart::Position(position)) => break position,
                Some(StateTransferPart::Attachment(attachment)) => {
                    self.store.dir().restore_state_retention(&attachment)?;
                }
                Some(part) => write(part).map_err(|error| match error {
                    StateTransferError::Storage(error) => backup.attribute_to_current_file(error),
                    error => damaged_backup_error(backup.file.path(), error),
                })?,
            }
        };
        if backup.read_part()?.is_some() {
            return Err(damaged_backup_error(
                backup.file.path(),
                "the file has unexpected trailing data",
            ));
        }
        Ok(position)
    }
}

/// Returns whether `path` is a regular file that is not compressed.
fn is_plain_file(path: &Path) -> bool {
    path.is_file()
        && File::open(path)
            .and_then(DecompressingReader::new)
            .is_ok_and(|file| !file.is_compressed())
}

/// Opens the first file of a backup, and lists all of its files.
fn open_first_file(
    path: &Path,
) -> Result<(OpenedBackupFile, Option<BackupFileList>), StorageError> {
    if path.is_dir() {
        let files = manifest::list_backup_files(path)?;
        return Ok((OpenedBackupFile::Parts(files.open(0)?), Some(files)));
    }
    // A named pipe cannot be opened a second time.
    Ok((BackupFileReader::open(path)?, path.is_file().then(|| BackupFileList::single(path))))
}
