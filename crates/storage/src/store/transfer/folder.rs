//! Incremental backups: a folder of files of parts, and a manifest that lists them.
//!
//! A backup adds the new blocks and the position. It copies the state again only if the source's
//! history does not reach back to the last backup, or if replaying the diffs would cost more than
//! that. New files keep temporary names until the whole backup has been verified, and the manifest
//! is replaced last, so a save that fails leaves the previous backup unchanged.

use super::{
    BlockId, Part, Plan, Position, Progress, Source, Summary, TransferError,
    backup::{
        Backup, BackupSource, Copier, Meter, Saved, Sink, check_rules, read_genesis, verify_files,
    },
    part_file::{Format, PartReader, PartWriter},
};
use crate::{
    BlockRecord, PendingFile, StorageError,
    datadir::{self, DirLock, layout::is_number, write_file},
    error::{damaged, unreadable},
};
use alloy_primitives::hex;
use blockraft_primitives::{ClusterGenesis, limits::ENGINE_REORG_BLOCK_COUNT_MAX as REORG_MAX};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const MANIFEST: &str = "manifest.json";
const EXTENSION: &str = ".parts";

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Manifest {
    plan: Plan,
    /// Absent in a backup of an earlier release.
    genesis: Option<Listed>,
    state: Listed,
    blocks: Vec<BlockFile>,
    position: Listed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Listed {
    name: String,
    bytes: u64,
    /// The crc32c of the file; absent if an earlier release wrote it.
    checksum: Option<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct BlockFile {
    file: Listed,
    first: u64,
    last: BlockId,
    /// The block above which the backup has diffs.
    base: u64,
}

/// Brings the backup in `folder` up to date, or begins one. The whole backup is read and verified,
/// not only the new files.
///
/// # Errors
/// [`TransferError::Unavailable`] when the source's chain does not continue the backup. After any
/// error the backup is unchanged.
pub fn save_to_folder(
    source: &mut dyn BackupSource,
    folder: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, TransferError> {
    let _lock = DirLock::take(folder).map_err(|error| match error {
        StorageError::Locked { .. } => TransferError::Unavailable(
            "another process is using this folder: try again when it has finished".to_owned(),
        ),
        error => error.into(),
    })?;
    let position = source.position()?;
    let summary = source.summary()?;
    let head = position.head;
    let genesis = read_genesis(source, summary.genesis)?;
    let old = Manifest::read(folder)?;
    let mut blocks = Vec::new();
    if let Some(old) = &old {
        old.check_genesis(folder, &genesis)?;
        blocks = old.kept_blocks(folder, source, &summary)?;
        old.check_position(folder, &position)?;
    }
    let old_first = old.as_ref().map_or(summary.first_block, |old| old.plan.first_block);
    let first_block = old_first.min(summary.first_block);
    let mut next = blocks.last().map_or(old_first, |file| file.last.0 + 1);
    let kept_state = match &old {
        Some(old) if old.has_usable_base(source, &summary, &blocks)? => Some(old),
        _ => None,
    };

    let state_passes = if kept_state.is_some() { 2 } else { 3 };
    let block_count = (head.0 + 1).saturating_sub(next) + (head.0 + 1).saturating_sub(first_block);
    let mut meter = Meter::new(state_passes * summary.keys, block_count, progress);
    let mut copier = Copier { source, meter: &mut meter };
    let mut added = AddedFiles { folder, files: Vec::new() };
    let genesis_file = match old.as_ref().and_then(|old| old.genesis.clone()) {
        Some(kept) => kept,
        None => {
            let name = name("genesis", (genesis.header.number, genesis.hash()));
            added.write(name, Some(&genesis), |_| Ok(()))?
        }
    };
    let (plan, state) = match kept_state {
        Some(old) => (Plan { first_block, ..old.plan }, old.state.clone()),
        None => {
            let without_diffs = blocks.iter().map(|file| file.base.min(file.last.0));
            let base =
                copier.source.block_id(without_diffs.fold(summary.oldest_state, u64::max))?;
            let plan = Plan { first_block, ..Plan::new(&summary, base) };
            (plan, added.write(name("state", base), None, |sink| copier.state(plan, sink))?)
        }
    };
    let mut add_blocks = |first: u64, end: u64| {
        let last = if end == head.0 { head } else { copier.source.block_id(end)? };
        let name = name(&format!("blocks-{first:012}"), last);
        let base = plan.base.0;
        let file = added.write(name, None, |sink| copier.blocks(first, base, last, sink))?;
        Ok::<_, TransferError>(BlockFile { file, first, last, base })
    };
    // The backup was begun at a member that had pruned these blocks.
    if first_block < old_first {
        blocks.insert(0, add_blocks(first_block, old_first - 1)?);
    }
    // The blocks that a consensus client may still replace get a file of their own.
    for end in [head.0.saturating_sub(REORG_MAX), head.0] {
        if next <= end {
            blocks.push(add_blocks(next, end)?);
            next = end + 1;
        }
    }
    let index = position.applied.position.map_or(0, |position| position.index);
    let name = name(&format!("position-{index}"), head);
    let part = Part::Position(position);
    let position = added.write(name, None, |sink| copier.end(summary.genesis, &part, sink))?;

    let manifest = Manifest { plan, genesis: Some(genesis_file), state, blocks, position };
    verify_files(
        Backup::from_files(manifest.list(|name| added.path_of(name))?)?,
        None,
        &mut meter,
    )?;
    let bytes = added.publish()?;
    manifest.replace(folder)?;
    Ok(Saved::new(&genesis, &plan, head.0, bytes))
}

/// The files of a backup, in the order of their parts.
#[derive(Clone, Debug)]
pub(crate) struct FileList {
    /// Each with its checksum, if a manifest has one.
    files: Vec<(PathBuf, Option<u32>)>,
    /// Overrides the plan's first block: older blocks may have been added since the plan was
    /// written.
    pub(super) first_block: Option<u64>,
}

impl FileList {
    pub(super) fn single(path: &Path) -> Self {
        Self { files: vec![(path.to_owned(), None)], first_block: None }
    }

    pub(super) fn count(&self) -> usize {
        self.files.len()
    }

    pub(super) fn open(&self, index: usize) -> Result<PartReader, StorageError> {
        open_parts(&self.files[index].0)
    }

    /// Fails unless a file that was read to its end is the one that the manifest lists.
    pub(super) fn check_digest(&self, index: usize, file: &PartReader) -> Result<(), StorageError> {
        match self.files[index].1 {
            Some(checksum) if checksum != file.digest().checksum => Err(damaged(
                file.path(),
                format!("the file's checksum does not match the one in {MANIFEST}"),
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the files of the backup in `folder`.
pub(super) fn files(folder: &Path) -> Result<FileList, StorageError> {
    let missing = || damaged(&folder.join(MANIFEST), "it is missing");
    Manifest::read(folder)?.ok_or_else(missing)?.list(|name| folder.join(name))
}

/// The files that one save has written, under temporary names.
struct AddedFiles<'a> {
    folder: &'a Path,
    files: Vec<(Listed, PendingFile)>,
}

impl AddedFiles<'_> {
    fn write(
        &mut self,
        name: String,
        genesis: Option<&ClusterGenesis>,
        fill: impl FnOnce(&mut Sink<'_>) -> Result<(), TransferError>,
    ) -> Result<Listed, TransferError> {
        let path = self.folder.join(&name);
        let mut file = PendingFile::create(&path)?;
        let mut writer = PartWriter::begin(&mut file, &path, genesis)?;
        fill(&mut |part| writer.write(part))?;
        let digest = writer.finish()?;
        let listed = Listed { name, bytes: digest.bytes, checksum: Some(digest.checksum) };
        self.files.push((listed.clone(), file));
        Ok(listed)
    }

    /// Returns the path at which a file of the new backup can be read now.
    fn path_of(&self, name: &str) -> PathBuf {
        match self.files.iter().find(|(listed, _)| listed.name == name) {
            Some((_, file)) => file.temporary_path().to_owned(),
            None => self.folder.join(name),
        }
    }

    /// Gives the files their names, and returns their total size.
    fn publish(self) -> Result<u64, StorageError> {
        self.files.into_iter().map(|(listed, file)| file.publish().map(|()| listed.bytes)).sum()
    }
}

impl Manifest {
    /// Returns `None` for a folder that holds no backup.
    fn read(folder: &Path) -> Result<Option<Self>, StorageError> {
        let path = folder.join(MANIFEST);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|e| damaged(&path, e)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let is_part = |path: &PathBuf| {
                    is_own_file(path) && path.to_string_lossy().ends_with(EXTENSION)
                };
                if datadir::list(folder)?.iter().any(is_part) {
                    Err(damaged(&path, "it is missing"))
                } else {
                    Ok(None)
                }
            }
            Err(error) => Err(unreadable(&path, error)),
        }
    }

    fn files(&self) -> impl Iterator<Item = &Listed> {
        let blocks = self.blocks.iter().map(|blocks| &blocks.file);
        self.genesis.iter().chain([&self.state]).chain(blocks).chain([&self.position])
    }

    /// Returns the files at the paths that `path_of` gives. Fails if one is missing or has another
    /// length.
    fn list(&self, path_of: impl Fn(&str) -> PathBuf) -> Result<FileList, StorageError> {
        let check = |listed: &Listed| {
            let path = path_of(&listed.name);
            let problem = match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => "it is a directory".to_owned(),
                Ok(metadata) if metadata.len() == listed.bytes => {
                    return Ok((path, listed.checksum));
                }
                Ok(metadata) => {
                    format!(
                        "it has {} bytes, and {MANIFEST} lists {}",
                        metadata.len(),
                        listed.bytes
                    )
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    format!("it is missing, and {MANIFEST} lists it")
                }
                Err(error) => return Err(unreadable(&path, error)),
            };
            Err(damaged(&path, problem))
        };
        let files = self.files().map(check).collect::<Result<_, _>>()?;
        Ok(FileList { files, first_block: Some(self.plan.first_block) })
    }

    /// Fails unless all files are there, and the backup has the block 0 and the rules of `genesis`.
    fn check_genesis(&self, folder: &Path, genesis: &ClusterGenesis) -> Result<(), TransferError> {
        let got = self.plan.genesis;
        let expected = genesis.hash();
        if got != expected {
            return Err(StorageError::AnotherSnapshotGenesis { got, expected }.into());
        }
        let own = self.list(|name| folder.join(name))?.open(0)?.genesis()?;
        Ok(own.map_or(Ok(()), |own| check_rules(&own, genesis))?)
    }

    fn read_position(&self, folder: &Path) -> Result<Position, StorageError> {
        let path = folder.join(&self.position.name);
        let mut parts = open_parts(&path)?;
        while let Some(part) = parts.next()? {
            if let Part::Position(position) = part {
                return Ok(position);
            }
        }
        Err(damaged(&path, "the backup does not record a Raft log position"))
    }

    /// Fails if the source has applied less of the log than the backup has. The pool and the
    /// settings change without a new block.
    fn check_position(&self, folder: &Path, source: &Position) -> Result<(), TransferError> {
        let index = |at: &Position| at.applied.position.map_or(0, |position| position.index);
        let got = index(source);
        let saved = index(&self.read_position(folder)?);
        if got < saved {
            return Err(TransferError::Unavailable(format!(
                "the node does not continue this backup: it has applied the Raft log only up to entry {got}, but the \
                 backup already includes entry {saved}. Try another member, or save into a new folder"
            )));
        }
        Ok(())
    }

    /// Returns the files of blocks that the source's chain continues. A backup must outlive the
    /// mistake that resets a chain, so blocks are given up only for a reorganisation that a
    /// consensus client may have made.
    fn kept_blocks(
        &self,
        folder: &Path,
        source: &mut dyn BackupSource,
        summary: &Summary,
    ) -> Result<Vec<BlockFile>, TransferError> {
        let genesis = self.plan.first_block.saturating_sub(1);
        let head = self.blocks.last().map_or(genesis, |file| file.last.0);
        let refused = || {
            TransferError::Unavailable(format!(
                "the node's chain does not continue block {head} of this backup: it is behind, has dropped that block, or has \
                 gone back. Try another member, or save into a new folder"
            ))
        };
        if summary.head < head || summary.first_block > head + 1 {
            return Err(refused());
        }
        let mut blocks = self.blocks.clone();
        while let Some(file) = blocks.last()
            && source.block_hash(file.last.0)? != Some(file.last.1)
        {
            if !source.has_consensus_client() || file.first < summary.first_block {
                return Err(refused());
            }
            if let Some((number, hash)) = self.last_settled_block(folder, file, head)?
                && source.block_hash(number)? != Some(hash)
            {
                return Err(refused());
            }
            blocks.pop();
        }
        Ok(blocks)
    }

    /// Returns the last block of a file that no reorganisation can replace: it is finalized, or too
    /// far below `head`.
    fn last_settled_block(
        &self,
        folder: &Path,
        file: &BlockFile,
        head: u64,
    ) -> Result<Option<BlockId>, StorageError> {
        let finalized = self.read_position(folder)?.finality.1;
        let mut settled = None;
        let mut parts = open_parts(&folder.join(&file.file.name))?;
        while let Some(Part::Blocks(range)) = parts.next()? {
            for record in BlockRecord::decode_all(&range.records)? {
                if record.hash() == finalized || record.number() + REORG_MAX <= head {
                    settled = Some((record.number(), record.hash()));
                }
            }
        }
        Ok(settled)
    }

    /// Whether the state in the backup stays, given the `blocks` that do.
    fn has_usable_base(
        &self,
        source: &mut dyn Source,
        summary: &Summary,
        blocks: &[BlockFile],
    ) -> Result<bool, TransferError> {
        let base = self.plan.base;
        let last = blocks.last().map_or(0, |file| file.last.0);
        if base.0 > last && source.block_hash(base.0)? != Some(base.1) {
            return Ok(false);
        }
        let is_spared =
            |file: &&BlockFile| file.first > base.0 && file.last.0 <= summary.oldest_state;
        let spared: u64 = blocks.iter().filter(is_spared).map(|blocks| blocks.file.bytes).sum();
        Ok(summary.oldest_state <= last.max(base.0) && spared <= 2 * self.state.bytes)
    }

    /// Makes this the folder's manifest, and removes the files that it does not list.
    fn replace(&self, folder: &Path) -> Result<(), StorageError> {
        let json = serde_json::to_vec_pretty(self).expect("a manifest is plain data");
        write_file(&folder.join(MANIFEST), &json)?;
        for path in datadir::list(folder)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if is_own_file(&path) && self.files().all(|file| file.name != name) {
                datadir::remove_file(&path)?;
            }
        }
        Ok(())
    }
}

fn name(kind: &str, (number, hash): BlockId) -> String {
    format!("{kind}-{number:012}-{}{EXTENSION}", hex::encode(&hash[..4]))
}

/// Returns whether a file has a name that [`name`] returns, or a temporary form of one.
fn is_own_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some((stem, suffix)) = name.split_once(EXTENSION) else { return false };
    let (["genesis" | "state", number, hash] | ["blocks" | "position", _, number, hash]) =
        stem.split('-').collect::<Vec<_>>()[..]
    else {
        return false;
    };
    let is_attempt = |text: &str| text.chars().all(|c| c == '.' || c.is_ascii_digit());
    is_number(number, 12)
        && hex::decode(hash).is_ok_and(|hash| hash.len() == 4)
        && (suffix.is_empty() || suffix.strip_suffix(datadir::TEMPORARY).is_some_and(is_attempt))
        && !path.is_dir()
}

fn open_parts(path: &Path) -> Result<PartReader, StorageError> {
    match PartReader::open(path)? {
        Format::Parts(reader) => Ok(reader),
        Format::Snapshot(_) => Err(damaged(path, "the file does not belong to this backup")),
    }
}
