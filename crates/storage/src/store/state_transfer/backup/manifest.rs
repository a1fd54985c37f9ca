//! The manifest of a backup folder, and the names and order of a backup's files.

use super::remote_store::RemoteBackupStore;
use crate::{
    StorageError,
    datadir::{self, layout::is_fixed_width_number, write_file_durably},
    error::{damaged_backup_error, unreadable_backup_error},
    store::state_transfer::{
        BlockNumberAndHash, StateMachineMetadata, StateTransferPart, StateTransferPlan,
        backup_file::{BackupFileReader, OpenedBackupFile},
    },
};
use alloy_primitives::{B256, hex};
use blockraft_input::{decode_text, parse_json};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

const MANIFEST_FILE_NAME: &str = "manifest.json";
const PART_FILE_EXTENSION: &str = ".parts";

/// The list of files that make up an incremental backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupManifest {
    pub(super) plan: StateTransferPlan,
    /// The file that holds the genesis. It is absent in a backup of an earlier release.
    pub(super) genesis: Option<ManifestFileEntry>,
    pub(super) state: ManifestFileEntry,
    pub(super) blocks: Vec<BackupBlockFile>,
    pub(super) position: ManifestFileEntry,
    /// The cluster that was saved last; absent if an earlier release wrote the manifest.
    pub(super) cluster_id: Option<B256>,
}

/// The name, size and checksum of one file in a backup folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ManifestFileEntry {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The crc32c of the file; absent if an earlier release wrote it.
    pub(super) checksum: Option<u32>,
}

/// A backup file that holds a range of blocks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BackupBlockFile {
    pub(super) file: ManifestFileEntry,
    pub(super) first: u64,
    pub(super) last: BlockNumberAndHash,
    /// The backup's base block: later blocks are stored with their state diffs.
    pub(super) base: u64,
}

/// The files of a backup, in the order in which they are read.
#[derive(Clone, Debug)]
pub(super) struct BackupFileList {
    /// The path of each file, with its checksum if a manifest records one.
    files: Vec<(PathBuf, Option<u32>)>,
    /// Overrides the first block that the backup's opening record (its plan) names: older blocks
    /// may have been added since the plan was written.
    pub(super) first_block: Option<u64>,
    /// The store that holds the files, with their entries; `None` for files on this machine.
    remote: Option<(Arc<dyn RemoteBackupStore>, Vec<ManifestFileEntry>)>,
}

impl BackupFileList {
    pub(super) fn single(path: &Path) -> Self {
        Self { files: vec![(path.to_owned(), None)], first_block: None, remote: None }
    }

    pub(super) fn count(&self) -> usize {
        self.files.len()
    }

    pub(super) fn open(&self, index: usize) -> Result<BackupFileReader, StorageError> {
        let path = &self.files[index].0;
        let opened = match &self.remote {
            Some((store, entries)) => {
                let ManifestFileEntry { name, bytes, .. } = &entries[index];
                BackupFileReader::from_input(store.open(name, *bytes), path)?
            }
            None => BackupFileReader::open(path)?,
        };
        match opened {
            OpenedBackupFile::Parts(reader) => Ok(reader),
            OpenedBackupFile::LegacySnapshot(_) => {
                Err(damaged_backup_error(path, "the file does not belong to this backup"))
            }
        }
    }

    /// Reads the position from the last file.
    pub(super) fn read_position(&self) -> Result<StateMachineMetadata, StorageError> {
        let mut parts = self.open(self.count() - 1)?;
        while let Some(part) = parts.read_part()? {
            if let StateTransferPart::Position(position) = part {
                return Ok(position);
            }
        }
        Err(damaged_backup_error(parts.path(), "the backup does not record a Raft log position"))
    }

    /// Fails unless a file that was read to its end is the one that the manifest lists.
    pub(super) fn verify_checksum(
        &self,
        index: usize,
        file: &BackupFileReader,
    ) -> Result<(), StorageError> {
        match self.files[index].1 {
            Some(checksum) if checksum != file.digest().checksum => Err(damaged_backup_error(
                file.path(),
                format!("the file's checksum does not match the one in {MANIFEST_FILE_NAME}"),
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the files of the backup in `folder`.
pub(super) fn list_backup_files(folder: &Path) -> Result<BackupFileList, StorageError> {
    let missing = || damaged_backup_error(&folder.join(MANIFEST_FILE_NAME), "it is missing");
    BackupManifest::read(folder)?.ok_or_else(missing)?.checked_file_list(|name| folder.join(name))
}

impl BackupManifest {
    /// Returns the name and the length of each file.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.file_entries().map(|entry| (entry.name.as_str(), entry.bytes))
    }

    /// The hash of the genesis block.
    pub fn genesis_hash(&self) -> B256 {
        self.plan.genesis
    }

    /// The last block in the backup.
    pub fn head(&self) -> BlockNumberAndHash {
        self.blocks.last().map_or(self.plan.base, |file| file.last)
    }

    /// Reads the log position and the membership of a backup whose files are in `store`.
    pub fn read_remote_position(
        &self,
        store: &Arc<dyn RemoteBackupStore>,
    ) -> Result<StateMachineMetadata, StorageError> {
        self.remote_file_list(store).read_position()
    }

    /// Reads a folder's manifest. Returns `None` if the folder holds no backup.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, StorageError> {
        let path = folder.join(MANIFEST_FILE_NAME);
        match fs::read(&path) {
            Ok(bytes) => {
                let text =
                    decode_text(&bytes).map_err(|error| damaged_backup_error(&path, error))?;
                parse_json(&text).map(Some).map_err(|error| damaged_backup_error(&path, error))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let is_part = |path: &PathBuf| {
                    is_backup_file(path) && path.to_string_lossy().ends_with(PART_FILE_EXTENSION)
                };
                if datadir::list_dir(folder)?.iter().any(is_part) {
                    Err(damaged_backup_error(&path, "it is missing"))
                } else {
                    Ok(None)
                }
            }
            Err(error) => Err(unreadable_backup_error(&path, error)),
        }
    }

    pub(super) fn file_entries(&self) -> impl Iterator<Item = &ManifestFileEntry> {
        let blocks = self.blocks.iter().map(|blocks| &blocks.file);
        self.genesis.iter().chain([&self.state]).chain(blocks).chain([&self.position])
    }

    /// Returns the files at the paths that `path_of` gives. Fails if one is missing or has
    /// another length.
    pub(super) fn checked_file_list(
        &self,
        path_of: impl Fn(&str) -> PathBuf,
    ) -> Result<BackupFileList, StorageError> {
        let check = |entry: &ManifestFileEntry| {
            let path = path_of(&entry.name);
            let problem = match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => "it is a directory".to_owned(),
                Ok(metadata) if metadata.len() == entry.bytes => {
                    return Ok((path, entry.checksum));
                }
                Ok(metadata) => {
                    format!(
                        "it has {} bytes, and {MANIFEST_FILE_NAME} lists {}",
                        metadata.len(),
                        entry.bytes
                    )
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    format!("it is missing, and {MANIFEST_FILE_NAME} lists it")
                }
                Err(error) => return Err(unreadable_backup_error(&path, error)),
            };
            Err(damaged_backup_error(&path, problem))
        };
        let files = self.file_entries().map(check).collect::<Result<_, _>>()?;
        Ok(BackupFileList { files, first_block: Some(self.plan.first_block), remote: None })
    }

    /// Returns the files in `store`, without checking that they exist.
    pub(super) fn remote_file_list(&self, store: &Arc<dyn RemoteBackupStore>) -> BackupFileList {
        let entries: Vec<_> = self.file_entries().cloned().collect();
        BackupFileList {
            files: entries.iter().map(|entry| (store.path(&entry.name), entry.checksum)).collect(),
            first_block: Some(self.plan.first_block),
            remote: Some((store.clone(), entries)),
        }
    }

    /// Returns the index of the block file `index` among all files.
    pub(super) fn block_file_index(&self, index: usize) -> usize {
        usize::from(self.genesis.is_some()) + 1 + index
    }

    /// Makes this the folder's manifest, and removes the files that it does not list.
    pub(super) fn write_and_remove_unlisted(&self, folder: &Path) -> Result<(), StorageError> {
        let json = serde_json::to_vec_pretty(self).expect("a manifest is plain data");
        write_file_durably(&folder.join(MANIFEST_FILE_NAME), &json)?;
        for path in datadir::list_dir(folder)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if is_backup_file(&path) && self.file_entries().all(|file| file.name != name) {
                datadir::remove_file_if_exists(&path)?;
            }
        }
        Ok(())
    }
}

/// Returns the name of a backup file: its kind, a block number, and the start of that block's hash.
pub(super) fn part_file_name(kind: &str, block: BlockNumberAndHash) -> String {
    let (number, hash) = block;
    format!("{kind}-{number:012}-{}{PART_FILE_EXTENSION}", hex::encode(&hash[..4]))
}

/// Returns a variant of a file's name, for other content at the same block.
pub(super) fn tagged_file_name(name: &str, tag: u32) -> String {
    name.replace(PART_FILE_EXTENSION, &format!(".{tag:08x}{PART_FILE_EXTENSION}"))
}

/// Returns whether a file has a name that [`part_file_name`] or [`tagged_file_name`] returns, or
/// a temporary form of one.
fn is_backup_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some((stem, suffix)) = name.split_once(PART_FILE_EXTENSION) else { return false };
    let is_tag = |tag: &str| tag.len() == 8 && hex::decode(tag).is_ok();
    let stem = stem.rsplit_once('.').filter(|(_, tag)| is_tag(tag)).map_or(stem, |(stem, _)| stem);
    let (["genesis" | "state", number, hash] | ["blocks" | "position", _, number, hash]) =
        stem.split('-').collect::<Vec<_>>()[..]
    else {
        return false;
    };
    let is_attempt = |text: &str| text.chars().all(|c| c == '.' || c.is_ascii_digit());
    is_fixed_width_number(number, 12)
        && hex::decode(hash).is_ok_and(|hash| hash.len() == 4)
        && (suffix.is_empty()
            || suffix.strip_suffix(datadir::TEMPORARY_SUFFIX).is_some_and(is_attempt))
        && !path.is_dir()
}
