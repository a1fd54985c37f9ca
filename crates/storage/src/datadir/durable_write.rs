//! Durable writes. A file appears under its name only when it is complete, and both are on disk
//! when the call returns. Every such write ends in [`AtomicFileWriter::publish`] or its
//! non-replacing variant. Nothing is flushed below an
//! [`UnflushedDirectory`](crate::UnflushedDirectory).
#![expect(clippy::disallowed_methods, reason = "all durable writes go through this module")]

use super::{TEMPORARY_SUFFIX, is_unflushed, remove_file_if_exists};
use crate::StorageError;
use nix::libc;
use parking_lot::Mutex;
use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

/// The mode of a new file, before the umask is applied.
const DEFAULT_FILE_MODE: u32 = 0o666;

/// The temporary files of this process, for [`AtomicFileWriter::discard_all`].
static TEMPORARY_FILES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A file that is written under a temporary name that no other process uses. Dropping it deletes
/// that file.
#[derive(Debug)]
pub struct AtomicFileWriter {
    path: PathBuf,
    temporary_path: PathBuf,
    file: File,
    is_published: bool,
}

impl AtomicFileWriter {
    /// Creates the temporary file beside `path`.
    pub fn create(path: &Path) -> Result<Self, StorageError> {
        Self::create_with_mode(path, DEFAULT_FILE_MODE)
    }

    /// Creates the temporary file with these permission bits, to which the umask applies. A secret
    /// with mode `0o600` is never readable by other users.
    pub fn create_with_mode(path: &Path, mode: u32) -> Result<Self, StorageError> {
        let mut temporaries = TEMPORARY_FILES.lock();
        let mut attempt = 0;
        loop {
            let temporary_path = temporary_name(path, attempt);
            match File::options().write(true).create_new(true).mode(mode).open(&temporary_path) {
                Ok(file) => {
                    temporaries.push(temporary_path.clone());
                    let path = path.to_owned();
                    return Ok(Self { path, temporary_path, file, is_published: false });
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => attempt += 1,
                Err(error) => return Err(StorageError::io(path, error)),
            }
        }
    }

    /// Creates the temporary file beside `path`, and fails if `path` already exists.
    pub fn create_new(path: &Path) -> Result<Self, StorageError> {
        ensure_absent(path).map_err(|error| StorageError::io(path, error))?;
        Self::create(path)
    }

    /// Creates the temporary file of a path that no other process writes. The leftover of an
    /// interrupted write is deleted first.
    pub(crate) fn create_exclusive(path: &Path) -> Result<Self, StorageError> {
        let leftover = temporary_name(path, 0);
        {
            let temporaries = TEMPORARY_FILES.lock();
            if !temporaries.contains(&leftover) {
                remove_file_if_exists(&leftover)?;
            }
        }
        Self::create(path)
    }

    /// Sets the permissions that the file is published with, regardless of the umask.
    pub fn set_permissions(&self, permissions: fs::Permissions) -> Result<(), StorageError> {
        self.file.set_permissions(permissions).map_err(|error| StorageError::io(&self.path, error))
    }

    /// Gives the file the owner and the group of another one, as far as this process may.
    pub fn try_copy_owner(&self, other: &fs::Metadata) {
        // Only root may give a file away, but an owner may choose among its own groups.
        let _ = fchown(&self.file, Some(other.uid()), Some(other.gid()))
            .or_else(|_| fchown(&self.file, None, Some(other.gid())));
    }

    /// Appends `bytes` to the temporary file.
    pub fn with_content(mut self, bytes: &[u8]) -> Result<Self, StorageError> {
        self.write_all(bytes).map_err(|error| StorageError::io(&self.path, error))?;
        Ok(self)
    }

    /// The path at which the content can be read before it is published.
    pub fn temporary_path(&self) -> &Path {
        &self.temporary_path
    }

    /// Syncs the temporary file and renames it to its final path, replacing any existing file.
    pub fn publish(self) -> Result<(), StorageError> {
        self.publish_with(|from, to| fs::rename(from, to))
    }

    /// Syncs the temporary file and moves it to its final path. Fails if another process has
    /// created that path meanwhile.
    pub fn publish_new(self) -> Result<(), StorageError> {
        self.publish_with(|from, to| match fs::hard_link(from, to) {
            Ok(()) => remove_file_if_exists(from).map_err(io::Error::other),
            // Either the name is taken, or the file system has no hard links.
            Err(_) => ensure_absent(to).and_then(|()| fs::rename(from, to)),
        })
    }

    /// Deletes all temporary files of a process that is about to exit. No file is created or
    /// published while the returned guard exists.
    pub fn discard_all() -> impl Sized {
        let mut temporaries = TEMPORARY_FILES.lock();
        for temporary in temporaries.drain(..) {
            // The process exits either way.
            let _ = remove_file_if_exists(&temporary);
        }
        temporaries
    }

    fn publish_with(
        mut self,
        rename: fn(&Path, &Path) -> io::Result<()>,
    ) -> Result<(), StorageError> {
        let path = std::path::absolute(&self.path).map_err(|e| StorageError::io(&self.path, e))?;
        if !is_unflushed(&path) {
            self.file.sync_all().map_err(|error| StorageError::io(&path, error))?;
        }
        {
            let mut temporaries = TEMPORARY_FILES.lock();
            rename(&self.temporary_path, &path).map_err(|error| StorageError::io(&path, error))?;
            temporaries.retain(|temporary| *temporary != self.temporary_path);
            self.is_published = true;
        }
        sync_dir(path.parent().unwrap_or(&path))
    }
}

impl Write for AtomicFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFileWriter {
    fn drop(&mut self) {
        if !self.is_published {
            let mut temporaries = TEMPORARY_FILES.lock();
            temporaries.retain(|temporary| *temporary != self.temporary_path);
            // The caller reports the failure that led here.
            let _ = remove_file_if_exists(&self.temporary_path);
        }
    }
}

/// Replaces a file atomically and durably: after a crash it has either the old or the new content.
/// No other process may write `path` meanwhile, as in a locked data directory.
pub fn write_file_durably(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    AtomicFileWriter::create_exclusive(path)?.with_content(bytes)?.publish()
}

/// Creates a directory and its missing parents, and makes their names durable.
pub fn create_dirs_durably(path: &Path) -> Result<(), StorageError> {
    let path = std::path::absolute(path).map_err(|error| StorageError::io(path, error))?;
    let missing_count = path.ancestors().take_while(|folder| !folder.exists()).count();
    fs::create_dir_all(&path).map_err(|error| StorageError::io(&path, error))?;
    path.ancestors().skip(1).take(missing_count).try_for_each(sync_dir)
}

/// Renames a synced file and syncs the directory.
pub fn rename_durably(from: &Path, to: &Path) -> Result<(), StorageError> {
    let to = std::path::absolute(to).map_err(|error| StorageError::io(to, error))?;
    fs::rename(from, &to).map_err(|error| StorageError::io(&to, error))?;
    sync_dir(to.parent().unwrap_or(&to))
}

/// Makes creations, renames and deletions in a directory durable. A directory that cannot be synced
/// is not an error: it may be write-only, and some shared file systems lack the operation.
pub fn sync_dir(path: &Path) -> Result<(), StorageError> {
    if is_unflushed(path) {
        return Ok(());
    }
    let synced = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
        opened => opened.and_then(|directory| directory.sync_all()),
    };
    match synced {
        Err(error) if is_unsupported_operation(&error) => Ok(()),
        synced => synced.map_err(|error| StorageError::io(path, error)),
    }
}

/// Returns whether an error says that the file system lacks the operation. On macOS, `ENOTSUP`
/// differs from `EOPNOTSUPP` and has no [`io::ErrorKind`].
fn is_unsupported_operation(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
        || error.raw_os_error() == Some(libc::ENOTSUP)
}

fn temporary_name(path: &Path, attempt: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    if attempt > 0 {
        name.push(format!(".{attempt}"));
    }
    name.push(TEMPORARY_SUFFIX);
    name.into()
}

fn ensure_absent(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "File exists")),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_file_creation_fails_if_another_writer_created_the_path_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let [mut first, mut second] =
            [(); 2].map(|()| AtomicFileWriter::create_new(&path).unwrap());
        first.write_all(b"first").unwrap();
        second.write_all(b"second").unwrap();
        second.publish_new().unwrap();
        assert!(first.publish_new().unwrap_err().to_string().contains("File exists"));
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(crate::datadir::list_dir(dir.path()).unwrap(), [path]);
    }

    #[test]
    fn missing_operation_is_told_apart_from_a_failed_one() {
        let is_unsupported = |code| is_unsupported_operation(&io::Error::from_raw_os_error(code));
        assert_eq!([libc::ENOTSUP, libc::EOPNOTSUPP, libc::EINVAL].map(is_unsupported), [true; 3]);
        assert_eq!([libc::EIO, libc::ENOSPC, libc::EDQUOT].map(is_unsupported), [false; 3]);
    }

    #[test]
    fn write_replaces_the_leftover_of_an_interrupted_write() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a/b");
        create_dirs_durably(&folder).unwrap();
        let path = folder.join("identity");
        fs::write(temporary_name(&path, 0), "incomplete").unwrap();
        write_file_durably(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(crate::datadir::list_dir(&folder).unwrap(), [path]);
    }
}
