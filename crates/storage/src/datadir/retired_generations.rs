//! The folder `retired/`: databases that the node has set aside, and the files that state transfers
//! of earlier releases saved.
//!
//! A retired generation, `retired/chain-N/`, is a complete data directory. Data on another volume
//! stays there, in a folder `retired-K` that the generation links to.
//!
//! **Invariant:** no `N` is issued twice, and no `K` while a link names it. A repeated removal
//! therefore never finds another chain.

use super::{
    DataDir, DataDirLock, DataFolderKind, GENESIS_FILE, IDENTITY_FILE, RETIRED_INFO_FILE,
    layout::{CHAIN_MARKER_FILES, ManagedDirEntry, parse_number_suffix},
    list_dir, mounted_volumes, read_text_if_exists, remove_file_if_exists, remove_folder, sync_dir,
    write_file_durably,
};
use crate::{AtomicFileWriter, StorageError};
use alloy_primitives::B256;
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

/// The file of a data directory that holds the highest number of a retired generation (a database
/// that was set aside), including removed ones.
const LAST_RETIRED_FILE: &str = "LAST_RETIRED";
const RETIRED_GENERATION_PREFIX: &str = "chain-";
const RETIRED_VOLUME_PREFIX: &str = "retired-";

/// A database or file that the node has set aside in the folder `retired/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RetiredGenerationOrFile {
    /// The name by which commands refer to this entry.
    pub name: String,
    /// The path of the retired folder or file.
    pub path: PathBuf,
    /// The form in which the retired data is stored.
    pub kind: RetiredDataKind,
}

/// The form in which retired data is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RetiredDataKind {
    /// A data directory with a database and a log.
    Generation,
    /// A backup file that an earlier release has saved.
    Backup,
    /// A file of blocks that an earlier release has saved, in the format of an export.
    Blocks,
}

/// Describes a chain at the time when its database was set aside in `retired/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetiredGenerationInfo {
    /// The last block in the database. The log may hold later ones.
    pub block: u64,
    /// The hash of the last block in the database.
    pub block_hash: B256,
    /// The reason why the node set the chain aside.
    pub reason: String,
}

/// A temporary copy of a retired generation (a database that was set aside). Opening a database
/// writes to it, which a full disk prevents. Dropping the copy deletes it.
#[derive(Debug)]
pub struct RetiredGenerationCopy {
    path: PathBuf,
}

impl RetiredGenerationCopy {
    /// Copies the directory `source` into a folder beside the file `output`. Returns `None` unless
    /// it is a retired generation.
    pub fn create(source: &Path, output: &Path) -> Result<Option<Self>, StorageError> {
        if !source.join(RETIRED_INFO_FILE).exists() {
            return Ok(None);
        }
        let mut name = output.as_os_str().to_owned();
        name.push(".retired.tmp");
        let _lock = DataDirLock::acquire(source)?;
        let copy = Self { path: name.into() };
        // An interrupted command leaves its copy behind.
        remove_folder(&copy.path, DataFolderKind::DataDir)?;
        copy_folder(source, &copy.path, DataFolderKind::DataDir)?;
        Ok(Some(copy))
    }

    /// Returns the data directory of the copy.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for RetiredGenerationCopy {
    fn drop(&mut self) {
        if let Err(error) = remove_folder(&self.path, DataFolderKind::DataDir) {
            tracing::warn!(%error, "failed to remove the temporary copy of a retired generation");
        }
    }
}

impl RetiredGenerationOrFile {
    /// Returns the recorded head and reason of a database that was set aside, unless it is missing
    /// or damaged.
    pub fn chain_info(&self) -> Option<RetiredGenerationInfo> {
        serde_json::from_slice(&fs::read(self.path.join(RETIRED_INFO_FILE)).ok()?).ok()
    }

    /// Returns the disk space that the entry takes on all volumes, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        let layout = (self.kind == RetiredDataKind::Generation).then_some(DataFolderKind::DataDir);
        ManagedDirEntry { path: self.path.clone(), layout }.disk_bytes()
    }

    /// Returns whether some of the data lies on other volumes.
    pub(crate) fn has_data_on_other_volumes(&self) -> Result<bool, StorageError> {
        Ok(!linked_folders(&self.path, DataFolderKind::DataDir)?.is_empty())
    }

    /// Returns the sequence number of a database that was set aside, or `None` if the entry is a
    /// file.
    fn generation_number(&self) -> Option<u64> {
        parse_number_suffix(RETIRED_GENERATION_PREFIX, &self.path)
    }
}

impl DataDir {
    pub(crate) fn retired_folder(&self) -> PathBuf {
        self.root.join("retired")
    }

    pub(crate) fn retired_generation(&self, number: u64) -> Self {
        Self { root: self.retired_folder().join(format!("{RETIRED_GENERATION_PREFIX}{number}")) }
    }

    /// Creates the folder in `retired/` for a database that is being set aside, with copies of the
    /// files that describe the current chain.
    pub(crate) fn create_retired_generation(&self, number: u64) -> Result<Self, StorageError> {
        let target = self.retired_generation(number);
        fs::create_dir_all(&target.root).map_err(|error| StorageError::io(&target.root, error))?;
        sync_dir(&self.retired_folder())?;
        sync_dir(&self.root)?;
        for name in CHAIN_MARKER_FILES.into_iter().chain([IDENTITY_FILE, GENESIS_FILE]) {
            let path = self.root.join(name);
            match fs::read(&path) {
                Ok(bytes) => write_file_durably(&target.root.join(name), &bytes)?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(StorageError::io(&path, error)),
            }
        }
        Ok(target)
    }

    /// Durably reserves a number that no retired generation (a database that was set aside) of this
    /// directory has had.
    pub(crate) fn issue_retired_number(&self) -> Result<u64, StorageError> {
        let paths = self.retired_paths()?;
        let existing =
            paths.iter().filter_map(|path| parse_number_suffix(RETIRED_GENERATION_PREFIX, path));
        let number = existing.fold(self.last_retired_number()?, u64::max).saturating_add(1);
        self.record_retired_number(number)?;
        Ok(number)
    }

    /// Returns whether `name` was ever given to a database that this directory has set aside.
    pub(crate) fn has_issued_retired_name(&self, name: &str) -> Result<bool, StorageError> {
        let number = parse_number_suffix(RETIRED_GENERATION_PREFIX, Path::new(name));
        let last = self.last_retired_number()?;
        Ok(number.is_some_and(|issued| {
            issued <= last && name == format!("{RETIRED_GENERATION_PREFIX}{issued}")
        }))
    }

    fn last_retired_number(&self) -> Result<u64, StorageError> {
        let text = read_text_if_exists(&self.root.join(LAST_RETIRED_FILE))?;
        Ok(text.and_then(|text| text.trim().parse().ok()).unwrap_or(0))
    }

    fn record_retired_number(&self, number: u64) -> Result<(), StorageError> {
        if number <= self.last_retired_number()? {
            return Ok(());
        }
        write_file_durably(&self.root.join(LAST_RETIRED_FILE), format!("{number}\n").as_bytes())
    }

    /// Durably deletes a database or file that was set aside in `retired/`. An interrupted call can
    /// be repeated.
    pub(crate) fn remove_retired(
        &self,
        entry: &RetiredGenerationOrFile,
    ) -> Result<(), StorageError> {
        let Some(number) = entry.generation_number() else {
            remove_file_if_exists(&entry.path)?;
            return sync_dir(&self.retired_folder());
        };
        // Earlier releases did not record the number. A full disk must not prevent the removal that
        // frees it.
        let recorded = self.record_retired_number(number);
        if recorded.as_ref().is_err_and(|error| !error.is_out_of_space()) {
            return recorded;
        }
        let _lock = DataDirLock::acquire(&entry.path)?;
        // Earlier releases gave the folder of a partly removed generation to a later one.
        let later = self.retired_links(|other| other > number)?;
        let reused: Vec<_> = later.iter().filter_map(|link| link.canonicalize().ok()).collect();
        for (link, layout) in linked_folders(&entry.path, DataFolderKind::DataDir)? {
            if let Ok(target) = link.canonicalize()
                && parse_number_suffix(RETIRED_VOLUME_PREFIX, &target).is_some()
                && !reused.contains(&target)
            {
                remove_folder(&target, layout)?;
                sync_dir(target.parent().unwrap_or(&target))?;
            }
        }
        remove_folder(&entry.path, DataFolderKind::DataDir)?;
        sync_dir(&self.retired_folder())?;
        recorded.or_else(|_| self.record_retired_number(number))
    }

    /// Returns the lowest `K` for which generation `number` may create a folder `retired-K` on a
    /// volume. No other generation links to it or to a higher one, not even with a dangling link.
    pub(crate) fn first_volume_number(&self, number: u64) -> Result<u64, StorageError> {
        let others = self.retired_links(|other| other != number)?;
        let targets = others.iter().filter_map(|link| link.read_link().ok());
        let taken =
            targets.filter_map(|target| parse_number_suffix(RETIRED_VOLUME_PREFIX, &target));
        Ok(taken.map(|taken| taken.saturating_add(1)).fold(number, u64::max))
    }

    /// Returns the symbolic links to other volumes in the retired databases whose numbers
    /// `is_wanted` accepts.
    fn retired_links(&self, is_wanted: impl Fn(u64) -> bool) -> Result<Vec<PathBuf>, StorageError> {
        let mut found = Vec::new();
        for path in self.retired_paths()? {
            if parse_number_suffix(RETIRED_GENERATION_PREFIX, &path).is_some_and(&is_wanted) {
                found.extend(
                    linked_folders(&path, DataFolderKind::DataDir)?.into_iter().map(|link| link.0),
                );
            }
        }
        Ok(found)
    }

    /// Lists the data that was set aside in `retired/`: first the files by name, then the
    /// generations from oldest to newest.
    pub(crate) fn retired_entries(&self) -> Result<Vec<RetiredGenerationOrFile>, StorageError> {
        let classify = |path: PathBuf| {
            let name = path.file_name()?.to_str()?.to_owned();
            let kind = match parse_number_suffix(RETIRED_GENERATION_PREFIX, &path) {
                Some(_) if DataFolderKind::DataDir.has_managed_files(&path) => {
                    RetiredDataKind::Generation
                }
                None if name.ends_with(".backup") && path.is_file() => RetiredDataKind::Backup,
                None if name.starts_with("blocks-") && name.ends_with(".rlp") && path.is_file() => {
                    RetiredDataKind::Blocks
                }
                _ => return None,
            };
            Some(RetiredGenerationOrFile { name, path, kind })
        };
        let mut paths = self.retired_paths()?;
        paths.sort_by_key(|path| parse_number_suffix(RETIRED_GENERATION_PREFIX, path));
        Ok(paths.into_iter().filter_map(classify).collect())
    }

    fn retired_paths(&self) -> Result<Vec<PathBuf>, StorageError> {
        let folder = self.retired_folder();
        if folder.is_dir() { list_dir(&folder) } else { Ok(Vec::new()) }
    }
}

/// Moves a file, or the node's files in a folder, into `parent`, except those at the paths in
/// `excluded`. It only renames, and an interrupted call can be repeated. `first_number` is the
/// result of [`DataDir::first_volume_number`].
#[expect(clippy::disallowed_methods, reason = "the caller syncs each folder once")]
pub(crate) fn move_retired_entry(
    entry: &ManagedDirEntry,
    parent: &Path,
    excluded: &[PathBuf],
    first_number: u64,
) -> Result<(), StorageError> {
    let from = &entry.path;
    let to = entry.path_in(parent);
    fail::fail_point!("retire-step", |_| Err(StorageError::Injected { point: "retire-step" }));
    let Some(layout) = entry.layout else {
        return fs::rename(from, &to).map_err(|error| StorageError::io(from, error));
    };
    if to.symlink_metadata().is_err() {
        let created = if from.is_symlink() || !mounted_volumes::can_rename_between(from, parent) {
            symlink(create_on_volume(entry, parent, first_number)?, &to)
        } else {
            fs::create_dir(&to)
        };
        created.map_err(|error| StorageError::io(&to, error))?;
    }
    sync_dir(parent)?;
    for inner in
        layout.managed_entries(from)?.iter().filter(|inner| !excluded.contains(&inner.path))
    {
        move_retired_entry(inner, &to, excluded, first_number)?;
    }
    sync_dir(&to)?;
    sync_dir(from)
}

/// Creates a new folder on the volume of `folder`, and returns its path for a link in `parent`. The
/// path is relative if possible, so that it stays valid when the data directory or the volume is
/// moved.
fn create_on_volume(
    folder: &ManagedDirEntry,
    parent: &Path,
    first_number: u64,
) -> Result<PathBuf, StorageError> {
    let canonical =
        folder.path.canonicalize().map_err(|error| StorageError::io(&folder.path, error))?;
    let relative = folder.path_in(Path::new("../.."));
    let is_same_volume = |volume: PathBuf| {
        canonical.starts_with(&volume) && mounted_volumes::can_rename_between(&canonical, &volume)
    };
    let volume = if parent.join(&relative).canonicalize().is_ok_and(is_same_volume) {
        relative
    } else {
        canonical
    };
    let mut candidates = (first_number..=u64::MAX)
        .map(|number| volume.join(format!("{RETIRED_VOLUME_PREFIX}{number}")));
    let target = candidates
        .find(|path| parent.join(path).symlink_metadata().is_err())
        .expect("a folder has fewer entries");
    let path = parent.join(&target);
    fs::create_dir(&path).map_err(|error| StorageError::io(&path, error))?;
    sync_dir(&parent.join(&volume))?;
    Ok(target)
}

/// Copies the node's files in a folder, following links.
fn copy_folder(from: &Path, to: &Path, layout: DataFolderKind) -> Result<(), StorageError> {
    fs::create_dir_all(to).map_err(|error| StorageError::io(to, error))?;
    for entry in layout.managed_entries(from)? {
        let target = entry.path_in(to);
        if let Some(layout) = entry.layout {
            copy_folder(&entry.path, &target, layout)?;
            continue;
        }
        let source = File::open(&entry.path);
        let mut source = source.map_err(|error| StorageError::io(&entry.path, error))?;
        let mut copy = AtomicFileWriter::create(&target)?;
        io::copy(&mut source, &mut copy).map_err(|error| StorageError::io(&target, error))?;
        copy.publish()?;
    }
    Ok(())
}

/// Returns the node's folders below `folder` that are links, innermost first.
fn linked_folders(
    folder: &Path,
    layout: DataFolderKind,
) -> Result<Vec<(PathBuf, DataFolderKind)>, StorageError> {
    let mut found = Vec::new();
    for ManagedDirEntry { path, layout } in layout.managed_entries(folder)? {
        let Some(layout) = layout else { continue };
        found.extend(linked_folders(&path, layout)?);
        if path.is_symlink() {
            found.push((path, layout));
        }
    }
    Ok(found)
}
