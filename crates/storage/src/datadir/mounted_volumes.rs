//! Handles subdirectories of a data directory that are on separate volumes: mount points and
//! symbolic links.
#![expect(clippy::disallowed_methods, reason = "moved files are synced once for each folder")]

use super::{
    TEMPORARY_SUFFIX, clear_folder, layout::ManagedDirEntry, remove_file_if_exists,
    remove_folder_if_empty, rename_durably, sync_dir,
};
use crate::StorageError;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
};

/// Whether a folder is a link or a mount point.
pub(super) fn is_separate_volume(folder: &Path) -> bool {
    folder.is_dir()
        && (folder.is_symlink() || !can_rename_between(folder, &folder.with_file_name(".")))
}

/// Returns whether files can be renamed from one folder into another.
pub(super) fn can_rename_between(from: &Path, to: &Path) -> bool {
    // A bind mount has the device of its file system. Linux reports the crossing of mounts before
    // it looks the file up.
    const PROBE_FILE: &str = ".blockraft-mount-probe";
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let probe = fs::rename(from.join(PROBE_FILE), to.join(PROBE_FILE));
    device(from) == device(to)
        && !probe.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
}

/// Moves a file or a folder into `parent`, where it replaces the node's data of that name. Mount
/// points, links and foreign files stay in place on both sides.
pub(crate) fn move_and_replace(entry: &ManagedDirEntry, parent: &Path) -> Result<(), StorageError> {
    let to = entry.path_in(parent);
    let Some(layout) = entry.layout else { return move_file(&entry.path, &to) };
    clear_folder(&to, layout)?;
    fs::create_dir_all(&to).map_err(|error| StorageError::io(&to, error))?;
    layout
        .managed_entries(&entry.path)?
        .iter()
        .try_for_each(|inner| move_and_replace(inner, &to))?;
    remove_folder_if_empty(&entry.path);
    sync_dir(&to)
}

/// Renames a file, or copies it durably to another volume. The copy gets its final name only when
/// it is complete.
fn move_file(from: &Path, to: &Path) -> Result<(), StorageError> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return renamed.map_err(|error| StorageError::io(to, error)),
    }
    let mut temporary = to.as_os_str().to_owned();
    temporary.push(TEMPORARY_SUFFIX);
    let copied = fs::copy(from, &temporary).and_then(|_| File::open(&temporary)?.sync_all());
    copied.map_err(|error| StorageError::io(to, error))?;
    rename_durably(Path::new(&temporary), to)?;
    remove_file_if_exists(from)
}
