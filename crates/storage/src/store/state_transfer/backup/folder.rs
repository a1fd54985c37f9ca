//! Incremental backups in a folder, which holds the files and a manifest that lists them.
//!
//! New files keep temporary names until the whole backup has been verified, and the manifest is
//! replaced last, so a save that fails leaves the previous backup unchanged.

use super::{
    BackupPartCopier, BackupSource, SavedBackup,
    incremental::{AddedBackupFiles, BackupFileSink, IncrementalSave},
    manifest::BackupManifest,
    multi_file_reader::BackupPartSequence,
    verify::verify_backup_files,
};
use crate::{
    AtomicFileWriter, StorageError,
    datadir::DataDirLock,
    store::state_transfer::{StateTransferError, StateTransferProgress},
};
use std::{
    io::Write,
    path::{Path, PathBuf},
};

/// Updates the incremental backup in `folder`, or creates one. The whole backup is read and
/// verified, not only the new files. If a test method has removed saved blocks, the earlier backup
/// moves to a subfolder.
///
/// # Errors
/// [`StateTransferError::Unavailable`] when the source's chain does not continue the backup. After
/// any error the backup is unchanged.
pub fn save_backup_to_folder(
    source: &mut dyn BackupSource,
    folder: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<SavedBackup, StateTransferError> {
    let _lock = DataDirLock::acquire(folder).map_err(|error| match error {
        StorageError::DataDirLocked { .. } => StateTransferError::Unavailable(
            "another process is using this folder: try again when it has finished".to_owned(),
        ),
        error => error.into(),
    })?;
    let save = IncrementalSave::begin(source, Some(folder))?;

    let existing = BackupManifest::read(folder)?;
    let mut kept_generation = None;
    let mut reused = None;
    if let Some(existing) = &existing {
        kept_generation =
            existing.unwound_generation(folder, source, save.cluster_id, &save.position)?;
        if kept_generation.is_none() {
            let files = existing.checked_file_list(|name| folder.join(name))?;
            reused = Some(save.choose_reused_files(source, existing, &files, 0)?);
            save.ensure_not_behind(&files.read_position()?)?;
        }
    }

    let mut meter = save.meter(reused.as_ref(), progress);
    let mut pending = PendingBackupFiles { folder, files: Vec::new() };
    let name_tag = kept_generation.map(|generation| generation as u32);
    let mut added = AddedBackupFiles { sink: &mut pending, folder, name_tag, written_bytes: 0 };
    let copier = BackupPartCopier { source, meter: &mut meter };
    let manifest = save.write_files(copier, reused.as_ref(), &mut added)?;
    let bytes = added.written_bytes;

    let files = manifest.checked_file_list(|name| pending.current_path(name))?;
    verify_backup_files(BackupPartSequence::from_files(files, folder)?, None, None, &mut meter)?;
    if let Some((existing, generation)) = existing.zip(kept_generation) {
        existing.keep_generation(folder, generation)?;
    }
    for (_, file) in pending.files {
        file.publish()?;
    }
    manifest.write_and_remove_unlisted(folder)?;

    let saved = SavedBackup::new(&save.genesis.rules, &manifest.plan, save.position.head.0, bytes);
    Ok(SavedBackup { kept_generation, ..saved })
}

/// The files that one run of an incremental backup has written, under temporary names.
struct PendingBackupFiles<'a> {
    folder: &'a Path,
    files: Vec<(String, AtomicFileWriter)>,
}

impl BackupFileSink for PendingBackupFiles<'_> {
    fn create(&mut self, name: String) -> Result<(String, &mut dyn Write), StorageError> {
        let file = AtomicFileWriter::create(&self.folder.join(&name))?;
        let index = self.files.len();
        self.files.push((name.clone(), file));
        Ok((name, &mut self.files[index].1))
    }
}

impl PendingBackupFiles<'_> {
    /// Returns the path at which a file of the new backup can be read now.
    fn current_path(&self, name: &str) -> PathBuf {
        match self.files.iter().find(|(pending, _)| pending == name) {
            Some((_, file)) => file.temporary_path().to_owned(),
            None => self.folder.join(name),
        }
    }
}
