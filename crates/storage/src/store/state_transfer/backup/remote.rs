//! Incremental backups whose files are on another machine, such as in a bucket.
//!
//! The files are those of a backup folder. The caller stores the manifests and deletes old files.
//!
//! **Invariant:** a save reads back every file that it adds. It reads older files only as far as
//! the new backup's state roots depend on them and no earlier save has verified that.

use super::{
    BackupPartCopier, BackupPartSink, BackupProgressMeter, BackupSource, SavedBackup,
    incremental::{AddedBackupFiles, BackupFileSink, IncrementalSave, ReusedBackupFiles},
    manifest::BackupManifest,
    multi_file_reader::BackupPartSequence,
    remote_store::RemoteBackupStore,
    verify::{BackupVerifier, verify_backup_files},
};
use crate::{
    AtomicFileWriter, StorageError, create_dirs_durably,
    store::state_transfer::{
        BlockNumberAndHash, StateKeyCursor, StateTransferError, StateTransferPart,
        StateTransferPlan, StateTransferProgress, StateTransferRequest, for_each_part,
    },
};
use blockraft_genesis::ClusterGenesis;
use std::{
    io::{self, Write},
    path::Path,
    sync::Arc,
};

/// A verified backup whose files are in a [`RemoteBackupStore`].
#[derive(Debug)]
pub struct SavedRemoteBackup {
    /// The list of its files.
    pub manifest: BackupManifest,
    /// Its block range, and the size of the added files.
    pub saved: SavedBackup,
}

/// Adds to `store` the files that the backup `previous` lacks. The caller has checked that the
/// files of `previous` exist, and that it belongs to the source's cluster. If the source's chain no
/// longer continues it, as after a revert, everything is saved again.
///
/// # Errors
/// [`StateTransferError::Unavailable`] when the source is behind `previous`. No error changes a
/// file of `previous`.
pub fn save_backup_to_remote(
    source: &mut dyn BackupSource,
    store: &Arc<dyn RemoteBackupStore>,
    previous: Option<&BackupManifest>,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<SavedRemoteBackup, StateTransferError> {
    let save = IncrementalSave::begin(source, None)?;
    let reused = match previous {
        Some(previous) => choose_reused_files(&save, source, store, previous)?,
        None => None,
    };

    let mut meter = save.meter(reused.as_ref(), progress);
    let folder = store.path("");
    let mut sink = RemoteFileSink { store: &**store, file: None };
    let mut added =
        AddedBackupFiles { sink: &mut sink, folder: &folder, name_tag: None, written_bytes: 0 };
    let copier = BackupPartCopier { source, meter: &mut meter };
    let manifest = save.write_files(copier, reused.as_ref(), &mut added)?;
    let bytes = added.written_bytes;
    drop(sink);

    let genesis = &save.genesis.rules;
    match reused.as_ref().filter(|reused| is_only_extended(reused, &manifest)) {
        Some(reused) => {
            let start = reused.previous.head();
            let first_file = manifest.block_file_index(reused.blocks.len());
            let extension = BackupExtension { store, manifest: &manifest, start, first_file };
            extension.verify(source, genesis, &mut meter)?;
        }
        None => {
            let files = without_verified_files(&manifest, reused.as_ref()).remote_file_list(store);
            let backup = BackupPartSequence::from_files(files, source.datadir())?;
            verify_backup_files(backup, Some(genesis), None, &mut meter)?;
        }
    }
    let saved = SavedBackup::new(genesis, &manifest.plan, save.position.head.0, bytes);
    Ok(SavedRemoteBackup { manifest, saved })
}

/// Copies a backup into a new backup folder.
pub fn copy_remote_backup_to_folder(
    store: &dyn RemoteBackupStore,
    manifest: &BackupManifest,
    folder: &Path,
) -> Result<(), StorageError> {
    create_dirs_durably(folder)?;
    let mut copy = manifest.clone();
    let blocks = copy.blocks.iter_mut().map(|blocks| &mut blocks.file);
    let entries = copy.genesis.iter_mut().chain([&mut copy.state, &mut copy.position]);
    for (index, entry) in entries.chain(blocks).enumerate() {
        // A name from another machine must not choose a path on this one.
        let name = std::mem::replace(&mut entry.name, format!("{index}.parts"));
        let path = folder.join(&entry.name);
        let mut file = AtomicFileWriter::create(&path)?;
        io::copy(&mut store.open(&name, entry.bytes), &mut file)
            .map_err(|error| StorageError::io(&path, error))?;
        file.publish()?;
    }
    copy.write_and_remove_unlisted(folder)
}

struct RemoteFileSink<'a> {
    store: &'a dyn RemoteBackupStore,
    file: Option<Box<dyn Write>>,
}

impl BackupFileSink for RemoteFileSink<'_> {
    fn create(&mut self, name: String) -> Result<(String, &mut dyn Write), StorageError> {
        let (name, file) = self.store.create(&name);
        Ok((name, self.file.insert(file)))
    }
}

/// Returns the files of `previous` that stay; `None` if it is damaged, or the chain has left it.
fn choose_reused_files<'a>(
    save: &IncrementalSave,
    source: &mut dyn BackupSource,
    store: &Arc<dyn RemoteBackupStore>,
    previous: &'a BackupManifest,
) -> Result<Option<ReusedBackupFiles<'a>>, StateTransferError> {
    let files = previous.remote_file_list(store);
    match files.read_position() {
        Ok(saved) => save.ensure_not_behind(&saved)?,
        Err(StorageError::Corrupt { .. }) => return Ok(None),
        Err(error) => return Err(error.into()),
    }

    // A new state is verified with the blocks above it, which have to be read for that.
    let above = previous.blocks.iter().filter(|file| file.last.0 > save.summary.oldest_state);
    let above_bytes = above.map(|blocks| blocks.file.bytes).sum();
    match save.choose_reused_files(source, previous, &files, above_bytes) {
        Ok(reused) => Ok(Some(reused)),
        Err(StateTransferError::Storage(error @ StorageError::BackupUnreadable { .. })) => {
            Err(error.into())
        }
        // A source that has failed also fails the next request.
        Err(_) => Ok(None),
    }
}

/// Returns whether `manifest` differs from the previous one only in later blocks and its position.
fn is_only_extended(reused: &ReusedBackupFiles<'_>, manifest: &BackupManifest) -> bool {
    reused.has_state
        && reused.genesis.is_some()
        && reused.blocks.len() == reused.previous.blocks.len()
        && manifest.plan.first_block == reused.previous.plan.first_block
}

/// Returns `manifest` without the reused files on which no state root depends: the genesis, and the
/// blocks below the base.
fn without_verified_files(
    manifest: &BackupManifest,
    reused: Option<&ReusedBackupFiles<'_>>,
) -> BackupManifest {
    let mut rest = manifest.clone();
    let Some(reused) = reused else { return rest };
    if reused.genesis.is_some() {
        rest.genesis = None;
    }
    if manifest.plan.first_block == reused.previous.plan.first_block {
        let below = reused.blocks.iter().take_while(|file| file.last.0 < manifest.plan.base.0);
        if let Some(last) = rest.blocks.drain(..below.count()).next_back() {
            rest.plan.first_block = last.last.0 + 1;
        }
    }
    rest
}

/// The files that continue a verified backup from its last block, `start`.
///
/// The older files are known to lead to the state root of `start`. So the source's state at that
/// block stands in for them, once it has been hashed to the same root.
struct BackupExtension<'a> {
    store: &'a Arc<dyn RemoteBackupStore>,
    manifest: &'a BackupManifest,
    start: BlockNumberAndHash,
    /// The index of the first new file.
    first_file: usize,
}

impl BackupExtension<'_> {
    fn verify(
        &self,
        source: &mut dyn BackupSource,
        genesis: &ClusterGenesis,
        meter: &mut BackupProgressMeter<'_>,
    ) -> Result<(), StateTransferError> {
        let base = self.start;
        let is_genesis = base.1 == self.manifest.plan.genesis;
        let first_block = base.0 + u64::from(is_genesis);
        let plan = StateTransferPlan { base, first_block, ..self.manifest.plan };
        let state = StateTransferRequest::State { base, from: StateKeyCursor::START };

        let mut verifier = BackupVerifier::new(plan, Some(genesis))?;
        for_each_part(source, state, |part| {
            meter.record_part(&part);
            Ok(verifier.add_part(&part)?)
        })?;
        if !is_genesis {
            let block = StateTransferRequest::Blocks { from: base.0, base: base.0, last: base };
            verifier.add_part(&source.fetch(&block)?)?;
        }
        self.read_new_files(&mut |part| verifier.add_part(part))?;

        let mut next = verifier.finish()?.1;
        while let Some(mut pass) = next {
            for_each_part(source, state, |part| {
                meter.record_part(&part);
                Ok(pass.add_part(&part)?)
            })?;
            if pass.needs_parts() {
                self.read_new_files(&mut |part| pass.add_part(part))?;
            }
            next = pass.finish()?;
        }
        Ok(())
    }

    fn read_new_files(&self, visit: &mut BackupPartSink<'_>) -> Result<(), StorageError> {
        let files = self.manifest.remote_file_list(self.store);
        for index in self.first_file..files.count() {
            let mut file = files.open(index)?;
            while let Some(part) = file.read_part()? {
                if !matches!(part, StateTransferPart::Attachment(_)) {
                    visit(&part)?;
                }
            }
            files.verify_checksum(index, &file)?;
        }
        Ok(())
    }
}
