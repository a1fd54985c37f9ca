//! Handles subdirectories of a data directory that are on separate volumes: mount points and symbolic links.

use super::{TEMPORARY, list, remove_dir, rename, sync_dir};
use crate::StorageError;
use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The folder that a file system creates at its mount point.
const LOST_AND_FOUND: &str = "lost+found";

/// Whether a folder is a link, or on another file system than its parent.
pub(super) fn is_volume(folder: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    folder.is_dir()
        && (folder.is_symlink() || device(folder) != device(&folder.with_file_name(".")))
}

/// Returns the entries of a folder, except `lost+found`.
pub(super) fn contents(folder: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let mut paths = list(folder)?;
    paths.retain(|path| !path.ends_with(LOST_AND_FOUND));
    Ok(paths)
}

/// Moves a file or a folder into the place of `to`. A mount point or a link at `to` stays, and receives a copy of the content.
pub(crate) fn replace(from: &Path, to: &Path) -> Result<(), StorageError> {
    if from.is_dir() && to.is_dir() {
        contents(to)?.iter().try_for_each(|path| remove_dir(path))?;
        if fs::remove_dir(to).is_err() {
            copy_contents(from, to)?;
            return remove_dir(from);
        }
    }
    remove_dir(to)?;
    fs::rename(from, to).map_err(|error| StorageError::io(from, error))
}

/// Copies a folder's content into an empty one, durably. Each file gets its name when it is complete.
fn copy_contents(from: &Path, to: &Path) -> Result<(), StorageError> {
    for path in list(from)? {
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            fs::create_dir(&target).map_err(|error| StorageError::io(&target, error))?;
            copy_contents(&path, &target)?;
            continue;
        }
        let mut temporary = target.clone().into_os_string();
        temporary.push(TEMPORARY);
        let copied = fs::copy(&path, &temporary).and_then(|_| File::open(&temporary)?.sync_all());
        copied.map_err(|error| StorageError::io(&target, error))?;
        rename(Path::new(&temporary), &target)?;
    }
    sync_dir(to)
}
