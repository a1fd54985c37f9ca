//! Disk space of the file systems that hold a data directory.

use crate::StorageError;
use nix::sys::statvfs::statvfs;
use std::{fs::File, io, path::Path};

/// Free and total space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// The size of the file system in bytes.
    pub total_bytes: u64,
}

/// Returns the space of the file system that contains `path`, which must exist.
pub fn disk_space(path: &Path) -> Result<DiskSpace, StorageError> {
    let stat = statvfs(path).map_err(|errno| StorageError::io(path, errno.into()))?;
    let unit = stat.fragment_size();
    Ok(DiskSpace {
        free_bytes: widen_to_u64(stat.blocks_available()).saturating_mul(unit),
        total_bytes: widen_to_u64(stat.blocks()).saturating_mul(unit),
    })
}

/// Converts an integer whose width depends on the platform to `u64`.
fn widen_to_u64(number: impl Into<u64>) -> u64 {
    number.into()
}

/// Fails unless the file system that contains `path` has `needed` bytes free.
pub(crate) fn require_free_space(path: &Path, needed: u64) -> Result<(), StorageError> {
    let free = disk_space(path)?.free_bytes;
    if free < needed {
        return Err(StorageError::InsufficientSpace { path: path.to_owned(), free, needed });
    }
    Ok(())
}

/// Creates the file if it is missing, and preallocates disk space for its first `bytes`. Without
/// this, a write through a memory map on a full disk would kill the process.
#[expect(clippy::disallowed_methods, reason = "MDBX recreates the content of its lock file")]
pub(crate) fn preallocate_file(path: &Path, bytes: u64) -> Result<(), StorageError> {
    let file = File::options().create(true).truncate(false).write(true).open(path);
    let file = file.map_err(|error| StorageError::io(path, error))?;
    reserve_file_space(&file, path, bytes).map_err(|error| match StorageError::io(path, error) {
        StorageError::DiskFull { path } => match disk_space(&path) {
            Ok(DiskSpace { free_bytes, .. }) => {
                StorageError::InsufficientSpace { path, free: free_bytes, needed: bytes }
            }
            Err(error) => error,
        },
        error => error,
    })
}

/// Preallocates the first `bytes` of a file.
#[cfg(all(target_os = "linux", not(portable)))]
fn reserve_file_space(file: &File, _path: &Path, bytes: u64) -> io::Result<()> {
    use nix::{errno::Errno, fcntl::posix_fallocate};
    match posix_fallocate(file, 0, bytes.cast_signed()) {
        // File systems that cannot preallocate write immediately, so they do not run out of space
        // later.
        Ok(()) | Err(Errno::EOPNOTSUPP | Errno::EINVAL) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Appends zeros to a file until its length is `bytes`.
#[cfg(not(all(target_os = "linux", not(portable))))]
fn reserve_file_space(mut file: &File, path: &Path, bytes: u64) -> io::Result<()> {
    use std::io::{Read as _, Seek as _};
    let end = file.seek(io::SeekFrom::End(0))?;
    io::copy(&mut io::repeat(0).take(bytes.saturating_sub(end)), &mut file)?;
    if super::is_unflushed(path) { Ok(()) } else { file.sync_all() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preallocation_reserves_space_and_preserves_file_content() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, b"content").unwrap();
        preallocate_file(&path, 10_000).unwrap();
        let expected: Vec<u8> = b"content".iter().copied().chain([0; 9_993]).collect();
        assert_eq!(std::fs::read(&path).unwrap(), expected);
        preallocate_file(&path, 5).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), expected);
    }
}
