//! Backups: the parts of a transfer in one file, or in a folder that later backups add to.

pub use super::folder::save_to_folder;

use super::{
    BLOCK_WEIGHT, Part, Plan, Progress, Request, Source, Staged, StateCursor, TransferError,
    folder, for_each_part,
    part_file::{PartReader, PartWriter},
    unexpected_part,
};
use crate::{StorageError, Store, store::snapshot};
use std::{
    io,
    path::{Path, PathBuf},
    vec,
};

/// The result of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// The first block after block 0 in it; above 1 if the source lacks old blocks.
    pub first_block: u64,
    /// The last block in it.
    pub block: u64,
    /// Bytes that were written.
    pub bytes: u64,
}

/// Writes all that `source` has to a new file.
pub fn save_to_file(
    source: &mut dyn Source,
    path: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, TransferError> {
    if path.symlink_metadata().is_ok() {
        let error = io::Error::new(io::ErrorKind::AlreadyExists, "File exists");
        return Err(StorageError::io(path, error).into());
    }
    let mut file = PartWriter::create(path)?;
    let position = source.position()?;
    let summary = source.summary()?;
    let plan = Plan::new(&summary, source.block_id(summary.oldest_state)?);
    let blocks = (position.head.0 + 1).saturating_sub(plan.first_block);
    let mut copier = Copier::new(source, plan.keys, blocks, progress);
    copier.state(plan, &mut file)?;
    if blocks > 0 {
        copier.blocks(plan.first_block, plan.base.0, position.head, &mut file)?;
    }
    let block = position.head.0;
    copier.end(&Part::Position(position), &mut file)?;
    Ok(Saved { first_block: plan.first_block, block, bytes: file.finish()? })
}

/// Copies runs of parts from a source to files, and reports the progress.
pub(super) struct Copier<'a> {
    pub(super) source: &'a mut dyn Source,
    progress: Progress,
    report: &'a mut dyn FnMut(Progress),
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        source: &'a mut dyn Source,
        keys: u64,
        blocks: u64,
        report: &'a mut dyn FnMut(Progress),
    ) -> Self {
        Self { source, progress: Progress { done: 0, total: keys + blocks * BLOCK_WEIGHT }, report }
    }

    /// Copies the plan and the state at its base.
    pub(super) fn state(&mut self, plan: Plan, file: &mut PartWriter) -> Result<(), TransferError> {
        file.write(&Part::Plan(plan))?;
        let first = Request::State { base: plan.base, from: StateCursor::START };
        for_each_part(self.source, first, |part| {
            let Part::State(range) = &part else { return Err(unexpected_part().into()) };
            self.progress.done += range.keys;
            (self.report)(self.progress);
            Ok(file.write(&part)?)
        })
    }

    /// Copies the base values, which only a fork has, and writes the position behind them.
    pub(super) fn end(
        &mut self,
        position: &Part,
        file: &mut PartWriter,
    ) -> Result<(), TransferError> {
        for_each_part(self.source, Request::BASE_VALUES, |part| match &part {
            Part::BaseValues(range) if range.values.is_empty() => Ok(()),
            Part::BaseValues(_) => Ok(file.write(&part)?),
            _ => Err(unexpected_part().into()),
        })?;
        Ok(file.write(position)?)
    }

    pub(super) fn blocks(
        &mut self,
        from: u64,
        base: u64,
        last: super::BlockId,
        file: &mut PartWriter,
    ) -> Result<(), TransferError> {
        let before = self.progress.done;
        for_each_part(self.source, Request::Blocks { from, base, last }, |part| {
            let Part::Blocks(range) = &part else { return Err(unexpected_part().into()) };
            self.progress.done = before + (range.last + 1).saturating_sub(from) * BLOCK_WEIGHT;
            (self.report)(self.progress);
            Ok(file.write(&part)?)
        })
    }
}

/// Reads the parts of a backup in order.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) plan: Plan,
    file: PartReader,
    rest: vec::IntoIter<PathBuf>,
}

impl Backup {
    /// Opens a file or a folder; `None` for a file of another kind, such as a snapshot of an earlier release.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StorageError> {
        let files = if path.is_dir() { folder::files(path)? } else { vec![path.to_owned()] };
        let mut rest = files.into_iter();
        let first = rest.next().expect("a backup has a file of state");
        let Some(mut file) = PartReader::open(&first)? else {
            return if path.is_dir() { Err(no_parts(&first)) } else { Ok(None) };
        };
        let Some(Part::Plan(plan)) = file.next()? else { return Err(unexpected_part()) };
        Ok(Some(Self { plan, file, rest }))
    }

    /// The next part; `None` after the last.
    pub(crate) fn next(&mut self) -> Result<Option<Part>, StorageError> {
        loop {
            if let Some(part) = self.file.next()? {
                return Ok(Some(part));
            }
            let Some(path) = self.rest.next() else { return Ok(None) };
            self.file = PartReader::open(&path)?.ok_or_else(|| no_parts(&path))?;
        }
    }
}

fn no_parts(path: &Path) -> StorageError {
    StorageError::corrupt(path.display().to_string(), "not a file of a backup")
}

impl Store {
    /// Builds a generation from a backup: a file of this or an earlier release, or a folder. The store itself does not change.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] when the backup is not whole, [`StorageError::AnotherSnapshotGenesis`] when it is of another chain.
    pub fn stage_backup(
        &self,
        path: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Staged, StorageError> {
        let Some(mut backup) = Backup::open(path)? else { return snapshot::stage(self, path) };
        let corrupt =
            |problem: &str| StorageError::corrupt(format!("snapshot {}", path.display()), problem);
        let mut download = self.begin_download(backup.plan)?;
        let position = loop {
            match backup.next()?.ok_or_else(|| corrupt("it ends too early"))? {
                Part::Position(position) => break position,
                part => download.write(part).map_err(|error| match error {
                    TransferError::Storage(error) => error,
                    error => corrupt(&error.to_string()),
                })?,
            }
            progress(download.progress());
        };
        if backup.next()?.is_some() {
            return Err(corrupt("something follows its end"));
        }
        download.finish(&position)
    }
}
