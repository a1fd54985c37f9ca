//! The manifest of a backup folder, and the names and order of a backup's files.

use crate::{
    StorageError,
    datadir::{self, layout::is_number, write_file},
    error::{damaged, unreadable},
    store::transfer::{
        BlockId, Part, Plan, Position,
        part_file::{Format, PartReader},
    },
};
use alloy_primitives::hex;
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const MANIFEST: &str = "manifest.json";
const EXTENSION: &str = ".parts";

/// The list of files that make up the backup in a folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) plan: Plan,
    /// The file that holds the genesis. It is absent in a backup of an earlier release.
    pub(super) genesis: Option<Listed>,
    pub(super) state: Listed,
    pub(super) blocks: Vec<BlockFile>,
    pub(super) position: Listed,
}

/// The name, size and checksum of one file in a backup folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The crc32c of the file; absent if an earlier release wrote it.
    pub(super) checksum: Option<u32>,
}

/// A backup file that holds a range of blocks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockFile {
    pub(super) file: Listed,
    pub(super) first: u64,
    pub(super) last: BlockId,
    /// The block above which the backup has diffs.
    pub(super) base: u64,
}

/// The files of a backup, in the order of their parts.
#[derive(Clone, Debug)]
pub(super) struct FileList {
    /// The path of each file, with its checksum if a manifest records one.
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

impl Manifest {
    /// Reads a folder's manifest. Returns `None` if the folder holds no backup.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, StorageError> {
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
    pub(super) fn list(&self, path_of: impl Fn(&str) -> PathBuf) -> Result<FileList, StorageError> {
        let check = |entry: &Listed| {
            let path = path_of(&entry.name);
            let problem = match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => "it is a directory".to_owned(),
                Ok(metadata) if metadata.len() == entry.bytes => {
                    return Ok((path, entry.checksum));
                }
                Ok(metadata) => {
                    format!("it has {} bytes, and {MANIFEST} lists {}", metadata.len(), entry.bytes)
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

    pub(super) fn read_position(&self, folder: &Path) -> Result<Position, StorageError> {
        let path = folder.join(&self.position.name);
        let mut parts = open_parts(&path)?;
        while let Some(part) = parts.next()? {
            if let Part::Position(position) = part {
                return Ok(position);
            }
        }
        Err(damaged(&path, "the backup does not record a Raft log position"))
    }

    /// Makes this the folder's manifest, and removes the files that it does not list.
    pub(super) fn replace(&self, folder: &Path) -> Result<(), StorageError> {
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

/// Returns the name of a backup file: its kind, a block number, and the start of that block's hash.
pub(super) fn part_file_name(kind: &str, block: BlockId) -> String {
    let (number, hash) = block;
    format!("{kind}-{number:012}-{}{EXTENSION}", hex::encode(&hash[..4]))
}

/// Returns whether a file has a name that [`part_file_name`] returns, or a temporary form of one.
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

pub(super) fn open_parts(path: &Path) -> Result<PartReader, StorageError> {
    match PartReader::open(path)? {
        Format::Parts(reader) => Ok(reader),
        Format::Snapshot(_) => Err(damaged(path, "the file does not belong to this backup")),
    }
}
