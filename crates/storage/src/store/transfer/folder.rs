//! Incremental backups: a folder of files of parts, and a manifest that lists them.
//!
//! A backup adds the new blocks and the position. It copies the state again only if the source's history does not reach back to
//! the last backup, or if replaying the diffs would cost more than that. The manifest is replaced last, so a backup that fails
//! leaves the previous one whole.

use super::{
    BlockId, Part, Plan, Progress, Source, Summary, TransferError,
    backup::{Copier, Saved},
    part_file::PartWriter,
};
use crate::{
    StorageError,
    datadir::{self, DirLock, write_file},
};
use alloy_primitives::hex;
use blockraft_primitives::limits::ENGINE_REORG_BLOCK_COUNT_MAX as REORG_MAX;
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
    state: Listed,
    blocks: Vec<BlockFile>,
    position: Listed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Listed {
    name: String,
    bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct BlockFile {
    file: Listed,
    first: u64,
    last: BlockId,
    /// Its blocks above this one have diffs.
    base: u64,
}

/// Brings the backup in `folder` up to date, or begins one.
///
/// # Errors
/// [`TransferError::Unavailable`] when the source's chain does not continue the backup, which then stays as it is.
pub fn save_to_folder(
    source: &mut dyn Source,
    folder: &Path,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, TransferError> {
    let _lock = DirLock::take(folder)?;
    let position = source.position()?;
    let (summary, head) = (source.summary()?, position.head);
    let old = Manifest::read(folder)?;
    let mut blocks = match &old {
        Some(old) => old.kept_blocks(folder, source, &summary)?,
        None => Vec::new(),
    };
    let first_block = old.as_ref().map_or(summary.first_block, |old| old.plan.first_block);
    let mut next = blocks.last().map_or(first_block, |file| file.last.0 + 1);
    let kept_state = match old {
        Some(old) if old.has_usable_base(source, &summary, &blocks)? => Some((old.plan, old.state)),
        _ => None,
    };

    let keys = if kept_state.is_some() { 0 } else { summary.keys };
    let mut copier = Copier::new(source, keys, (head.0 + 1).saturating_sub(next), progress);
    let mut bytes = 0;
    let mut write =
        |name: String, fill: &mut dyn FnMut(&mut PartWriter) -> Result<(), TransferError>| {
            let name = name + EXTENSION;
            let mut file = PartWriter::create(&folder.join(&name))?;
            fill(&mut file)?;
            let listed = Listed { name, bytes: file.finish()? };
            bytes += listed.bytes;
            Ok::<_, TransferError>(listed)
        };
    let (plan, state) = match kept_state {
        Some(kept) => kept,
        None => {
            let without_diffs = blocks.iter().map(|file| file.base.min(file.last.0));
            let base =
                copier.source.block_id(without_diffs.fold(summary.oldest_state, u64::max))?;
            let plan = Plan { first_block, ..Plan::new(&summary, base) };
            (plan, write(name("state", base), &mut |file| copier.state(plan, file))?)
        }
    };
    // The blocks that a consensus client may still replace get a file of their own.
    for end in [head.0.saturating_sub(REORG_MAX), head.0] {
        if next <= end {
            let last = if end == head.0 { head } else { copier.source.block_id(end)? };
            let (first, base) = (next, plan.base.0);
            let name = name(&format!("blocks-{first:012}"), last);
            let file = write(name, &mut |file| copier.blocks(first, base, last, file))?;
            blocks.push(BlockFile { file, first, last, base });
            next = end + 1;
        }
    }
    let index = position.applied.position.map_or(0, |position| position.index);
    let part = Part::Position(position);
    let position =
        write(name(&format!("position-{index}"), head), &mut |file| copier.end(&part, file))?;
    Manifest { plan, state, blocks, position }.replace(folder)?;
    Ok(Saved { first_block, block: head.0, bytes })
}

/// The files of the backup in `folder`, in the order of their parts.
pub(super) fn files(folder: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let missing = || StorageError::io(&folder.join(MANIFEST), io::ErrorKind::NotFound.into());
    let manifest = Manifest::read(folder)?.ok_or_else(missing)?;
    Ok(manifest.files().map(|file| folder.join(&file.name)).collect())
}

fn name(kind: &str, (number, hash): BlockId) -> String {
    format!("{kind}-{number:012}-{}", hex::encode(&hash[..4]))
}

impl Manifest {
    fn read(folder: &Path) -> Result<Option<Self>, StorageError> {
        let path = folder.join(MANIFEST);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                StorageError::corrupt(path.display().to_string(), error.to_string())
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io(&path, error)),
        }
    }

    fn files(&self) -> impl Iterator<Item = &Listed> {
        let blocks = self.blocks.iter().map(|blocks| &blocks.file);
        [&self.state].into_iter().chain(blocks).chain([&self.position])
    }

    /// The files of blocks that the source's chain continues. Only those within the depth of a reorganisation are given up: a
    /// backup must outlive the mistake that resets a chain.
    fn kept_blocks(
        &self,
        folder: &Path,
        source: &mut dyn Source,
        summary: &Summary,
    ) -> Result<Vec<BlockFile>, TransferError> {
        let (got, expected) = (self.plan.genesis, summary.genesis);
        if got != expected {
            return Err(StorageError::AnotherSnapshotGenesis { got, expected }.into());
        }
        for file in self.files() {
            let path = folder.join(&file.name);
            if fs::metadata(&path).map_err(|e| StorageError::io(&path, e))?.len() != file.bytes {
                let problem = "its length has changed: save into a new folder";
                return Err(StorageError::corrupt(path.display().to_string(), problem).into());
            }
        }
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
            if file.first + 2 * REORG_MAX <= head || file.first < summary.first_block {
                return Err(refused());
            }
            blocks.pop();
        }
        Ok(blocks)
    }

    /// Whether the state in the backup stays, given the `blocks` that do.
    fn has_usable_base(
        &self,
        source: &mut dyn Source,
        summary: &Summary,
        blocks: &[BlockFile],
    ) -> Result<bool, TransferError> {
        let (base, last) = (self.plan.base, blocks.last().map_or(0, |file| file.last.0));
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
            let is_own = name.trim_end_matches(datadir::TEMPORARY).ends_with(EXTENSION);
            if is_own && self.files().all(|file| file.name != name) {
                fs::remove_file(&path).map_err(|error| StorageError::io(&path, error))?;
            }
        }
        Ok(())
    }
}
