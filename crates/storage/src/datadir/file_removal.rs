//! The only module that deletes a node's files. Folders are emptied by the names in
//! [`DataFolderKind`], never as a whole.
#![expect(clippy::disallowed_methods, reason = "all removals go through this module")]

use super::layout::DataFolderKind;
use crate::StorageError;
use std::{fs, io, path::Path};

/// Deletes one file, link or socket that the caller has written. A missing path is not an error.
pub fn remove_file_if_exists(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StorageError::io(path, error)),
        _ => Ok(()),
    }
}

/// Deletes the node's entries in a folder, and then the folder itself unless it has other entries.
/// A link is removed without being followed.
pub(crate) fn remove_folder(path: &Path, layout: DataFolderKind) -> Result<(), StorageError> {
    if path.is_symlink() {
        return remove_file_if_exists(path);
    }
    clear_folder(path, layout)?;
    remove_folder_if_empty(path);
    Ok(())
}

/// Deletes the node's entries in a folder, which may be a mount point or a link.
pub(crate) fn clear_folder(path: &Path, layout: DataFolderKind) -> Result<(), StorageError> {
    layout.managed_entries(path)?.iter().try_for_each(|entry| match entry.layout {
        Some(layout) => remove_folder(&entry.path, layout),
        None => remove_file_if_exists(&entry.path),
    })
}

/// Removes a folder, unless it has entries or is a mount point or a link.
pub(crate) fn remove_folder_if_empty(path: &Path) {
    let _ = fs::remove_dir(path);
}
