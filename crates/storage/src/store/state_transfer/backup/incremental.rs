//! Incremental backups: a folder of backup files, and a manifest that lists them.
//!
//! A backup adds the new blocks and the position. It copies the state again only if the source's
//! history does not reach back to the last backup, or if applying the diffs would cost more than
//! that. New files keep temporary names until the whole backup has been verified, and the manifest
//! is replaced last, so a save that fails leaves the previous backup unchanged.

use super::{
    BackupPartCopier, BackupPartSink, BackupProgressMeter, BackupSource, SavedBackup,
    ensure_same_chain_rules,
    manifest::{
        BackupBlockFile, BackupManifest, ManifestFileEntry, open_part_file, part_file_name,
        tagged_file_name,
    },
    multi_file_reader::BackupPartSequence,
    verify::verify_backup_files,
};
use crate::{
    AtomicFileWriter, EncodedBlockRecord, StorageError,
    datadir::{DataDir, DataDirLock, LARGE_GENESIS_BYTES},
    store::state_transfer::{
        BlockNumberAndHash, DonorChainSummary, StateMachineMetadata, StateTransferError,
        StateTransferPart, StateTransferPlan, StateTransferProgress, StateTransferSource,
        backup_file::{BackupFileWriter, SourceGenesis},
    },
};
use blockraft_primitives::limits::ENGINE_REORG_BLOCK_COUNT_MAX;
use std::path::{Path, PathBuf};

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
    let position = source.fetch_position()?;
    let summary = source.fetch_summary()?;
    let head = position.head;
    let genesis = SourceGenesis::verify(source.datadir(), summary.genesis, Some(folder))?;
    let cluster_id = DataDir::new(source.datadir()).read_identity()?.cluster_id;

    let existing = BackupManifest::read(folder)?;
    let kept_generation = match &existing {
        Some(existing) => existing.unwound_generation(folder, source, cluster_id, &position)?,
        None => None,
    };
    let old = existing.clone().filter(|_| kept_generation.is_none());
    let mut blocks = Vec::new();
    let mut reused_genesis = None;
    if let Some(old) = &old {
        reused_genesis = old.reusable_genesis_file(folder, &genesis)?;
        blocks = old.reusable_block_files(folder, source, &summary)?;
        old.ensure_source_not_behind(folder, &position)?;
    }
    let old_first = old.as_ref().map_or(summary.first_block, |old| old.plan.first_block);
    let first_block = old_first.min(summary.first_block);
    let mut next = blocks.last().map_or(old_first, |file| file.last.0 + 1);
    let reused_state = match &old {
        Some(old) if old.is_base_state_reusable(source, &summary, &blocks)? => Some(old),
        _ => None,
    };

    let state_passes = if reused_state.is_some() { 2 } else { 3 };
    let block_count = (head.0 + 1).saturating_sub(next) + (head.0 + 1).saturating_sub(first_block);
    let mut meter = BackupProgressMeter::new(state_passes * summary.keys, block_count, progress);
    let mut copier = BackupPartCopier { source, meter: &mut meter };
    let name_tag = kept_generation.map(|generation| generation as u32);
    let mut added = PendingBackupFiles { folder, name_tag, files: Vec::new() };
    let genesis_file = match reused_genesis {
        Some(existing) => existing,
        None => {
            let mut name =
                part_file_name("genesis", (genesis.rules.header.number, summary.genesis));
            if old.as_ref().is_some_and(|old| old.genesis.is_some()) {
                name = tagged_file_name(&name, genesis.digest.checksum);
            }
            added.write(name, Some(&genesis), |_| Ok(()))?
        }
    };
    let (plan, state) = match reused_state {
        Some(old) => (StateTransferPlan { first_block, ..old.plan }, old.state.clone()),
        None => {
            let without_diffs = blocks.iter().map(|file| file.base.min(file.last.0));
            let base =
                copier.source.fetch_block_id(without_diffs.fold(summary.oldest_state, u64::max))?;
            let plan = StateTransferPlan { first_block, ..StateTransferPlan::new(&summary, base) };
            let name = part_file_name("state", base);
            (plan, added.write(name, None, |sink| copier.copy_state(plan, sink))?)
        }
    };
    let mut add_blocks = |first: u64, end: u64| {
        let last = if end == head.0 { head } else { copier.source.fetch_block_id(end)? };
        let name = part_file_name(&format!("blocks-{first:012}"), last);
        let base = plan.base.0;
        let file = added.write(name, None, |sink| copier.copy_blocks(first, base, last, sink))?;
        Ok::<_, StateTransferError>(BackupBlockFile { file, first, last, base })
    };
    // The backup was begun at a member that had pruned these blocks.
    if first_block < old_first {
        blocks.insert(0, add_blocks(first_block, old_first - 1)?);
    }
    // The blocks that a consensus client may still replace get a file of their own.
    for end in [head.0.saturating_sub(ENGINE_REORG_BLOCK_COUNT_MAX), head.0] {
        if next <= end {
            blocks.push(add_blocks(next, end)?);
            next = end + 1;
        }
    }

    // Attachments change without a log entry.
    for attachment in copier.attachments() {
        added.name_tag =
            Some(crc32c::crc32c_append(added.name_tag.unwrap_or(0), &attachment.content));
    }
    let index = position.applied.position.map_or(0, |position| position.index);
    let name = part_file_name(&format!("position-{index}"), head);
    let part = StateTransferPart::Position(position);
    let position = added.write(name, None, |sink| {
        copier.copy_base_values_and_position(summary.genesis, &part, sink)
    })?;

    let manifest = BackupManifest {
        plan,
        genesis: Some(genesis_file),
        state,
        blocks,
        position,
        cluster_id: Some(cluster_id),
    };
    verify_backup_files(
        BackupPartSequence::from_files(
            manifest.checked_file_list(|name| added.current_path(name))?,
            folder,
        )?,
        None,
        &mut meter,
    )?;
    if let Some((existing, generation)) = existing.zip(kept_generation) {
        existing.keep_generation(folder, generation)?;
    }
    let bytes = added.publish()?;
    manifest.write_and_remove_unlisted(folder)?;
    Ok(SavedBackup { kept_generation, ..SavedBackup::new(&genesis.rules, &plan, head.0, bytes) })
}

/// The files that one run of an incremental backup has written, under temporary names.
struct PendingBackupFiles<'a> {
    folder: &'a Path,
    /// Marks the names of the next files, so that they replace none of the previous backup.
    name_tag: Option<u32>,
    files: Vec<(ManifestFileEntry, AtomicFileWriter)>,
}

impl PendingBackupFiles<'_> {
    fn write(
        &mut self,
        name: String,
        genesis: Option<&SourceGenesis>,
        fill: impl FnOnce(&mut BackupPartSink<'_>) -> Result<(), StateTransferError>,
    ) -> Result<ManifestFileEntry, StateTransferError> {
        let name = self.name_tag.map(|tag| tagged_file_name(&name, tag)).unwrap_or(name);
        let path = self.folder.join(&name);
        let mut file = AtomicFileWriter::create(&path)?;
        let mut writer = BackupFileWriter::begin(&mut file, &path, genesis)?;
        fill(&mut |part| writer.write_part(part))?;
        let digest = writer.finish()?;
        let entry =
            ManifestFileEntry { name, bytes: digest.size_bytes, checksum: Some(digest.checksum) };
        self.files.push((entry.clone(), file));
        Ok(entry)
    }

    /// Returns the path at which a file of the new backup can be read now.
    fn current_path(&self, name: &str) -> PathBuf {
        match self.files.iter().find(|(entry, _)| entry.name == name) {
            Some((_, file)) => file.temporary_path().to_owned(),
            None => self.folder.join(name),
        }
    }

    /// Renames the files to their final names, and returns their total size.
    fn publish(self) -> Result<u64, StorageError> {
        self.files.into_iter().map(|(entry, file)| file.publish().map(|()| entry.bytes)).sum()
    }
}

impl BackupManifest {
    /// Fails unless all of the backup's files exist, and the backup has the block 0 and the rules
    /// of `genesis`. Returns its genesis file, unless that is large and lacks a summary.
    fn reusable_genesis_file(
        &self,
        folder: &Path,
        genesis: &SourceGenesis,
    ) -> Result<Option<ManifestFileEntry>, StateTransferError> {
        let got = self.plan.genesis;
        let expected = genesis.rules.hash();
        if got != expected {
            return Err(StorageError::SnapshotGenesisMismatch { got, expected }.into());
        }

        let mut file = self.checked_file_list(|name| folder.join(name))?.open(0)?;
        if let Some(stored) = file.read_genesis_rules(genesis.rules.header.state_root)? {
            ensure_same_chain_rules(&stored, &genesis.rules)?;
        }
        if file.unread_genesis().is_none() && genesis.digest.size_bytes > LARGE_GENESIS_BYTES {
            return Ok(None);
        }
        Ok(self.genesis.clone())
    }

    /// Fails if the source has applied less of the log than the backup has. The pool and the
    /// settings change without a new block.
    fn ensure_source_not_behind(
        &self,
        folder: &Path,
        source: &StateMachineMetadata,
    ) -> Result<(), StateTransferError> {
        let index = |position: &StateMachineMetadata| {
            position.applied.position.map_or(0, |entry| entry.index)
        };
        let got = index(source);
        let saved = index(&self.read_position(folder)?);
        if got < saved {
            return Err(StateTransferError::Unavailable(format!(
                "the node's chain does not continue this backup: the node has applied the Raft log \
                 only up to entry {got}, but the backup already includes entry {saved}. Try \
                 another member, or save into a new folder"
            )));
        }
        Ok(())
    }

    /// Returns the existing backup's block files that can be reused, because the source's chain
    /// continues them. A backup must survive an accidental reset of the chain, so blocks are
    /// dropped only for a reorg that a consensus client may have made.
    fn reusable_block_files(
        &self,
        folder: &Path,
        source: &mut dyn BackupSource,
        summary: &DonorChainSummary,
    ) -> Result<Vec<BackupBlockFile>, StateTransferError> {
        let genesis = self.plan.first_block.saturating_sub(1);
        let head = self.blocks.last().map_or(genesis, |file| file.last.0);
        let refused = || {
            StateTransferError::Unavailable(format!(
                "the node's chain does not continue block {head} of this backup: the node is \
                 behind, no longer stores that block, or was rolled back. Try another member, or \
                 save into a new folder"
            ))
        };
        if summary.head < head || summary.first_block > head + 1 {
            return Err(refused());
        }
        let mut blocks = self.blocks.clone();
        while let Some(file) = blocks.last()
            && source.fetch_block_hash(file.last.0)? != Some(file.last.1)
        {
            if !source.has_consensus_client() || file.first < summary.first_block {
                return Err(refused());
            }
            if let Some((number, hash)) = self.last_irreversible_block(folder, file, head)?
                && source.fetch_block_hash(number)? != Some(hash)
            {
                return Err(refused());
            }
            blocks.pop();
        }
        Ok(blocks)
    }

    /// Returns the last block of a file that no reorg can replace: it is finalized, or too
    /// far below `head`.
    fn last_irreversible_block(
        &self,
        folder: &Path,
        file: &BackupBlockFile,
        head: u64,
    ) -> Result<Option<BlockNumberAndHash>, StorageError> {
        let finalized = self.read_position(folder)?.finality.1;
        let mut settled = None;
        let mut parts = open_part_file(&folder.join(&file.file.name))?;
        while let Some(StateTransferPart::Blocks(range)) = parts.read_part()? {
            for record in EncodedBlockRecord::decode_all(&range.records)? {
                if record.hash() == finalized
                    || record.number() + ENGINE_REORG_BLOCK_COUNT_MAX <= head
                {
                    settled = Some((record.number(), record.hash()));
                }
            }
        }
        Ok(settled)
    }

    /// Returns whether the existing backup's full state (at its base block) can be reused, given
    /// the `blocks` that are reused.
    fn is_base_state_reusable(
        &self,
        source: &mut dyn StateTransferSource,
        summary: &DonorChainSummary,
        blocks: &[BackupBlockFile],
    ) -> Result<bool, StateTransferError> {
        let base = self.plan.base;
        let last = blocks.last().map_or(0, |file| file.last.0);
        if base.0 > last && source.fetch_block_hash(base.0)? != Some(base.1) {
            return Ok(false);
        }
        let is_covered_by_new_base =
            |file: &&BackupBlockFile| file.first > base.0 && file.last.0 <= summary.oldest_state;
        let covered_bytes: u64 =
            blocks.iter().filter(is_covered_by_new_base).map(|blocks| blocks.file.bytes).sum();
        Ok(summary.oldest_state <= last.max(base.0) && covered_bytes <= 2 * self.state.bytes)
    }
}
