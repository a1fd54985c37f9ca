//! Backups: the genesis and the parts of a state transfer, in one file or stream, or in a folder
//! that later backups add to.
//!
//! **Invariant:** a save succeeds only after what it wrote has passed the checks of
//! [`BackupReader::verify`].

mod incremental;
mod manifest;
mod part_sequence;
mod reader;
mod state_root;
mod verify;

pub use incremental::save_to_folder;
pub use reader::BackupReader;
pub use verify::Verified;

pub(crate) use part_sequence::Backup;

use super::{
    BLOCK_WEIGHT, BlockId, Part, Plan, Progress, Request, Source, StateCursor, TransferError,
    for_each_base_range, for_each_part, part_file::PartWriter,
};
use crate::{PendingFile, StorageError, datadir::DataDir};
use alloy_primitives::B256;
use blockraft_primitives::ClusterGenesis;
use std::{io::Write, panic::resume_unwind, path::Path, sync::mpsc, thread};
use verify::{Verifier, later_passes, verify_growing_file};

/// Maximum number of parts by which the writer of a backup file may be ahead of its verifier. The
/// bound keeps the reported progress accurate.
const UNVERIFIED_PARTS_MAX: usize = 64;

/// A store on this machine that can be backed up.
pub trait BackupSource: Source {
    /// The data directory, from which the genesis is read.
    fn datadir(&self) -> &Path;

    /// Whether a consensus client drives the chain, and so may replace its last blocks.
    fn has_consensus_client(&self) -> bool;
}

/// The block range and size of a saved backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// The first block in the backup after the genesis block.
    pub first_block: u64,
    /// Whether the backup has every block since the genesis block.
    pub has_all_blocks: bool,
    /// The last block in the backup.
    pub block: u64,
    /// Number of bytes that this save wrote.
    pub bytes: u64,
}

impl Saved {
    fn new(genesis: &ClusterGenesis, plan: &Plan, block: u64, bytes: u64) -> Self {
        let first_block = plan.first_block;
        Self { first_block, has_all_blocks: first_block <= genesis.header.number + 1, block, bytes }
    }
}

/// Writes a full backup of `source` to a new file. Another thread reads it back meanwhile. The file
/// gets its name after it has been verified.
pub fn save_to_file(
    source: &mut dyn BackupSource,
    path: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, TransferError> {
    let mut file = PendingFile::create_new(path)?;
    let mut copy = FullCopy::begin(source, progress)?;
    let temporary = file.temporary_path().to_owned();
    let mut writer = PartWriter::begin(&mut file, path, Some(&copy.genesis))?;
    let (backup, pass) = thread::scope(|scope| {
        let (notify_written, written) = mpsc::sync_channel(UNVERIFIED_PARTS_MAX);
        let verifier = scope.spawn(|| verify_growing_file(&temporary, written));
        copy.run(source, &mut |part| {
            writer.write(part)?;
            writer.flush()?;
            // A verifier that has failed reports its error below.
            let _ = notify_written.send(());
            Ok(())
        })?;
        drop(notify_written);
        Ok::<_, TransferError>(verifier.join().unwrap_or_else(|panic| resume_unwind(panic))?)
    })?;
    let saved = copy.saved(writer.finish()?.bytes);
    later_passes(&backup, pass, &mut copy.meter)?;
    file.publish_new()?;
    Ok(saved)
}

/// Writes a full backup of `source` to a stream. `name` identifies the stream in errors. The last
/// part is written after the others have been verified, so the output of a failed save is never a
/// complete backup.
pub fn save_to_stream(
    source: &mut dyn BackupSource,
    output: &mut dyn Write,
    name: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, TransferError> {
    let mut copy = FullCopy::begin(source, progress)?;
    let genesis = copy.genesis.clone();
    let plan = copy.plan;
    let head = copy.head;
    let mut writer = PartWriter::begin(output, name, Some(&genesis))?;
    let mut verifier = Verifier::new(plan, Some(&genesis))?;
    copy.run(source, &mut |part| match part {
        Part::Plan(_) => writer.write(part),
        Part::Position(_) => verifier.add(part),
        _ => verifier.add(part).and_then(|()| writer.write(part)),
    })?;
    // The stream cannot be read back, so the later passes fetch their parts again.
    let mut next = verifier.finish()?.1;
    while let Some(mut pass) = next {
        let base = plan.base;
        let from = StateCursor::START;
        let blocks = Request::Blocks { from: base.0 + 1, base: base.0, last: head };
        for first in [Request::State { base, from }, blocks] {
            if pass.needs_parts() {
                for_each_part(source, first, |part| {
                    copy.meter.add(&part);
                    Ok(pass.add(&part)?)
                })?;
            }
        }
        next = pass.finish()?;
    }
    writer.write(&copy.position)?;
    Ok(copy.saved(writer.finish()?.bytes))
}

/// A full backup in progress, which copies everything that a source has at one applied position.
struct FullCopy<'a> {
    genesis: ClusterGenesis,
    plan: Plan,
    head: BlockId,
    position: Part,
    meter: Meter<'a>,
}

impl<'a> FullCopy<'a> {
    fn begin(
        source: &mut dyn BackupSource,
        progress: &'a mut dyn FnMut(Progress),
    ) -> Result<Self, TransferError> {
        let position = source.position()?;
        let summary = source.summary()?;
        let head = position.head;
        let plan = Plan::new(&summary, source.block_id(summary.oldest_state)?);
        let genesis = read_genesis(source, plan.genesis)?;
        let blocks = (head.0 + 1).saturating_sub(plan.first_block);
        let meter = Meter::new(2 * plan.keys, blocks, progress);
        Ok(Self { genesis, plan, head, position: Part::Position(position), meter })
    }

    /// Passes all parts to `sink`, in the order of a backup.
    fn run(&mut self, source: &mut dyn Source, sink: &mut Sink<'_>) -> Result<(), TransferError> {
        let plan = self.plan;
        let mut copier = Copier { source, meter: &mut self.meter };
        copier.state(plan, sink)?;
        if plan.first_block <= self.head.0 {
            copier.blocks(plan.first_block, plan.base.0, self.head, sink)?;
        }
        copier.end(plan.genesis, &self.position, sink)
    }

    fn saved(&self, bytes: u64) -> Saved {
        Saved::new(&self.genesis, &self.plan, self.head.0, bytes)
    }
}

/// Reads the genesis of a source's directory, which must have the hash of the source's genesis
/// block.
pub(super) fn read_genesis(
    source: &dyn BackupSource,
    hash: B256,
) -> Result<ClusterGenesis, StorageError> {
    DataDir::new(source.datadir()).read_checked_genesis(hash)
}

/// Fails unless the genesis of a backup has the chain id and the hardforks of `given`. The options
/// in `config.blockraft` may differ, as they may among the members of a cluster.
pub fn check_rules(stored: &ClusterGenesis, given: &ClusterGenesis) -> Result<(), StorageError> {
    let is_rule = |key: &str| key.starts_with("config.") && !key.starts_with("config.blockraft");
    let rules = stored.differences(given).into_iter().filter(|difference| is_rule(&difference.key));
    let differences: Vec<_> = rules.map(|difference| difference.to_string()).collect();
    if differences.is_empty() {
        return Ok(());
    }
    Err(StorageError::AnotherBackupRules { differences: differences.join("; ") })
}

/// A consumer of the parts of a backup.
type Sink<'a> = dyn FnMut(&Part) -> Result<(), StorageError> + 'a;

/// Copies sequences of parts from a source to a sink.
struct Copier<'a, 'b> {
    source: &'a mut dyn Source,
    meter: &'a mut Meter<'b>,
}

impl Copier<'_, '_> {
    /// Copies the plan and the state at its base.
    fn state(&mut self, plan: Plan, sink: &mut Sink<'_>) -> Result<(), TransferError> {
        sink(&Part::Plan(plan))?;
        self.copy(Request::State { base: plan.base, from: StateCursor::START }, sink)
    }

    /// Copies blocks; those above `base` with their diffs.
    fn blocks(
        &mut self,
        from: u64,
        base: u64,
        last: BlockId,
        sink: &mut Sink<'_>,
    ) -> Result<(), TransferError> {
        self.meter.continue_at(from);
        self.copy(Request::Blocks { from, base, last }, sink)
    }

    /// Copies the base values, which only a fork has, and then the position.
    fn end(
        &mut self,
        genesis: B256,
        position: &Part,
        sink: &mut Sink<'_>,
    ) -> Result<(), TransferError> {
        for_each_base_range(self.source, genesis, |part| Ok(sink(&part)?))?;
        Ok(sink(position)?)
    }

    fn copy(&mut self, first: Request, sink: &mut Sink<'_>) -> Result<(), TransferError> {
        for_each_part(self.source, first, |part| {
            self.meter.add(&part);
            Ok(sink(&part)?)
        })
    }
}

/// Reports the progress over the parts that are copied or verified.
struct Meter<'a> {
    progress: Progress,
    next_block: u64,
    report: &'a mut dyn FnMut(Progress),
}

impl<'a> Meter<'a> {
    /// Creates a meter for these numbers of keys and blocks, summed over all passes.
    fn new(keys: u64, blocks: u64, report: &'a mut dyn FnMut(Progress)) -> Self {
        let progress = Progress { done: 0, total: keys + blocks * BLOCK_WEIGHT };
        Self { progress, next_block: 0, report }
    }

    /// Sets the block with which the next range of blocks begins.
    fn continue_at(&mut self, block: u64) {
        self.next_block = block;
    }

    fn add(&mut self, part: &Part) {
        match part {
            Part::State(range) => self.progress.done += range.keys,
            Part::Blocks(range) => {
                let first = std::mem::replace(&mut self.next_block, range.last + 1);
                self.progress.done += self.next_block.saturating_sub(first) * BLOCK_WEIGHT;
            }
            _ => {}
        }
        (self.report)(self.progress);
    }
}
