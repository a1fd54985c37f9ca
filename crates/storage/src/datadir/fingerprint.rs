//! Tells a data directory from its copies.

use std::{os::unix::fs::MetadataExt, path::Path, time::UNIX_EPOCH};

/// Returns a number that stays the same for as long as a directory exists, also if it is renamed,
/// and that a copy of its files does not have. An image of the whole disk keeps it.
///
/// It is the time of the directory's creation in microseconds, or on a file system that records
/// none, its inode. The time comes first, because some file systems renumber inodes at each mount.
pub fn datadir_fingerprint(datadir: &Path) -> Option<u64> {
    let metadata = datadir.metadata().ok()?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let created_us = created.map(|since| since.as_micros() as u64).filter(|us| *us > 0);
    Some(created_us.unwrap_or_else(|| metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{create_dirs_durably, rename_durably, write_file_durably};

    #[test]
    fn fingerprint_survives_writes_and_a_rename() {
        let root = tempfile::tempdir().unwrap();
        let datadir = root.path().join("first");
        assert_eq!(datadir_fingerprint(&datadir), None);
        create_dirs_durably(&datadir).unwrap();
        let fingerprint = datadir_fingerprint(&datadir).unwrap();

        write_file_durably(&datadir.join("file"), b"content").unwrap();
        let renamed = root.path().join("second");
        rename_durably(&datadir, &renamed).unwrap();
        assert_eq!(datadir_fingerprint(&renamed), Some(fingerprint));
    }
}
