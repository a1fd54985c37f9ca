//! Backups: the genesis and the parts of a state transfer, in one file or stream, or in a folder
//! or a remote store that later backups add to.
//!
//! **Invariant:** a save succeeds only after what it wrote has passed the checks of
//! [`BackupReader::verify`].

mod diff_spool;
mod dropped_transactions;
mod folder;
mod generations;
mod incremental;
mod manifest;
mod multi_file_reader;
mod partial_restore;
mod reader;
mod remote;
mod remote_store;
mod restore_planner;
mod restore_target;
mod state_root;
mod verify;

pub use super::backup_file::is_backup_file;
pub use dropped_transactions::DroppedTransactionsFile;
pub use folder::save_backup_to_folder;
pub use generations::backup_generation_folder;
pub use manifest::BackupManifest;
pub use partial_restore::PartialRestore;
pub use reader::{BackupOverview, BackupReader, BackupStore};
pub use remote::{SavedRemoteBackup, copy_remote_backup_to_folder, save_backup_to_remote};
pub use remote_store::RemoteBackupStore;
pub use restore_planner::{ChainCut, RestorePreview};
pub use restore_target::{RestoreTarget, format_utc_time};
pub use verify::VerifiedBackup;

pub(crate) use multi_file_reader::BackupPartSequence;

use super::{
    BLOCK_PROGRESS_WEIGHT, BackupAttachment, BlockNumberAndHash, StateKeyCursor,
    StateTransferError, StateTransferPart, StateTransferPlan, StateTransferProgress,
    StateTransferRequest, StateTransferSource,
    backup_file::{BackupFileWriter, SourceGenesis},
    for_each_base_value_range, for_each_development_part_range, for_each_part,
};
use crate::{AtomicFileWriter, StorageError, datadir::DataDir};
use alloy_primitives::B256;
use blockraft_genesis::ClusterGenesis;
use std::{io::Write, panic::resume_unwind, path::Path, sync::mpsc, thread};
use verify::{BackupVerifier, run_head_root_passes, verify_growing_file};

/// Maximum number of parts by which the writer of a backup file may be ahead of its verifier. The
/// bound keeps the reported progress accurate.
const UNVERIFIED_PARTS_MAX: usize = 64;

/// A store on this machine that can be backed up.
pub trait BackupSource: StateTransferSource {
    /// The data directory, from which the genesis is read.
    fn datadir(&self) -> &Path;

    /// Whether a consensus client drives the chain, and so may replace its last blocks.
    fn has_consensus_client(&self) -> bool;

    /// The files to save beside the chain.
    fn attachments(&self) -> &[BackupAttachment] {
        &[]
    }
}

/// The block range and size of a saved backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedBackup {
    /// The first block in the backup after the genesis block.
    pub first_block: u64,
    /// Whether the backup has every block since the genesis block.
    pub has_all_blocks: bool,
    /// The last block in the backup.
    pub last_block: u64,
    /// Number of bytes that this backup run wrote.
    pub written_bytes: u64,
    /// The earlier generation that this run has kept in [`backup_generation_folder`], if any.
    pub kept_generation: Option<u64>,
}

impl SavedBackup {
    fn new(
        genesis: &ClusterGenesis,
        plan: &StateTransferPlan,
        last_block: u64,
        written_bytes: u64,
    ) -> Self {
        let first_block = plan.first_block;
        Self {
            first_block,
            has_all_blocks: first_block <= genesis.header.number + 1,
            last_block,
            written_bytes,
            kept_generation: None,
        }
    }
}

/// Writes a full backup of `source` to a new file. Another thread reads it back meanwhile. The file
/// gets its name after it has been verified.
pub fn save_backup_to_file(
    source: &mut dyn BackupSource,
    path: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<SavedBackup, StateTransferError> {
    let mut file = AtomicFileWriter::create_new(path)?;
    let mut copy = FullBackupCopy::begin(source, Some(path), progress)?;
    let temporary = file.temporary_path().to_owned();
    let mut writer = BackupFileWriter::begin(&mut file, path, Some(&copy.genesis))?;
    let (backup, pass) = thread::scope(|scope| {
        let (notify_written, written) = mpsc::sync_channel(UNVERIFIED_PARTS_MAX);
        let verifier = scope.spawn(|| verify_growing_file(&temporary, written));
        copy.run(source, &mut |part| {
            writer.write_part(part)?;
            writer.flush()?;
            // The verifier reads an attachment together with the next part.
            if !matches!(part, StateTransferPart::Attachment(_)) {
                // A verifier that has failed reports its error below.
                let _ = notify_written.send(());
            }
            Ok(())
        })?;
        drop(notify_written);
        Ok::<_, StateTransferError>(verifier.join().unwrap_or_else(|panic| resume_unwind(panic))?)
    })?;
    let saved = copy.to_saved_backup(writer.finish()?.size_bytes);
    run_head_root_passes(&backup, pass, &mut copy.meter)?;
    file.publish_new()?;
    Ok(saved)
}

/// Writes a full backup of `source` to a stream. `name` identifies the stream in errors. The last
/// part is written after the others have been verified, so the output of a failed save is never a
/// complete backup.
pub fn save_backup_to_stream(
    source: &mut dyn BackupSource,
    output: &mut dyn Write,
    name: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<SavedBackup, StateTransferError> {
    let mut copy = FullBackupCopy::begin(source, None, progress)?;
    let genesis = copy.genesis.clone();
    let plan = copy.plan;
    let head = copy.head;
    let mut writer = BackupFileWriter::begin(output, name, Some(&genesis))?;
    let mut verifier = BackupVerifier::new(plan, Some(&genesis.rules))?;
    copy.run(source, &mut |part| match part {
        StateTransferPart::Plan(_) | StateTransferPart::Attachment(_) => writer.write_part(part),
        StateTransferPart::Position(_) => verifier.add_part(part),
        _ => verifier.add_part(part).and_then(|()| writer.write_part(part)),
    })?;
    // The stream cannot be read back, so the later passes fetch their parts again.
    let mut next = verifier.finish()?.1;
    while let Some(mut pass) = next {
        let base = plan.base;
        let from = StateKeyCursor::START;
        let blocks = StateTransferRequest::Blocks { from: base.0 + 1, base: base.0, last: head };
        for first in [StateTransferRequest::State { base, from }, blocks] {
            if pass.needs_parts() {
                for_each_part(source, first, |part| {
                    copy.meter.record_part(&part);
                    Ok(pass.add_part(&part)?)
                })?;
            }
        }
        next = pass.finish()?;
    }
    writer.write_part(&copy.position)?;
    Ok(copy.to_saved_backup(writer.finish()?.size_bytes))
}

/// A full backup in progress, which copies everything that a source has at one applied position.
struct FullBackupCopy<'a> {
    genesis: SourceGenesis,
    plan: StateTransferPlan,
    head: BlockNumberAndHash,
    position: StateTransferPart,
    meter: BackupProgressMeter<'a>,
}

impl<'a> FullBackupCopy<'a> {
    fn begin(
        source: &mut dyn BackupSource,
        destination: Option<&Path>,
        progress: &'a mut dyn FnMut(StateTransferProgress),
    ) -> Result<Self, StateTransferError> {
        let position = source.fetch_position()?;
        let summary = source.fetch_summary()?;
        let head = position.head;
        let plan = StateTransferPlan::new(&summary, source.fetch_block_id(summary.oldest_state)?);
        let genesis = SourceGenesis::verify(source.datadir(), plan.genesis, destination)?;
        let blocks = (head.0 + 1).saturating_sub(plan.first_block);
        let meter = BackupProgressMeter::new(2 * plan.keys, blocks, progress);
        Ok(Self { genesis, plan, head, position: StateTransferPart::Position(position), meter })
    }

    /// Passes all records of a full backup (state, blocks and applied position) to `sink`, in the
    /// order of a backup file.
    fn run(
        &mut self,
        source: &mut dyn BackupSource,
        sink: &mut BackupPartSink<'_>,
    ) -> Result<(), StateTransferError> {
        let plan = self.plan;
        let mut copier = BackupPartCopier { source, meter: &mut self.meter };
        copier.copy_state(plan, sink)?;
        if plan.first_block <= self.head.0 {
            copier.copy_blocks(plan.first_block, plan.base.0, self.head, sink)?;
        }
        copier.copy_base_values_and_position(plan.genesis, &self.position, sink)
    }

    fn to_saved_backup(&self, bytes: u64) -> SavedBackup {
        SavedBackup::new(&self.genesis.rules, &self.plan, self.head.0, bytes)
    }
}

/// Fails unless the genesis of a backup has the chain id and the hardforks of `given`. The options
/// in `config.blockraft` may differ, as they may among the members of a cluster.
pub fn ensure_same_chain_rules(
    stored: &ClusterGenesis,
    given: &ClusterGenesis,
) -> Result<(), StorageError> {
    let is_rule = |key: &str| key.starts_with("config.") && !key.starts_with("config.blockraft");
    let rules = stored.differences(given).into_iter().filter(|difference| is_rule(&difference.key));
    let differences: Vec<_> = rules.map(|difference| difference.to_string()).collect();
    if differences.is_empty() {
        return Ok(());
    }
    Err(StorageError::BackupRulesMismatch { differences: differences.join("; ") })
}

/// A callback that receives the records of a backup, such as ranges of state and of blocks.
type BackupPartSink<'a> = dyn FnMut(&StateTransferPart) -> Result<(), StorageError> + 'a;

/// Copies a backup's ranges of state and of blocks from the source store to the backup's writer.
struct BackupPartCopier<'a, 'b> {
    source: &'a mut dyn BackupSource,
    meter: &'a mut BackupProgressMeter<'b>,
}

impl BackupPartCopier<'_, '_> {
    /// Copies the backup's plan (its block range), and the full state at the plan's base block.
    fn copy_state(
        &mut self,
        plan: StateTransferPlan,
        sink: &mut BackupPartSink<'_>,
    ) -> Result<(), StateTransferError> {
        sink(&StateTransferPart::Plan(plan))?;
        self.copy_parts(
            StateTransferRequest::State { base: plan.base, from: StateKeyCursor::START },
            sink,
        )
    }

    /// Copies blocks into the backup; those above block `base` with their state diffs.
    fn copy_blocks(
        &mut self,
        from: u64,
        base: u64,
        last: BlockNumberAndHash,
        sink: &mut BackupPartSink<'_>,
    ) -> Result<(), StateTransferError> {
        self.meter.set_next_block(from);
        self.copy_parts(StateTransferRequest::Blocks { from, base, last }, sink)
    }

    /// Copies the stored upstream values, which only a forked chain has, the parts of a large
    /// development state, the attachments, and then the log position with its pool and settings.
    fn copy_base_values_and_position(
        &mut self,
        genesis: B256,
        position: &StateTransferPart,
        sink: &mut BackupPartSink<'_>,
    ) -> Result<(), StateTransferError> {
        for_each_base_value_range(self.source, genesis, |part| Ok(sink(&part)?))?;
        if let StateTransferPart::Position(position) = position {
            let hashes = position.separate_development_parts()?;
            for_each_development_part_range(self.source, hashes, |part| Ok(sink(&part)?))?;
        }
        for attachment in self.attachments() {
            sink(&StateTransferPart::Attachment(attachment))?;
        }
        Ok(sink(position)?)
    }

    /// Returns the source's attachments, and its retention of states.
    fn attachments(&self) -> Vec<BackupAttachment> {
        let retention = DataDir::new(self.source.datadir()).state_retention_attachment();
        self.source.attachments().iter().cloned().chain(retention).collect()
    }

    fn copy_parts(
        &mut self,
        first: StateTransferRequest,
        sink: &mut BackupPartSink<'_>,
    ) -> Result<(), StateTransferError> {
        for_each_part(self.source, first, |part| {
            self.meter.record_part(&part);
            Ok(sink(&part)?)
        })
    }
}

/// Reports the progress of copying or verifying a backup.
struct BackupProgressMeter<'a> {
    progress: StateTransferProgress,
    next_block: u64,
    report: &'a mut dyn FnMut(StateTransferProgress),
}

impl<'a> BackupProgressMeter<'a> {
    /// Creates a meter for these numbers of keys and blocks, summed over all passes.
    fn new(keys: u64, blocks: u64, report: &'a mut dyn FnMut(StateTransferProgress)) -> Self {
        let progress =
            StateTransferProgress { done: 0, total: keys + blocks * BLOCK_PROGRESS_WEIGHT };
        Self { progress, next_block: 0, report }
    }

    /// Sets the block with which the next range of blocks begins.
    fn set_next_block(&mut self, block: u64) {
        self.next_block = block;
    }

    fn record_part(&mut self, part: &StateTransferPart) {
        match part {
            StateTransferPart::State(range) => self.progress.done += range.keys,
            StateTransferPart::Blocks(range) => {
                let first = std::mem::replace(&mut self.next_block, range.last + 1);
                self.progress.done += self.next_block.saturating_sub(first) * BLOCK_PROGRESS_WEIGHT;
            }
            _ => {}
        }
        (self.report)(self.progress);
    }
}
