//! Output files that appear under their name only when they are complete.

use super::{TEMPORARY, remove_file, sync_dir};
use crate::StorageError;
use parking_lot::Mutex;
use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// The temporary files of this process, for [`PendingFile::discard_all`].
static TEMPORARIES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A file that is written under a temporary name that no other process uses. Dropping it deletes that file.
#[derive(Debug)]
pub struct PendingFile {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    is_published: bool,
}

impl PendingFile {
    /// Creates the temporary file beside `path`.
    pub fn create(path: &Path) -> Result<Self, StorageError> {
        let mut temporaries = TEMPORARIES.lock();
        let mut attempt = 0;
        loop {
            let mut name = path.as_os_str().to_owned();
            if attempt > 0 {
                name.push(format!(".{attempt}"));
            }
            name.push(TEMPORARY);
            let temporary = PathBuf::from(name);
            match File::create_new(&temporary) {
                Ok(file) => {
                    temporaries.push(temporary.clone());
                    let path = path.to_owned();
                    return Ok(Self { path, temporary, file, is_published: false });
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => attempt += 1,
                Err(error) => return Err(StorageError::io(path, error)),
            }
        }
    }

    /// As [`Self::create`], but fails if `path` exists.
    pub fn create_new(path: &Path) -> Result<Self, StorageError> {
        ensure_absent(path).map_err(|error| StorageError::io(path, error))?;
        Self::create(path)
    }

    /// The path at which the content can be read before it is published.
    pub fn temporary_path(&self) -> &Path {
        &self.temporary
    }

    /// Syncs the file and gives it its name, replacing a file of that name.
    pub fn publish(self) -> Result<(), StorageError> {
        self.publish_with(|from, to| fs::rename(from, to))
    }

    /// Syncs the file and gives it its name. Fails if another process has taken that name meanwhile.
    pub fn publish_new(self) -> Result<(), StorageError> {
        self.publish_with(|from, to| match fs::hard_link(from, to) {
            Ok(()) => remove_file(from).map_err(io::Error::other),
            // Either the name is taken, or the file system has no hard links.
            Err(_) => ensure_absent(to).and_then(|()| fs::rename(from, to)),
        })
    }

    /// Deletes all temporary files of a process that is about to exit. No file is created or published while the result exists.
    pub fn discard_all() -> impl Sized {
        let mut temporaries = TEMPORARIES.lock();
        for temporary in temporaries.drain(..) {
            // The process exits either way.
            let _ = remove_file(&temporary);
        }
        temporaries
    }

    fn publish_with(
        mut self,
        rename: fn(&Path, &Path) -> io::Result<()>,
    ) -> Result<(), StorageError> {
        let path = std::path::absolute(&self.path).map_err(|e| StorageError::io(&self.path, e))?;
        self.file.sync_all().map_err(|error| StorageError::io(&path, error))?;
        {
            let mut temporaries = TEMPORARIES.lock();
            rename(&self.temporary, &path).map_err(|error| StorageError::io(&path, error))?;
            temporaries.retain(|temporary| *temporary != self.temporary);
            self.is_published = true;
        }
        sync_dir(path.parent().unwrap_or(&path))
    }
}

impl Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.is_published {
            let mut temporaries = TEMPORARIES.lock();
            temporaries.retain(|temporary| *temporary != self.temporary);
            // The caller reports the failure that led here.
            let _ = remove_file(&self.temporary);
        }
    }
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
        let [mut first, mut second] = [(); 2].map(|()| PendingFile::create_new(&path).unwrap());
        first.write_all(b"first").unwrap();
        second.write_all(b"second").unwrap();
        second.publish_new().unwrap();
        assert!(first.publish_new().unwrap_err().to_string().contains("File exists"));
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(crate::datadir::list(dir.path()).unwrap(), [path]);
    }
}
